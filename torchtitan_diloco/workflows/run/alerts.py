"""Push the alerts of a local run."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.alerts import AlertPush
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.alerts import Alert
from torchtitan_diloco.observe.views.states import is_finished
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run.supervisor import Island, Phase

CHECK_S = 2.0
START_S = 300.0
"""Longest wait for all islands to start. Until then, the folder may show the events of an earlier `run`."""


class LocalAlerts:
    """Follows the run in ``folder``. ``tell`` prints a warning, on the thread that calls ``refresh`` and ``close``."""

    def __init__(
        self, config: RunConfig, folder: Path, islands: Sequence[Island], tell: Callable[[str], None]
    ) -> None:
        self._run, self._islands, self._tell = RunFolder(folder), islands, tell
        self._warnings: SimpleQueue[str] = SimpleQueue()
        self._push = AlertPush(config.alerts, config.job.name, RunPaths(folder).alerts, self._warnings.put)
        self._began = self._checked = time.monotonic()
        self._has_started = self._has_finished = False

    def refresh(self) -> None:
        now = time.monotonic()
        self._has_started |= now - self._began > START_S or all(
            island.phase is not Phase.STARTING for island in self._islands
        )
        if self._has_started and now - self._checked >= CHECK_S:
            self._checked = now
            self._observe()
        self._show_warnings()

    def close(self) -> None:
        """Send the last messages, after all islands have exited."""
        if self._has_started or all(island.phase is Phase.DONE for island in self._islands):
            self._observe()
        if not self._has_finished and any(island.phase is not Phase.DONE for island in self._islands):
            self._push.stopped(f"`run` has exited; {'; '.join(map(_describe, self._islands))}")
        self._push.close()
        self._show_warnings()

    def _observe(self) -> None:
        with suppress(UserError):  # no island has written an event yet
            run = self._run.read()
            self._has_finished = is_finished(run)
            # An island that has used up its restarts has written nothing about that.
            reported = {number for number, one in run.summaries().items() if one.state == "failed"}
            failed = [
                one for one in self._islands if one.phase is Phase.FAILED and one.number not in reported
            ]
            self._push.observe(run, [Alert("failed", _describe(one), one.number) for one in failed])

    def _show_warnings(self) -> None:
        while not self._warnings.empty():
            self._tell(f"warning: {self._warnings.get()}")


def _describe(island: Island) -> str:
    verb = {Phase.DONE: "is done", Phase.FAILED: "has failed", Phase.FATAL: "has failed"}.get(
        island.phase, "has stopped"
    )
    reason = f" ({island.reason})" if island.reason else ""
    return f"island {island.number} {verb} at step {island.figures.step:,}{reason}"
