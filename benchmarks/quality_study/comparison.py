"""Tune the arms of a comparison with equal budgets, then train each on fresh seeds. Every finished run is saved."""

import json
import math
import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Executor, ProcessPoolExecutor, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.paired import machine
from benchmarks.quality_study.search import Point, Position, Refinement, Search
from benchmarks.quality_study.training import Run, train
from benchmarks.quality_study.workload import Workload
from harness.settings import Settings
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import write_json

TUNING_SEED = 0  # never reported, so that the search does not select for luck
EXTENSION = 2  # trials that every arm gains while some arm's best trial is on an edge


@dataclass(frozen=True)
class Arm:
    """Fixed ``settings``, and the ``start`` of the search, which is empty for an arm that is not tuned.

    ``derive`` turns a point of the search into TOML keys. ``share`` is the part of the comparison's tokens that the arm is
    meant to merge, which is below 1 only for an island that trains alone.
    """

    name: str
    settings: Settings
    start: Point = field(default_factory=dict)
    share: float = 1.0
    derive: Callable[[Point], Settings] = dict
    strategy: type[Search] = Search

    def at(self, point: Point) -> Settings:
        return self.settings | self.derive(point)


@dataclass(frozen=True)
class Budget:
    """Each tuned arm gets ``trials``, or up to ``max_trials`` if any arm needs them."""

    trials: int
    max_trials: int
    seeds: int


Job = tuple[Settings, int, Callable[[Run], None]]
"""The settings and seed of a run, and the function that records it."""


class Record:
    """One arm's row of the results file."""

    def __init__(self, arm: Arm, row: dict[str, Any]) -> None:
        self.arm, self.row = arm, row

    @property
    def search(self) -> Search:
        losses = {tuple(trial["position"]): trial["loss"] or math.inf for trial in self.row["trials"]}
        return self.arm.strategy(self.arm.start, losses)

    def refined(self) -> Arm:
        """Return the arm whose search continues from the best trial, on a longer run."""
        return replace(self.arm, start=self.search.point(self.search.best), strategy=Refinement)

    def trials(self, count: int) -> Iterator[Job]:
        while self.arm.start and len(self.row["trials"]) < count:
            position = self.search.next_position()
            yield self.arm.at(self.search.point(position)), TUNING_SEED, partial(self._add_trial, position)

    def _add_trial(self, position: Position, run: Run) -> None:
        trial = {"position": position, **self.search.point(position), "loss": _stored(run.loss)}
        self.row["trials"].append(trial | ({"diverged": run.reason} if run.reason else {}))
        search = self.search
        settings = self.arm.at(search.point(search.best))
        if settings != self.row["settings"]:
            self.row.update(settings=settings, losses=[])
        self.row["edges"] = search.edges()

    def seeds(self, count: int) -> Iterator[Job]:
        while len(self.row["losses"]) < count:
            seed = TUNING_SEED + 1 + len(self.row["losses"])
            yield self.row["settings"], seed, lambda run: self.row["losses"].append(_stored(run.loss))


class Comparison:
    """The arms that share a results file. Raises UserError if the file holds another experiment."""

    def __init__(self, workload: Workload, arms: Sequence[Arm], path: Path) -> None:
        self.workload, self.path, design = workload, path, workload.describe()
        self.results = {"design": design, "machine": machine(), "torch": torch.__version__, "arms": {}}
        if path.exists():
            self.results = read_results(path)
        if (recorded := self.results.get("design", "another design")) != design:
            raise UserError(f"{path} was measured with {recorded}; name another file")
        for arm in arms:  # reject bad settings before the first run
            workload.config(arm.at(arm.start))
        self.records = [Record(arm, self._row(arm)) for arm in arms]

    def _row(self, arm: Arm) -> dict[str, Any]:
        identity = {"start": arm.at(arm.start), "share": arm.share}
        new = identity | {"settings": identity["start"], "losses": [], "trials": [], "cpu_s": 0}
        row: dict[str, Any] = self.results["arms"].setdefault(arm.name, new)
        if any(row.get(key) != value for key, value in identity.items()):
            raise UserError(
                f"{self.path} has other settings for {arm.name}; delete that arm or name another file"
            )
        return row

    def run(self, budget: Budget, processes: int = 1) -> None:
        """Raises UserError as soon as two arms merge different numbers of tokens."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with _executor(processes) as pool:
            trials = max(budget.trials, *(len(record.row["trials"]) for record in self.records))
            while True:
                self._complete(pool, processes, [(record, record.trials(trials)) for record in self.records])
                if trials >= budget.max_trials or not any(record.row.get("edges") for record in self.records):
                    break
                trials = min(trials + EXTENSION, budget.max_trials)
            self._complete(pool, processes, [(record, record.seeds(budget.seeds)) for record in self.records])

    def _complete(self, pool: Executor, processes: int, queue: list[tuple[Record, Iterator[Job]]]) -> None:
        """Run all jobs. The arms take turns, and each has at most one job running."""
        running = {}
        while queue or running:
            while queue and len(running) < processes:
                record, jobs = queue.pop(0)
                if job := next(jobs, None):
                    running[pool.submit(_timed, self.workload, *job[:2])] = record, jobs, job
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                record, jobs, (_, seed, save) = running.pop(future)
                run, cpu_s = future.result()
                self._count_tokens(record, run)
                save(run)
                record.row["cpu_s"] = round(record.row["cpu_s"] + cpu_s, 1)
                write_json(self.path, self.results)
                what = f"seed {seed}" if seed != TUNING_SEED else f"trial {len(record.row['trials'])}"
                outcome = f"diverged ({run.reason})" if run.reason else f"{run.loss:.4f}"
                print(f"{record.arm.name}, {what}: {outcome} in {cpu_s:.1f} CPU s", flush=True)
                queue.append((record, jobs))

    def _count_tokens(self, record: Record, run: Run) -> None:
        if math.isfinite(run.loss):
            record.row.setdefault("tokens", run.tokens)
            this_run = {f"{record.arm.name} (this run)": record.row | {"tokens": run.tokens}}
            require_equal_tokens(self.results["arms"] | this_run)


def read_results(path: Path) -> dict[str, Any]:
    try:
        results = json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read the results in {path}: {error}") from None
    if not isinstance(results, dict) or "arms" not in results:
        raise UserError(f"{path} is not a results file of the quality study; name another file")
    return results


def require_equal_tokens(rows: dict[str, dict[str, Any]]) -> None:
    counted = {name: row for name, row in rows.items() if "tokens" in row}
    if len({round(row["tokens"] / row["share"]) for row in counted.values()}) > 1:
        counts = ", ".join(f"{name} {row['tokens']}" for name, row in counted.items())
        raise UserError(f"the arms merge different numbers of tokens, so they cannot be compared: {counts}")


def require_fair(rows: dict[str, dict[str, Any]]) -> None:
    """Raise UserError unless the arms have equal merged tokens, trials and seeds, and each has a finite trial."""
    require_equal_tokens(rows)
    for name, row in rows.items():
        if row["trials"] and not any(trial["loss"] for trial in row["trials"]):
            raise UserError(f"every trial of {name} diverged; change its starting point")
    for key, noun in (("trials", "tuning trials"), ("losses", "seeds")):
        if len({len(row[key]) for row in rows.values()}) > 1:
            counts = ", ".join(f"{name} {len(row[key])}" for name, row in rows.items())
            raise UserError(
                f"the arms have different numbers of {noun} ({counts}); resume the run with all arms"
            )


def _stored(loss: float) -> float | None:
    return round(loss, 4) if math.isfinite(loss) else None


def _executor(processes: int) -> Executor:
    if processes == 1:
        return ThreadPoolExecutor(1)
    return ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"))


def _timed(workload: Workload, settings: Settings, seed: int) -> tuple[Run, float]:
    torch.set_num_threads(1)
    began = time.process_time()
    return train(workload, settings, seed), time.process_time() - began
