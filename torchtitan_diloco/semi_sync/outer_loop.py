"""An island's part in a run whose islands exchange fragments in slots: entering it, waiting, what it keeps, leaving.

What an inner step and a slot do is the method's that builds on it (``diloco.py``).
"""

import logging
import math
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import asdict, replace
from functools import partial
from typing import Any, TypeVar

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.transport import Hello, Joined, LineageSuperseded, Transport
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.fragments import fingerprint
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.flat_view import whole
from torchtitan_diloco.outer.lineage import have_diverged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import ARITHMETIC, OuterState, agreed_in
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.data_assignment import DataAssignment
from torchtitan_diloco.semi_sync.forks import join_preserving_fork
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.semi_sync.partition import dump, partition
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps
from torchtitan_diloco.semi_sync.waiting import in_background, wait_for

logger = logging.getLogger(__name__)

T = TypeVar("T")

POLL_S = 0.5
LAG_S = (
    5.0  # for which others may wait for steps that an island makes again; for a dead one they wait as long
)


class OuterLoop(SemiSync):
    """The gateway holds the outer state and talks to the other islands; all ranks know clock, counters and flights."""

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
        self.flights: list[PendingSync] = []  # in the order of their slots
        self.failures = 0  # slots in a row
        self.withdrawn = False  # a slot was given up, since the island is to stop
        self.entries = -1  # into the run, after the first
        self.late = False  # it has come while the others trained, and is not beside them yet
        self.stepped: float | None = None  # then: when it made its last step
        self.wire = self.make_wire()
        # Shards change hands only where everybody stops reading at the slot that settles them.
        self.hand_over = len(self.fragments) == 1 and setup.config.overlap == 0
        self.founders = None if self.hand_over else setup.config.num_islands
        self.data = DataAssignment(setup.feed, setup.ledger, setup.group, setup.island, self.founders)
        self.dealt_anew = (
            False  # the run goes on with another number of islands, which share out the data again
        )
        self.begun: int | None = None  # run progress at which a run begins with trained weights
        self.outer: OuterState | None = None  # on the gateway
        self.transport: Transport | None = None  # on the gateway

    @abstractmethod
    def take_over(self, flight: PendingSync) -> None:
        """Train on from the anchor that a slot has led to. All ranks."""

    @abstractmethod
    def make_optimizer(self) -> OuterSGD:
        """The outer optimizer. Raises UserError."""

    @abstractmethod
    def exchange(self, step: int, at_once: bool = False) -> int:
        """Apply and send what is due after ``step``. Returns the step to go on from."""

    def make_wire(self) -> Compressor:
        setup, config = self.setup, self.setup.config
        # Ranks that are no gateways only learn of a wrong setting.
        fragments = self.fragments if self.group.is_gateway else ()
        return Compressor(
            config.codec, config.merge, fragments, setup.run_id, setup.island, config.num_islands
        )

    # ---- entering ----------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        self.begun = progress
        return self.clock.own_step(progress)

    def join(self, step: int) -> int:
        if step >= self.clock.last_step and self.complete():
            self._help_others_finish(step)
            return step
        present = [self.parameters.present(fragment) for fragment in self.fragments]
        if self.group.is_gateway and self.outer is None:
            self.outer = self._found([whole(values) for values in present if values is not None])
            if self.begun is not None:
                feed = self.setup.feed
                self.outer.begin(self.begun, self.clock.reached(step), feed.positions() if feed else {})
        step = self._take_state(self._enter, step)
        if self.data.idle and not self.hand_over:
            raise UserError(
                f"data.sources: island {self.setup.island} has nothing to read: with semi_sync.fragments above 1 or an "
                f"overlap, shard k of a source stays with island k modulo semi_sync.num_islands ({self.founders}); stop all "
                "islands and start them with the number that there are, or let this one read more shards"
            )
        self.setup.trace.step = step
        self.setup.trace.event("join", slot=self.next_slot)
        if self.setup.dump_sends and self.outer and step == 0:
            self._dump("founding", list(enumerate(state.anchor for state in self.outer.states)))
        # Stopped, or admitted, between a slot's last inner step and its outcome.
        return self.exchange(step)

    def _help_others_finish(self, step: int) -> None:
        """An island that was lost near the end can finish only with the final state, which islands like this one hold."""
        if self.setup.config.num_islands == 1:
            return
        future = in_background(self._enter, step, True) if self.group.is_gateway else None
        try:
            self._wait(partial(self._look, future), self._stop_waiting, "membership wait")
        except (Resumable, UserError) as reason:  # whatever it is, this island is done
            logger.warning("this island has finished and leaves the others to themselves: %s", reason)

    def _found(self, anchors: list[torch.Tensor]) -> OuterState:
        islands = self.setup.config.num_islands
        return OuterState.found(self.fragments, self.optimizer, anchors, islands, self.hand_over)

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
        """Join or heal: train on from the anchors that another island has newer. Returns the step to go on from.

        settled: flights that have ended and are not among ``flights`` any more.
        """
        sent = {flight.fragment: flight for flight in (*self.flights, *settled)}
        outer = self.outer
        before = outer.describe() if outer else {}
        future = (
            in_background(join_preserving_fork, enter, step, outer, self.state, self.setup.trace)
            if self.group.is_gateway
            else None
        )
        joined = self._wait(partial(self._look, future), self._stop_waiting, "membership wait")
        changed, late, parted, slot, agreed = self.group.broadcast(
            self._taken(outer, before, sent) if outer else None
        )
        self._follow(agreed)
        self.dealt_anew = False
        self.late, self.stepped = joined.late, None if changed == late else -math.inf
        self.taken += bool(changed)
        for i in changed:
            if i in late:
                self.take_over(sent[i])
            else:
                self.begin_at_anchor(i)
            if self.group.is_gateway:
                self.wire.reset(i)
        kept = lambda flight: (
            (flight.slot >= slot and not joined.anew) or (flight.landed and flight.fragment not in changed)
        )
        for flight in [flight for flight in self.flights if not kept(flight)]:
            self.flights.remove(flight)
            if self.group.is_gateway:
                self.wire.settle(flight.fragment, flight.slot, committed=False, counted=False)
        buffer_pool.release()  # a heal needs more of them at once than slots do
        # An island that joins may come from slots that the run, in another history, has yet to attempt.
        self.next_slot = slot if joined.anew else max(self.next_slot, slot)
        if self.hand_over or joined.anew or parted:
            self.data.enter(outer, joined.present, healed=bool(changed))
        else:
            self.data.catch_up(outer)
        if joined.heals:
            self.setup.trace.event("heal", **asdict(joined.as_one_heal()))
        if changed == late:
            return step
        stands = self.clock.own_step(joined.step)
        if self.group.is_gateway and step == 0 < stands:
            logger.warning(
                "run %s stands at step %d: this island has no checkpoint, so it takes the run's state and goes on from "
                "there; a new run needs another job.name",
                self.setup.run_id,
                stands,
            )
        elif self.group.is_gateway and joined.anew and step != stands:
            logger.warning(
                "the run stands at step %d: this island goes on from there, not from step %d of its checkpoint",
                stands,
                step,
            )
        else:
            log_skipped_steps(self.setup, step, stands, "it fell behind and loaded the run's current state")
        return stands

    def _taken(
        self, outer: OuterState, before: dict[str, Any], sent: Mapping[int, PendingSync]
    ) -> tuple[Any, ...]:
        """Which fragments to train on from the anchors, which of these are the overdue results of what the island has sent,
        whether the history is another one, the slot, and amendments.

        All of them where the data is dealt anew: what the weights have learnt since the last slots, others now read.
        """
        now = outer.describe()
        known = [(f["digest"], f["lineage"]) for f in before["fragments"]]
        changed = [
            i for i, s in enumerate(outer.states) if self.dealt_anew or (s.digest, s.lineage) != known[i]
        ]
        parted = have_diverged(before, now)
        late = [
            i
            for i in changed
            if i in sent and sent[i].overdue and outer.states[i].version == sent[i].version + 1 and not parted
        ]
        return changed, late, parted, outer.slot, outer.amendments

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        """Train a fragment on from its anchor, mixed with what it is now where there is an alpha; it is counted anew."""
        anchor = self.outer.states[index].anchor if self.outer else None
        self.parameters.scatter(self.fragments[index], anchor, alpha)
        self.steps[index] = self.tokens[index] = 0

    def _look(self, future: Future[Joined] | None) -> Joined | None:
        assert future is not None
        done, _ = wait([future], timeout=POLL_S)
        return future.result() if done else None

    def _follow(self, agreed: tuple[Amendment, ...]) -> None:
        """The run has changed these settings on its way."""
        self.amending.follow(agreed)
        self.clock = self.clock.amended(agreed)

    def keep_up(self, step: int) -> int:
        """Where to go on after an inner step that led to ``step``, when this island has come while the others trained.

        One that took their state goes on beside them: the first step of a start takes longer than others, and it would be as
        late at every slot, where the others would wait for it. One whose checkpoint holds the run's state makes again what it
        had done since, but not where they would wait for longer than for a dead island. The steps that it has made are those
        that count for it.
        """
        if not self.late:
            return step
        before, self.stepped = self.stepped, time.monotonic()
        if before is None:
            return step  # how long a step takes is seen at the second
        self.late = False
        target = int(self.group.broadcast(self._beside_others(step, self.stepped - before)))
        log_skipped_steps(self.setup, step, target, "it joined while the other islands were training")
        return target

    def _beside_others(self, step: int, pace_s: float) -> int:
        """On the gateway: where to go on, given the seconds that a step takes."""
        if self.transport is None:
            return step
        under_way = self.clock.own_step(self.transport.reached() + 1)
        there = min(under_way, self.clock.due(self.next_slot))
        return there if there > step and (there - step) * pace_s > LAG_S else step

    # ---- how far it is -----------------------------------------------------------------------------------------------

    def complete(self) -> bool:
        return not self.flights and self.next_slot >= self.clock.slots

    def progress(self, step: int) -> int:
        return self.clock.progress(step)

    def last_step(self) -> int:
        return self.clock.last_step

    # ---- waiting -----------------------------------------------------------------------------------------------------

    def _withdraw(self) -> None:
        if self.transport:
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
        with setup.drain.during(phase):
            return wait_for(setup.group, setup.trace, setup.drain, poll, waiting=waiting, on_drain=on_drain)

    # ---- what it keeps, and leaving ----------------------------------------------------------------------------------

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if self.outer is None:
            return {}, {}
        own: dict[str, Any] = {
            "steps": self.steps,
            "tokens": self.tokens,
            "layout": fingerprint(self.fragments),
        }
        own["sync_every"] = self._paces()
        own["founders"] = self.founders
        own["landed"] = [(f.slot, f.fragment, f.apply_at) for f in self.flights if f.landed]
        own |= self.data.state()
        return {"outer": self.outer.describe(), "own": own}, self.outer.tensors() | self.wire.residuals()

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        own, fragments = description["own"], len(description["outer"]["fragments"])
        if fragments != len(self.fragments):
            raise ValueError(f"it has {fragments} fragments; set semi_sync.fragments back, to {fragments}")
        if own["layout"] != fingerprint(self.fragments):
            raise ValueError(
                "it belongs to a model with other parameters, or to fragments that were made otherwise"
            )
        (every, run), (was, run_was) = self._paces(), own["sync_every"]
        if every * run_was != was * run:
            raise ValueError(
                f"the island made {was} steps for {run_was} of the run, and would make {every} for {run}, so its steps "
                "would be counted anew; set [[islands]] semi_sync.sync_every back"
            )
        self.steps, self.tokens = list(map(int, own["steps"])), list(map(int, own["tokens"]))
        self.flights = [PendingSync(slot, i, at, landed=True) for slot, i, at in own.get("landed", ())]
        self.data.restore(own)
        # Earlier versions do not say; there, what members hold is not known where they keep it.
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

    def _paces(self) -> tuple[int, int]:
        return self.setup.sync_every or self.clock.sync_every, self.clock.sync_every

    def _dump(self, name: str, flats: list[tuple[int, torch.Tensor]]) -> None:
        assert self.setup.dump_sends is not None
        last = flats[-1][0]
        counts = {"steps": self.steps[last], "tokens": self.tokens[last], "fragment": last}
        dump(self.setup.dump_sends / f"{name}.safetensors", self.fragments, flats, counts)

    def leave(self, reason: str) -> None:
        buffer_pool.release()
        if self.transport is not None:
            if ends := self.transport.leave(reason):
                logger.warning("%s", ends)
                self.setup.trace.event("error", kind="fork", message=ends)
            self.setup.trace.event("leave", reason=reason)
            self.transport = None
