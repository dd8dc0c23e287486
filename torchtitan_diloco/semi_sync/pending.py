"""Syncs that an island has sent and not yet applied, with their snapshots and their trace events."""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.data_path import DataPath, gathered
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.state import FragmentState
from torchtitan_diloco.semi_sync.counters import WorkCounters
from torchtitan_diloco.store.events import Trace

logger = logging.getLogger(__name__)

SENT_KEY = "sent"
"""The snapshots' entry in a checkpoint's description, and the prefix of their tensors."""


class SyncState(Enum):
    """Where a pending sync is in its life. ``docs/architecture.md`` draws the transitions."""

    OPEN = auto()
    """The outcome is unknown, and the island will wait for it when it is due."""
    OVERDUE = auto()
    """The result was due, and the island trains on without it."""
    LANDED = auto()
    """The slot committed while the island was stopping. The next job applies the result at the usual step."""
    WITHDRAWN = auto()
    """A stop has taken the delta back. The sync is kept only in case the run has merged it all the same."""


class Content(Enum):
    """What the island has put into a slot. This never changes."""

    DELTA = auto()
    WITHHELD = auto()
    """Nothing, because the guard doubts the island's progress."""
    EMPTY = auto()
    """Nothing, because an outage has taken the island past the slot. Its few steps stay on top of any result."""
    POSTPONEMENT = auto()
    """Like ``EMPTY``, but the island holds the steps of the outage, and has the slot merge no other delta either."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A fragment's local state at the step after which a result keeps the island's progress.

    Attributes:
        values: This rank's shards of the fragment.
        steps, tokens: Counts since the fragment was last applied.
    """

    values: Shards
    steps: int
    tokens: int


class Measurement(NamedTuple):
    """What encoding has found out: whether the delta and its moments are finite, and the delta's norm."""

    finite: bool
    report: DeltaReport | None


@dataclass(slots=True)
class Submission:
    """The gateway's record of a pending sync. The data path only completes its two futures.

    Attributes:
        measured: Completes before ``offered``, unless that fails.
        offered: Completes when the transport has the payload.
        resets: ``DeltaGuard.resets`` at the send.
        polled_s, late_s: The wait for the outcome, and the part of it before each island had sent.
        awaited_at: The ``time.monotonic()`` at which the island first asked for the outcome.
    """

    measured: Future[Measurement]
    offered: Future[None]
    resets: int
    polled_s: float = 0.0
    late_s: dict[int, float] = field(default_factory=dict)
    awaited_at: float | None = None


@dataclass(slots=True)
class PendingSync:
    """A slot that this island has sent and not yet applied. Every rank has a copy, which only its training thread uses.

    Attributes:
        apply_at: The inner step after which the result is applied.
        sent_at: The inner step after which it was sent, or 0 if that is unknown.
        steps: The inner steps in its delta.
        version: Version of the anchor that the delta is based on.
        stall_s: Time that training was blocked on this slot.
        finite: Whether the delta and its moments have only finite values. The ranks learn that with the outcome.
        sent: With ``semi_sync.apply = "rebase"``, the fragment as it was sent. A withheld sync has none.
        at_due: If it has no other snapshot, the fragment as it was when the result became overdue.
        stored: ``sent`` as a flat tensor, once it is gathered for a checkpoint. Empty except on the gateway.
        anchor: On the gateway, the anchor from which the progress of an empty sync counts.
        submission: None on the other ranks, and after a restart.
    """

    slot: int
    fragment: int
    apply_at: int
    content: Content = Content.DELTA
    state: SyncState = SyncState.OPEN
    sent_at: int = 0
    steps: int = 0
    version: int = 0
    stall_s: float = 0.0
    finite: bool = True
    sent: Snapshot | None = field(default=None, compare=False)
    at_due: Snapshot | None = field(default=None, compare=False)
    stored: torch.Tensor | None = field(default=None, compare=False)
    anchor: torch.Tensor | None = field(default=None, compare=False)
    submission: Submission | None = field(default=None, compare=False)

    @property
    def is_overdue(self) -> bool:
        return self.state is SyncState.OVERDUE

    @property
    def has_landed(self) -> bool:
        return self.state is SyncState.LANDED

    @property
    def is_withheld(self) -> bool:
        return self.content is Content.WITHHELD

    @property
    def is_empty(self) -> bool:
        return self.content in (Content.EMPTY, Content.POSTPONEMENT)

    @property
    def snapshot(self) -> Snapshot | None:
        """The state since which the result keeps the island's progress; None if it keeps none."""
        if self.is_empty:
            # Its values are those of ``anchor``, which the ranks fetch only if there is a result.
            return Snapshot({}, steps=0, tokens=0)
        return self.sent or self.at_due

    def is_postponed_by(self, outcome: Outcome) -> bool:
        """Return whether the slot has merged nothing because a later one carries an outage."""
        # A slot that has this island's steps can only be empty if another island has postponed it.
        return outcome.empty and (self.is_empty or self.steps > 0)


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
        flight.sent = Snapshot(values, self._counters.steps[index], self._counters.tokens[index])
        flight.stored = None
        self._forget_withdrawn([index])
        return values

    def restart(self, flights: Iterable[PendingSync], indices: Collection[int]) -> None:
        """Take new snapshots of the fragments that have just been reset to their anchors."""
        self._forget_withdrawn(indices)
        for flight in flights:
            if flight.sent and flight.fragment in indices:
                self.take(flight)
                if flight.has_landed:  # every checkpoint has to hold its snapshot
                    self._store(flight)

    def withdraw(self, flight: PendingSync) -> None:
        """Keep the snapshot of a sync whose outcome the next job will learn."""
        if flight.sent:
            flight.state = SyncState.WITHDRAWN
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
            flight.sent = Snapshot({}, steps, tokens)
            flight.stored = tensors.get(f"{SENT_KEY}.{index}", torch.empty(0))
            is_whole = flight.stored.numel() == self._fragments[index].numel
            if self._path.parameters.group.is_gateway and not is_whole:
                raise ValueError(f"its tensor {SENT_KEY}.{index} is missing or has the wrong size")
            if not flight.has_landed:
                self.withdraw(flight)

    def resume(self, landed: Iterable[PendingSync], joins: int) -> None:
        """Give the ranks their shards of the restored snapshots. ``joins`` is the gateway's ``TokenAccount.joins``."""
        # A job that has resumed this checkpoint before may have sent a withdrawn slot again, with more steps.
        if self.withdrawn and self._path.parameters.group.broadcast(joins != self._joins):
            self.withdrawn = []
        for flight in (*landed, *self.withdrawn):
            if flight.sent and flight.stored is not None:
                values = self._path.fetch(self._fragments[flight.fragment], flight.stored)
                flight.sent = Snapshot(values, flight.sent.steps, flight.sent.tokens)


def trace_round(
    trace: Trace,
    method: str,
    fragment: int,
    state: FragmentState,
    outcome: Outcome,
    stall_s: float,
    path: DataPath,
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
        phase_s=path.take_phase_times(),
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
