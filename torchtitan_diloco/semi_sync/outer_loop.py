"""Base class of methods that exchange fragments in slots: joining, waiting, checkpointing and leaving.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``).
"""

import logging
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, TypeVar

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.observe.tokens import Cause
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.budget import AgreedBudget, Budget, merged_tokens
from torchtitan_diloco.outer.fragments import Fragment, fingerprint
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.leases import ELASTIC, SETTING
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.rollback import generation_of, rollbacks_of, since
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock, own_steps
from torchtitan_diloco.outer.state import OuterState, agreed_in
from torchtitan_diloco.outer_factory import build_optimizer, with_lr_factors
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.budget import BudgetTracker, MergedTokens, tokens_before
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.counters import FailureLimit, WorkCounters
from torchtitan_diloco.semi_sync.data_assignment import DataAssignment
from torchtitan_diloco.semi_sync.gateways.build import build_gateways
from torchtitan_diloco.semi_sync.healing import CatchUp, StateChange
from torchtitan_diloco.semi_sync.leased_data import DUPLICATE, LeasedData
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.semi_sync.loss_guard import LossGuard, Verdict
from torchtitan_diloco.semi_sync.moment_sync import MomentSync
from torchtitan_diloco.semi_sync.partition import dump, partition
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.rewarm import Rewarm
from torchtitan_diloco.semi_sync.sent_snapshots import SentSnapshots
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.semi_sync.skipped_steps import log_loaded_step, log_skipped_steps
from torchtitan_diloco.semi_sync.token_account import TokenAccount
from torchtitan_diloco.semi_sync.waiting import wait_for

logger = logging.getLogger(__name__)

T = TypeVar("T")


class OuterLoop(SemiSync):
    """One rank's part of an island's outer loop. All ranks make each call together.

    Everything that only the gateway has is in ``session``, which is None on the other ranks. They learn its results through
    ``_ask`` and ``_wait``.
    """

    begun: int | None = None
    """Initial run progress, with pretrained weights."""
    withdrawn = False
    """Whether a slot was withdrawn because the island is draining."""
    _left = False

    def __init__(self, setup: Setup) -> None:
        config = setup.config
        self.setup = setup
        self.group = setup.group
        self.parameters = setup.parameters
        self.fragments = partition(config, list(setup.parameters.specs.values()))
        self.clock = SlotClock(config.sync_every, setup.steps, len(self.fragments), setup.sync_every)
        self.clock = self.clock.with_budget(Budget.of(setup.tokens, config.overlap, config.traits.hub_clock))
        self.budget = BudgetTracker(setup, setup.tokens) if setup.tokens else None
        self.live_config = LiveConfig(config, setup.trace, setup.steps)
        self.optimizer = with_lr_factors(self.make_optimizer(), config.merge, self.fragments)
        self.counters = WorkCounters(len(self.fragments))
        self.next_slot = 0  # to send
        self.flights: list[PendingSync] = []  # in slot order
        self.failure_limit = FailureLimit(config.max_failed_slots)
        self.catch_up = CatchUp()
        self.data_path, self.storage, self._wire = build_gateways(setup, self.fragments, self.make_wire)
        self.snapshots = SentSnapshots(self.fragments, self.data_path, self.counters)
        self.rewarm = Rewarm(setup.replica.optimizers if setup.replica else (), setup.rewarm_steps)
        self.loss_guard = LossGuard(setup)
        self.token_account = TokenAccount(setup.trace, setup.run_id, [f.numel for f in self.fragments])
        self.moments = MomentSync(setup, self.fragments, self.data_path)
        # Shards can be reassigned only if every island stops reading until the slot ends.
        blocks = len(self.fragments) == 1 and config.overlap == 0 and not config.traits.hub_clock
        founders = None if blocks else config.num_islands
        self.data = (
            LeasedData(setup, len(self.fragments))
            if setup.settings.get(SETTING) == ELASTIC
            else DataAssignment(setup.feed, setup.ledger, setup.group, setup.island, founders)
        )
        self.session = (
            Session(setup, self.fragments, self._wire, self.token_account) if self.group.is_gateway else None
        )

    @property
    def outer(self) -> OuterState | None:
        """The outer state, for collectives that take it from the gateway."""
        return self.session.outer if self.session else None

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
        setup = self.setup
        config = self.setup.config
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
            config.traits.hub_clock,
            config.outer,
        )

    # ---- joining -----------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        self.begun = progress
        if self.budget and self._initial_tokens(progress) >= self.budget.tokens:
            return self.clock.last_step
        return self.clock.own_step(progress)

    def _initial_tokens(self, progress: int) -> int:
        return self.inherited_tokens or tokens_before(progress, self.setup.steps, self.setup.tokens or 0)

    def join(self, step: int) -> int:
        if step >= self.clock.last_step and self.complete() and not self._finish_or_roll_back(step):
            return step
        if self._ask(lambda session: session.outer is None):
            self._start_from_local_weights(step)
        elif self.session:
            self.session.requests.accept_in_place(self.session.state, self.clock.progress(step))
        step = self._resume(step)
        replica = self.setup.replica
        if self._ask(
            lambda session: (session.state.turn or self.begun) and replica and not replica.has_moments
        ):
            self.rewarm.start()
        if self.data.idle and not self.data.reassigns:
            raise UserError(
                f"data.sources: island {self.setup.island} has nothing to read: with semi_sync.fragments above 1 or "
                "an overlap, shard k of a source stays with island k modulo semi_sync.num_islands "
                f"({self.data.founders}); stop all islands and start them with the actual island count, add shards "
                'to this island\'s data.sources.present, or set data.assignment = "elastic" on all of them'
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
        self.snapshots.resume(self.flights, self.token_account.joins)
        step = self._load_state(self._enter, step)
        self.snapshots.withdrawn = []
        return step

    def _start_from_local_weights(self, step: int) -> None:
        """Create the outer state of an island without a checkpoint, which may have to bootstrap the run."""
        anchors = []
        for fragment in self.fragments:
            gather = self.data_path.capture(fragment)
            if self.session:
                anchors.append(gathered(gather))
            self.group.any(False)  # stage one fragment at a time
        if self.session:
            self.session.adopt(self._initial_state(anchors))
            if self.begun is not None:
                feed = self.setup.feed
                tokens = self._initial_tokens(self.begun)
                positions = feed.positions() if feed else {}
                self.session.state.begin(
                    self.begun, self.clock.reached(step), positions, tokens, self.inherited_amendments
                )

    def _initial_state(self, anchors: list[torch.Tensor]) -> OuterState:
        islands = self.setup.config.num_islands
        return OuterState.found(
            self.fragments, self.optimizer, anchors, islands, self.data.reassigns, self.storage, self.clock
        )

    def _finish_or_roll_back(self, step: int) -> bool:
        """Serve the final state, and return whether the run turns out to be rolled back."""
        if self._ask(Session.must_rejoin):
            return True
        final = self.outer and self.outer.copy()
        self._help_others_finish(step)
        rolled_back = lambda s: s.must_rejoin() or s.state.rollbacks != self.rollbacks
        if not self._ask(rolled_back):
            if self.budget and self.group.is_gateway:
                spent = f"{self.budget.tokens:,}"
                logger.warning(
                    "the budget of %s tokens is spent; raise training.tokens here to continue", spent
                )
            return False
        if self.session and final:
            self.session.disconnect("the finished run is rolled back")
            self.session.adopt(final)  # so that the join sets it aside
        return True

    def _help_others_finish(self, step: int) -> None:
        """Serve the final state to islands that failed near the end and cannot finish without it."""
        if self.setup.config.num_islands == 1 and not self.data.is_leased:
            return
        try:
            self._wait(self.session.start(self._enter, step, True) if self.session else None)
        except (Resumable, UserError) as reason:  # this island has finished either way
            logger.warning("this island has finished and stops waiting for the others: %s", reason)

    def _enter(self, step: int, finished: bool = False) -> Joined:
        """Runs on the gateway, in the background."""
        assert self.session is not None
        return self.session.enter(self.clock, step, finished)

    def _heal(self, step: int) -> Joined:
        assert self.session is not None
        return self.session.heal(self.clock, step)

    def _load_state(
        self, enter: Callable[[int], Joined], step: int, settled: Sequence[PendingSync] = ()
    ) -> int:
        """Join or heal, load any newer anchors, and return the step to continue from.

        ``settled`` lists the finished syncs that were already removed from ``flights``.
        """
        self.data_path.flush()
        sent = {flight.fragment: flight for flight in (*self.snapshots.withdrawn, *self.flights, *settled)}
        # If the data is redistributed, other islands now read the samples of every fragment's unsent progress.
        loading = enter, step, self.state, sent, self.data.redistributed
        joined, change = self._wait(self.session.start_loading(*loading) if self.session else None)
        if change.rollbacks != self.rollbacks:
            self._roll_back(change, step)
        # Results that were committed before a restart count at their usual step.
        keeps_count = not change.changed and any(flight.landed for flight in self.flights)
        self._follow(change.amendments, None if keeps_count else self._merged_tokens())
        self.moments.heal(self.outer, change.replaced)
        return self._adopt(joined, change, sent, step)

    def _roll_back(self, change: StateChange, step: int) -> None:
        """Drop what the island holds of the discarded history. ``step`` is its last step before the rollback."""
        missed = since(change.rollbacks, self.rollbacks[-1].generation if self.rollbacks else 0)
        missed = missed or change.rollbacks[-1:]
        self.rollbacks = change.rollbacks
        setup = self.setup
        target = min(rollback.step for rollback in missed)
        kept = min(step, self.clock.own_step(target))
        if self.session:
            logger.warning("island %d follows the rollback to step %d", setup.island, missed[-1].step)
        setup.trace.event("rewind", step=kept, to=target, generation=missed[-1].generation)
        setup.on_rollback(change.rollbacks, kept)
        self.live_config.roll_back(change.amendments)
        self.data.roll_back(missed)
        self.failure_limit.record(False, "")
        if kept < step:
            if self.session:
                self.session.guard.roll_back(self.session.state.slot)
            self.moments.drop()
            self.loss_guard.restart()
            self.rewarm.start(setup.rollback_rewarm_steps)
        for index, tokens in enumerate(self.counters.tokens):
            held = min(tokens, self.unmerged_tokens(index))  # the counters still include a landed delta
            self.token_account.retain(index, 0 if index in change.changed else held, "rollback")

    def _adopt(self, joined: Joined, change: StateChange, sent: Mapping[int, PendingSync], step: int) -> int:
        """Bring the parameters, the pending syncs and the data in line with a loaded state."""
        self.catch_up = CatchUp(joined.late, healed=bool(change.replaced))
        self.taken += bool(change.changed)
        for index in change.changed:
            if index in change.late:
                self.take_over(sent[index])
            else:
                self.begin_at_anchor(index)
        if self.session:
            self.session.discard(change, sent, [f for f in self.flights if not change.keeps(f, joined)])
        self.flights = [flight for flight in self.flights if change.keeps(flight, joined)]
        self.snapshots.restart(self.flights, change.changed)
        # A joining island with a diverged history may be past slots that the run has yet to attempt.
        self.next_slot = change.slot if joined.new_member else max(self.next_slot, change.slot)
        # If no fragment keeps the progress since the last commit, its samples are read again.
        keeps_nothing = len(change.replaced) == len(self.fragments) and not self.flights
        if isinstance(self.data, LeasedData):
            self.data.meet(joined.present)
            self._adopt_leases(change)
        elif self.data.reassigns or change.diverged or keeps_nothing:
            self.data.enter(self.outer, joined.present, healed=bool(change.changed))
        elif not joined.new_member:
            self.data.catch_up(self.outer)
        elif change.changed and (joined.receipts is not None or not change.replaced):
            # Reading samples again would merge them twice into the fragments that keep their progress. Without a hub the
            # island does so all the same, because the audit could not tell what a later fork abandons.
            self.data.enter(self.outer, joined.present, healed=False)
            self.data.catch_up(self.outer)
        else:
            self.data.enter(self.outer, joined.present, healed=bool(change.changed))
        if joined.heals:
            self.setup.trace.event("heal", **asdict(joined.as_one_heal()))
        if not change.replaced:
            return step
        log_loaded_step(self.setup, step, run_step := self.clock.own_step(joined.step), joined.new_member)
        return run_step

    def _adopt_leases(self, change: StateChange) -> None:
        if self.outer:
            self.data.moved_to(self.outer)
        if len(change.replaced) == len(self.fragments):
            self._restart_leases(f"island {self.setup.island} took the state of another")
        else:
            self._follow_leases(keep=not change.diverged)

    def _follow_leases(self, keep: bool = True) -> None:
        """Continue reading under the outer state's new lease table.

        Discard all unmerged progress without ``keep``, or if it includes samples that are no longer leased to this island.
        """
        if not (keep and self.data.follow(self.outer)):
            self._discard_progress("duplicate")
            self._restart_leases(DUPLICATE.format(self.setup.island))

    def _restart_leases(self, cause: str) -> None:
        in_flight = any(not flight.landed for flight in self.flights)
        self.data.restart(self.outer, self.data.positions() if in_flight else {}, cause)

    def _follow(self, agreed: tuple[Amendment, ...], merged: MergedTokens | None = None) -> None:
        """Apply the run's adopted amendments and, unless None, its merged tokens."""
        self.live_config.follow(agreed)
        self.clock = self.clock.amended(agreed)
        if self.budget:
            self.budget.follow(self.clock, agreed, merged)

    def _merged_tokens(self) -> MergedTokens | None:
        """Return the run's merged tokens on all ranks, if it has a budget."""
        return self._ask(lambda session: MergedTokens.of(session.state)) if self.budget else None

    def keep_up(self, step: int) -> int:
        """Return the step to continue from, skipping ahead if this island joined while the others were training.

        Only executed steps count towards the merge weight.
        """
        if (step_s := self.catch_up.step_time()) is None:
            return step

        def choose(session: Session) -> int:
            if session.transport is None:
                return step
            under_way = self.clock.own_step(session.transport.reached() + 1)
            return self.catch_up.target(step, min(under_way, self.clock.due(self.next_slot)), step_s)

        log_skipped_steps(
            self.setup, step, target := self._ask(choose), "it joined while the other islands were training"
        )
        return target

    # ---- parameters --------------------------------------------------------------------------------------------------

    def _anchor(self, index: int) -> torch.Tensor | None:
        return self.outer.states[index].anchor if self.outer else None

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        """Set a fragment to ``alpha * local + (1 - alpha) * anchor`` and reset its counters."""
        self.data_path.load(self.fragments[index], self._anchor(index), alpha)
        self.counters.reset(index)

    def fetch_anchor(self, index: int) -> Shards:
        """Return this rank's shards of a fragment's anchor."""
        return self.data_path.fetch(self.fragments[index], self._anchor(index))

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        return [(fragment, self._anchor(fragment.index)) for fragment in self.fragments]

    def reset_non_finite(self) -> None:
        """Reset every fragment and the inner optimizer, since any remaining non-finite value would spread."""
        self._reset("non_finite")

    def reset_rejected(self) -> None:
        """Reset the island after the guard has rejected its delta. Raises Rejected if that has happened too often."""
        self._restart_rejected()
        if not self.complete():
            self._check_rejections()

    def check_loss(self, step: int, slot: int, may_exit: bool = True, skips_to: int = 0) -> Verdict:
        """Judge the island's weights before it sends for ``slot`` or stops. Reset it if they are rejected.

        With ``may_exit``, raises Rejected if that has happened too often. The verdict is deferred only if the island
        trains on, after ``step`` or the step that it ``skips_to``.
        """
        can_wait = max(step, skips_to) < self.clock.last_step and not self.data.idle
        verdict = self.loss_guard.check(step, self.own_interval(slot), can_wait)
        if verdict.outlier and self.session:
            self.session.guard.risen(self.clock.fragment_of(slot), slot, verdict)
        if verdict.is_rejected:
            self._restart_rejected()
            self.data.discard(self.outer)
            if may_exit:
                self._check_rejections()
        return verdict

    def keep_alive(self) -> None:
        """Tell the transport that the training loop is making progress between two steps."""
        if self.session and self.session.transport:
            self.session.transport.publish(self.session.state)

    def _restart_rejected(self) -> None:
        self._reset("rejected")
        if self.loss_guard.is_active:
            self.loss_guard.begin_probation(self.own_interval(self.next_slot))
            self.rewarm.start(self.setup.rollback_rewarm_steps)

    def _check_rejections(self) -> None:
        if error := self._ask(lambda session: session.guard.error()):
            self.data.record_guard_exit()
            raise error

    def _reset(self, cause: Cause) -> None:
        self._discard_progress(cause)
        if self.setup.replica is not None:
            self.setup.replica.drop_moments()
            self.rewarm.start()

    def _discard_progress(self, cause: Cause) -> None:
        for flight in self.flights:
            flight.overdue = None  # snapshot again from the reset weights
        for index in range(len(self.fragments)):
            self.begin_at_anchor(index)
        self.snapshots.restart(self.flights, range(len(self.fragments)))
        self.count_lost(cause)

    # ---- progress ----------------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        self.rewarm.before_step()
        if self.session:
            self.session.before_step(self.own_interval(self.next_slot))
        return super().inner_step(step, train)

    def _count_step(self, tokens: int) -> None:
        self.counters.count_step(tokens)
        self.token_account.train(tokens)
        self.data.stepped(self.outer)

    def unmerged_tokens(self, index: int) -> int:
        """Return a fragment's tokens that can still be merged."""
        flight = next((flight for flight in self.flights if flight.fragment == index), None)
        tokens = self.counters.tokens[index]
        rebased = tokens - flight.sent.tokens if flight and flight.sent else 0
        if flight and flight.landed:
            return rebased  # the result will replace the other steps
        return max(tokens, self.token_account.in_flight(index) + rebased)

    def has_trained_enough(self) -> bool:
        """Return whether the pending work will spend the token budget. False except on the gateway."""
        if self.budget is None or self.outer is None or self.clock.steps != ENDLESS:
            return False
        sizes = [fragment.numel for fragment in self.fragments]
        own = merged_tokens([fragment.merged for fragment in self.token_account.fragments], sizes)
        unmerged = merged_tokens([self.unmerged_tokens(index) for index in range(len(sizes))], sizes)
        return self.budget.is_covered(self.outer.merged_tokens, own, unmerged, len(sizes))

    def count_lost(self, cause: Cause, fragments: Sequence[int] | None = None) -> None:
        """Attribute to ``cause`` the pending tokens that these fragments, by default all, no longer hold."""
        for index in range(len(self.fragments)) if fragments is None else fragments:
            self.token_account.retain(index, self.unmerged_tokens(index), cause)

    def complete(self) -> bool:
        return not self.flights and self.next_slot >= self.clock.slots

    def progress(self, step: int) -> int:
        return self.clock.progress(step)

    def schedule_step(self, step: int) -> int:
        if self.budget is None:
            return self.progress(step)
        return self.budget.schedule_step(self.clock, step, self.counters.tokens)

    def lr_scale(self) -> float:
        # A resumed island may know of a slot whose result is not due yet.
        return self.live_config.lr_scale(self.flights[0].slot if self.flights else self.next_slot)

    def own_interval(self, slot: int) -> int:
        """Return the island's inner steps per sync interval at a slot, if it skips none."""
        return own_steps(self.clock.every(slot), self.clock.sync_every, self.setup.sync_every)

    def last_step(self) -> int:
        return self.clock.last_step

    # ---- results from the gateway ------------------------------------------------------------------------------------

    def _ask(self, call: Callable[[Session], T]) -> T:
        """Return the gateway's small result of ``call`` on all ranks."""
        result: T = self.group.broadcast(call(self.session) if self.session else None)
        return result

    def _wait(
        self,
        poll: Callable[[], T | None] | None,
        phase: Phase | Callable[[], Phase] = "membership wait",
        on_drain: Callable[[Session], None] = Session.stop_waiting,
    ) -> T:
        """Call ``poll`` on the gateway until it has a result, and return that on all ranks."""
        setup = self.setup
        session = self.session

        def watch() -> T | None:
            assert session is not None and poll is not None
            with session.during_wait(is_joining=phase == "membership wait"):
                return poll()

        with setup.drain.during(phase):
            return wait_for(
                setup.group,
                setup.trace,
                setup.drain,
                watch,
                waiting=lambda: session.waiting() if session else None,
                on_drain=lambda: on_drain(session) if session else None,
            )

    # ---- checkpointing and leaving -----------------------------------------------------------------------------------

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if self.session is None or (outer := self.session.outer) is None:
            return {}, {}
        sent, snapshots = self.snapshots.state(self.flights, self.token_account.joins)
        own = {
            "steps": self.counters.steps,
            "tokens": self.counters.tokens,
            "layout": fingerprint(self.fragments),
            "sync_every": self._sync_intervals(),
            "founders": self.data.founders,
            "landed": [(f.slot, f.fragment, f.apply_at) for f in self.flights if f.landed],
            **sent,
            "account": self.token_account.state(),
            **({"merged": self.budget.merged} if self.budget else {}),
            "guard": self.session.guard.state() | self.loss_guard.state(),
            **self.rewarm.state(),
            **self.data.state(),
        }
        tensors = outer.tensors() | self.session.wire.residuals() | snapshots
        return {"outer": outer.describe(), "own": own}, tensors

    def allocate(self, name: str) -> torch.Tensor | None:
        """Return the sharded tensor to read an entry of ``state`` into, or None if rank 0 holds it."""
        index = name.rpartition(".")[2]
        known = index.isdigit() and int(index) < len(self.fragments)
        return self.storage.new_values(int(index)) if known else None

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        own = description["own"]
        fragments = len(description["outer"]["fragments"])
        if fragments != len(self.fragments):
            raise ValueError(f"it has {fragments} fragments; set semi_sync.fragments back, to {fragments}")
        if own["layout"] != fingerprint(self.fragments):
            raise ValueError(
                "it belongs to a model with other parameters, or to a different partition into fragments"
            )
        (every, run), (was, run_was) = self._sync_intervals(), own["sync_every"]
        if every * run_was != was * run:
            raise ValueError(
                f"the island's sync_every was {was} with the run's at {run_was}, and is now {every} with the run's "
                f"at {run}, so its steps would be renumbered; set [[islands]] semi_sync.sync_every back"
            )
        if "leases" in own and not self.data.is_leased:
            raise ValueError(f'its run has elastic data, and cannot switch back; set {SETTING} = "{ELASTIC}"')
        self.counters.restore(own["steps"], own["tokens"])
        self.flights = [PendingSync(slot, i, at, landed=True) for slot, i, at in own.get("landed", ())]
        self.snapshots.restore(own, tensors, self.flights)
        self.data.restore(own)
        self.loss_guard.restore(own.get("guard") or {})
        self.rewarm.restore(own)
        held = list(self.counters.tokens)
        for flight in self.flights:  # the account has their deltas as merged
            held[flight.fragment] -= flight.sent.tokens if flight.sent else 0
        self.token_account.restore(own.get("account"), held, generation_of(description["outer"]))
        # Older checkpoints lack "founders"; with permanent shards, it equals the number of members with unknown shards.
        unknown = [holds for holds in description["outer"]["members"].values() if holds is None]
        self.data.compare_founders(own.get("founders", len(unknown)))
        if self.session:
            self.session.adopt(
                self._initial_state([torch.empty(0, dtype=torch.float32) for _ in self.fragments])
            )
            self.session.state.restore(description["outer"], tensors)
            self.session.restored_standing = self.session.state.standing
            self.session.wire.restore(tensors)
            self.session.guard.restore(own.get("guard"))
        self.next_slot = int(description["outer"]["slot"])
        self.rollbacks = rollbacks_of(description["outer"])
        self.live_config.restore(agreed := agreed_in(description["outer"]))
        if self.budget is None and (tokens := AgreedBudget.of(agreed).tokens):
            raise ValueError(f"its run has a token budget; set training.tokens back, to {tokens}")
        self._follow(agreed, MergedTokens(*own["merged"]) if "merged" in own else None)

    def _sync_intervals(self) -> tuple[int, int]:
        return self.setup.sync_every or self.clock.sync_every, self.clock.sync_every

    def _dump(self, name: str, flats: list[tuple[int, torch.Tensor]]) -> None:
        assert self.setup.dump_sends is not None
        last = flats[-1][0]
        counts = {"steps": self.counters.steps[last], "tokens": self.counters.tokens[last], "fragment": last}
        dump(self.setup.dump_sends / f"{name}.safetensors", self.fragments, flats, counts)

    def leave(self, reason: str) -> None:
        buffer_pool.release()
        self.token_account.close(reason)
        if self.session:
            self.session.leave(reason)
        self.storage.before_replace = lambda description: None  # it refers to this object
        if reason == "done" and not self._left:
            self.storage.wait_for_rank_zero()
        self._left = True
