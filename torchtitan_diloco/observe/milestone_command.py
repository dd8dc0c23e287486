"""Export each new milestone of the hub or of an island, and run ``milestones.command`` for it, one at a time.

A thread follows the folder, so the writer of the milestones never waits for the command. ``command.json`` records the
progress, so that the next hub or job repeats a command that was interrupted. The command gets the user's own environment,
without the variables of the training job.
"""

import fcntl
import logging
import os
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.observe.milestone_scores import ScoreKeeper
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.observe.score_curves import NO_CURVES, ScoreCurves
from torchtitan_diloco.observe.summary.folder import load_hub_report, save_hub_report
from torchtitan_diloco.outer.history.rollback import is_discarded, rollbacks_of
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.events import MILESTONE_COMMAND, Trace
from torchtitan_diloco.store.exports import (
    averaged_steps,
    export_of,
    is_exported,
    mark_exported,
    prune_exports,
)
from torchtitan_diloco.store.folder import (
    ANY_STEP,
    MILESTONES,
    HubPaths,
    MilestonesPaths,
    RunPaths,
    StepPaths,
    step_folders,
)
from torchtitan_diloco.store.milestones import (
    Milestone,
    MilestoneCommandProgress,
    ancestry,
    list_milestones,
    progress_in,
    take_skipped,
)
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state, read_news, requested_rollbacks
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.process import Child, CommandResult, program_of, run_command
from torchtitan_diloco.util.runtime import report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

SETTING = "milestones.command"
ALERT = MILESTONE_COMMAND
POLL_S = 2.0
_STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_SIGNALLED = {code for number in _STOP_SIGNALS for code in (-number, 128 + number)}
"""The exit codes of a command that such a signal has ended. A shell adds 128 to the signal of its child."""

Finish = Callable[[Callable[[], object]], None]

HANDS_OVER = "TORCHTITAN_DILOCO_HANDS_OVER"
"""Set by a job script that submits a small job for the commands that remain at the run's end."""

OF_THE_TRAINER = (
    "RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "ROLE_NAME", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_", "TORCHTITAN_DILOCO_",
)  # fmt: skip
"""With variables that begin like these, lm-eval or our own commands would take themselves for a part of the island."""
OF_THE_JOB = (
    "SLURM", "SRUN_", "PMI_", "PMIX_", "OMPI_", "OMP_NUM_THREADS", "GLOO_SOCKET_IFNAME", "TRITON_CACHE_DIR",
    "TORCHINDUCTOR_CACHE_DIR", "MIOPEN_USER_DB_PATH", "MIOPEN_CUSTOM_CACHE_DIR", "DILOCO_JOB",
)  # fmt: skip
"""A job that the command submits would inherit these, and take the training job's resources for its own."""
OF_THE_LOGIN = ("SLURM_CONF", "SLURM_JWT", "SLURM_CLUSTERS", "SLURM_ACCOUNT", "SLURM_TIME_FORMAT")
"""The exceptions from ``OF_THE_JOB``. The job script's ``hand_over`` keeps the same ones."""
OF_THE_GPUS = ("ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK")
"""These and ``CUDA_VISIBLE_DEVICES`` stay in a job without a trainer, where they keep the command off other jobs' GPUs."""

_SBATCH = '#!/bin/sh\nunset CUDA_VISIBLE_DEVICES\nPATH={path}\nexec {sbatch} "$@"\n'


def runs_at_island(config: RunConfig) -> bool:
    """Return whether the island of this configuration exports the milestones or runs the command."""
    is_chosen = config.milestones.island == config.island.id
    return bool(config.milestones.actions) and is_chosen and not config.hub_holds_model


def subject_of(config: MilestonesConfig) -> str:
    """Name what is done for each milestone in a message, by the last setting that takes part."""
    return SETTING if config.command else "milestones.export"


class Publisher:
    """The hub or the island whose milestones in ``folder`` get the command.

    Attributes:
        is_stopping: Whether its process was asked to stop. Slurm and systemd signal the command at the same time.
        hides_gpus: Whether the command must not take the memory of a trainer's GPUs.
    """

    hides_gpus = False

    def __init__(self, folder: Path, is_stopping: Callable[[], object] = lambda: False) -> None:
        self.folder = folder.absolute()
        self.is_stopping = is_stopping

    def knows_history(self) -> bool:
        """Return whether ``usable`` can be trusted while the run goes on."""
        return True

    def lacks_final_model(self) -> bool:
        """Return whether the run has ended elsewhere. No milestone here may then be published after its final model."""
        return False

    def usable(self) -> list[Milestone]:
        """List the milestones of the run's history, in the order in which they were written."""
        return sorted(list_milestones(self.folder), key=lambda one: one.time)

    def score_keeper(self, curves: ScoreCurves) -> ScoreKeeper:
        return ScoreKeeper(self.folder.parent, None, curves)

    def report(self, alert: str) -> None:
        """Raise the alert, or end it with ""."""

    def waiting(self, progress: MilestoneCommandProgress) -> list[Milestone]:
        if self.lacks_final_model():
            return []
        return [one for one in self.usable() if one.time > progress.done]


class HubPublisher(Publisher):
    """The hub with the folder ``root``. While it runs, it reads the alert from ``command.json`` itself."""

    def __init__(self, root: Path, is_stopping: Callable[[], object] = lambda: False) -> None:
        super().__init__(HubPaths(root).milestones, is_stopping)
        self._root = root

    def report(self, alert: str) -> None:
        """Correct the last report of a hub that has stopped."""
        if (stored := load_hub_report(self._root)) is None or stored.running:
            return
        stored.alerts.pop(ALERT, None)
        if alert:
            stored.alerts[ALERT] = f"the hub: {alert}"
        with suppress(OSError):  # the report only informs `status`
            save_hub_report(self._root, stored)


class IslandPublisher(Publisher):
    """The island with the folder ``island``. Create it before the trainer saves a checkpoint."""

    def __init__(
        self,
        config: RunConfig,
        island: Path,
        is_stopping: Callable[[], object] = lambda: False,
        *,
        hides_gpus: bool = False,
    ) -> None:
        self._checkpoints = island / config.checkpoint.folder
        super().__init__(self._checkpoints / MILESTONES, is_stopping)
        self.hides_gpus = hides_gpus
        self._island = island
        self._id = config.island.id
        self._subject = subject_of(config.milestones)
        self._resumed = self._latest_save()

    def knows_history(self) -> bool:
        """Wait for this job's first checkpoint, since another site may have rolled back or overtaken the run."""
        return self._latest_save() != self._resumed

    def lacks_final_model(self) -> bool:
        if read_news(self._island).has_missed_end:
            return True
        # An island that has only found the run finished gives a reason. So does one that has saved only its final model.
        state = read_state(self._island)
        if state is None or state.state != "done" or not state.reason:
            return False
        newest = next((marker for _, marker in complete_checkpoints(self._checkpoints)), None)
        return newest is None or newest.is_resumable

    def usable(self) -> list[Milestone]:
        newest = newest_state(self._checkpoints)
        known = KnownHistory.of(self._island, newest)
        rollbacks = [*requested_rollbacks(RunPaths.of_island(self._island).path), *rollbacks_of(newest or {})]
        return [
            one
            for one in super().usable()
            if not (one.outer and (known.has_lost(one.outer) or is_discarded(one.outer, rollbacks, one.step)))
        ]

    def score_keeper(self, curves: ScoreCurves) -> ScoreKeeper:
        return ScoreKeeper(self._island, self._checkpoints, curves)

    def describe_lack(self) -> str:
        """Say what the user has to do if this island ``lacks_final_model``."""
        text = (
            f"{self._subject} has not run for the final model, which this island lacks; run `torchtitan-diloco publish` at "
            "a site that has it"
        )
        rollbacks = requested_rollbacks(RunPaths.of_island(self._island).path)
        begun = (progress_in(self.folder) or MilestoneCommandProgress()).begun
        steps = [str(step) for step, state in begun.items() if state and is_discarded(state, rollbacks, step)]
        if steps:
            text += f". It has run here for step {', '.join(steps)}, which a rollback has discarded; remove those results"
        return text

    def report(self, alert: str) -> None:
        if (state := read_state(self._island)) is None:
            return
        if self.lacks_final_model():
            alert = "; ".join(filter(None, [self.describe_lack(), alert]))
        # The alert only informs `status`, and the disk may be full.
        with suppress(OSError), closing(Trace(self._island, self._id, state.incarnation)) as trace:
            trace.step = state.step
            trace.alert(ALERT, alert)

    def _latest_save(self) -> tuple[int, int] | None:
        return next(((one.number, one.step) for _, one in complete_checkpoints(self._checkpoints)), None)


@contextmanager
def following(
    config: MilestonesConfig,
    publisher: Publisher,
    curves: ScoreCurves = NO_CURVES,
    *,
    by_hand: bool = False,
    again: Milestone | None = None,
) -> Iterator[Finish]:
    """Export the new milestones and run the command, as configured. Leaving kills either, and reports what is left.

    Args:
        by_hand: Also run it for the newest milestone if it has failed there, has never run in this folder, or has
            run for steps that are discarded since.
        again: An earlier milestone that lacks its scores, for which to run it first.

    Yields:
        ``MilestoneCommand.finish``.
    """
    if not config.actions:
        yield lambda should_stop: None
        return
    with closing(MilestoneCommand(config, publisher, curves, by_hand, again)) as command:
        yield command.finish


class MilestoneCommand:
    """The thread of ``following``."""

    def __init__(
        self,
        config: MilestonesConfig,
        publisher: Publisher,
        curves: ScoreCurves,
        by_hand: bool,
        again: Milestone | None,
    ) -> None:
        self._config = config
        self._again = again
        self._subject = subject_of(config)
        self._publisher = publisher
        self._folder = publisher.folder
        self._scores = publisher.score_keeper(curves)
        self._environment = _login_variables(os.environ)
        usable = publisher.usable()
        times = [0.0, *(one.time for one in usable)]
        stored = progress_in(self._folder)
        # The milestones from before the command was first set are not new.
        self._progress = stored or MilestoneCommandProgress(times[-1])
        self._stored = stored and msgspec.json.encode(stored)
        if stored is None and (elsewhere := progress_in(self._folder, MilestonesPaths.elsewhere)):
            self._progress.begun = elsewhere.begun
        has_discarded = bool(usable and self._progress.discarded_steps(usable[-1].step, usable[-1].outer))
        lacks_export = bool(config.export and usable and not export_of(usable[-1]).exists())
        if by_hand and (stored is None or stored.failure or has_discarded or lacks_export):
            self._progress.done = min(self._progress.done, times[-2:][0])
        self._reported = ""
        self._child: Child | None = None
        self._is_closed = threading.Event()
        self._is_finishing = threading.Event()
        self._thread = start_thread("milestone-command", self._follow, on_failure=report_only)

    def finish(self, should_stop: Callable[[], object]) -> None:
        """Wait for the commands of the remaining milestones, until ``should_stop``."""
        logger.info(
            "waiting for %s to end; its output is in %s", self._subject, MilestonesPaths(self._folder).log
        )
        self._is_finishing.set()
        while self._thread.is_alive() and not should_stop():
            time.sleep(0.1)

    def close(self) -> None:
        """Kill a command that is still running, which the next start repeats, and report the milestones that wait."""
        self._is_closed.set()
        self._is_finishing.set()
        self._kill()
        self._thread.join(POLL_S)  # it records that a milestone of the last moment is still new
        with suppress(
            OSError
        ):  # a failing disk must not disturb the shutdown; the next start repeats the command
            if self._publisher.lacks_final_model():  # so that no job is submitted for the milestones here
                times = [one.time for one in list_milestones(self._folder)]
                self._progress.done = max([self._progress.done, *times])
                self._save()
            steps = ", ".join(str(one.step) for one in self._publisher.waiting(self._progress))
            left = steps and (
                f"{self._subject} has yet to run to its end for step {steps}; the next start repeats it, and so does "
                "`torchtitan-diloco publish`"
            )
            self._publisher.report("; ".join(filter(None, [self._progress.failure, left])))

    def _kill(self) -> None:
        if (child := self._child) is not None:
            child.kill_tree()

    def _must_stop(self) -> bool:
        return self._is_closed.is_set() or bool(self._publisher.is_stopping())

    def _follow(self) -> None:
        seen = None
        is_last = False
        while not is_last:
            is_last = self._is_finishing.wait(POLL_S)
            with suppress(OSError):  # the file system may recover
                listed = {
                    (path, path.stat().st_mtime_ns)
                    for path in self._folder.glob(f"{ANY_STEP}/{StepPaths.manifest}")
                }
                if listed != seen and self._folder.is_dir():
                    self._save()
                    if is_last or self._publisher.knows_history():
                        self._handle_all()
                        seen = listed
                if self._scores.is_due(is_last):
                    with _locked(MilestonesPaths(self._folder).log) as is_ours:
                        if is_ours:
                            self._scores.follow()

    def _handle_all(self) -> None:
        while not self._must_stop():
            with _locked(MilestonesPaths(self._folder).log) as is_ours:
                if is_ours:
                    self._save()
                    self._report()  # also a failure of the previous job, whose alert has ended with that job
                    if again := self._again:
                        self._again = None
                        self._handle(again, newest=self._publisher.usable()[-1])
                        continue
                    if not (waiting := self._publisher.waiting(self._progress)):
                        if self._config.export:  # a rollback need not leave a new milestone
                            self._prune_exports()
                        return
                    self._handle(waiting[0])
                    continue
            self._is_closed.wait(POLL_S)

    def _report(self) -> None:
        if self._progress.failure != self._reported:
            self._reported = self._progress.failure
            self._publisher.report(self._reported)

    def _handle(self, milestone: Milestone, newest: Milestone | None = None) -> None:
        """Run the command. If it is repeated for an earlier milestone, ``newest`` tells which steps are discarded."""
        newest = newest or milestone
        progress = self._progress
        discarded = progress.discarded_steps(newest.step, newest.outer)
        progress.begun.setdefault(milestone.step, ancestry(milestone.outer))
        self._save()
        is_kept = _presence(milestone)
        # The process may learn of a stop long after the command, as while it compiles. So one signal is never a failure.
        for _ in range(2):
            problem, code = self._run(milestone, discarded, is_kept)
            if problem:
                self._is_closed.wait(POLL_S)
            if problem and (self._must_stop() or not is_kept()):
                logger.warning("%s is interrupted at step %d", self._subject, milestone.step)
                return
            if code not in _SIGNALLED:
                break
        if not problem:
            progress.succeed(newest.step, newest.outer)
            if self._config.command and (unread := self._collect_scores(milestone, newest)):
                problem = f"{program_of(self._config.command)} {unread}"
        if self._expects_scores:
            self._scores.note_outcome(milestone)
        progress.done = max(progress.done, milestone.time)
        progress.failure = self._describe(milestone.step, problem)
        self._save()
        self._report()

    @property
    def _expects_scores(self) -> bool:
        return self._config.export and any("{scores}" in word for word in self._config.command)

    def _collect_scores(self, milestone: Milestone, newest: Milestone) -> str:
        """Return what went wrong, or "". With an export, the command has scored that, which may be a mean."""
        averaged = averaged_steps(milestone) if self._config.export else []
        return self._scores.collect(milestone, newest, averaged, is_expected=self._expects_scores)

    def _describe(self, step: int, problem: str) -> str:
        """Return the alert after a command has ended."""
        found = [f"{problem} at step {step}; see {MilestonesPaths(self._folder).log}"] if problem else []
        lacking = self._scores.unscored(self._publisher.usable()) if self._expects_scores else []
        if steps := [str(one.step) for one in lacking if one.step != step]:
            found.append(
                f"the scores of step {', '.join(steps)} are still missing; repeat it for each with "
                "`torchtitan-diloco publish FILE --step STEP`"
            )
        if skipped := take_skipped(self._folder):
            found.append(
                f"it has not run for step {', '.join(skipped)}, whose milestones were pruned while they waited; raise "
                "milestones.interval or milestones.keep"
            )
        return f"{self._subject}: {'; '.join(found)}" if found else ""

    def _run(self, milestone: Milestone, discarded: list[int], is_kept: Callable[[], bool]) -> CommandResult:
        """Export the milestone and then run the command, as configured. Return what went wrong, or ""."""
        command = self._config.command
        variables = {
            "DILOCO_MILESTONE_PATH": str(milestone.path),
            "DILOCO_MILESTONE_STEP": str(milestone.step),
            "DILOCO_DISCARDED_STEPS": " ".join(map(str, discarded)),
            "DILOCO_SCORES_PATH": self._scores.new_path(milestone),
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
                if result.problem and has_lost_input and is_kept() and not self._must_stop():
                    return self._export(milestone, discarded, is_kept)
                if result.problem:
                    return result
                mark_exported(milestone)
            prune_exports(self._folder, self._publisher.usable())
        except OSError as error:
            return CommandResult(f"the export cannot be written ({error.strerror})")
        return CommandResult("")

    def _prune_exports(self) -> None:
        """Prune while no milestone waits. If the newest lacks its export, those of pruned milestones stand in for it."""
        usable = self._publisher.usable()
        only = None
        if usable and not is_exported(newest := usable[-1]):
            only = [*self._progress.discarded_steps(newest.step, newest.outer), newest.step]
        prune_exports(self._folder, usable, only)

    def _start(
        self, name: str, command: Sequence[str], own: dict[str, str], step: int, is_kept: Callable[[], bool]
    ) -> CommandResult:
        """Run a program with its ``own`` variables, and log its output. It is killed if its milestone is discarded."""
        variables = self._environment | own
        timeout = "milestones.timeout_s", self._config.timeout_s
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(POLL_S):
                if not is_kept():
                    self._kill()

        watcher = start_thread("milestone-watch", watch, on_failure=report_only)
        context = _without_gpus(variables) if self._publisher.hides_gpus else nullcontext(variables)
        try:
            with open(MilestonesPaths(self._folder).log, "ab", buffering=0) as log, context as environment:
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
        if self._is_closed.is_set():
            self._kill()
        with suppress(OSError):  # the command may have ended already
            os.setpriority(os.PRIO_PGRP, child.pid, 19)
            Path(f"/proc/{child.pid}/oom_score_adj").write_text("1000")

    def _save(self) -> None:
        """Write the progress, unless another process has written its own since. That one is then adopted."""
        stored = progress_in(self._folder)
        if stored and msgspec.json.encode(stored) != self._stored:
            self._progress.done = stored.done
            self._progress.failure = stored.failure
            self._progress.begun = stored.begun
        encoded = msgspec.json.encode(self._progress)
        try:
            if stored != self._progress:
                write_whole(MilestonesPaths(self._folder).progress, [encoded])
            self._stored = encoded
        except OSError as error:
            logger.warning("%s", unwritable(self._folder, error, SETTING))


def _filled(word: str, variables: Mapping[str, str]) -> str:
    """Replace the placeholders in an argument of the command, for which no shell expands the ``variables``."""
    return re.sub(r"\{(export|scores)\}", lambda found: variables[f"DILOCO_{found[1].upper()}_PATH"], word)


def _export_command(milestone: Milestone) -> list[str]:
    """Return the command line of an export. It has its own process, since a hub or a trainer has no memory to spare."""
    # Only anchors can be averaged, and a team releases the milestones of token marks as they are.
    mean = ["--average", "auto"] if milestone.outer and not milestone.marks else []
    options = ["--output", str(export_of(milestone)), "--dtype", "auto", *mean]
    return [sys.executable, "-m", "torchtitan_diloco", "export", str(milestone.path), *options]


def _presence(milestone: Milestone) -> Callable[[], bool]:
    """Return a test of whether the milestone is still in its place. After a rollback, another may get its name."""
    manifest = StepPaths(milestone.path).manifest
    written = manifest.stat().st_mtime_ns

    def is_kept() -> bool:
        try:
            return manifest.stat().st_mtime_ns == written
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    return is_kept


@contextmanager
def _locked(file: Path) -> Iterator[bool]:
    """Yield whether no other process runs the command, as `publish` may. Without file locks, the answer is yes."""
    with ExitStack() as stack:
        is_ours = True
        try:
            fcntl.flock(stack.enter_context(open(file, "ab")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            is_ours = not isinstance(error, BlockingIOError)
        yield is_ours


def _login_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the user's login and setup lines have set, as far as their names tell."""
    dropped = (*OF_THE_TRAINER, *(OF_THE_JOB if "SLURM_JOB_ID" in variables else ()))
    return {
        name: text
        for name, text in variables.items()
        if name.startswith(OF_THE_LOGIN) or not name.startswith(dropped)
    }


@contextmanager
def _without_gpus(variables: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yield an environment that hides this node's GPUs from a command, but not theirs from the jobs that it submits.

    sbatch passes its environment on, so a wrapper in front of it removes the variable again. Raises OSError.
    """
    hidden = {name: text for name, text in variables.items() if name not in OF_THE_GPUS}
    hidden["CUDA_VISIBLE_DEVICES"] = ""
    path = variables.get("PATH", os.defpath)
    if (sbatch := shutil.which("sbatch", path=path)) is None:
        yield hidden
        return
    with TemporaryDirectory(prefix="diloco-command-", ignore_cleanup_errors=True) as folder:
        wrapper = Path(folder, "sbatch")
        wrapper.write_bytes(os.fsencode(_SBATCH.format(path=shlex.quote(path), sbatch=shlex.quote(sbatch))))
        wrapper.chmod(0o700)
        yield hidden | {"PATH": f"{folder}{os.pathsep}{path}"}
