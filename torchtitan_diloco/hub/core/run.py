"""The hub's copy of a run: its spec, its outer state and its slots, and their way to the disk."""

import logging
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

import torch

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.hub.core.amendment_queue import AmendmentQueue
from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.recovery import apply_commit, replay_log
from torchtitan_diloco.hub.core.slot import MergeJob, OpenSlot
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultLog
from torchtitan_diloco.hub.storage.store import DiskPolicy, Snapshot, Store, StoredState, report_failed_write
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord, state_key
from torchtitan_diloco.outer.budget import highest_budget
from torchtitan_diloco.outer.history.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.history.rollback import is_undone
from torchtitan_diloco.outer.outcome import NOT_FINITE, Cause, Receipt, Receipts
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.outer.spec import MODEL_OUTPUTS, are_comparable, identity_in, identity_settings
from torchtitan_diloco.outer.state import OuterState, OuterStepResult
from torchtitan_diloco.store.milestones import step_at
from torchtitan_diloco.util.runtime import follow

REMEMBERED = 256  # slot outcomes retained for late requests
PAUSE_S = 5.0  # within which a joining island asks again
OUTSTANDING = 2
"""Deltas that an island can have outstanding per fragment: a regular one, and the one that it sends as it stops."""
logger = logging.getLogger(__name__)


class TensorHolder(Protocol):
    data: torch.Tensor


class Offloader:
    """Moves tensors that only a state transfer needs from memory to temporary files.

    It replaces the tensors of holders with ``offload(tensor)`` in a thread, without keeping the holders alive.
    """

    def __init__(self, offload: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._offload = offload
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="offload")
        self._started: weakref.WeakKeyDictionary[TensorHolder, Future[None]] = weakref.WeakKeyDictionary()

    def start(self, holder: TensorHolder) -> None:
        """Idempotent."""
        if holder not in self._started:
            moved = self._thread.submit(self._move, weakref.ref(holder))
            self._started[holder] = follow("offload", moved, on_failure=report_failed_write)

    def is_done(self, holder: TensorHolder) -> bool:
        """Whether the attempt has ended. After a failure the tensor stays in memory."""
        return holder in self._started and self._started[holder].done()

    def _move(self, reference: Callable[[], TensorHolder | None]) -> None:
        if (holder := reference()) is not None:
            try:
                holder.data = self._offload(holder.data)
            except OSError as error:
                logger.warning("%d bytes of a state transfer stay in memory: %s", holder.data.nbytes, error)


class ReceiptLog:
    """The records of the slots that consumed each island's latest deltas, per fragment, however long the island is away.

    They are saved with the state and sent to a returning island, which then knows which deltas not to send again. So a
    delta counts once, even if both sides restart. Used on the hub's event loop.
    """

    def __init__(self, fragments: int = 1, records: Iterable[SlotRecord] = ()) -> None:
        self._fragments = fragments
        self._latest: dict[tuple[int, int], list[SlotRecord]] = {}
        for record in sorted(records, key=lambda record: record.slot):
            self.add(record)

    def add(self, record: SlotRecord) -> None:
        for island in record.takers:
            key = island, record.slot % self._fragments
            earlier = [each for each in self._latest.get(key, ()) if each.slot < record.slot]
            self._latest[key] = [*earlier, record][-OUTSTANDING:]

    def records(self) -> dict[int, SlotRecord]:
        """Return the records to store, by slot."""
        return {record.slot: record for records in self._latest.values() for record in records}

    def of(self, island: int) -> tuple[Receipt, ...]:
        return tuple(
            Receipt(
                record.number_of(island),
                record.slot,
                island in record.participants,
                record.discount_of(island),
            )
            for fragment in range(self._fragments)
            for record in self._latest.get((island, fragment), ())
        )

    def consumer(self, island: int, number: int) -> SlotRecord | None:
        """Return the slot that consumed a submission, or a later one. None means that it can still be merged."""
        records = self._latest.get((island, number % self._fragments), [])
        for record in records:
            # Older records lack the numbers. Their islands had one delta outstanding.
            if number == record.number_of(island) or (not record.numbers and number <= record.slot):
                return record
        # A delta that is older than all remembered ones is a late duplicate, whose receipt they have displaced.
        forgotten = len(records) == OUTSTANDING and all(number < each.number_of(island) for each in records)
        return records[0] if forgotten else None


class HubRun:
    """A run's history. It knows nothing about which islands are present.

    Only the hub's event loop changes it. Slots are finalized in order, and each is journaled before an island learns of
    its outcome. The saved state may lag. After a crash, the result log or the islands supply the rest.

    Attributes:
        spec, state: None until the first island has joined, and until it has uploaded the state.
        open: The slots that are not finalized.
        records: The latest finalized slots.
        payloads: The encoded results that some member may still fetch, by slot.
        requests: The operator's amendments.
    """

    def __init__(
        self, store: Store, backend: MergeBackend, log: ResultLog, disk: DiskPolicy, now: Callable[[], float]
    ) -> None:
        self.store = store
        self.backend = backend
        self.log = log
        self.spec: RunSpec | None = None
        self.state: OuterState | None = None
        self.open: dict[int, OpenSlot] = {}
        self.records: dict[int, SlotRecord] = {}
        self.receipts = ReceiptLog()
        self.requests = AmendmentQueue(store)
        self.payloads: dict[int, torch.Tensor] = {}
        self._clock: tuple[object, SlotClock] | None = None
        self._disk = disk
        self._offloader = Offloader(store.offload)
        self._now = now
        self._saved_key = ""
        self._adopted_at = ENDLESS  # the slot of the latest state that came without its records
        self._saved_at = now()
        self._paused_until = float("-inf")

    @property
    def clock(self) -> SlotClock:
        """The run's clock. A higher token budget that no slot has adopted yet applies only after the last slot."""
        # Scheduling a slot reads the clock hundreds of times, and only a new spec, state or slot changes it.
        state = self.state
        key = self.spec, state and (state.slot, [held.amendments for held in state.states])
        if self._clock is None or self._clock[0] != key:
            self._clock = key, self._current_clock()
        return self._clock[1]

    def _current_clock(self) -> SlotClock:
        assert self.spec is not None
        clock = self.spec.clock()
        amendments = self.amendments
        if clock.budget and self.state:
            # The island that asked for more may be gone, and the others must still be able to finish.
            agreed = clock.agreed(amendments)
            if self.state.slot < agreed.slots:
                return agreed
        return clock.amended(amendments)

    @property
    def amendments(self) -> tuple[Amendment, ...]:
        return self.state.amendments if self.state else ()

    @property
    def is_done(self) -> bool:
        return self.state is not None and self.state.slot >= self.clock.slots

    @property
    def is_merging(self) -> bool:
        return any(slot.merging for slot in self.open.values())

    def pause_merges(self) -> bool:
        """Return whether a merge is running. If so, start no other for ``PAUSE_S``, or until a state is adopted.

        With a backlog, one merge would otherwise follow another without a moment in which to replace the state.
        """
        if self.is_merging:
            self._paused_until = self._now() + PAUSE_S
        return self.is_merging

    def load(self) -> StoredState | None:
        """Load the stored run, if there is one, and replay the result log. Raises UserError."""
        stored = self.store.load()
        self.log.open(self.backend.result_files())
        if stored is not None:
            self.configure(stored.spec)
            self._merger.restore(dict(stored.residuals))
            self._saved_key = state_key(stored.state.describe())
            replay_log(stored, self.log, self.backend, self._merger)
            self.state = stored.state
            self.records = {record.slot: record for record in stored.records}
        return stored

    def configure(self, spec: RunSpec) -> None:
        """Raises ValueError, TypeError or ArithmeticError for invalid merge settings."""
        self._merger = self.backend.merger(spec)
        self.spec = spec

    def amend(self, spec: RunSpec, state: OuterState) -> None:
        """Continue a stopped run under another spec."""
        assert self.spec is not None
        residuals = self._merger.residuals()
        self.configure(replace(spec, defaults=self.spec.defaults))
        with suppress(ValueError):  # residuals of a different codec are discarded
            self._merger.restore(residuals)
        self.state = state
        self.store.keep_record(None)  # it has the earlier settings
        self.log.clear()  # its results may have another codec
        self.save(at_once=True)

    def offer_budget(self, spec: RunSpec) -> None:
        """Note a joining island's token budget, so that the hub accepts its slots even if the run has finished."""
        assert self.spec is not None
        if spec.budget and self.state and spec.budget.request(self.state.amendments):
            self.spec = replace(self.spec, settings={**self.spec.settings, TOKENS: spec.budget.tokens})

    def withdraw_budget(self, offered: Iterable[int]) -> None:
        """Forget a higher budget that no slot has adopted, unless it is among those ``offered`` by the present islands.

        The run would otherwise never count as finished, and keep no final milestone.
        """
        if self.spec is None or self.spec.budget is None or not self.spec.budget.request(self.amendments):
            return
        adopted = highest_budget(self.amendments)
        tokens = max([adopted, *offered])
        if adopted and tokens < self.spec.budget.tokens:
            self.spec = replace(self.spec, settings={**self.spec.settings, TOKENS: tokens})
            if self.is_done:
                self.save()

    def begin_with(self, defaults: RunDefaults) -> None:
        """Set the defaults that the run keeps once it has a state."""
        assert self.spec is not None and self.state is None
        self.spec = replace(self.spec, defaults=defaults.values)

    def offer_identity(self, spec: RunSpec) -> None:
        """Take the model's identity and outputs from a joining island if the run has none, as after an upgrade."""
        assert self.spec is not None
        if (identity := identity_in(spec.settings)) and not identity_in(self.spec.settings):
            self.spec = replace(self.spec, settings={**self.spec.settings, **identity_settings(identity)})
        outputs = spec.settings.get(MODEL_OUTPUTS)
        known = self.spec.settings.get(MODEL_OUTPUTS)
        if outputs and not are_comparable(outputs, known):
            self.spec = replace(self.spec, settings={**self.spec.settings, MODEL_OUTPUTS: outputs})

    def adopt(self, state: OuterState) -> None:
        """Continue from an uploaded or rolled-back state. Requests for the open slots then return "behind"."""
        assert self.spec is not None
        if self.state is None:
            self.configure(self.spec)
            self._adopted_at = state.slot
        rolled_back = self.state is not None and state.generation != self.state.generation
        previous = self.state or self.spec.blank()
        for i, (new, old) in enumerate(zip(state.states, previous.states, strict=True)):
            if rolled_back or new.lineage != old.lineage:  # the adopted history's error feedback is unknown
                self._merger.reset(i)
        if rolled_back or (self.state is not None and not self._has_records_up_to(state)):
            # With a gap, a missing receipt would no longer prove that a delta was not merged.
            self._adopted_at = state.slot
            self.records = {}
            self.receipts = ReceiptLog()
        if rolled_back:  # the next slot would adopt them again
            absent = {each.id for each in self.amendments} - {each.id for each in state.amendments}
            undone = {name for name in absent if is_undone(name, previous.generation, state.rollbacks)}
            self.requests.drop(
                undone, "a rollback has undone it; run `amend` again if you still want the change"
            )
        self.state = state
        self._paused_until = float("-inf")
        self.open.clear()
        if rolled_back:
            self.payloads = {}
            self.log.clear()
        self.save(at_once=rolled_back)

    def _has_records_up_to(self, state: OuterState) -> bool:
        """Whether ``state`` continues the hub's history by exactly the commits that the hub has recorded."""
        assert self.state is not None
        between = [record for slot, record in self.records.items() if self.state.slot <= slot < state.slot]
        commits = sum(record.status == "committed" for record in between)
        has_all_commits = commits == state.turn - self.state.turn
        return has_all_commits and not have_diverged(self.state.describe(), state.describe())

    def forget_lost_slots(self) -> None:
        """Let the slots be repeated that were committed, but that neither the state nor any island includes."""
        assert self.state is not None
        kept = [record for record in self._stored_records() if record.slot < self.state.slot]
        self.records = {slot: record for slot, record in self.records.items() if slot < self.state.slot}
        self.receipts = ReceiptLog(len(self.state.states), kept)

    def receipts_of(self, island: int) -> Receipts:
        """Return the slots that consumed an island's latest deltas, and the first slot for which the hub can tell."""
        assert self.state is not None
        # The hub may have skipped the first slots after an adopted state. They have no records, and merged nothing.
        since = min([self.state.slot, self._adopted_at, *self.records, *self.receipts.records()])
        return Receipts(since, self.receipts.of(island))

    def check_header(self, header: Header) -> None:
        """Raise RequestError if the header does not fit the run."""
        clock = self.clock
        # With a budget, an island may number a delta before it learns of the end. No scheduled slot takes it.
        is_early = clock.budget is not None and self.spec is not None and self.spec.hub_clock
        if header.slot < 0 or (header.slot >= clock.slots and not is_early):
            raise RequestError(
                "malformed", f"the run has {clock.slots} slots; slot {header.slot} is out of range"
            )
        if header.fragment != clock.fragment_of(header.slot):
            raise RequestError(
                "malformed", f"slot {header.slot} does not exchange fragment {header.fragment}"
            )
        assert self.spec is not None
        if (header.lease is not None) != self.spec.is_elastic:
            raise RequestError(
                "malformed", "a header has a request for leases if and only if the run has elastic data"
            )

    def nbytes(self, number: int, moments: Sequence[str] = ()) -> int:
        """Return the size of a contribution to a slot, with its header's ``moments``."""
        return sum(self._merger.sizes(self.clock.fragment_of(number), number, moments))

    def open_slot(self, number: int) -> OpenSlot:
        """Return a slot, opening it if necessary."""
        return self.open.setdefault(number, OpenSlot(number, self.clock.fragment_of(number), self._now()))

    def close_empty_slots(self) -> None:
        self.open = {number: slot for number, slot in self.open.items() if slot.headers or slot.merging}

    def take_job(self) -> MergeJob | None:
        """Return the oldest slot's merge if its payloads are complete."""
        if self.state is None or not self.open or self.is_merging or self._now() < self._paused_until:
            return None
        slot = self.open[min(self.open)]
        if slot.participants is None or slot.uploading():
            return None
        slot.merging = True
        assert self.spec is not None
        due = self.spec.moments_due(self.state.states[slot.fragment].version + 1)
        return self.backend.job(slot.slot, slot.fragment, slot.take(due), self._merger, self.state)

    def commit(self, job: MergeJob, present: tuple[int, ...], expected: Sequence[int]) -> SlotRecord:
        """Finalize a merged slot. ``present`` are the members, and ``expected`` the islands that a restart waits for."""
        slot = self.open[job.slot]
        assert slot.participants is not None and job.advance is not None and job.payload is not None
        self._merger.settle(job.fragment, job.slot, committed=job.advance.finite)
        if not job.advance.finite:
            return self.fail(slot, slot.participants.members, NOT_FINITE, expected)
        self.payloads[job.slot] = job.payload
        return self._finalize(slot.committed(job, present), expected, job.advance)

    def fail(
        self, slot: OpenSlot, takers: tuple[int, ...], cause: Cause, expected: Sequence[int]
    ) -> SlotRecord:
        """Finalize a slot without changing the anchor."""
        record = SlotRecord(
            slot.slot, "failed", takers=takers, numbers=slot.numbers, norms=slot.norms(), **cause._asdict()
        )
        return self._finalize(record, expected, None)

    def _finalize(
        self, record: SlotRecord, expected: Sequence[int], step: OuterStepResult | None
    ) -> SlotRecord:
        assert self.state is not None
        # Persist the outcome before publishing it, so that a crash cannot produce a version twice.
        self.store.commit(record, expected)
        parent = state_key(self.state.describe())
        if step is None:
            self.state.fail(record.slot)
        else:
            apply_commit(self.state, record, step)
        child = state_key(self.state.describe())
        self.log.append(LogEntry(parent, child, record, self.payloads.get(record.slot)), self.state)
        self.receipts.add(record)
        self.records[record.slot] = record
        oldest = max(self.records) - REMEMBERED
        self.records = {slot: each for slot, each in self.records.items() if slot > oldest}
        del self.open[record.slot]
        if self.requests and self.is_done:  # they would apply if the run were extended
            late = [each.id for each in self.requests.pending(self.amendments)]
            self.requests.drop(late, "the run has ended before a slot could adopt it")
        return record

    def release_results(self, fetchers: Mapping[int, int], log_readers: Sequence[int]) -> None:
        """Release the results that no island can still request. Both arguments hold islands' next slots."""

        def is_wanted(slot: int) -> bool:
            return any(fetchers.get(island, slot + 1) <= slot for island in self.records[slot].takers)

        self.payloads = {s: p for s, p in self.payloads.items() if s in self.records and is_wanted(s)}
        self.log.release(min(log_readers, default=float("inf")))

    def save(self, at_once: bool = False) -> None:
        """Save the state in the background if the disk policy says so. Raises Fenced."""
        if self.spec is None or self.state is None:
            return
        step = step_at(self.clock, self.state.slot)
        # A milestone and the final state do not wait for the save interval.
        at_once |= self.store.needs_save(step, self.state) or self.is_done
        if interval_s := self._disk.save_interval_s:
            is_due = at_once or self._now() - self._saved_at >= interval_s
            # A save can wait only while a restarted hub could replay the log from the previous one.
            if not is_due and self.log.backs(self._saved_key, self.state):
                return
            self._saved_key = state_key(self.state.describe())
            self._saved_at = self._now()
        snapshot = Snapshot(
            self.spec,
            self.state.copy(),
            self._stored_records(),
            self._merger.residuals(),
            step=step,
            is_final=self.is_done,
        )
        self.store.save(snapshot, at_once=at_once or interval_s > 0)

    def _stored_records(self) -> list[SlotRecord]:
        return [record for _, record in sorted((self.receipts.records() | self.records).items())]

    def make_room(self, transfers: Sequence[TensorHolder]) -> bool:
        """Return whether the write backlog allows another merge. If not, start moving state ``transfers`` to disk.

        The backlog consists of the tensors outside the current state that a save, the log or a transfer keeps in memory.
        """
        if self.state is None:
            return True
        current = {id(tensor) for tensor in (self.state.tensors() | self._merger.residuals()).values()}
        holders = [h for h in transfers if id(h.data) not in current and not self._offloader.is_done(h)]
        held = [*self.store.unwritten(), *self.log.unwritten(), *(holder.data for holder in holders)]
        # A tensor with several holders counts once.
        backlog = {id(tensor): tensor.nbytes for tensor in held if id(tensor) not in current}
        if sum(backlog.values()) <= self._disk.backlog_bytes:
            return True
        for holder in holders:
            self._offloader.start(holder)
        return False
