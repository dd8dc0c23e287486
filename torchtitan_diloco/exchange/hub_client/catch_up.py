"""Bring an outer state up to date by replaying the hub's result log."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import torch

from torchtitan_diloco.exchange.transport import Merge, Outcome
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.runtime import time

MEASURED = 3
"""Results that are timed before the log is compared with the state. The first may compile the outer step."""
LEAST_SAVING_S = 60.0
"""The state must save this much time, because only the log tells the island's events and ledger of every slot."""


@dataclass(frozen=True, slots=True)
class Replayed:
    """A replayed slot, with the outer state before and after it. It holds no tensors, so many can be queued."""

    outcome: Outcome
    takers: tuple[int, ...]
    before: OuterState
    after: OuterState


class LogReader:
    """Downloads and applies log entries. ``get`` fetches the missing ranges of a path; an interrupted download resumes.

    One thread of rank 0 uses it at a time: that of a join or heal, or the follower's. A result changes a state only if
    its outer step gives the hub's digest.
    """

    def __init__(self, merge: Merge, get: Callable[[str, Upload], None]) -> None:
        self._merge = merge
        self._get = get
        self._partial: dict[str, Upload] = {}
        self._progress: dict[str, tuple[OuterState, list[Replayed]]] = {}  # of an interrupted catch-up
        self.may_skip = True
        """Whether the state may replace results that the log still holds."""
        self._has_taken_state = False  # and has not been level with the hub since
        self._timed = 0
        # Both are per byte of a result.
        self._download = UsualDuration()
        self._outer_step = UsualDuration()

    def took_state(self) -> None:
        """Prefer the log until the island is level, or each download's backlog could cause the next download."""
        self._has_taken_state = True

    def polled(self, state: OuterState, entries: Sequence[Mapping[str, Any]] | None) -> None:
        """Note the hub's whole reply to a request for the log. One sync interval of entries counts as level."""
        if entries is not None and len(entries) <= len(state.states):
            self._has_taken_state = False

    def is_slower(self, state: OuterState, entries: Sequence[Mapping[str, Any]]) -> bool:
        """Whether to download the state instead of replaying ``entries``, judging by the latest results.

        The hub has compared the bytes. But each result also takes an outer step, which can outlast its download.
        """
        may_skip = self.may_skip and not self._has_taken_state
        if not may_skip or self._timed < MEASURED or len(entries) <= len(state.states):
            return False
        log_bytes = sum(int(entry["record"].get("nbytes", 0)) for entry in entries)
        log_s = log_bytes * (self._download.seconds + self._outer_step.seconds)
        # A fragment has no momentum before its first result.
        tensors = 1 + max(len(held.buffers()) for held in state.states)
        state_bytes = tensors * torch.float32.itemsize * sum(state.sizes)
        return log_s > state_bytes * self._download.seconds + LEAST_SAVING_S

    def catch_up(
        self, state: OuterState, target: str, request: Callable[[str], Sequence[Mapping[str, Any]] | None]
    ) -> list[Replayed]:
        """Bring ``state`` to the state named ``target``, or leave it unchanged. Return the replayed slots.

        ``request`` fetches the entries after a state. If it or a download raises, the next call continues the replay.
        """
        start = state_key(state.describe())
        if start == target:
            return []
        head, done = self._progress.get(start) or (state.copy(), [])
        self._progress = {start: (head, done)}
        entries = request(state_key(head.describe())) or ()
        for i, entry in enumerate(entries):
            if done:  # as during a slot, only one fragment is in memory twice
                replaced = done[-1].outcome.slot % len(state.states)
                state.storage.offload(state.states[replaced])
            if self.is_slower(head, entries[i:]) or (replayed := self.apply(head, entry)) is None:
                break
            done.append(replayed)
        self._progress = {}
        if state_key(head.describe()) != target:
            return []
        state.states = head.states
        state.slot = head.slot
        state.positions = head.positions
        state.members = head.members
        state.leases = head.leases
        return done

    def apply(self, state: OuterState, entry: Mapping[str, Any]) -> Replayed | None:
        """Advance ``state`` by one entry. Return None, changing nothing, if the result differs from the hub's."""
        began = time.monotonic()
        record = SlotRecord.from_json(entry["record"])
        fragment = record.slot % len(state.states)
        advance = None
        if record.status == "committed":
            result = self._partial.get(record.digest)
            if result is None:
                buffer = state.storage.new_payload(fragment, record.slot, record.nbytes)
                result = Upload(record.nbytes, buffer)
            self._partial = {record.digest: result}
            self._get(entry["at"], result)
            downloaded = time.monotonic()
            self._partial = {}
            merged = self._merge.decode(fragment, result.data).weighted(record.weights, record.discounts)
            advance = state.outer_step(fragment, record.slot)(merged)
            if f"{advance.digest} {advance.merged}" != record.digest:
                return None
            self._download.add((downloaded - began) / record.nbytes)
            self._outer_step.add((time.monotonic() - downloaded) / record.nbytes)
            self._timed += 1
        common = {field.name: getattr(record, field.name) for field in fields(SlotResult)}
        outcome = Outcome(**common, bytes_received=record.nbytes, exchange_s=time.monotonic() - began)
        before = _without_tensors(state)
        replace(outcome, advance=advance).apply(state, fragment)
        return Replayed(outcome, record.takers, before, _without_tensors(state))


def _without_tensors(state: OuterState) -> OuterState:
    empty = torch.empty(0)
    return replace(
        state.copy(), states=[replace(s, anchor=empty, momentum=None, extra={}) for s in state.states]
    )
