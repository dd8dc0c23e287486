"""Supervise the islands of a local run: launch, bounded restart, drain and kill. No child process outlives the launcher."""

import os
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

import psutil

from torchtitan_diloco.observe.reading import (
    NEVER_MERGED,
    UNMERGED,
    EventTail,
    IslandFigures,
    IslandState,
    read_state,
)
from torchtitan_diloco.store.commit_marker import last_checkpoint
from torchtitan_diloco.store.events import ALL_REJECTED, NO_DATA
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.process import Child, children_of, kill_all, reap_orphans
from torchtitan_diloco.workflows.run.signals import WARNINGS, StopRequests

TICK_S = 0.1
FIRST_RESTART_DELAY_S = 1.0
LONGEST_RESTART_DELAY_S = 30.0
FATAL_GRACE_S = 15.0
"""Time that the other islands get to save after a fatal error."""
DRAIN_LIMIT_S = 1800.0
"""Default time to finish a step, save and exit. It covers two saves of a model that fills a machine, since one may be in
progress. Without a limit, a hung rank would block forever."""
SLOW_TO_LEAVE_S = 10.0
"""Delay before reporting islands that are still draining."""

KILLED = re.compile(r"Signal \d+ \((SIG\w+)\) received by PID (\d+)")
"""torchrun's message for a rank killed by a signal (torch 2.14.1)."""


class LoggedChild(Child):
    """An island or a server of the launcher, whose output is appended to a file. Start it from the main thread."""

    def __init__(
        self, command: Sequence[str], *, environment: Mapping[str, str], log: Path, mark: tuple[str, str]
    ) -> None:
        """`mark` is a name and value in `environment` that only this child's tree carries.

        Raises OSError if the log cannot be written or the program does not start.
        """
        assert environment.get(mark[0]) == mark[1]
        self.log = log
        self._mark = mark
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            super().__init__(
                command,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                own_session=True,
                parent_death_signal=signal.SIGKILL,
                ignored_signals=WARNINGS,  # they would kill torchrun, and the launcher drains on them
            )

    def workers(self) -> list[psutil.Process]:
        """Return the direct children that are trainer ranks (`--island.id` on their command line)."""
        found = []
        for process in children_of(self.pid):
            with suppress(psutil.Error):  # it has ended
                if "--island.id" in process.cmdline():
                    found.append(process)
        return found

    def kill_tree(self) -> None:
        """Also kill the adopted orphans that carry the mark, since torchrun gives each rank a session of its own."""
        super().kill_tree()
        kill_all([one for one in children_of(os.getpid(), recursive=True) if self._carries_mark(one)])
        reap_orphans()

    def log_tail(self, lines: int = 12) -> str:
        """The last lines of its log."""
        with self.log.open("rb") as file:
            file.seek(max(0, self.log.stat().st_size - 16_384))
            text = file.read().decode(errors="replace")
        return "\n".join(text.rstrip().splitlines()[-lines:])

    def _carries_mark(self, process: psutil.Process) -> bool:
        try:
            return process.pid != self.pid and bool(process.environ().get(self._mark[0]) == self._mark[1])
        except (psutil.Error, OSError):  # it has ended, or hides its environment
            return False


def kill_descendants(spared: Collection[psutil.Process] = ()) -> None:
    """SIGKILL every descendant that is left when the launcher ends, except the ``spared`` children and their descendants."""
    left = [child for child in children_of(os.getpid()) if child not in spared]
    kill_all([process for child in left for process in (child, *children_of(child.pid, recursive=True))])


class Phase(StrEnum):
    STARTING = "starting"
    RUNNING = "running"
    RESTARTING = "restarting"
    DONE = "done"
    RESUME = "resume"
    """Saved its state and left before the end."""
    STOPPED = "stopped"
    """Stopped before saving; resumes from its last checkpoint, if any."""
    FAILED = "failed"
    """Out of restarts or disk space."""
    FATAL = "fatal"
    """Reported an error that a restart would not fix."""

    @property
    def over(self) -> bool:
        return self not in (Phase.STARTING, Phase.RUNNING, Phase.RESTARTING)


@dataclass(slots=True)
class Island:
    """One island as the launcher knows it."""

    number: int
    ranks: int
    folder: Path
    checkpoints: Path | None = None
    """By default `folder`/checkpoint."""
    phase: Phase = Phase.STARTING
    incarnation: str = ""
    figures: IslandFigures = field(default_factory=IslandFigures)
    reason: str = ""
    restarts: int = 0
    failures: int = 0
    """Consecutive failures without progress."""
    restart_at: float = 0.0
    launched_at: float = 0.0
    child: LoggedChild | None = None
    signalled: set[int] = field(default_factory=set)
    """Process ids that were signalled to drain."""
    held_until: float = 0.0
    """Earliest restart time."""
    returns: bool = False
    """Whether to restart after a drain, as the next job of a Slurm chain would."""
    unmerged_exits: int = 0
    """Exits for want of a merge since the latest merge. Unlike ``failures``, new steps do not reset the count."""
    tail: EventTail = field(init=False)

    def __post_init__(self) -> None:
        self.tail = EventTail(IslandPaths(self.folder).events)
        # Events of earlier incarnations do not count as new progress.
        self.figures.add(self.tail.read())
        self.figures.troubles.clear()

    @property
    def saved(self) -> int | None:
        """Step of its newest checkpoint."""
        return last_checkpoint(self.checkpoints or IslandPaths(self.folder).checkpoint)

    @property
    def lost(self) -> bool:
        """Whether the island has trained but has no checkpoint."""
        return self.figures.step > 0 and self.saved is None

    @property
    def remains(self) -> str:
        """A message clause describing the state a restart would resume from."""
        if self.saved is not None:
            return f"its checkpoint of step {self.saved} is the latest"
        return (
            "it has no checkpoint and would start from scratch"
            if self.figures.step
            else "it has not completed a step yet"
        )

    def state(self) -> IslandState | None:
        """Return the current incarnation's state.json, or None if it has not written one yet."""
        state = read_state(self.folder)
        if state is None or (state.incarnation != self.incarnation and state.t < self.launched_at):
            return None
        return state


class Supervisor:
    """Runs islands to their end. All processes are started from the thread that calls `run`."""

    def __init__(
        self,
        islands: Sequence[Island],
        *,
        start: Callable[[Island], LoggedChild],
        max_restarts: int,
        stop: StopRequests,
        tell: Callable[[str], None],
        each_tick: Callable[[], None] = lambda: None,
        drain_limit_s: float = DRAIN_LIMIT_S,
        now: Callable[[], float] = time.time,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Create a supervisor. `start` launches an incarnation, `tell` prints a message, `each_tick` runs every `TICK_S`."""
        self.islands = list(islands)
        self.draining = False
        self.killed = False
        self._start_child = start
        self._max_restarts = max_restarts
        self._stop = stop
        self._notify = tell
        self._each_tick = each_tick
        self._drain_limit_s = drain_limit_s
        self._now = now
        self._sleep = sleep
        self._drain_since = self._limit_s = 0.0
        self._slow_reported = False
        self._given_up = False

    def run(self) -> None:
        """Supervise until every island has exited."""
        for island in self.islands:
            if self._stop.count:
                island.phase = Phase.STOPPED
            else:
                self._start(island)
        while not all(island.phase.over for island in self.islands):
            self._handle_stop()
            for island in self.islands:
                self._poll(island)
            self._each_tick()
            self._sleep(TICK_S)

    def drain(self) -> None:
        """Have every island save and leave, unless they are doing that already."""
        if not self.draining:
            self._begin_to_drain(self._drain_limit_s)

    def kill(self) -> None:
        """Kill all remaining island processes."""
        for island in self.islands:
            if island.child is not None:
                island.child.kill_tree()
            if not island.phase.over:
                island.phase = Phase.STOPPED

    def _handle_stop(self) -> None:
        if self._stop.count and not self.draining:
            self._begin_to_drain(self._drain_limit_s)
            self._notify(
                f"stopping: each island finishes its step and saves, within {self._drain_limit_s:g} s (--drain-limit); "
                "press Ctrl-C again to kill them now"
            )
        fatal = next((i for i in self.islands if i.phase is Phase.FATAL), None)
        if fatal is not None and not self._given_up:
            self._given_up = True
            self._notify(
                f"island {fatal.number} cannot continue: {fatal.reason or 'no reason given'}; stopping the run"
            )
            self._begin_to_drain(FATAL_GRACE_S)
        late = self.draining and self._now() >= self._drain_since + self._limit_s
        if late or self._stop.count > 1:
            self.killed = True
            why = f" did not exit within {self._limit_s:g} s:" if late else ""
            for island in self.islands:
                if not island.phase.over:
                    self._notify(f"island {island.number}{why} killed; {island.remains}")
            self.kill()
        elif self.draining:
            for island in self.islands:
                self._drain(island)
            self._report_slow_islands()

    def _report_slow_islands(self) -> None:
        waited = self._now() - self._drain_since
        slow = [str(island.number) for island in self.islands if not island.phase.over]
        if slow and waited >= SLOW_TO_LEAVE_S and not self._slow_reported:
            self._slow_reported = True
            self._notify(
                f"waiting for island{'s' * (len(slow) > 1)} {', '.join(slow)} to save and exit; remaining islands are killed "
                f"in {self._limit_s - waited:.0f} s"
            )

    def _begin_to_drain(self, limit_s: float) -> None:
        self.draining = True
        self._drain_since = self._now()
        self._limit_s = limit_s

    def _drain(self, island: Island) -> None:
        """Signal the workers themselves: torchrun, when signalled, kills them 30 s later."""
        if island.phase is Phase.RESTARTING:
            island.phase = Phase.STOPPED
        if island.phase.over or island.child is None:
            return
        workers = island.child.workers()
        for worker in workers:
            if worker.pid not in island.signalled:
                island.signalled.add(worker.pid)
                # psutil does not signal a reused pid, and an exited worker needs no signal.
                with suppress(psutil.NoSuchProcess):
                    worker.terminate()
        if not workers and not island.signalled:
            island.signalled.add(island.child.pid)
            island.child.signal_group(signal.SIGTERM)

    def _read(self, island: Island) -> None:
        if island.figures.add(island.tail.read()):
            island.failures = 0
        for trouble in island.figures.troubles:
            self._notify(f"island {island.number}: {trouble}")
        island.figures.troubles.clear()

    def _poll(self, island: Island) -> None:
        self._read(island)
        if island.phase.over:
            return
        if island.phase is Phase.RESTARTING:
            if self._now() >= max(island.restart_at, island.held_until):
                island.restarts += 1
                self._start(island)
            return
        assert island.child is not None
        code = island.child.poll()
        state = island.state()
        if code is not None:
            # Read events written between the last poll and the exit.
            self._read(island)
            self._ended(island, code, island.state())
        elif state is not None and island.phase is Phase.STARTING:
            island.phase = Phase.RUNNING

    def _ended(self, island: Island, code: int, state: IslandState | None) -> None:
        assert island.child is not None
        island.child.kill_tree()
        reported = state.state if state else ""
        island.reason = state.reason if state else ""
        step = state.step if state else 0
        if reported == "running" and code == 0:  # a full disk prevented the final state write
            reported, step = "resume", island.saved or 0
        if state and state.phase in ("guard", ALL_REJECTED, NO_DATA):  # the other islands continue
            island.phase = Phase.FAILED
            self._notify(f"island {island.number} has left the run and is not restarted: {island.reason}")
        elif reported == "fatal":
            island.phase = Phase.FATAL
        elif reported == "done" or island.figures.ended:
            island.phase = Phase.DONE
            # The final step is saved, so a crash during teardown is only reported.
            exit_note = f", then ended with {_ending(code)}, see {island.child.log}" if code else ""
            self._notify(f"island {island.number} is done at step {island.figures.step}{exit_note}")
        elif state and state.phase in (UNMERGED, NEVER_MERGED) and not self.draining:
            self._left_unmerged(island, has_merged=state.phase == UNMERGED)
        elif reported == "resume" and (code == 0 or self.draining):
            back = island.returns and not self.draining
            island.phase = Phase.RESTARTING if back else Phase.RESUME
            island.returns = False
            if step and island.saved == step:
                why = f": {island.reason}" if island.reason and not self.draining else ""
                self._notify(f"island {island.number} saved at step {step} and left{why}")
            else:
                why = f" ({island.reason})" if island.reason else ""
                self._notify(
                    f"island {island.number} left at step {step} without saving{why}; {island.remains}"
                )
        elif self.draining:
            island.phase = Phase.STOPPED
            self._notify(
                f"island {island.number} ended with {_ending(code)} without saving; {island.remains}"
            )
        else:
            self._failed(island, code)

    def _left_unmerged(self, island: Island, has_merged: bool) -> None:
        island.unmerged_exits = 1 if has_merged else island.unmerged_exits + 1
        left = f"island {island.number} left: {island.reason}"
        if island.unmerged_exits > self._max_restarts:
            island.phase = Phase.RESUME
            self._notify(
                f"{left}; not restarted after {self._max_restarts} restarts without a merge; {island.remains}"
            )
        else:
            delay = self._restart_later(island, island.unmerged_exits)
            self._notify(f"{left}; starting it again in {delay:.0f} s")

    def _restart_later(self, island: Island, attempt: int) -> float:
        """Schedule a restart with backoff, and return its delay in seconds."""
        delay: float = min(LONGEST_RESTART_DELAY_S, FIRST_RESTART_DELAY_S * 2 ** (attempt - 1))
        island.phase = Phase.RESTARTING
        island.restart_at = self._now() + delay
        return delay

    def _failed(self, island: Island, code: int) -> None:
        if self._now() < island.held_until:  # killed on purpose
            island.phase = Phase.RESTARTING
            return
        island.failures += 1
        island.reason = f"ended with {_ending(code)}"
        # A failed periodic save is not fatal, so either the final save or startup failed.
        if island.figures.disk_full:
            island.phase = Phase.FAILED
            verdict = ", which a restart would not fix: not restarted"
        elif island.failures > self._max_restarts:
            island.phase = Phase.FAILED
            verdict = f", {island.failures} times without progress: not restarted"
        else:
            verdict = f"; starting it again in {self._restart_later(island, island.failures):.0f} s"
        self._notify(f"island {island.number} {island.reason}{verdict}; {_cause(island)}")

    def _start(self, island: Island) -> None:
        stamp = time.strftime("%Y%m%dT%H%M%S", time.gmtime(self._now()))
        island.incarnation = f"{stamp}-{secrets.token_hex(3)}"
        island.launched_at = self._now()
        island.signalled = set()
        island.figures.ended = False
        island.phase = Phase.STARTING
        island.child = self._start_child(island)


def _cause(island: Island) -> str:
    """Return the cause of an exit: the island's error event, torchrun's message, or the log tail."""
    assert island.child is not None
    if island.figures.error:
        return island.figures.error
    lines = island.child.log_tail()
    if killed := KILLED.search(lines):
        return f"a rank (process {killed[2]}) was ended by {killed[1]}; its log is {island.child.log}"
    return f"last lines of {island.child.log}:\n{lines}"


def _ending(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"signal {signal.Signals(-code).name}"
    except ValueError:
        return f"signal {-code}"
