"""Pending syncs and their trace events."""

import logging
from concurrent.futures import Future
from dataclasses import dataclass, field

import torch

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.data_path import completed
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.state import FragmentState
from torchtitan_diloco.store.events import Trace

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OverdueSnapshot:
    """A fragment's local state at the step after which a result keeps the island's progress.

    That is the step at which an unreachable result was due or, with ``semi_sync.apply = "rebase"``, that of the send.

    Attributes:
        values: This rank's shards of the fragment.
        steps, tokens: Counts since the fragment was last applied.
    """

    values: Shards
    steps: int
    tokens: int


@dataclass(slots=True)
class PendingSync:
    """A slot that this island has sent and not yet applied.

    Every rank has its own copy, in the training thread. On the gateway, the data path writes ``finite`` and ``report``
    until ``offered`` is done. The other ranks learn ``finite`` with the outcome.

    Attributes:
        apply_at: The inner step after which the result is applied.
        version: Version of the anchor that the delta is based on.
        stall_s: Time that training was blocked on this slot.
        finite: Whether the delta and its moments have only finite values.
        landed: Whether the slot was committed but not applied when the island stopped.
        overdue: Set once training continues without the result.
        offered: On the gateway, completes when the transport has the payload and ``finite`` is known.
        report, resets: On the gateway, the delta's norm and ``DeltaGuard.resets`` when it was sent.
        withheld: Whether the guard keeps the island's progress out of the slot.
        vouched: ``Verdict.vouched`` when it was sent.
        sent: With ``semi_sync.apply = "rebase"``, the fragment as it was sent. A withheld sync has none.
        stored: ``sent`` as a flat tensor, once it is gathered for a checkpoint. Empty except on the gateway.
        withdrawn: Whether the sync is kept only in case the run has merged it despite a stop.
        polled_s, late_s: On the gateway, the wait for the outcome, and the part of it before each island had sent.
    """

    slot: int
    fragment: int
    apply_at: int
    version: int = 0
    stall_s: float = 0.0
    finite: bool = True
    landed: bool = False
    overdue: OverdueSnapshot | None = None
    offered: Future[None] = field(default_factory=completed, compare=False)
    report: DeltaReport | None = field(default=None, compare=False)
    resets: int = 0
    withheld: bool = False
    vouched: bool = False
    sent: OverdueSnapshot | None = field(default=None, compare=False)
    stored: torch.Tensor | None = field(default=None, compare=False)
    withdrawn: bool = False
    polled_s: float = field(default=0.0, compare=False)
    late_s: dict[int, float] = field(default_factory=dict, compare=False)

    @property
    def snapshot(self) -> OverdueSnapshot | None:
        """The state since which the result keeps the island's progress; None if it keeps none."""
        return self.sent or self.overdue


def trace_round(
    trace: Trace,
    method: str,
    fragment: int,
    state: FragmentState,
    outcome: Outcome,
    stall_s: float,
    **more: float,
) -> None:
    """Record a slot's outcome. ``state`` is the fragment's state after the slot."""
    committed = outcome.status == "committed"
    trace.event(
        "round",
        round=outcome.slot,
        fragment=fragment,
        version=state.version,
        method=method,
        participants=list(outcome.participants),
        weights=list(outcome.weights),
        tokens=outcome.tokens,
        bytes_sent=outcome.bytes_sent,
        bytes_received=outcome.bytes_received,
        exchange_s=outcome.exchange_s,
        stall_s=stall_s,
        committed=committed,
        digest=state.digest,
        total_tokens=state.tokens,
        **(state.norms.metrics() if committed and state.norms else {}),
        **({"empty": True} if outcome.empty else {}),
        **({"rejected": outcome.rejected} if outcome.rejected else {}),
        **more,
    )
    if committed and state.consensus is not None:
        trace.event("consensus", round=outcome.slot, fragment=fragment, js=None, **state.consensus.metrics())
    if outcome.empty:
        logger.info("slot %d has nothing to merge: %s", outcome.slot, outcome.reason)
    elif not committed:
        logger.warning("slot %d %s: %s", outcome.slot, outcome.status, outcome.reason)
