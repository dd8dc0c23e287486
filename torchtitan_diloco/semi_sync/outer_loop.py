"""Base class of methods that exchange fragments in slots: joining, waiting, checkpointing and leaving.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``).
"""

import logging
import math
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.transport import Hello, Joined, LineageSuperseded, Transport
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.observe.tokens import Cause
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.fragments import Fragment, fingerprint
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import ARITHMETIC, OuterState, agreed_in
from torchtitan_diloco.outer_factory import build_optimizer
from torchtitan_diloco.semi_sync import healing
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.data_assignment import DataAssignment
from torchtitan_diloco.semi_sync.forks import join_preserving_fork
from torchtitan_diloco.semi_sync.gateways.build import build_gateways
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.semi_sync.moment_sync import MomentSync
from torchtitan_diloco.semi_sync.partition import dump, partition
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.rewarm import Rewarm
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps
from torchtitan_diloco.semi_sync.token_account import TokenAccount
from torchtitan_diloco.semi_sync.waiting import in_background, wait_for

logger = logging.getLogger(__name__)

T = TypeVar("T")

POLL_S = 0.5
# Longest delay that repeated steps may cause other islands; a dead island costs the same.
LAG_S = 5.0


class OuterLoop(SemiSync):
    """An island's outer loop.

    The gateway holds the outer state and the transport. All ranks track the clock, the counters and the pending syncs.
    """

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.group = setup.group
        self.parameters = setup.parameters
        self.fragments = partition(setup.config, list(setup.parameters.specs.values()))
        self.clock = SlotClock(setup.config.sync_every, setup.steps, len(self.fragments), setup.sync_every)
        self.amending = LiveConfig(setup.config, setup.trace)
        self.optimizer = self.make_optimizer()
        self.steps = [0] * len(self.fragments)  # inner steps, and tokens, since the fragment was last applied
        self.tokens = [0] * len(self.fragments)
        self.next_slot = 0  # to send
        self.flights: list[PendingSync] = []  # pending syncs, in slot order
        self.failures = 0  # consecutive failed slots
        self.withdrawn = False  # a slot was withdrawn because the island is draining
        self.entries = -1  # number of rejoins
        self.late = False  # joined a running run and has not caught up yet
        self.stepped: float | None = None  # time of the last step, while late
        self.data_path, self.storage, self.wire = build_gateways(setup, self.fragments, self.make_wire)
        self.rewarm = Rewarm(setup.replica.optimizers if setup.replica else (), setup.rewarm_steps)
        self._left = False
        self.token_account = TokenAccount(setup.trace, setup.run_id, [f.numel for f in self.fragments])
        self.moments = MomentSync(setup, self.fragments, self.data_path)
        # Shards can be reassigned only if every island stops reading until the slot ends.
        blocks = setup.config.overlap == 0 and not setup.config.traits.hub_clock
        self.hand_over = len(self.fragments) == 1 and blocks
        self.founders = None if self.hand_over else setup.config.num_islands
        self.data = DataAssignment(setup.feed, setup.ledger, setup.group, setup.island, self.founders)
        self.dealt_anew = False  # the island count changed, so the data is redistributed
        self.begun: int | None = None  # initial run progress, with pretrained weights
        self.outer: OuterState | None = None  # on the gateway
        self.transport: Transport | None = None  # on the gateway

    @abstractmethod
    def take_over(self, flight: PendingSync) -> None:
        """Continue training from the anchor of a committed slot. Called on all ranks."""

    @abstractmethod
    def exchange(self, step: int, at_once: bool = False) -> int:
        """Apply the results and send the fragments due after ``step``. Return the step to continue from."""

    def make_optimizer(self) -> OuterOptimizer:
        """Build the outer optimizer. Raises UserError."""
        try:
            return build_optimizer(self.setup.config.outer, self.clock)
        except ValueError as error:
            raise UserError(str(error)) from error

    def make_wire(self) -> Compressor:
        setup, config = self.setup, self.setup.config
        # Ranks other than the gateway only validate the settings.
        fragments = self.fragments if self.group.is_gateway else ()
        return Compressor(
            config.codec,
            config.merge,
            fragments,
            setup.run_id,
            setup.island,
            config.num_islands,
            config.optimizer_state,
        )

    # ---- joining -----------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        self.begun = progress
        return self.clock.own_step(progress)

    def join(self, step: int) -> int:
        if step >= self.clock.last_step and self.complete():
            self._help_others_finish(step)
            return step
        if self.group.broadcast(self.outer is None):
            self._start_from_local_weights(step)
        step = self._resume(step)
        replica = self.setup.replica
        if self.group.broadcast(self.outer and self.outer.turn and replica and not replica.has_moments):
            self.rewarm.start()
        if self.data.idle and not self.hand_over:
            raise UserError(
                f"data.sources: island {self.setup.island} has nothing to read: with semi_sync.fragments above 1 or an "
                f"overlap, shard k of a source stays with island k modulo semi_sync.num_islands ({self.founders}); stop all "
                "islands and start them with the actual island count, or let this one read more shards"
            )
        self.setup.trace.step = step
        self.setup.trace.event("join", slot=self.next_slot)
        self.token_account.open([self.unmerged_tokens(i) for i in range(len(self.fragments))])
        if self.setup.dump_sends and self.outer and step == 0:
            self._dump("founding", list(enumerate(unsharded(state.anchor) for state in self.outer.states)))
        # The island may have stopped or joined between a slot's last inner step and its outcome.
        return self.exchange(step)

    def _resume(self, step: int) -> int:
        """Enter the run with the restored state, and return the step to continue from."""
        return self._take_state(self._enter, step)

    def _start_from_local_weights(self, step: int) -> None:
        """Create the outer state of an island without a checkpoint, which may have to bootstrap the run."""
        anchors = []
        for fragment in self.fragments:
            gather = self.data_path.capture(fragment)
            if self.group.is_gateway:
                anchors.append(gathered(gather))
            self.group.any(False)  # stage one fragment at a time
        if self.group.is_gateway:
            self.outer = self._found(anchors)
            if self.begun is not None:
                feed = self.setup.feed
                self.outer.begin(self.begun, self.clock.reached(step), feed.positions() if feed else {})

    def _help_others_finish(self, step: int) -> None:
        """Serve the final state to islands that failed near the end and cannot finish without it."""
        if self.setup.config.num_islands == 1:
            return
        future = in_background(self._enter, step, True) if self.group.is_gateway else None
        try:
            self._wait(partial(self._poll_join, future), self._stop_waiting, "membership wait")
        except (Resumable, UserError) as reason:  # this island has finished either way
            logger.warning("this island has finished and stops waiting for the others: %s", reason)

    def _found(self, anchors: list[torch.Tensor]) -> OuterState:
        islands = self.setup.config.num_islands
        return OuterState.found(
            self.fragments, self.optimizer, anchors, islands, self.hand_over, self.storage
        )

    def _enter(self, step: int, finished: bool = False) -> Joined:
        assert self.outer is not None
        self.transport = self.setup.make_transport(self.wire.merge)
        self.transport.awake = self.group.awake
        self.entries += 1
        hello = Hello(
            island=self.setup.island,
            incarnation=f"{self.setup.incarnation}{'+' * self.entries}",
            started=self.setup.started,
            run_id=self.setup.run_id,
            num_islands=self.setup.config.num_islands,
            settings={
                **self.setup.settings,
                "the model's parameters": fingerprint(self.fragments),
                "the arithmetic of slots, which torchtitan-diloco's version decides": ARITHMETIC,
            },
            step=self.clock.progress(step),
            finished=finished,
            found=self.setup.config.found,
            clock=self.clock,
        )
        return replace(self.transport.join(hello, self.outer), anew=True)

    def _heal(self, step: int) -> Joined:
        assert self.outer is not None and self.transport is not None
        try:
            return self.transport.heal(self.outer)
        except LineageSuperseded as reason:
            logger.warning("this island joins the run again: %s", reason)
            self.transport.leave("drain")
            return self._enter(step)

    def _take_state(
        self, enter: Callable[[int], Joined], step: int, settled: Sequence[PendingSync] = ()
    ) -> int:
        """Join or heal, load any newer anchors, and return the step to continue from.

        ``settled`` lists the finished syncs that were already removed from ``flights``.
        """
        self.data_path.flush()
        sent = {flight.fragment: flight for flight in (*self.flights, *settled)}
        outer = self.outer
        before = outer.describe() if outer else {}
        future = (
            in_background(join_preserving_fork, enter, step, outer, self.state, self.setup.trace)
            if self.group.is_gateway
            else None
        )
        joined = self._wait(partial(self._poll_join, future), self._stop_waiting, "membership wait")
        change = self.group.broadcast(healing.compare(self, outer, before, sent) if outer else None)
        if outer is not None:
            self.token_account.reconcile(outer, joined.receipts, math.inf if joined.anew else outer.slot)
        self._follow(change.amendments)
        self.moments.heal(outer, [i for i in change.changed if i not in change.late])
        return healing.adopt(self, joined, change, sent, step)

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        """Set a fragment to ``alpha * local + (1 - alpha) * anchor`` and reset its counters."""
        anchor = self.outer.states[index].anchor if self.outer else None
        self.data_path.load(self.fragments[index], anchor, alpha)
        self.steps[index] = self.tokens[index] = 0

    def fetch_anchor(self, index: int) -> Shards:
        """Return this rank's shards of a fragment's anchor. Call on all ranks."""
        return self.data_path.fetch(
            self.fragments[index], self.outer.states[index].anchor if self.outer else None
        )

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        return [(f, self.outer.states[f.index].anchor if self.outer else None) for f in self.fragments]

    def _poll_join(self, future: Future[Joined] | None) -> Joined | None:
        assert future is not None
        done, _ = wait([future], timeout=POLL_S)
        return future.result() if done else None

    def _follow(self, agreed: tuple[Amendment, ...]) -> None:
        """Apply the run's adopted amendments."""
        self.amending.follow(agreed)
        self.clock = self.clock.amended(agreed)

    def keep_up(self, step: int) -> int:
        """Return the step to continue from, skipping ahead if this island joined while the others were training.

        A healed island skips to the others' step: its first step is slow, and the lag would otherwise delay every slot. An
        island whose checkpoint is current repeats its lost steps, unless that delays the others by more than ``LAG_S``. Only
        executed steps count towards its merge weight.
        """
        if not self.late:
            return step
        before, self.stepped = self.stepped, time.monotonic()
        if before is None:
            return step  # the step time is known after the second step
        self.late = False
        target = int(self.group.broadcast(self._catch_up_target(step, self.stepped - before)))
        log_skipped_steps(self.setup, step, target, "it joined while the other islands were training")
        return target

    def _catch_up_target(self, step: int, step_s: float) -> int:
        """Return the step to skip to, given the seconds per step. Gateway only."""
        if self.transport is None:
            return step
        under_way = self.clock.own_step(self.transport.reached() + 1)
        there = min(under_way, self.clock.due(self.next_slot))
        return there if there > step and (there - step) * step_s > LAG_S else step

    # ---- progress ----------------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        self.rewarm.before_step()
        self._stop_if_offline()
        return super().inner_step(step, train)

    def unmerged_tokens(self, index: int) -> int:
        """Return a fragment's tokens that can still be merged."""
        if any(flight.landed and flight.fragment == index for flight in self.flights):
            return 0  # the result will replace the steps since the send
        return max(self.tokens[index], self.token_account.in_flight(index))

    def count_lost(self, cause: Cause, fragments: Sequence[int] | None = None) -> None:
        """Attribute to ``cause`` the pending tokens that these fragments, by default all, no longer hold."""
        for index in range(len(self.fragments)) if fragments is None else fragments:
            self.token_account.retain(index, self.unmerged_tokens(index), cause)

    def complete(self) -> bool:
        return not self.flights and self.next_slot >= self.clock.slots

    def progress(self, step: int) -> int:
        return self.clock.progress(step)

    def last_step(self) -> int:
        return self.clock.last_step

    # ---- waiting -----------------------------------------------------------------------------------------------------

    def _stop_if_offline(self) -> None:
        if isinstance(self.transport, Transport) and (reason := self.transport.offline_reason()):
            self.setup.drain.request(reason)

    def _withdraw(self) -> None:
        if self.transport:
            self.data_path.flush()
            self.transport.withdraw()

    def _stop_waiting(self) -> None:
        if self.transport:
            self.transport.stop()

    def _wait(
        self,
        poll: Callable[[], T | None],
        on_drain: Callable[[], None],
        phase: Phase | Callable[[], Phase],
    ) -> T:
        setup = self.setup
        waiting = lambda: self.transport.waiting() if self.transport else None

        def watch() -> T | None:
            self._stop_if_offline()
            return poll()

        with setup.drain.during(phase):
            return wait_for(setup.group, setup.trace, setup.drain, watch, waiting=waiting, on_drain=on_drain)

    # ---- checkpointing and leaving -----------------------------------------------------------------------------------

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if self.outer is None:
            return {}, {}
        own: dict[str, Any] = {
            "steps": self.steps,
            "tokens": self.tokens,
            "layout": fingerprint(self.fragments),
        }
        own["sync_every"] = self._sync_intervals()
        own["founders"] = self.founders
        own["landed"] = [(f.slot, f.fragment, f.apply_at) for f in self.flights if f.landed]
        own["account"] = self.token_account.state()
        own |= self.data.state()
        return {"outer": self.outer.describe(), "own": own}, self.outer.tensors() | self.wire.residuals()

    def allocate(self, name: str) -> torch.Tensor | None:
        """Return the sharded tensor to read an entry of ``state`` into, or None if rank 0 holds it."""
        index = name.rpartition(".")[2]
        known = index.isdigit() and int(index) < len(self.fragments)
        return self.storage.new_values(int(index)) if known else None

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        own, fragments = description["own"], len(description["outer"]["fragments"])
        if fragments != len(self.fragments):
            raise ValueError(f"it has {fragments} fragments; set semi_sync.fragments back, to {fragments}")
        if own["layout"] != fingerprint(self.fragments):
            raise ValueError(
                "it belongs to a model with other parameters, or to a different partition into fragments"
            )
        (every, run), (was, run_was) = self._sync_intervals(), own["sync_every"]
        if every * run_was != was * run:
            raise ValueError(
                f"the island made {was} steps for {run_was} of the run, and would make {every} for {run}, so its steps "
                "would be renumbered; set [[islands]] semi_sync.sync_every back"
            )
        self.steps, self.tokens = list(map(int, own["steps"])), list(map(int, own["tokens"]))
        self.flights = [PendingSync(slot, i, at, landed=True) for slot, i, at in own.get("landed", ())]
        self.data.restore(own)
        self.token_account.restore(own.get("account"), self.tokens)
        # Older checkpoints lack "founders"; with permanent shards, it equals the number of members with unknown shards.
        unknown = [holds for holds in description["outer"]["members"].values() if holds is None]
        keeps = self.setup.feed is not None and not self.hand_over
        self.dealt_anew = keeps and own.get("founders", len(unknown)) != self.founders
        if self.group.is_gateway:
            blank = [torch.empty(0, dtype=torch.float32) for _ in self.fragments]
            self.outer = self._found(blank)
            self.outer.restore(description["outer"], tensors)
            self.wire.restore(tensors)
        self.next_slot = int(description["outer"]["slot"])
        self.amending.agreed = agreed_in(description["outer"])
        self._follow(self.amending.agreed)

    def _sync_intervals(self) -> tuple[int, int]:
        return self.setup.sync_every or self.clock.sync_every, self.clock.sync_every

    def _dump(self, name: str, flats: list[tuple[int, torch.Tensor]]) -> None:
        assert self.setup.dump_sends is not None
        last = flats[-1][0]
        counts = {"steps": self.steps[last], "tokens": self.tokens[last], "fragment": last}
        dump(self.setup.dump_sends / f"{name}.safetensors", self.fragments, flats, counts)

    def leave(self, reason: str) -> None:
        buffer_pool.release()
        self.token_account.close(reason)
        if self.transport is not None:
            if ends := self.transport.leave(reason):
                logger.warning("%s", ends)
                self.setup.trace.event("error", kind="fork", message=ends)
            self.setup.trace.event("leave", reason=reason)
            self.transport = None
        self.storage.before_replace = lambda description: None  # it refers to this object
        if reason == "done" and not self._left:
            self.storage.wait_for_rank_zero()
        self._left = True
