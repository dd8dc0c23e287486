"""The order of the benchmark's runs: fix the target, tune each arm, and time it with and without faults."""

import hashlib
import itertools
import json
import math
import statistics
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.paired import machine
from benchmarks.time_to_loss.arms import Layout
from benchmarks.time_to_loss.experiment import (
    ALONE,
    DATA_PARALLEL,
    OURS,
    Experiment,
    ScaledLink,
    Settings,
)
from benchmarks.time_to_loss.report import MAX_OVERRUN
from benchmarks.time_to_loss.run import Run
from benchmarks.time_to_loss.search import Point, climb
from torchtitan_diloco.errors import UserError

TUNING_SEED = 0
ATTEMPTS = 2
"""Of a run that crashes without an injected fault."""
SAMPLE_LIMIT_S = 900.0
"""Ends a run of data parallel on the link that does not recover from a fault."""

Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class StoredRuns:
    """Executes each run once. Its result is stored under a digest of everything that it depends on, beside its logs."""

    folder: Path
    link: ScaledLink
    execute: Callable[[Run, Path], Result]

    def __call__(self, run: Run) -> Result:
        inputs = asdict(run) | {"link": asdict(self.link)}
        for unused in ("arms", "trials", "limit_steps", *(() if run.faults else ("faults",))):
            del inputs["layout"]["experiment"][unused]
        digest = hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:12]
        path = self.folder / f"{run.layout.arm}-{digest}.json"
        if path.exists():
            return dict(json.loads(path.read_text()))
        for _ in range(ATTEMPTS):
            work = Path(tempfile.mkdtemp(prefix=f"{path.stem}-", dir=self.folder))
            result = {"machine": machine()} | self.execute(run, work)
            if run.faults or not result.get("crashed"):  # an arm that does not survive a fault has its result
                break
            print(f"warning: a run crashed and is not stored; see the logs in {work}", flush=True)
        else:
            return result
        if result.get("overrun", 0) > MAX_OVERRUN:
            print(
                f"warning: steps overran their pace by {result['overrun']:.0%}; delete {path} to repeat the run"
            )
        (work / path.name).write_text(json.dumps(result))
        (work / path.name).rename(path)
        return dict(json.loads(path.read_text()))


def rank(result: Result) -> tuple[float, float]:
    """Order runs by their time to the target, and those that missed it by their last loss. A crashed run is last."""
    seconds, _, loss = (
        result["curve"][-1] if result["curve"] and not result.get("crashed") else (0, 0, math.inf)
    )
    return seconds if result["reached"] else math.inf, loss


def extrapolate(steps: Sequence[Sequence[float]], step: int) -> float:
    """Return the time of ``step``, from a run's (time, step) records and, beyond them, its median step time."""
    if measured := [seconds for seconds, number in steps if number == step]:
        return measured[-1]
    durations = [b[0] - a[0] for a, b in itertools.pairwise(steps) if b[1] == a[1] + 1]
    return steps[-1][0] + (step - steps[-1][1]) * statistics.median(durations)


class Comparison:
    """Tunes and times the arms. ``defaults`` has the package's values of the searched keys."""

    def __init__(
        self, experiment: Experiment, link: ScaledLink, execute: Callable[[Run], Result], defaults: Settings
    ) -> None:
        self._experiment, self._link, self._execute, self._defaults = experiment, link, execute, defaults

    def fix_target(self) -> tuple[float, Result]:
        """Tune the fastest island alone, and return its loss after ``target_steps`` with the result of `tune`."""
        tuning = self.tune(ALONE, -math.inf)
        target = min(trial["loss"] for trial in tuning["trials"])
        if not math.isfinite(target):
            raise UserError("there is no target: every run of the fastest island alone crashed or diverged")
        return target, tuning

    def tune(self, arm: str, target: float) -> Result:
        """Search the arm's settings. A trial stops as soon as it can no longer beat the best one, and a tie does not."""
        experiment, trials, ranks = self._experiment, [], []
        search, settings = experiment.arms[arm].search, experiment.arms[arm].settings
        limit_s = experiment.target_steps * experiment.pace_s if arm == ALONE else self._limit_s(arm)

        methods, default = experiment.arms[arm].methods or {"": {}}, (math.inf, math.inf)

        def start_of(method: str) -> Point:
            return {key: (self._defaults | settings | methods[method])[key] for key in search}

        @cache
        def trial(method: str, values: tuple[float, ...]) -> bool:
            point = dict(zip(search, values, strict=True))
            layout, best = (
                Layout(experiment, arm, settings | methods[method] | point),
                min(ranks, default=default),
            )
            result = self._execute(
                Run(layout, TUNING_SEED, arm == OURS, False, target, min(limit_s, best[0]))
            )
            ranks.append(rank(result))
            seconds, loss = ranks[-1]
            details = {name: result.get(name) for name in ("ended", "overrun", "crashed")}
            trials.append({"settings": point, "seconds": seconds, "loss": loss, "method": method} | details)
            outcome = f"target after {seconds:.1f} s" if result["reached"] else result["ended"]
            print(f"{arm}, trial {len(trials)}: {method} {point}: {outcome}, loss {loss:.4f}", flush=True)
            return seconds < best[0] if result["reached"] else ranks[-1] < best

        leaders = [name for name in methods if trial(name, tuple(start_of(name).values()))]
        method = leaders[-1] if leaders else next(iter(methods))
        start, left = start_of(method), max(1, experiment.trials - len(methods) + 1)
        best, converged = climb(start, search, left, lambda point: trial(method, tuple(point.values())))
        own = [each["settings"] for each in trials if each["method"] == method]
        untried = [
            key
            for key, ladder in search.items()
            if set(ladder) - {start[key]} and all(point[key] == start[key] for point in own)
        ]
        return {
            "settings": settings | methods[method] | best,
            "method": method,
            "tuned": best,
            "converged": converged,
            "untried": untried,
            "trials": trials,
        }

    def time(
        self,
        arm: str,
        settings: Settings,
        target: float,
        seed: int,
        faults: bool,
        losses: Result | None = None,
    ) -> Result:
        """Return a timed run's result, in which ``seconds`` is the time to the target or to the last loss.

        For data parallel, an earlier result of the same settings and seed may provide the ``losses``.
        """
        run = Run(Layout(self._experiment, arm, settings), seed, True, faults, target, self._limit_s(arm))
        result = self._extrapolated(run, losses) if arm == DATA_PARALLEL else self._execute(run)
        seconds = result["curve"][-1][0] if result["curve"] else 0.0
        print(
            f"{arm}, seed {seed}, {'with' if faults else 'without'} faults: {result['ended']} after {seconds:.1f} s",
            flush=True,
        )
        return result | {"seconds": seconds}

    def _extrapolated(self, run: Run, losses: Result | None) -> Result:
        """Combine the losses of an unpaced run with the step times of a short run on the link, through all faults."""
        timed = self._execute(replace(run, seed=TUNING_SEED, target=-math.inf, limit_s=SAMPLE_LIMIT_S))
        unpaced = losses or self._execute(replace(run, timed=False, faults=False))
        steps = timed["steps"]
        return unpaced | {
            "curve": [[extrapolate(steps, step), step, loss] for _, step, loss in unpaced["curve"]],
            "extrapolated": {key: timed[key] for key in ("machine", "crashes", "bytes", "steps")}
            | {
                "step_s": extrapolate(steps, steps[-1][1] + 1) - steps[-1][0],
                "predicted_step_s": run.layout.predicted_step_s(self._link),
            },
        }

    def _limit_s(self, arm: str) -> float:
        """Data parallel runs until the end of the text, since its time is extrapolated."""
        return math.inf if arm == DATA_PARALLEL else self._experiment.limit_steps * self._experiment.pace_s
