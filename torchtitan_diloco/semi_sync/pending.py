"""Syncs that an island has sent and not yet applied, with their snapshots and their trace events."""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import torch

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.data_path import DataPath, completed, gathered
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.state import FragmentState
from torchtitan_diloco.semi_sync.counters import WorkCounters
from torchtitan_diloco.store.events import Trace

logger = logging.getLogger(__name__)

SENT_KEY = "sent"
"""The snapshots' entry in a checkpoint's description, and the prefix of their tensors."""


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
        is_empty: Whether it has no delta, because a later slot carries an outage. A result keeps all progress then.
        anchor: On the gateway, the anchor from which the progress of an empty sync counts.
        vouched: ``Verdict.vouched`` when it was sent.
        sent: With ``semi_sync.apply = "rebase"``, the fragment as it was sent. A withheld sync has none.
        stored: ``sent`` as a flat tensor, once it is gathered for a checkpoint. Empty except on the gateway.
        withdrawn: Whether the sync is kept only in case the run has merged it despite a stop.
        polled_s, late_s: On the gateway, the wait for the outcome, and the part of it before each island had sent.
        awaited_at: On the gateway, the ``time.monotonic()`` at which the island first asked for the outcome.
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
    is_empty: bool = False
    anchor: torch.Tensor | None = field(default=None, compare=False)
    vouched: bool = False
    sent: OverdueSnapshot | None = field(default=None, compare=False)
    stored: torch.Tensor | None = field(default=None, compare=False)
    withdrawn: bool = False
    polled_s: float = field(default=0.0, compare=False)
    late_s: dict[int, float] = field(default_factory=dict, compare=False)
    awaited_at: float | None = field(default=None, compare=False)

    @property
    def snapshot(self) -> OverdueSnapshot | None:
        """The state since which the result keeps the island's progress; None if it keeps none."""
        if self.is_empty:
            # Its values are those of ``anchor``, which the ranks fetch only if there is a result.
            return OverdueSnapshot({}, steps=0, tokens=0)
        return self.sent or self.overdue


class SentSnapshots:
    """Keeps each fragment as it was sent, so that ``semi_sync.apply = "rebase"`` can tell the later steps from the delta's.

    Each rank holds its own shards in ``PendingSync.sent``. All ranks make each call together, on their training threads.

    Only a stop gathers snapshots for the checkpoint. A periodic checkpoint needs none for an open slot: after a crash, the
    fragment either is sent again with all of its progress, or restarts from the anchor that the slot has committed.

    Attributes:
        withdrawn: Syncs that a stop has withdrawn. If the hub was unreachable, it may have merged them all the same.
    """

    def __init__(self, fragments: Sequence[Fragment], path: DataPath, counters: WorkCounters) -> None:
        self._fragments = fragments
        self._path = path
        self._counters = counters
        self._joins = 0  # of the token account, when the restored checkpoint was saved
        self.withdrawn: list[PendingSync] = []

    def take(self, flight: PendingSync) -> Shards:
        """Mark the fragment's present state as the beginning of the progress that its result keeps. Return the values."""
        index = flight.fragment
        values = self._path.parameters.stage(self._fragments[index])
        flight.sent = OverdueSnapshot(values, self._counters.steps[index], self._counters.tokens[index])
        flight.stored = None
        self._forget_withdrawn([index])
        return values

    def restart(self, flights: Iterable[PendingSync], indices: Collection[int]) -> None:
        """Take new snapshots of the fragments that have just been reset to their anchors."""
        self._forget_withdrawn(indices)
        for flight in flights:
            if flight.sent and flight.fragment in indices:
                self.take(flight)
                if flight.landed:  # every checkpoint has to hold its snapshot
                    self._store(flight)

    def withdraw(self, flight: PendingSync) -> None:
        """Keep the snapshot of a sync whose outcome the next job will learn."""
        if flight.sent:
            flight.withdrawn = True
            self.withdrawn.append(flight)

    def _forget_withdrawn(self, indices: Collection[int]) -> None:
        self.withdrawn = [flight for flight in self.withdrawn if flight.fragment not in indices]

    def store(self, landed: Iterable[PendingSync]) -> None:
        """Gather the snapshots of the landed and the withdrawn syncs to the gateways, for ``state``."""
        for flight in (*landed, *self.withdrawn):
            if flight.stored is None:
                self._store(flight)

    def _store(self, flight: PendingSync) -> None:
        if flight.sent:
            gather = self._path.gather(self._fragments[flight.fragment], flight.sent.values)
            # The other ranks store an empty tensor, so that all ranks agree on which snapshots have been gathered.
            flight.stored = gathered(gather) if self._path.parameters.group.is_gateway else torch.empty(0)

    def state(
        self, flights: Iterable[PendingSync], joins: int
    ) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        """Return the description and the tensors of the gathered snapshots. Not a collective."""
        entries = []
        tensors = {}
        for flight in (*flights, *self.withdrawn):
            if flight.sent and flight.stored is not None:
                counts = flight.sent.steps, flight.sent.tokens
                entries.append((flight.slot, flight.fragment, flight.version, *counts))
                tensors[f"{SENT_KEY}.{flight.fragment}"] = flight.stored
        description = {SENT_KEY: {"joins": joins, "slots": entries}} if entries else {}
        return description, tensors

    def restore(
        self, own: Mapping[str, Any], tensors: Mapping[str, torch.Tensor], landed: Iterable[PendingSync]
    ) -> None:
        """Load the result of ``state``. The ranks get their shards in ``resume``. Raises ValueError."""
        saved = own.get(SENT_KEY, {"joins": 0, "slots": ()})
        by_slot = {flight.slot: flight for flight in landed}
        self._joins = saved["joins"]
        self.withdrawn = []
        for slot, index, version, steps, tokens in saved["slots"]:
            flight = by_slot.get(slot) or PendingSync(slot, index, apply_at=0)
            flight.version = version
            flight.sent = OverdueSnapshot({}, steps, tokens)
            flight.stored = tensors.get(f"{SENT_KEY}.{index}", torch.empty(0))
            is_whole = flight.stored.numel() == self._fragments[index].numel
            if self._path.parameters.group.is_gateway and not is_whole:
                raise ValueError(f"its tensor {SENT_KEY}.{index} is missing or has the wrong size")
            if not flight.landed:
                self.withdraw(flight)

    def resume(self, landed: Iterable[PendingSync], joins: int) -> None:
        """Give the ranks their shards of the restored snapshots. ``joins`` is the gateway's ``TokenAccount.joins``."""
        # A job that has resumed this checkpoint before may have sent a withdrawn slot again, with more steps.
        if self.withdrawn and self._path.parameters.group.broadcast(joins != self._joins):
            self.withdrawn = []
        for flight in (*landed, *self.withdrawn):
            if flight.sent and flight.stored is not None:
                values = self._path.fetch(self._fragments[flight.fragment], flight.stored)
                flight.sent = OverdueSnapshot(values, flight.sent.steps, flight.sent.tokens)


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
