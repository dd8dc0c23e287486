"""Export each new milestone of the hub or of an island, and run ``milestones.command`` for it, one at a time.

A thread follows the folder, so the writer of the milestones never waits for the command. ``command.json`` records the
progress, so that the next hub or job repeats a command that was interrupted.
"""

import logging
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

import msgspec

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.observe.milestone_programs import MilestonePrograms
from torchtitan_diloco.observe.milestone_publishers import SETTING, Publisher, subject_of
from torchtitan_diloco.observe.score_curves import NO_CURVES, ScoreCurves
from torchtitan_diloco.store.exports import averaged_steps, export_of, is_exported, prune_exports
from torchtitan_diloco.store.folder import ANY_STEP, MilestonesPaths, StepPaths
from torchtitan_diloco.store.milestone_progress import (
    MilestoneCommandProgress,
    ancestry,
    progress_in,
    take_skipped,
)
from torchtitan_diloco.store.milestones import Milestone, list_milestones
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.process import program_of
from torchtitan_diloco.util.runtime import report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

POLL_S = 2.0
_STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_SIGNALLED = {code for number in _STOP_SIGNALS for code in (-number, 128 + number)}
"""The exit codes of a command that such a signal has ended. A shell adds 128 to the signal of its child."""

Finish = Callable[[Callable[[], object]], None]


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
        self._programs = MilestonePrograms(config, publisher, POLL_S)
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
            before_newest = times[-2] if usable else 0.0
            self._progress.done = min(self._progress.done, before_newest)
        self._reported = ""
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
        self._programs.close()
        self._is_finishing.set()
        self._thread.join(POLL_S)  # it records that a milestone of the last moment is still new
        # A failing disk must not disturb the shutdown; the next start repeats the command.
        with suppress(OSError):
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
                    with self._programs.locked() as is_ours:
                        if is_ours:
                            self._scores.follow()

    def _handle_all(self) -> None:
        while not self._programs.must_stop():
            with self._programs.locked() as is_ours:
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
            self._programs.is_closed.wait(POLL_S)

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
            scores = self._scores.new_path(milestone)
            problem, code = self._programs.run(milestone, discarded, scores, is_kept)
            if problem:
                self._programs.is_closed.wait(POLL_S)
            if problem and (self._programs.must_stop() or not is_kept()):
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

    def _prune_exports(self) -> None:
        """Prune while no milestone waits. If the newest lacks its export, those of pruned milestones stand in for it."""
        usable = self._publisher.usable()
        only = None
        if usable and not is_exported(newest := usable[-1]):
            only = [*self._progress.discarded_steps(newest.step, newest.outer), newest.step]
        prune_exports(self._folder, usable, only)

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
