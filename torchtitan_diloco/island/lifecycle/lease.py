"""One start of an island at a time: whoever trains in its folder holds the lease there, and a second copy is refused.

The holder writes ``lease.json`` anew every few seconds. Nothing else can be relied on: file systems of clusters often have
no locks, or locks of one node only; clocks of two machines differ; Slurm can run two instances of one job at once.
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

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.observe.events import write_json

BEAT_S = 5.0
STALE_S = 30.0
"""How long the lease of a process that cannot be looked at has to stay as it is until it counts as dead."""

SAVE_S = 120.0
"""How long a start that was asked to leave may take to save, until the island is taken from it."""

LEASE = "lease.json"
LEAVE = "leave"
"""Beside it: the incarnation that is asked to leave."""
OVER = "TORCHTITAN_DILOCO_OVER"
"""Environment variable: an incarnation whose Slurm job has ended; where Slurm has lost the node, its processes live on."""


class LeaseHeld(UserError):
    """Another start of the island is alive. Its folder is not to be written to."""


@dataclass(frozen=True, slots=True)
class Holder:
    """Who holds an island. place, born: tell its process from others with that pid. folder: tells the island's from a copy,
    on one machine. beats: how often it has said so."""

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
            return f"a process that is not known, since {LEASE} cannot be read"
        job = f", Slurm job {self.job}" if self.job else ""
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.since))
        return f"process {self.pid} on {self.host}{job}, since {since}"


UNREADABLE = Holder("", "", 0, "", "", "", "", 0.0, 0)


class Lease:
    """What this process holds. Called in a thread: lost, with a sentence, when somebody else has taken the island over; leave
    when somebody waits for this start to save and end.

    beat_s, stale_s, save_s: as ``BEAT_S``, ``STALE_S`` and ``SAVE_S``.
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
        self._path = folder / LEASE
        self._island = island
        self._lost, self._leave = lost, leave
        self._beat_s, self._stale_s, self._save_s = beat_s, stale_s, save_s
        job = " of ".join(filter(None, map(os.environ.get, ("SLURM_JOB_ID", "SLURM_CLUSTER_NAME"))))
        pid = os.getpid()
        host, born = socket.gethostname(), _born(pid)
        self._mine = Holder(incarnation, host, pid, _place(), born, "", job, time.time(), 0)
        self._former = ""  # whom this start has taken the island from
        self._released = threading.Event()
        self._writing = threading.Lock()

    def take(self, say: Callable[[str], None]) -> None:
        """Hold the island from now on. Waits where it cannot be known yet whether the last holder lives, and says so.

        Raises LeaseHeld when it does, UserError where the folder cannot be written.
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
        threading.Thread(target=self._beat, daemon=True, name="lease").start()

    def release(self) -> None:
        """Idempotent."""
        with self._writing:
            if not self._released.is_set():
                self._released.set()
                if self._is_mine(self._holder()):
                    self._path.unlink(missing_ok=True)

    def _is_dead(self, holder: Holder) -> bool:
        """Whether it is known to have ended, or to hold another folder, which only its own machine can know."""
        here = holder.place == self._mine.place
        return here and (holder.born != _born(holder.pid) or holder.folder != self._mine.folder)

    def _watch(self, holder: Holder, say: Callable[[str], None]) -> None:
        if holder.place != self._mine.place:
            say(
                f"island {self._island} was held by {holder}, and has not been given back; waiting at most "
                f"{self._stale_s:g} s for a sign of life"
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
            self._outlive(holder, say)
            return
        raise LeaseHeld(
            f"island.id: island {self._island} in {self._path.parent} is held by {holder}; stop that one or wait for its "
            "end, or give this one an island.id of its own"
        )

    def _outlive(self, holder: Holder, say: Callable[[str], None]) -> None:
        """Have it save and leave. If it does not in time, it ends when it sees whose the island is."""
        say(
            f"island {self._island} is held by {holder}, which lives on although Slurm has ended that job; waiting at most "
            f"{self._save_s:g} s for it to save and leave"
        )
        note = self._path.with_name(LEAVE)
        note.write_text(holder.incarnation)
        deadline = time.monotonic() + self._save_s
        while (now := self._holder()) is not None and not self._is_dead(now) and time.monotonic() < deadline:
            time.sleep(min(0.5, self._save_s / 10))
        note.unlink(missing_ok=True)

    def _is_asked_to_leave(self) -> bool:
        try:
            return self._path.with_name(LEAVE).read_text() == self._mine.incarnation
        except OSError:
            return False

    def _holder(self) -> Holder | None:
        return _read(self._path)

    def _is_mine(self, holder: Holder | None) -> bool:
        # A write that failed may have left its beat all the same.
        return holder is not None and replace(holder, beats=self._mine.beats) == self._mine

    def _beat(self) -> None:
        while not self._released.wait(self._beat_s):
            with self._writing:
                if self._released.is_set():
                    return
                holder = self._holder()
                if holder is UNREADABLE:
                    continue
                # One that was just writing its beat when the island was taken from it has yet to see that.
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
    """Whether a start of the island in this folder lives on on this machine, though Slurm has ended its job."""
    holder = _read(folder / LEASE)
    if holder is None or holder.incarnation != os.environ.get(OVER):
        return False
    return holder.place == _place() and holder.born == _born(holder.pid)


def _read(path: Path) -> Holder | None:
    try:
        holder = Holder(**json.loads(path.read_bytes()))
        str(holder)  # it may have the right names, and no time
        return holder
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, OverflowError):  # damaged, or a file system that has its moments
        return UNREADABLE


def _place() -> str:
    """The same for two processes that see one another's pids."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return f"{socket.gethostname()} {os.getpid()}"


def _born(pid: int) -> str:
    """When a process here started, in the kernel's ticks; "" where there is none."""
    try:
        # The command's name, in brackets, may hold blanks and brackets.
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        # One that has ended stays until its parent has noticed, which some containers' first process never does.
        return "" if fields[0] in "ZX" else fields[19]
    except OSError:
        return ""
