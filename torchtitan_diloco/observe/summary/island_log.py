"""Follow the event log of one island, and store its summary so that the next reader continues where that ends.

An island's job stores the summary beside the log. Every other reader stores it in the user's cache, because the run folder
may be read-only or another user's. A stored summary only saves time: one that is damaged, of another log or of another
release is ignored, and so is a failure to store one. Files are replaced atomically, so writers need no lock.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Annotated, BinaryIO, Self

import msgspec
import xxhash
from msgspec.structs import replace

from torchtitan_diloco import __version__
from torchtitan_diloco.observe.chain_record import ChainRecord, is_chain_stopped, read_chain
from torchtitan_diloco.observe.reading import complete_length
from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.observe.summary.model import POINTS, IslandReport
from torchtitan_diloco.observe.summary.records import decode
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_of
from torchtitan_diloco.store.rollbacks import requested_generation
from torchtitan_diloco.util.files import cache_folder, write_whole

BLOCK = 128 << 10  # bytes decoded at once, which holds the GIL
STORE_BYTES = 1 << 20
"""A summary is stored once it covers this much more of the log than the stored one."""
LEASE_S = 90.0
"""Age at which an island's lease file counts as abandoned. NFS may cache modification times for a minute."""

EDGE_BYTES = 1 << 16
"""The bytes that are compared at each end of the summarized part of a log."""
_CHECKSUM_BYTES = 16
_SOURCES = (
    "observe/summary/*.py",
    "observe/*.py",
    "config/traits.py",
    "outer/history/amendments.py",
    "store/events.py",
    "store/migrations/records.py",
    "store/scores.py",
    "util/durations.py",
    "util/phases.py",
    "util/units.py",
)
"""The code that builds summaries, as patterns within the package."""


class IslandLog:
    """Summarizes one events.jsonl incrementally, from where a stored summary ends.

    Args:
        is_own: Whether the island's job is the reader. It stores its summary beside the log as the log grows, and must
            not change ``summary``. Other readers store only their first summary, in the user's cache.
    """

    def __init__(self, folder: Path, island: int, points: int = POINTS, is_own: bool = False) -> None:
        self.path = IslandPaths(folder).events
        self._island = island
        self._points = points
        self._is_own = is_own
        self._first_line: bytes | None = None
        self._chain = ChainRecord()
        self._continue(SummaryBuilder(island, points), 0)

    def _continue(self, builder: SummaryBuilder, offset: int) -> None:
        self._builder = builder
        self._offset = offset
        self._on_disk = offset  # the part of the bytes up to the offset that came from the file
        self._stored = offset  # the bytes that a stored summary covers
        self._may_store = True
        self.summary = builder.summary

    def resume(self) -> None:
        """Skip what a stored summary covers, if the file is new to this object. Raises OSError."""
        with self.path.open("rb") as file:
            self._resume(file)

    def _resume(self, file: BinaryIO) -> None:
        first_line = file.readline(BLOCK)
        if first_line != self._first_line or os.fstat(file.fileno()).st_size < self._on_disk:
            self._first_line = first_line
            self._continue(*_load_summary(self.path, file, SummaryBuilder(self._island, self._points)))

    def backlog(self) -> int:
        """Return the number of unread bytes. Raises OSError."""
        return self.path.stat().st_size - self._offset

    def update(self) -> Self:
        """Read the complete lines added since the last call. Raises OSError."""
        with self.path.open("rb") as file:
            self._resume(file)
            file.seek(self._offset)
            while block := file.read(BLOCK) + file.readline():
                complete = self._add(block)
                self._on_disk = self._offset
                if complete < len(block):
                    break
            if self._may_store and self._offset == self._on_disk >= self._stored + STORE_BYTES:
                _store_summary(self.path, file, self._builder, self._offset, beside_log=self._is_own)
                self._stored = self._offset
        self._may_store = self._is_own
        self._follow_chain()
        return self

    def _follow_chain(self) -> None:
        """Correct the latest job's count of its successors by what has been done to the chain since."""
        summary = self.summary
        self._chain = read_chain(self.path.parent)
        summary.is_chain_stopped = is_chain_stopped(self.path.parent, summary.incarnation)
        summary.jobs_left = self._builder.jobs_at_start
        if summary.jobs_left is not None and summary.is_chain_stopped:
            summary.jobs_left = 0
        elif summary.jobs_left is not None and self._chain.incarnation == summary.incarnation:
            summary.jobs_left = self._chain.pending

    def add_unwritten(self, length: int, lines: bytes) -> None:
        """Read the ``lines`` that wait to be appended after ``length`` bytes. They are not read again from the file.

        Call after ``update``. Raises OSError.
        """
        with self.path.open("rb") as file:
            file.seek(self._offset)
            # The beginning of the line that filled the disk.
            written = file.read(max(0, length - self._offset))
        self._add(written + lines[max(0, self._offset - length) :])

    def _add(self, block: bytes) -> int:
        """Add the complete lines of a block, and return their length."""
        complete = complete_length(block)
        events, damaged = decode(block[:complete])
        self._builder.add(events)
        self.summary.damaged_lines += damaged
        self._offset += complete
        return complete

    def quiet_s(self, now: float) -> float:
        """Return the age of the latest event, given the time on the island's clock."""
        return max(0.0, now - self._builder.zero - self.summary.totals.t)

    def report(self, now: float) -> IslandReport:
        """Return the report as seen from another machine. Raises OSError."""
        alive = None
        file_age_s = max(0.0, now - self.path.stat().st_mtime)
        with suppress(FileNotFoundError):  # without a lease file, it is unknown
            alive = now - self.path.with_name(IslandPaths.lease).stat().st_mtime < LEASE_S
        # A live island's file time is right even if its clock is not. Any other file may be a copy.
        quiet_s = file_age_s if alive else self.quiet_s(now) or file_age_s
        chain = self._chain
        report = IslandReport(self.summary, quiet_s, alive, queue_s=chain.queue_s, startup_s=chain.startup_s)
        is_queued_anew = chain.pending and not chain.running and chain.log_bytes == self._on_disk
        if is_queued_anew and not (alive or self.summary.is_chain_stopped or self.summary.state == "done"):
            # The operator has dealt with whatever ended the last job.
            report.summary = replace(self.summary, state="stopped", reason="submitted again", alerts={})
            report.queued_s = max(1.0, now - chain.at)
        return report


def has_pending_request(island: Path) -> bool:
    """Return whether the island in this folder has yet to follow a request for a rollback in its run folder."""
    if not (requested := requested_generation(RunPaths.of_island(island).path)):
        return False
    log = IslandLog(island, island_of(island) or 0)
    with suppress(FileNotFoundError):  # the island has not started
        log.update()
    return max(log.summary.rollbacks, default=0) < requested


class _Stored(msgspec.Struct):
    """A builder that has read the first ``length`` bytes of the log with this ``fingerprint``."""

    length: Annotated[int, msgspec.Meta(ge=0)]
    fingerprint: bytes
    builder: SummaryBuilder


def _load_summary(path: Path, log: BinaryIO, empty: SummaryBuilder) -> tuple[SummaryBuilder, int]:
    """Return the stored builder that has read the most of the open ``log``, and its bytes; else ``empty`` and 0."""
    found = [(empty, 0)]
    with suppress(OSError):  # `_fingerprint` then fails too, so that no stored summary is used
        _code()  # now, because the files may be updated before a job stores its first summary
    for beside_log in (True, False):
        with suppress(OSError, ValueError, RuntimeError):  # missing, damaged, or no home folder
            content = _place(path, empty, beside_log).read_bytes()
            body = content[_CHECKSUM_BYTES:]
            if content[:_CHECKSUM_BYTES] == xxhash.xxh3_128_digest(body):
                stored = msgspec.msgpack.decode(body, type=_Stored)
                is_there = stored.length <= os.fstat(log.fileno()).st_size
                if is_there and stored.fingerprint == _fingerprint(log, empty, stored.length):
                    found.append((stored.builder, stored.length))
    return max(found, key=lambda each: each[1])


def _store_summary(path: Path, log: BinaryIO, builder: SummaryBuilder, length: int, beside_log: bool) -> None:
    """Store a builder that has read ``length`` bytes of the open ``log``."""
    with suppress(OSError, OverflowError, RuntimeError):  # MessagePack's integers have 64 bits
        body = msgspec.msgpack.encode(_Stored(length, _fingerprint(log, builder, length), builder))
        place = _place(path, builder, beside_log)
        if not beside_log:
            place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(place, [xxhash.xxh3_128_digest(body), body])


def _place(path: Path, builder: SummaryBuilder, beside_log: bool) -> Path:
    """Raises RuntimeError if the user has no home folder."""
    if beside_log:
        return path.with_name(IslandPaths.summary)
    name = xxhash.xxh3_128_hexdigest(os.fsencode(path.resolve()))
    return cache_folder() / "summaries" / f"{name}-{builder.points}"


def _fingerprint(log: BinaryIO, builder: SummaryBuilder, length: int) -> bytes:
    """Identify the first ``length`` bytes of a log, and the way in which they are summarized. Raises OSError.

    A log is only appended to. A copy or an edited log has another inode, and one that was cut has other bytes at the end.
    """
    descriptor = log.fileno()
    inode = os.fstat(descriptor).st_ino
    state = xxhash.xxh3_128(f"{_code()} {builder.island} {builder.points} {inode}".encode())
    edge = min(length, EDGE_BYTES)
    for offset in (0, length - edge):
        state.update(os.pread(descriptor, edge, offset))
    return state.digest()


@cache
def _code() -> str:
    """Identify the code that builds summaries. Two checkouts of one version can differ in it."""
    package = Path(__file__).parents[2]
    files = sorted(file for pattern in _SOURCES for file in package.glob(pattern))
    sources = b"".join(file.read_bytes() for file in files)
    return f"{__version__} {xxhash.xxh3_128_hexdigest(sources)}"
