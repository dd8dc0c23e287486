"""A bounded log of slot results, which an island replays instead of downloading the outer state.

Entries are keyed by the ``state_key`` of the state they apply to, so a diverged island finds none. The log is a cache:
islands verify every digest and fall back to the state, so files are not synced and a failed write is only logged.
"""

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from torchtitan_diloco.hub.workers.remote_tensor import place_of
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.outer.state import OuterState

logger = logging.getLogger(__name__)

STATE_BYTES = 8  # per parameter: float32 anchor and momentum
MOST_ENTRIES = 4096


@dataclass(slots=True)
class LogEntry:
    """A slot that leads from state ``parent`` to state ``child``. ``payload`` is None once it is only on disk."""

    parent: str
    child: str
    record: SlotRecord
    payload: torch.Tensor | None = None
    on_disk: bool = False

    @property
    def place(self) -> str:
        """The result's path at the hub, or its URL at a worker."""
        payload = self.payload
        return (place_of(payload) if payload is not None else "") or f"/log/{self.parent}"


class ResultLog:
    """Keeps results in ``folder``, up to ``size`` times the size of the outer state.

    Results that a worker holds, and all results if there is no folder, stay in memory while a connected island needs them.
    """

    def __init__(self, folder: Path | None = None, size: float = 1.0) -> None:
        self._folder, self._size = folder, size
        self._entries: dict[str, LogEntry] = {}  # by parent, oldest first
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="result-log")
        if folder is not None and folder.is_dir():
            self._load(folder)

    def append(self, entry: LogEntry, state: OuterState) -> None:
        """Add the slot that led to ``state`` and evict the oldest entries, keeping at least one per fragment."""
        self._remove(entry.parent)  # the slot was repeated after a crash
        self._entries[entry.parent] = entry
        if self._folder is not None and (entry.payload is None or not place_of(entry.payload)):
            entry.on_disk = True
            self._disk.submit(self._write, entry.parent)
        limit = self._size * STATE_BYTES * sum(fragment.numel for fragment in state.fragments)
        total = sum(each.record.nbytes for each in self._entries.values())
        for oldest in list(self._entries.values())[: -len(state.fragments)]:
            if total <= limit and len(self._entries) <= MOST_ENTRIES:
                break
            total -= oldest.record.nbytes
            self._remove(oldest.parent)

    def between(self, start: str, end: str) -> list[LogEntry] | None:
        """Return the entries that lead from one state to another, or None if any is missing."""
        found: list[LogEntry] = []
        while start != end:
            if start not in self._entries or len(found) == len(self._entries):
                return None
            found.append(self._entries[start])
            start = found[-1].child
        return found

    def payload(self, parent: str) -> torch.Tensor:
        """Return an entry's encoded result. Raises RequestError."""
        if (entry := self._entries.get(parent)) is not None:
            if (payload := entry.payload) is not None:
                return payload
            if entry.on_disk and entry.record.nbytes:
                with suppress(OSError, ValueError):
                    path = self._path(parent, "bin")
                    return torch.from_numpy(np.memmap(path, np.uint8, "c", shape=entry.record.nbytes))
                self._remove(parent)
        raise RequestError("gone", "the result is no longer in the hub's log")

    def release(self, before: float) -> None:
        """Drop the memory-only entries of slots before ``before``."""
        for entry in list(self._entries.values()):
            if not entry.on_disk and entry.record.slot < before:
                self._remove(entry.parent)

    def clear(self) -> None:
        for parent in list(self._entries):
            self._remove(parent)

    def close(self) -> None:
        """Wait for pending writes."""
        self._disk.shutdown()

    def _remove(self, parent: str) -> None:
        entry = self._entries.pop(parent, None)
        if entry is not None and entry.on_disk:
            self._disk.submit(self._unlink, parent)

    def _path(self, parent: str, suffix: str) -> Path:
        assert self._folder is not None
        return self._folder / f"{parent}.{suffix}"

    def _write(self, parent: str) -> None:
        if (entry := self._entries.get(parent)) is None:
            return
        description = self._path(parent, "json")
        try:
            description.parent.mkdir(exist_ok=True)
            if entry.payload is not None:
                self._path(parent, "bin").write_bytes(entry.payload.numpy().data)
            description.write_text(json.dumps({"child": entry.child, "record": entry.record.to_json()}))
            entry.payload = None
        except OSError as error:
            logger.warning("the result of slot %d is kept in memory only: %s", entry.record.slot, error)
            entry.on_disk = False
            self._unlink(parent)

    def _unlink(self, parent: str) -> None:
        for suffix in ("json", "bin"):
            with suppress(OSError):
                self._path(parent, suffix).unlink()

    def _load(self, folder: Path) -> None:
        found = []
        for parent in {path.stem for path in folder.iterdir()}:
            try:
                data = json.loads(self._path(parent, "json").read_bytes())
                record = SlotRecord.from_json(data["record"])
                found.append(LogEntry(parent, str(data["child"]), record, on_disk=True))
            except (OSError, ValueError, KeyError, TypeError):
                self._unlink(parent)
        self._entries = {entry.parent: entry for entry in sorted(found, key=lambda e: e.record.slot)}
