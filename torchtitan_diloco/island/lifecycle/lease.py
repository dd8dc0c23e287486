"""A lease on the island's folder that allows one incarnation at a time.

The holder rewrites ``lease.json`` every few seconds. The alternatives are unreliable: cluster file systems often lack
cross-node locks, clocks differ between machines, and Slurm can run two instances of one job at once.
"""

import json
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from torchtitan_diloco.config.island_variable import OWN_ID
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.store.events import write_json
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.runtime import report_only, start_thread

BEAT_S = 5.0
STALE_S = 30.0
"""Seconds without a heartbeat after which a holder whose process cannot be inspected counts as dead."""

SAVE_S = 120.0
"""Seconds that a holder has to save after being asked to leave, before its lease is taken over."""

OVER = "TORCHTITAN_DILOCO_OVER"
"""Environment variable naming an incarnation whose Slurm job ended. It may still run if Slurm lost the node."""


class LeaseHeld(UserError):
    """Another incarnation of the island is alive, so its folder must not be written."""


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a lease.

    ``place`` and ``born`` distinguish processes with the same pid. ``folder`` distinguishes the island's folder from a copy
    on the same machine. ``beats`` counts heartbeats.
    """

    incarnation: str
    host: str
    pid: int
    place: str
    born: str
    folder: str
    job: str
    since: float
    beats: int

    def __str__(self) -> str:
        if self is UNREADABLE:
            return f"an unknown process, since {IslandPaths.lease} cannot be read"
        job = f", Slurm job {self.job}" if self.job else ""
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.since))
        return f"process {self.pid} on {self.host}{job}, since {since}"


UNREADABLE = Holder("", "", 0, "", "", "", "", 0.0, 0)


class Lease:
    """This process's lease on an island.

    A background thread calls ``lost`` with a reason after a takeover, and ``leave`` when a successor is waiting for this
    incarnation to save and exit. For ``beat_s``, ``stale_s`` and ``save_s``, see ``BEAT_S``, ``STALE_S`` and ``SAVE_S``.
    """

    def __init__(
        self,
        folder: Path,
        island: int,
        incarnation: str,
        lost: Callable[[str], None],
        leave: Callable[[], None],
        beat_s: float = BEAT_S,
        stale_s: float = STALE_S,
        save_s: float = SAVE_S,
    ) -> None:
        self._path = IslandPaths(folder).lease
        self._island = island
        self._lost, self._leave = lost, leave
        self._beat_s, self._stale_s, self._save_s = beat_s, stale_s, save_s
        job = " of ".join(filter(None, map(os.environ.get, ("SLURM_JOB_ID", "SLURM_CLUSTER_NAME"))))
        pid = os.getpid()
        host, born = socket.gethostname(), _start_ticks(pid)
        self._mine = Holder(incarnation, host, pid, _place(), born, "", job, time.time(), 0)
        self._former = ""  # the previous holder
        self._released = threading.Event()
        self._writing = threading.Lock()

    def take(self, say: Callable[[str], None]) -> None:
        """Acquire the lease. If the previous holder may be alive, report that and wait for its heartbeat.

        Raises LeaseHeld if the holder is alive, and UserError if the folder is unwritable.
        """
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            found = self._path.parent.stat()
            self._mine = replace(self._mine, folder=f"{found.st_dev}:{found.st_ino}")
            holder = self._holder()
            if holder is not None and not self._is_dead(holder):
                self._watch(holder, say)
            self._former = holder.incarnation if holder is not None else ""
            write_json(self._path, asdict(self._mine))
        except OSError as error:
            raise unwritable(self._path.parent, error) from None
        start_thread("lease", self._beat, on_failure=report_only)

    def release(self) -> None:
        """Release the lease. Idempotent."""
        with self._writing:
            if not self._released.is_set():
                self._released.set()
                if self._is_mine(self._holder()):
                    self._path.unlink(missing_ok=True)

    def _is_dead(self, holder: Holder) -> bool:
        """Return whether the holder has exited or holds another folder. Detectable only on the holder's machine."""
        here = holder.place == self._mine.place
        return here and (holder.born != _start_ticks(holder.pid) or holder.folder != self._mine.folder)

    def _watch(self, holder: Holder, say: Callable[[str], None]) -> None:
        if holder.place != self._mine.place:
            say(
                f"island {self._island} was held by {holder}, and has not been released; waiting at most "
                f"{self._stale_s:g} s for a heartbeat"
            )
            deadline = time.monotonic() + self._stale_s
            while (now := self._holder()) in (holder, UNREADABLE):
                if time.monotonic() > deadline:
                    return
                time.sleep(min(0.5, self._stale_s / 10))
            if now is None:
                return
            holder = now
        if holder.incarnation == os.environ.get(OVER):
            self._evict(holder, say)
            return
        raise LeaseHeld(
            f"island.id: island {self._island} in {self._path.parent} is held by {holder}; stop that process, wait "
            f"for it to exit, or {OWN_ID}"
        )

    def _evict(self, holder: Holder, say: Callable[[str], None]) -> None:
        """Ask the holder to save and leave. A holder that takes too long exits when it sees the takeover."""
        say(
            f"island {self._island} is held by {holder}, which is still running although Slurm has ended that job; "
            f"waiting at most {self._save_s:g} s for it to save and leave"
        )
        note = self._path.with_name(IslandPaths.leave)
        note.write_text(holder.incarnation)
        deadline = time.monotonic() + self._save_s
        while (now := self._holder()) is not None and not self._is_dead(now) and time.monotonic() < deadline:
            time.sleep(min(0.5, self._save_s / 10))
        note.unlink(missing_ok=True)

    def _is_asked_to_leave(self) -> bool:
        try:
            return self._path.with_name(IslandPaths.leave).read_text() == self._mine.incarnation
        except OSError:
            return False

    def _holder(self) -> Holder | None:
        return _read(self._path)

    def _is_mine(self, holder: Holder | None) -> bool:
        # A failed write may still have updated the heartbeat count.
        return holder is not None and replace(holder, beats=self._mine.beats) == self._mine

    def _beat(self) -> None:
        while not self._released.wait(self._beat_s):
            with self._writing:
                if self._released.is_set():
                    return
                holder = self._holder()
                if holder is UNREADABLE:
                    continue
                # The previous holder may have been writing a heartbeat during the takeover.
                if holder is not None and not self._is_mine(holder) and holder.incarnation != self._former:
                    self._released.set()
                    self._lost(f"island {self._island} in {self._path.parent} was taken over by {holder}")
                    return
                # On a full disk the next try may work.
                with suppress(OSError):
                    following = replace(self._mine, beats=self._mine.beats + 1)
                    write_json(self._path, asdict(following))
                    self._mine = following
                if self._is_asked_to_leave():
                    self._leave()


def outlives_its_job(folder: Path) -> bool:
    """Return whether an incarnation of the island still runs on this machine after its Slurm job ended."""
    holder = _read(IslandPaths(folder).lease)
    if holder is None or holder.incarnation != os.environ.get(OVER):
        return False
    return holder.place == _place() and holder.born == _start_ticks(holder.pid)


def _read(path: Path) -> Holder | None:
    try:
        holder = Holder(**json.loads(path.read_bytes()))
        str(holder)  # validates the timestamp
        return holder
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, OverflowError):  # corrupt file or transient I/O error
        return UNREADABLE


def _place() -> str:
    """Return an id that is equal for processes in the same pid namespace."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return f"{socket.gethostname()} {os.getpid()}"


def _start_ticks(pid: int) -> str:
    """Return a local process's start time in kernel ticks, or "" if it does not exist."""
    try:
        # The command name may contain spaces and parentheses.
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        # Zombies count as dead: the init process of some containers never reaps them.
        return "" if fields[0] in "ZX" else fields[19]
    except OSError:
        return ""
