"""Run ``milestones.command`` for each new milestone in a folder, one at a time.

A thread follows the folder, so whoever writes the milestones never waits for the command. ``command.json`` records how far
it has come, so that the next hub or job repeats a command that was interrupted.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.checkpoint.milestones import IN_USE, MANIFEST, Milestone, milestones
from torchtitan_diloco.config.schema.milestones import MilestonesConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.runtime import report_only, start_thread
from torchtitan_diloco.user_command import program_of, run_command

logger = logging.getLogger(__name__)

SETTING = "milestones.command"
ALERT = "milestone_command"
PROGRESS = "command.json"
LOG = "command.log"
POLL_S = 2.0
OF_THE_TRAINER = (
    "RANK", "LOCAL_RANK", "GROUP_", "ROLE_", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_", "TORCHELASTIC_",
    "TORCHTITAN_DILOCO_",
)  # fmt: skip
"""With variables that begin like these, lm-eval or our own commands would take themselves for a part of the island."""

Report = Callable[[str], None]
Finish = Callable[[Callable[[], object]], None]


class Progress(msgspec.Struct):
    """``done`` is the ``Milestone.time`` of the latest milestone whose command has ended, and ``failure`` its alert."""

    done: float = 0.0
    failure: str = ""


def progress_in(folder: Path) -> Progress | None:
    with suppress(OSError, ValueError):
        return msgspec.json.decode((folder / PROGRESS).read_bytes(), type=Progress)
    return None


def failure_in(folder: Path) -> str:
    return (progress_in(folder) or Progress()).failure


def forget_command(folder: Path) -> None:
    """End the alert of a command that is no longer set."""
    with suppress(OSError):
        (folder / PROGRESS).unlink()


def runs_at_island(config: RunConfig) -> bool:
    """Return whether the island of this configuration runs the command."""
    is_chosen = config.milestones.island == config.island.id
    return bool(config.milestones.command) and is_chosen and not config.hub_holds_model


@contextmanager
def following(
    config: MilestonesConfig, folder: Path, report: Report = lambda failure: None, *, hides_gpus: bool = False
) -> Iterator[Finish]:
    """Run the command, if there is one, for the new milestones in ``folder``. Leaving the context kills it.

    Args:
        report: Gets each failure, and "" for the success after one.
        hides_gpus: Keep the command from taking the memory of the trainer's GPUs.

    Yields:
        ``MilestoneCommand.finish``.
    """
    if not config.command:
        yield lambda should_stop: None
        return
    with closing(MilestoneCommand(config, folder, report, hides_gpus)) as command:
        yield command.finish


class MilestoneCommand:
    """The thread of ``following``."""

    def __init__(self, config: MilestonesConfig, folder: Path, report: Report, hides_gpus: bool) -> None:
        self._config = config
        self._folder = folder.absolute()
        self._report = report
        self._environment = {
            name: text for name, text in os.environ.items() if not name.startswith(OF_THE_TRAINER)
        }
        if hides_gpus:
            self._environment["CUDA_VISIBLE_DEVICES"] = ""
        # The milestones from before the command was first set are not new.
        self._progress = progress_in(folder) or Progress(
            max((one.time for one in milestones(folder)), default=0.0)
        )
        self._pid: int | None = None
        self._is_stopped = False
        self._is_finishing = threading.Event()
        self._thread = start_thread("milestone-command", self._follow, on_failure=report_only)

    def finish(self, should_stop: Callable[[], object]) -> None:
        """Wait for the commands of the remaining milestones, until ``should_stop``. No later job would run them."""
        logger.info("waiting for %s to end; its output is in %s", SETTING, self._folder / LOG)
        self._is_finishing.set()
        while self._thread.is_alive() and not should_stop():
            time.sleep(0.1)

    def close(self) -> None:
        """Kill a command that is still running. The next start repeats it."""
        self._is_stopped = True
        self._is_finishing.set()
        self._kill()
        self._thread.join(POLL_S)  # it records that a milestone of the last moment is still new

    def _kill(self) -> None:
        if (pid := self._pid) is not None:
            with suppress(OSError):
                os.killpg(pid, signal.SIGKILL)

    def _follow(self) -> None:
        seen = None
        is_last = False
        while not is_last:
            is_last = self._is_finishing.wait(POLL_S)
            with suppress(OSError):  # the file system may recover
                listed = {(path, path.stat().st_mtime_ns) for path in self._folder.glob(f"step-*/{MANIFEST}")}
                if listed != seen:
                    self._save()
                    while not self._is_stopped and (milestone := self._next()):
                        self._handle(milestone)
                    seen = listed

    def _next(self) -> Milestone | None:
        new = [one for one in milestones(self._folder) if one.time > self._progress.done]
        return min(new, key=lambda one: one.time, default=None)

    def _handle(self, milestone: Milestone) -> None:
        problem = self._run(milestone)
        if self._is_stopped:
            logger.warning(
                "%s is interrupted at step %d, and runs again at the next start", SETTING, milestone.step
            )
            return
        program = program_of(self._config.command)
        failure = (
            problem and f"{SETTING}: {program} {problem} at step {milestone.step}; see {self._folder / LOG}"
        )
        if failure or self._progress.failure:
            self._report(failure)
        self._progress = Progress(milestone.time, failure)
        self._save()

    def _run(self, milestone: Milestone) -> str:
        """Return what went wrong, or ""."""
        variables = {
            "DILOCO_MILESTONE_PATH": str(milestone.path),
            "DILOCO_MILESTONE_STEP": str(milestone.step),
        }
        timeout = "milestones.timeout_s", self._config.timeout_s
        try:
            write_whole(self._folder / IN_USE, [milestone.path.name.encode()])
            with open(self._folder / LOG, "ab", buffering=0) as log:
                log.write(f"---- step {milestone.step}, {time.strftime('%F %T')}\n".encode())
                environment = self._environment | variables
                problem = run_command(
                    self._config.command, environment, timeout, output=log, on_start=self._started
                )
                with suppress(OSError):  # a full disk does not change the command's result
                    log.write(f"---- the command {problem or 'succeeded'}\n".encode())
                return problem
        except OSError as error:
            return f"cannot be started ({error.strerror})"
        finally:
            self._pid = None
            with suppress(OSError):
                (self._folder / IN_USE).unlink()

    def _started(self, pid: int) -> None:
        """Make the command the first to give up the CPU, and the first that Linux kills if memory runs out."""
        self._pid = pid
        if self._is_stopped:
            self._kill()
        with suppress(OSError):
            os.setpriority(os.PRIO_PGRP, pid, 19)
            Path(f"/proc/{pid}/oom_score_adj").write_text("1000")

    def _save(self) -> None:
        try:
            if self._folder.is_dir():  # the first milestone creates it
                write_whole(self._folder / PROGRESS, [msgspec.json.encode(self._progress)])
        except OSError as error:
            logger.warning("%s", unwritable(self._folder, error, SETTING))
