"""A bounded log of slot results, which an island or a restarted hub replays instead of transferring the outer state.

Entries are keyed by the ``state_key`` of the state they apply to, so a diverged island finds none. The log is a cache:
readers verify every digest and fall back to a state transfer, so a failed write is only logged.
"""

import json
import logging
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from torchtitan_diloco.hub.storage.store import report_failed_write
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord, state_key
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.runtime import follow

logger = logging.getLogger(__name__)

KEY = 32 * "[0-9a-f]"  # glob pattern of a state key
STATE_BYTES = 8  # per parameter: float32 anchor and momentum
MOST_ENTRIES = 4096


class ResultFiles:
    """The log's encoded results in a local folder, one file each, named by the key of the state they apply to.

    Methods that access the folder raise OSError.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def place(self, parent: str, record: SlotRecord, payload: torch.Tensor | None) -> str:
        """Return where islands download a result. ``payload`` is given while it is in memory."""
        return f"/log/{parent}"

    def lost(self) -> set[str]:
        """Return, once, the results that another process has failed to read."""
        return set()

    def write(self, parent: str, payload: torch.Tensor) -> None:
        self._folder.mkdir(exist_ok=True)
        write_whole(self._path(parent), [payload.numpy().data])

    def read(self, parent: str, nbytes: int) -> torch.Tensor:
        """Map a result into memory. Raises ValueError if the file is truncated."""
        return torch.from_numpy(np.memmap(self._path(parent), np.uint8, "c", shape=nbytes))

    def remove(self, parents: Collection[str]) -> None:
        for parent in parents:
            self._path(parent).unlink(missing_ok=True)

    def keep(self, parents: Collection[str]) -> None:
        """Remove the files of all other results, including unfinished ones."""
        for path in self._folder.glob(f"*{KEY}.*"):
            if path.stem not in parents:
                path.unlink(missing_ok=True)

    def _path(self, parent: str) -> Path:
        return self._folder / f"{parent}.bin"


@dataclass(slots=True)
class LogEntry:
    """A slot that leads from state ``parent`` to state ``child``. ``payload`` is None once it is only on disk."""

    parent: str
    child: str
    record: SlotRecord
    payload: torch.Tensor | None = None
    on_disk: bool = False


def outweighs(entries: list[LogEntry], state: OuterState) -> bool:
    """Whether the entries have more bytes than the state. Whatever a log of the default size would hold does not."""
    if len(entries) <= len(state.fragments):
        return False
    default_bytes = STATE_BYTES * sum(state.sizes)
    state_bytes = sum(tensor.nbytes for tensor in state.tensors().values())
    return sum(entry.record.nbytes for entry in entries) > max(default_bytes, state_bytes)


class ResultLog:
    """Keeps results in ``folder``, up to ``size`` times the size of the outer state.

    Results that cannot be written stay in memory while a connected island needs them.
    """

    def __init__(self, folder: Path | None = None, size: float = 1.0) -> None:
        self._folder = folder
        self._size = size
        self._files = ResultFiles(folder or Path())
        self._entries: dict[str, LogEntry] = {}  # by parent, oldest first
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="result-log")

    def open(self, files: ResultFiles | None = None) -> None:
        """Load the stored entries. ``files`` holds their payloads, by default in the same folder."""
        self._files = files or self._files
        if self._folder is not None:
            self._load(self._folder)

    def append(self, entry: LogEntry, state: OuterState) -> None:
        """Add the slot that led to ``state`` and evict the oldest entries, keeping at least one per fragment."""
        self._remove(entry.parent)  # the slot was repeated after a crash
        self._entries[entry.parent] = entry
        if self._folder is not None:
            entry.on_disk = True
            follow("result-log", self._disk.submit(self._write, entry.parent), on_failure=report_failed_write)
        limit = self._limit(state)
        total = sum(each.record.nbytes for each in self._entries.values())
        for oldest in list(self._entries.values())[: -len(state.fragments)]:
            if total <= limit and len(self._entries) <= MOST_ENTRIES:
                break
            total -= oldest.record.nbytes
            self._remove(oldest.parent)

    def between(self, start: str, end: str) -> list[LogEntry] | None:
        """Return the entries that lead from one state to another, or None if any is missing."""
        for parent in self._files.lost():
            self._remove(parent)
        found: list[LogEntry] = []
        while start != end:
            if start not in self._entries or len(found) == len(self._entries):
                return None
            found.append(self._entries[start])
            start = found[-1].child
        return found

    def after(self, parent: str) -> LogEntry | None:
        return self._entries.get(parent)

    def backs(self, saved: str, state: OuterState) -> bool:
        """Whether the disk leads from state ``saved`` to ``state``, with half the log to spare for the time of a save."""
        entries = self.between(saved, state_key(state.describe()))
        if entries is None or not all(entry.on_disk for entry in entries):
            return False
        nbytes = sum(entry.record.nbytes for entry in entries)
        return 2 * nbytes < self._limit(state) and 2 * len(entries) < MOST_ENTRIES

    def unwritten(self) -> list[torch.Tensor]:
        """List the results that are waiting for the disk."""
        payloads = (entry.payload for entry in self._entries.values() if entry.on_disk)
        return [payload for payload in payloads if payload is not None]

    def place(self, entry: LogEntry) -> str:
        """Return the result's path at the hub, or its URL at a worker."""
        return self._files.place(entry.parent, entry.record, entry.payload)

    def payload(self, parent: str) -> torch.Tensor:
        """Return an entry's encoded result. Raises RequestError."""
        if (entry := self._entries.get(parent)) is not None:
            if (payload := entry.payload) is not None:
                return payload
            if entry.on_disk and entry.record.nbytes:
                with suppress(OSError, ValueError):  # a missing or truncated file ends the entry
                    return self._files.read(parent, entry.record.nbytes)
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

    def _limit(self, state: OuterState) -> float:
        return self._size * STATE_BYTES * sum(state.sizes)

    def _remove(self, parent: str) -> None:
        entry = self._entries.pop(parent, None)
        if entry is not None and entry.on_disk:
            follow("result-log", self._disk.submit(self._unlink, parent), on_failure=report_failed_write)

    def _path(self, parent: str) -> Path:
        assert self._folder is not None
        return self._folder / f"{parent}.json"

    def _write(self, parent: str) -> None:
        if (entry := self._entries.get(parent)) is None:
            return
        description = self._path(parent)
        try:
            description.parent.mkdir(exist_ok=True)
            if entry.payload is not None:
                self._files.write(parent, entry.payload)
            content = {"child": entry.child, "record": entry.record.to_json()}
            write_whole(description, [json.dumps(content).encode()])
            entry.payload = None
        except OSError as error:
            logger.warning("the result of slot %d is kept in memory only: %s", entry.record.slot, error)
            entry.on_disk = False
            self._unlink(parent)

    def _unlink(self, parent: str) -> None:
        with suppress(OSError):  # a leftover file only takes space
            self._path(parent).unlink(missing_ok=True)
            self._files.remove([parent])

    def _load(self, folder: Path) -> None:
        found = []
        for parent in {path.stem for path in folder.glob(f"{KEY}.json")}:
            try:
                data = json.loads(self._path(parent).read_bytes())
                record = SlotRecord.from_stored(data["record"])
                found.append(LogEntry(parent, str(data["child"]), record, on_disk=True))
            except (OSError, ValueError, KeyError, TypeError):
                self._unlink(parent)
        self._entries = {entry.parent: entry for entry in sorted(found, key=lambda e: e.record.slot)}
        with suppress(OSError):  # a leftover file only takes space
            self._files.keep(self._entries)
