"""Collect the scores that ``milestones.command`` leaves, and forget those of a history that the run has discarded."""

import logging
import math
import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from secrets import token_hex

from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.observe.score_files import FORM, read_scores
from torchtitan_diloco.observe.summary.folder import load_hub_state
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.outer.history.rollback import State, rollbacks_of
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.folder import SCORES, MilestonesPaths, StepPaths
from torchtitan_diloco.store.milestones import Milestone
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state
from torchtitan_diloco.store.scores import Scored, load_scores, not_rolled_back, save_scores
from torchtitan_diloco.util.runtime import time
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

FOLLOW_S = 30.0
"""Time between two comparisons of the scores with the run's history."""


class ScoreKeeper:
    """Keeps the scores in ``home``, the folder of a hub or an island. Use it under the command's lock.

    Args:
        checkpoints: The island's checkpoint folder; None at a hub.
    """

    def __init__(self, home: Path, checkpoints: Path | None, curves: ScoreCurves) -> None:
        self._home = home
        self._checkpoints = checkpoints
        self._curves = curves
        self._environment = dict(os.environ)  # now, since a trainer changes it while it opens its W&B run
        self._output: Path | None = None
        self._drawn: list[Scored] | None = None
        self._followed_at = -math.inf

    def new_path(self, milestone: Milestone) -> str:
        """Return the file for the next command's scores, in a new folder. An orphaned job may still write to the last one."""
        outputs = MilestonesPaths(milestone.path.parent).scores
        shutil.rmtree(outputs, ignore_errors=True)
        self._output = outputs / token_hex(4)
        with suppress(OSError):  # only a command that writes scores then fails
            self._output.mkdir(parents=True)
        return str(self._output / SCORES)

    def collect(
        self,
        milestone: Milestone,
        newest: Milestone,
        averaged: Sequence[int] = (),
        *,
        is_expected: bool = False,
    ) -> str:
        """Store the sound scores of a command that has succeeded. Return what went wrong, or "".

        Args:
            newest: The milestone itself, unless the command was repeated for an older one.
            averaged: The steps of the milestones whose mean the command was given.
            is_expected: Whether the command was told to write scores.
        """
        try:
            scores, problems = read_scores(self._output) if self._output else ({}, [])
            kept = [one for one in load_scores(self._home) if one.leads_to(newest.step, newest.outer)]
            if scores:
                kept = [
                    *(one for one in kept if one.step != milestone.step),
                    Scored.of(milestone, scores, averaged),
                ]
            self._store(sorted(kept, key=lambda one: one.step))
        except OSError as error:
            return f"has ended, but {self._home / SCORES} cannot be updated ({error.strerror})"
        if problems:
            kept_part = f", beside {len(scores):,} sound ones" if scores else ""
            return f"has left malformed scores{kept_part} ({printable(first_names(problems, 3))}; {FORM})"
        return "has left no scores" if is_expected and not scores else ""

    def note_outcome(self, milestone: Milestone) -> None:
        """Record whether a milestone that should have scores lacks them. The record is pruned or discarded with it."""
        marker = StepPaths(milestone.path).unscored
        scored = (one for one in load_scores(self._home) if one.step == milestone.step)
        with suppress(OSError):  # it only feeds the alert
            if any(one.leads_to(milestone.step, milestone.outer) for one in scored):
                marker.unlink(missing_ok=True)
            else:
                marker.touch()

    @staticmethod
    def unscored(milestones: Iterable[Milestone]) -> list[Milestone]:
        """Select the milestones that lack their scores, according to `note_outcome`."""
        return [one for one in milestones if StepPaths(one.path).unscored.exists()]

    def is_due(self, is_last_chance: bool) -> bool:
        """Return whether it is time to ``follow``."""
        is_time = is_last_chance or time.monotonic() - self._followed_at >= FOLLOW_S
        return is_time and (self._home / SCORES).exists()

    def follow(self) -> None:
        """Forget the scores that a rollback or an overtaking has discarded. Raises OSError."""
        self._followed_at = time.monotonic()
        self._store(self._surviving(load_scores(self._home)))

    def _surviving(self, scored: list[Scored]) -> list[Scored]:
        if self._checkpoints is None:
            hub = load_hub_state(self._home, time.time())
            return not_rolled_back(scored, hub.rollbacks if hub else {})
        if (newest := newest_state(self._checkpoints)) is None:
            # Without a shared anchor, checkpoint.load_step is the only way back.
            steps = [marker.step for _, marker in complete_checkpoints(self._checkpoints)[:1]]
            return [one for one in scored if one.state or one.step <= min(steps, default=one.step)]
        known = KnownHistory.of(self._home, newest)
        rollbacks = {each.generation: each.step for each in rollbacks_of(newest)}

        def has_lost(state: State) -> bool:
            # A state with other fragments, from before an amendment, cannot be compared.
            return len(state["fragments"]) == len(newest["fragments"]) and known.has_lost(state)

        return [one for one in not_rolled_back(scored, rollbacks) if not (one.state and has_lost(one.state))]

    def _store(self, scored: list[Scored]) -> None:
        if scored != load_scores(self._home):
            save_scores(self._home, scored)
        if scored != self._drawn and (self._home / SCORES).exists():
            self._drawn = scored
            self._curves.draw(self._home, scored, self._environment)
