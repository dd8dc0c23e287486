"""Collect the scores that ``milestones.command`` leaves, and forget those of a history that the run has discarded."""

import json
import logging
import math
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from secrets import token_hex
from typing import Any

import msgspec

from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.observe.summary.folder import load_hub_state
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.outer.history.rollback import State, rollbacks_of
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.folder import SCORES, MilestonesPaths
from torchtitan_diloco.store.milestones import Milestone
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state
from torchtitan_diloco.store.scores import Scored, load_scores, not_rolled_back, save_scores
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

MOST_BYTES = 16 << 20
"""The limit on all JSON files of one command. lm-eval's results include each task's configuration."""
MOST_SCORES = 1000
NAME_LIMIT = 200  # characters
FOLLOW_S = 30.0
"""Time between two comparisons of the scores with the run's history."""
FORM = 'write an object such as {"hellaswag": 0.41}, or lm-eval\'s results'

Scores = dict[str, float | None]


class _Harness(msgspec.Struct):
    """The results of lm-eval. A task's metrics have keys of the form "metric,filter"."""

    results: dict[str, dict[str, Any]]
    group_subtasks: dict[str, list[str]] = {}

    def metrics(self) -> Iterator[tuple[str, object]]:
        """Yield all but the standard errors. A group comes before its subtasks, since some views show only the first."""
        subtasks = {task for tasks in self.group_subtasks.values() for task in tasks}
        for task in sorted(self.results, key=subtasks.__contains__):
            for key, value in self.results[task].items():
                metric, has_filter, _ = key.partition(",")
                if has_filter and not metric.endswith("_stderr") and value != "N/A":
                    yield f"{task}/{key.removesuffix(',none')}", value


def read_scores(folder: Path) -> Scores:
    """Return the scores in all JSON files below ``folder``, since lm-eval adds the time to the name that it is given.

    Raises:
        ValueError: A file is malformed or too large.
    """
    found: Scores = {}
    left = MOST_BYTES
    for file in sorted(filter(Path.is_file, folder.rglob("*.json"))):
        try:
            left -= file.stat().st_size
            if left < 0:
                raise ValueError(f"the files exceed {MOST_BYTES >> 20} MiB")
            found |= _parse(file.read_bytes())
            if len(found) > MOST_SCORES:
                raise ValueError(f"there are more than {MOST_SCORES:,} scores")
        except OSError as error:
            raise ValueError(f"{file}: {error.strerror}") from error
        except ValueError as error:
            raise ValueError(f"{file}: {error}; {FORM}") from error
    return found


def _parse(text: bytes) -> Scores:
    try:
        content = json.loads(text, parse_int=float)  # unlike msgspec, it reads the NaN that Python writes
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON: {error}") from error
    if not isinstance(content, dict):
        raise ValueError("it holds no JSON object")
    is_harness = isinstance(content.get("results"), dict)
    pairs = msgspec.convert(content, _Harness).metrics() if is_harness else content.items()
    scores: Scores = {}
    for name, value in islice(pairs, MOST_SCORES + 1):
        if not name.strip() or len(name) > NAME_LIMIT:
            raise ValueError(f"a name is empty or longer than {NAME_LIMIT} characters")
        if not isinstance(value, float | None):
            raise ValueError(f"the score {name!r} is not a number")
        scores[printable(name)] = value if value is not None and math.isfinite(value) else None
    if is_harness and not scores:
        raise ValueError("its results have no score in lm-eval's form")
    return scores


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

    def collect(self, milestone: Milestone) -> str:
        """Store the scores of a command that has succeeded. Return what went wrong, or ""."""
        try:
            kept = [one for one in load_scores(self._home) if one.leads_to(milestone.step, milestone.outer)]
            if self._output and (scores := read_scores(self._output)):
                kept = [*(one for one in kept if one.step != milestone.step), Scored.of(milestone, scores)]
            self._store(kept)
        except ValueError as error:
            return f"has left malformed scores ({printable(str(error))})"
        except OSError as error:
            return f"has ended, but {self._home / SCORES} cannot be updated ({error.strerror})"
        return ""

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
