"""The state of an outer loop, with the operations that keep its parts consistent."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.activity import Activity, Task
from torchtitan_diloco.island.device_clock import Stopwatch
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.net.outer_factory import build_optimizer, with_lr_factors
from torchtitan_diloco.observe.token_counts import Cause
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.history.amendments import Amendment, Changes
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.samples.leases import ELASTIC, SETTING
from torchtitan_diloco.outer.slots import SlotClock, own_steps
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.counters import FailureLimit, WorkCounters
from torchtitan_diloco.semi_sync.data.assignment import DataAssignment
from torchtitan_diloco.semi_sync.data.budget import BudgetTracker
from torchtitan_diloco.semi_sync.data.counted_data import CountedData
from torchtitan_diloco.semi_sync.data.leased import DUPLICATE, LeasedData
from torchtitan_diloco.semi_sync.data.missing import SourceWatch
from torchtitan_diloco.semi_sync.data.run_tokens import MergedTokens, RunTokens
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.gateways.build import build_gateways
from torchtitan_diloco.semi_sync.guard.loss import LossGuard
from torchtitan_diloco.semi_sync.guard.lr_scales import LrScales
from torchtitan_diloco.semi_sync.live_config import LiveConfig, own_mixture
from torchtitan_diloco.semi_sync.moment_sync import MomentSync
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.semi_sync.pending import PendingSync, SentSnapshots, SyncState
from torchtitan_diloco.semi_sync.rewarm import Rewarm
from torchtitan_diloco.semi_sync.session import Session


class LoopState:
    """What one rank knows of the island's outer loop. It belongs to the training thread.

    The ranks agree on ``clock``, ``counters``, ``next_slot`` and the slots in ``flights``, so they start the same
    collectives without asking each other. The outer state, the transport and the compressor are in ``session``, which
    only the gateway has. The other ranks learn its results through ``session_calls``.

    Args:
        optimizer: Takes the place of the outer optimizer in the settings.
    """

    rollbacks: tuple[Rollback, ...] = ()
    is_reopened = False
    """Whether the island had completed the run, and has stopped before it could follow a rollback."""

    def __init__(self, setup: Setup, optimizer: OuterOptimizer | None = None) -> None:
        config = setup.config
        self.setup = setup
        self.group = setup.group
        self.parameters = setup.parameters
        self.fragments = partition(config, list(setup.parameters.specs.values()))
        self.clock = SlotClock(config.sync_every, setup.steps, len(self.fragments), setup.sync_every)
        self.clock = self.clock.with_budget(Budget.of(setup.tokens, config.overlap, config.traits.hub_clock))
        self.budget = BudgetTracker(setup, setup.tokens) if setup.tokens else None
        self.run_tokens = RunTokens([f.numel for f in self.fragments], config.num_islands)
        self.optimizer = with_lr_factors(optimizer or self._make_optimizer(), config.merge, self.fragments)
        self.counters = WorkCounters(len(self.fragments))
        self.next_slot = 0  # to send
        self.flights: list[PendingSync] = []  # in slot order
        self.failure_limit = FailureLimit(config.max_failed_slots)
        self.stalls = Stopwatch()
        self.data_path, self.storage, wire = build_gateways(setup, self.fragments, self._make_wire)
        self.snapshots = SentSnapshots(self.fragments, self.data_path, self.counters)
        self.rewarm = Rewarm(setup.replica.optimizers if setup.replica else (), setup.rewarm_steps)
        self.loss_guard = LossGuard(setup)
        self.lr_scales = LrScales()
        self.token_account = TokenAccount(setup.trace, setup.run_id, [f.numel for f in self.fragments])
        self.moments = MomentSync(setup, self.fragments, self.data_path)
        # Shards can be reassigned only if every island stops reading until the slot ends.
        blocks = len(self.fragments) == 1 and config.overlap == 0 and not config.traits.hub_clock
        founders = None if blocks else config.num_islands
        self.live_config = LiveConfig(config, setup.trace, setup.steps, own_mixture(setup))
        self.data = self._make_data(founders)
        self._source_watch = SourceWatch(setup, self.live_config)
        self.trains_through_faults = config.trains_through_faults(is_elastic=self.data.is_leased)
        self.trains_every_step = not (self.budget or config.keep_pace)
        self.activity = Activity() if self.trains_through_faults and self.group.is_gateway else None
        self.session: Session | None = None
        if self.group.is_gateway:
            self.session = Session(setup, self.fragments, wire, self.token_account, self.activity)
        self.session_calls = GatewayCalls(setup, self.session, self.session)

    def _make_data(self, founders: int | None) -> DataAssignment:
        setup = self.setup
        if setup.settings.get(SETTING) == ELASTIC:
            return LeasedData(setup, len(self.fragments), self.live_config)
        if setup.batches is not None:
            return CountedData(setup, setup.batches, founders)
        return DataAssignment(setup.feed, setup.ledger, setup.group, setup.island, founders)

    def _make_optimizer(self) -> OuterOptimizer:
        """Build the outer optimizer. Raises UserError."""
        try:
            return build_optimizer(self.setup.config.outer, self.clock)
        except ValueError as error:
            raise UserError(str(error)) from error

    def _make_wire(self) -> Compressor:
        """Build the compressor, which encodes deltas and keeps their error feedback."""
        config = self.setup.config
        # Ranks other than the gateway only validate the settings.
        fragments = self.fragments if self.group.is_gateway else ()
        return Compressor(
            config.codec,
            config.merge,
            fragments,
            self.setup.run_id,
            self.setup.island,
            config.num_islands,
            config.optimizer_state,
            config.traits.hub_clock,
            config.outer,
        )

    @property
    def outer(self) -> OuterState | None:
        """The outer state, for collectives that take it from the gateway."""
        return self.session.outer if self.session else None

    # ---- parameters --------------------------------------------------------------------------------------------------

    def anchor(self, index: int) -> torch.Tensor | None:
        return self.outer.states[index].anchor if self.outer else None

    def take_over(self, flight: PendingSync, *, overlaps: bool = False) -> None:
        """Mix the anchor of a committed slot into the local parameters, and keep the steps since the sync's snapshot.

        If the result ``overlaps`` those steps, both have made the same progress, and their sum would go twice as far.
        The local parameters then move halfway to the anchor instead, as if one slot had merged both.
        """
        index = flight.fragment
        alpha = self.setup.config.mix_alpha
        snapshot = flight.snapshot
        # A token budget can end the run at a slot that was sent earlier. No delta would carry the steps since.
        if snapshot is None or (flight.sent and self.clock.is_final(flight.slot)):
            self.begin_at_anchor(index, alpha)
        else:
            fragment = self.fragments[index]
            if overlaps:
                self.data_path.load(fragment, self.anchor(index), 0.5)
            else:
                old = self.data_path.fetch(fragment, flight.anchor) if flight.is_empty else snapshot.values
                self.parameters.rebase(fragment, old, self.fetch_anchor(index), alpha)
            self.counters.add(index, -snapshot.steps, -snapshot.tokens)
        self.moments.apply(self.outer, index, flight.slot)

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        """Set a fragment to ``alpha * local + (1 - alpha) * anchor`` and reset its counters."""
        self.data_path.load(self.fragments[index], self.anchor(index), alpha)
        self.counters.reset(index)

    def fetch_anchor(self, index: int) -> Shards:
        """Return this rank's shards of a fragment's anchor."""
        return self.data_path.fetch(self.fragments[index], self.anchor(index))

    # ---- resets ------------------------------------------------------------------------------------------------------

    def discard_progress(self, cause: Cause) -> None:
        """Load all anchors, because every fragment has trained on the same steps, and count the tokens as lost.

        The outer state, the island's step and the inner optimizer stay as they are.
        """
        indices = range(len(self.fragments))
        for flight in self.flights:
            flight.at_due = None  # snapshot again from the reset weights
            if flight.is_overdue:
                flight.state = SyncState.OPEN
        for index in indices:
            self.begin_at_anchor(index)
        self.snapshots.restart(self.flights, indices)
        self.count_lost(cause)

    def reset_damaged(self, cause: Cause) -> None:
        """Also drop the inner optimizer's moments, which would damage the weights again."""
        self.discard_progress(cause)
        if self.setup.replica is not None:
            self.setup.replica.drop_moments()
            self.rewarm.start()

    def reset_after_lost_lease(self) -> None:
        """Discard progress on samples that another island may merge, and read the island's present leases instead."""
        self.discard_progress("duplicate")
        cause = DUPLICATE.format(self.setup.island)
        self.data.reread(self.outer, cause, has_open_slots=self.has_open_slots())

    # ---- progress ----------------------------------------------------------------------------------------------------

    def busy_with(self, task: Task) -> AbstractContextManager[None]:
        """Return a context in which peers wait for this island, for as long as the task usually takes."""
        return self.activity.during(task) if self.activity else nullcontext()

    def count_step(self, tokens: int) -> None:
        """Add an inner step to each fragment's counters, which determine the merge weights."""
        self.counters.count_step(tokens)
        self.token_account.train(tokens)
        self.data.stepped(self.outer)

    def follow_run(
        self, agreed: tuple[Amendment, ...], merged: MergedTokens | None = None, sent_at: int = 0
    ) -> None:
        """Apply the run's adopted amendments and, unless None, its merged tokens (see ``RunTokens.follow``)."""
        self.live_config.follow(agreed)
        self.clock = self.clock.amended(agreed)
        if self.budget:
            if merged:
                self.run_tokens.follow(self.clock, merged, sent_at)
            self.budget.follow(self.clock, agreed, self.run_tokens.merged)
        if self.outer:
            self.live_config.report_stages(self.clock, self.outer.inherited_tokens)

    def follow_weights(self, step: int) -> None:
        """Read the run's mixture after ``step``, or drain if the island lacks one of its sources."""
        self.data.weigh(self.live_config.weights(self.next_slot))
        if self.outer and step < self.clock.last_step and not self.complete():
            self._source_watch.check(self.next_slot, self.outer.inherited_tokens)

    def amendments_for(self, slot: int) -> dict[str, Changes]:
        """Return the amendments that the island requests in a slot. Gateway only."""
        outer = self.session_calls.session.state
        return self.live_config.wanted(
            slot, self.clock, self.data.sources(), outer.merged_tokens, outer.inherited_tokens
        )

    def tokens_of_run(self) -> MergedTokens | None:
        """Return the run's merged tokens on all ranks, if it has a budget."""
        return self.session_calls.ask(lambda session: MergedTokens.of(session.state)) if self.budget else None

    def unmerged_tokens(self, index: int) -> int:
        """Return a fragment's tokens that can still be merged."""
        flight = next((flight for flight in self.flights if flight.fragment == index), None)
        tokens = self.counters.tokens[index]
        rebased = tokens - flight.sent.tokens if flight and flight.sent else 0
        if flight and flight.has_landed:
            return rebased  # the result will replace the other steps
        return max(tokens, self.token_account.in_flight(index) + rebased)

    def count_lost(self, cause: Cause, fragments: Sequence[int] | None = None) -> None:
        """Attribute to ``cause`` the pending tokens that these fragments, by default all, no longer hold."""
        for index in range(len(self.fragments)) if fragments is None else fragments:
            self.token_account.retain(index, self.unmerged_tokens(index), cause)

    def has_open_slots(self) -> bool:
        """Return whether the outcome of a pending sync is still unknown."""
        return any(not flight.has_landed for flight in self.flights)

    def complete(self) -> bool:
        return not (self.flights or self.is_reopened) and self.next_slot >= self.clock.slots

    def own_interval(self, slot: int) -> int:
        """Return the island's inner steps per sync interval at a slot, if it skips none."""
        return own_steps(self.clock.every(slot), self.clock.sync_every, self.setup.sync_every)

    def unapplied_slot(self) -> int:
        """Return the first slot whose result is yet to be applied. A resumed island may know one that is not due yet."""
        return self.flights[0].slot if self.flights else self.next_slot
