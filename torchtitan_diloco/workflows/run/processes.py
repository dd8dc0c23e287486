"""Start and stop child process trees so that none outlives the launcher."""

import os
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from torchtitan_diloco.util.process import Child, children_of, kill_all, reap_orphans
from torchtitan_diloco.workflows.run.signals import WARNINGS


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
        except (psutil.Error, OSError):
            return False


def sweep(spared: Collection[psutil.Process] = ()) -> None:
    """SIGKILL every descendant that is left when the launcher ends, except the ``spared`` children and their descendants."""
    left = [child for child in children_of(os.getpid()) if child not in spared]
    kill_all([process for child in left for process in (child, *children_of(child.pid, recursive=True))])
