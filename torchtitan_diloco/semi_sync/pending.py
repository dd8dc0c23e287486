"""A slot from its sending to its end, and what the trace says of it."""

import logging
from dataclasses import dataclass

import torch

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.outer.state import FragmentState

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OverdueSnapshot:
    """Where an island stood when a result was due that it could not have, so that it trained on.

    values: of the fragment, on the gateway. steps, tokens: since the fragment was last applied.
    """

    values: torch.Tensor | None
    steps: int
    tokens: int


@dataclass(slots=True)
class PendingSync:
    """A slot that this island has sent and not yet applied.

    apply_at: the inner step after which it is applied. version: of the anchor its delta is based on. stall_s: time that
    training stood still for it. landed: it had committed when the island stopped, and is yet to be applied. overdue: set once
    training has gone on without the result.
    """

    slot: int
    fragment: int
    apply_at: int
    version: int = 0
    stall_s: float = 0.0
    finite: bool = True
    landed: bool = False
    overdue: OverdueSnapshot | None = None


def trace_round(
    trace: Trace, method: str, fragment: int, state: FragmentState, outcome: Outcome, stall_s: float
) -> None:
    """Write down how a slot has ended. state: of the fragment, after it."""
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
        **({"empty": True} if outcome.empty else {}),
    )
    if outcome.empty:
        logger.info("slot %d has nothing to merge: %s", outcome.slot, outcome.reason)
    elif not committed:
        logger.warning("slot %d %s: %s", outcome.slot, outcome.status, outcome.reason)
