"""Follow the event log of one island."""

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Self

from msgspec.structs import replace

from torchtitan_diloco.observe.chain_record import ChainRecord, is_chain_stopped, read_chain
from torchtitan_diloco.observe.reading import complete_length
from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.observe.summary.cache import load_summary, store_summary
from torchtitan_diloco.observe.summary.model import POINTS, IslandReport
from torchtitan_diloco.observe.summary.records import decode
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_of
from torchtitan_diloco.store.rollback_requests import requested_generation

BLOCK = 128 << 10  # bytes decoded at once, which holds the GIL
STORE_BYTES = 1 << 20
"""A summary is stored once it covers this much more of the log than the stored one."""
LEASE_S = 90.0
"""Age at which an island's lease file counts as abandoned. NFS may cache modification times for a minute."""


class IslandLog:
    """Summarizes one events.jsonl incrementally, from where a stored summary ends.

    Args:
        is_own: Whether the island's job is the reader. It stores its summary beside the log as the log grows, and must
            not change ``summary``. Other readers store only their first summary, in the user's cache.
    """

    def __init__(self, folder: Path, island: int, points: int = POINTS, is_own: bool = False) -> None:
        self.path = IslandPaths(folder).events
        self._island, self._points = island, points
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
            self._continue(*load_summary(self.path, file, SummaryBuilder(self._island, self._points)))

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
                store_summary(self.path, file, self._builder, self._offset, beside_log=self._is_own)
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
            written = file.read(
                max(0, length - self._offset)
            )  # the beginning of the line that filled the disk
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
        alive, file_age_s = None, max(0.0, now - self.path.stat().st_mtime)
        with suppress(FileNotFoundError):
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
