"""Run the export and ``milestones.command`` for one milestone, as child processes that share a log."""

import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.observe.milestone_environment import login_variables, without_gpus
from torchtitan_diloco.observe.milestone_publishers import Publisher
from torchtitan_diloco.store.exports import export_of, is_exported, mark_exported, prune_exports
from torchtitan_diloco.store.folder import MilestonesPaths, step_folders
from torchtitan_diloco.store.milestones import Milestone
from torchtitan_diloco.util.files import lock_file
from torchtitan_diloco.util.process import Child, CommandResult, program_of, run_command
from torchtitan_diloco.util.runtime import report_only, start_thread, threading


class MilestonePrograms:
    """Starts the programs for a publisher's milestones, one at a time. Only `close` may be called from another thread.

    Args:
        poll_s: The time between two checks that the milestone of a running program is still kept.
    """

    def __init__(self, config: MilestonesConfig, publisher: Publisher, poll_s: float) -> None:
        self._config = config
        self._publisher = publisher
        self._folder = publisher.folder
        self._poll_s = poll_s
        self._environment = login_variables(os.environ)
        self._open_files = ExitStack()
        self._child: Child | None = None
        self.is_closed = threading.Event()

    def close(self) -> None:
        """Kill the running program, and any that is just starting."""
        self.is_closed.set()
        self._kill()

    def must_stop(self) -> bool:
        return self.is_closed.is_set() or bool(self._publisher.is_stopping())

    @contextmanager
    def locked(self) -> Iterator[bool]:
        """Yield whether no other process runs the command, as `publish` may. Without file locks, the answer is yes."""
        with self._open_files:
            is_ours = True
            try:
                lock_file(self._open_log().fileno(), wait=False)
            except OSError as error:
                is_ours = not isinstance(error, BlockingIOError)
            yield is_ours

    def _open_log(self) -> BinaryIO:
        """Return a new descriptor of the log, which stays open until `locked` ends. Raises OSError.

        A program that inherited the lock's descriptor could hold the ``flock`` for ever. And closing any descriptor of
        the file would release the POSIX lock that stands in for it on some file systems.
        """
        return self._open_files.enter_context(MilestonesPaths(self._folder).log.open("ab", buffering=0))

    def run(
        self, milestone: Milestone, discarded: list[int], scores: str, is_kept: Callable[[], bool]
    ) -> CommandResult:
        """Export the milestone and then run the command, as configured. Call it while `locked`.

        Args:
            discarded: The steps whose results the command should remove.
            scores: The file to which the command may write its scores.
            is_kept: Whether the milestone is still in its place.
        """
        command = self._config.command
        variables = {
            "DILOCO_MILESTONE_PATH": str(milestone.path),
            "DILOCO_MILESTONE_STEP": str(milestone.step),
            "DILOCO_DISCARDED_STEPS": " ".join(map(str, discarded)),
            "DILOCO_SCORES_PATH": scores,
        }
        if self._config.export:
            exported = self._export(milestone, discarded, is_kept)
            if exported.problem or not command:
                return exported
            variables["DILOCO_EXPORT_PATH"] = str(export_of(milestone))
            command = [_filled(word, variables) for word in command]
        return self._start(program_of(command), command, variables, milestone.step, is_kept)

    def _export(
        self, milestone: Milestone, discarded: list[int], is_kept: Callable[[], bool]
    ) -> CommandResult:
        """Export a milestone, unless that was done before its command failed or was interrupted."""
        try:
            # The export of a pruned milestone may be the latest, so it stays until this one is complete.
            prune_exports(self._folder, self._publisher.usable(), only=[*discarded, milestone.step])
            if not is_exported(milestone):
                export_of(milestone).parent.mkdir(exist_ok=True)
                before = set(step_folders(self._folder))
                command = _export_command(milestone)
                result = self._start("the export", command, {}, milestone.step, is_kept)
                # The run may have pruned a milestone of the mean meanwhile.
                has_lost_input = not before.issubset(step_folders(self._folder))
                if result.problem and has_lost_input and is_kept() and not self.must_stop():
                    return self._export(milestone, discarded, is_kept)
                if result.problem:
                    return result
                mark_exported(milestone)
            prune_exports(self._folder, self._publisher.usable())
        except OSError as error:
            return CommandResult(f"the export cannot be written ({error.strerror})")
        return CommandResult("")

    def _start(
        self, name: str, command: Sequence[str], own: dict[str, str], step: int, is_kept: Callable[[], bool]
    ) -> CommandResult:
        """Run a program with its ``own`` variables, and log its output. It is killed if its milestone is discarded."""
        variables = self._environment | own
        timeout = "milestones.timeout_s", self._config.timeout_s
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(self._poll_s):
                if not is_kept():
                    self._kill()

        watcher = start_thread("milestone-watch", watch, on_failure=report_only)
        context = without_gpus(variables) if self._publisher.hides_gpus else nullcontext(variables)
        try:
            log = self._open_log()
            with context as environment:
                log.write(f"---- step {step}, {datetime.now():%F %T}\n".encode())
                result = run_command(command, environment, timeout, output=log, on_start=self._started)
                with suppress(OSError):  # a full disk does not change the command's result
                    log.write(f"---- {name} {result.problem or 'succeeded'}\n".encode())
                return CommandResult(result.problem and f"{name} {result.problem}", result.code)
        except OSError as error:
            return CommandResult(f"{name} cannot be started ({error.strerror})")
        finally:
            self._child = None
            is_over.set()
            watcher.join()

    def _started(self, child: Child) -> None:
        """Make the command the first to give up the CPU, and the first that Linux kills if memory runs out."""
        self._child = child
        if self.is_closed.is_set():
            self._kill()
        with suppress(OSError):  # the command may have ended already
            os.setpriority(os.PRIO_PGRP, child.pid, 19)
            Path(f"/proc/{child.pid}/oom_score_adj").write_text("1000")

    def _kill(self) -> None:
        if (child := self._child) is not None:
            child.kill_tree()


def _filled(word: str, variables: Mapping[str, str]) -> str:
    """Replace the placeholders in an argument of the command, for which no shell expands the ``variables``."""
    return re.sub(r"\{(export|scores)\}", lambda found: variables[f"DILOCO_{found[1].upper()}_PATH"], word)


def _export_command(milestone: Milestone) -> list[str]:
    """Return the command line of an export. It has its own process, since a hub or a trainer has no memory to spare."""
    # Only anchors can be averaged, and a team releases the milestones of token marks as they are.
    mean = ["--average", "auto"] if milestone.outer and not milestone.marks else []
    options = ["--output", str(export_of(milestone)), "--dtype", "auto", *mean]
    return [sys.executable, "-m", "torchtitan_diloco", "export", str(milestone.path), *options]
