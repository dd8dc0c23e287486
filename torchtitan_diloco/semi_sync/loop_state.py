"""The state of an outer loop, with the operations that keep its parts consistent."""

import math
from abc import abstractmethod
from collections.abc import Sequence

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.observe.tokens import Cause
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.budget import Budget, merged_tokens
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.leases import ELASTIC, SETTING
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock, own_steps
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.outer_factory import build_optimizer, with_lr_factors
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.budget import BudgetTracker, MergedTokens, tokens_before
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.counted_data import CountedData
from torchtitan_diloco.semi_sync.counters import FailureLimit, WorkCounters
from torchtitan_diloco.semi_sync.data_assignment import DataAssignment
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.gateways.build import build_gateways
from torchtitan_diloco.semi_sync.healing import CatchUp
from torchtitan_diloco.semi_sync.leased_data import LeasedData
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.semi_sync.loss_guard import LossGuard
from torchtitan_diloco.semi_sync.moment_sync import MomentSync
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.rewarm import Rewarm
from torchtitan_diloco.semi_sync.sent_snapshots import SentSnapshots
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.semi_sync.token_account import TokenAccount


class LoopState(SemiSync):
    """What one rank knows of the island's outer loop. It belongs to the training thread.

    The ranks agree on ``clock``, ``counters``, ``next_slot`` and the slots in ``flights``, so they start the same
    collectives without asking each other. The outer state, the transport and the compressor are in ``session``, which
    only the gateway has. The other ranks learn its results through ``session_calls``.
    """

    begun: int | None = None
    """Initial run progress, with pretrained weights."""
    is_reopened = False
    """Whether the island had completed the run, and has stopped before it could follow a rollback."""
    rejected_scale = 0.0
    """The ``lr_scale`` at which the guard has rejected the island, until it passes again or gets a lower one."""
    corrected_scale = 0.0
    """A lower ``lr_scale`` that the island uses before the run does, or 0. See ``corrections``."""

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
        self.data = self._make_data(founders)
        self.session = (
            Session(setup, self.fragments, self._wire, self.token_account) if self.group.is_gateway else None
        )
        self.session_calls = GatewayCalls(setup, self.session, self.session)

    def _make_data(self, founders: int | None) -> DataAssignment:
        setup = self.setup
        if setup.settings.get(SETTING) == ELASTIC:
            return LeasedData(setup, len(self.fragments))
        if setup.batches is not None:
            return CountedData(setup, setup.batches, founders)
        return DataAssignment(setup.feed, setup.ledger, setup.group, setup.island, founders)

    @property
    def outer(self) -> OuterState | None:
        """The outer state, for collectives that take it from the gateway."""
        return self.session.outer if self.session else None

    @abstractmethod
    def take_over(self, flight: PendingSync) -> None:
        """Continue training from the anchor of a committed slot. Called on all ranks."""

    def make_optimizer(self) -> OuterOptimizer:
        """Build the outer optimizer. Raises UserError."""
        try:
            return build_optimizer(self.setup.config.outer, self.clock)
        except ValueError as error:
            raise UserError(str(error)) from error

    def make_wire(self) -> Compressor:
        """Build the compressor, which encodes deltas and keeps their error feedback."""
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

    # ---- progress ----------------------------------------------------------------------------------------------------

    def initial_tokens(self, progress: int) -> int:
        """Return the tokens of the budget that pretrained weights at ``progress`` have already spent."""
        return self.inherited_tokens or tokens_before(progress, self.setup.steps, self.setup.tokens or 0)

    def follow_run(self, agreed: tuple[Amendment, ...], merged: MergedTokens | None = None) -> None:
        """Apply the run's adopted amendments and, unless None, its merged tokens."""
        self.live_config.follow(agreed)
        self.clock = self.clock.amended(agreed)
        if self.budget:
            self.budget.follow(self.clock, agreed, merged)

    def tokens_of_run(self) -> MergedTokens | None:
        """Return the run's merged tokens on all ranks, if it has a budget."""
        return self.session_calls.ask(lambda session: MergedTokens.of(session.state)) if self.budget else None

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

    def has_open_slots(self) -> bool:
        """Return whether the outcome of a pending sync is still unknown."""
        return any(not flight.landed for flight in self.flights)

    def complete(self) -> bool:
        return not (self.flights or self.is_reopened) and self.next_slot >= self.clock.slots

    def progress(self, step: int) -> int:
        return self.clock.progress(step)

    def schedule_step(self, step: int) -> int:
        if self.budget is None:
            return self.progress(step)
        return self.budget.schedule_step(self.clock, step, self.counters.tokens)

    def lr_scale(self) -> float:
        return min(self.adopted_scale(), self.corrected_scale or math.inf)

    def adopted_scale(self) -> float:
        # A resumed island may know of a slot whose result is not due yet.
        return self.live_config.lr_scale(self.flights[0].slot if self.flights else self.next_slot)

    def own_interval(self, slot: int) -> int:
        """Return the island's inner steps per sync interval at a slot, if it skips none."""
        return own_steps(self.clock.every(slot), self.clock.sync_every, self.setup.sync_every)

    def last_step(self) -> int:
        return self.clock.last_step
