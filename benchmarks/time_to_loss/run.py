"""One run of one arm: its processes in their network namespaces, its faults, and its measurements."""

import contextlib
import itertools
import math
import multiprocessing
import os
import secrets
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.emulated_wan import Wan
from benchmarks.harness.events import events
from benchmarks.time_to_loss import programs
from benchmarks.time_to_loss.arms import BATCH, SHARDS, Layout
from benchmarks.time_to_loss.curve import Curve
from benchmarks.time_to_loss.evaluator import Evaluator
from benchmarks.time_to_loss.experiment import DATA_PARALLEL, OURS, TORCHFT, ScaledLink, nested
from benchmarks.time_to_loss.probe import SPACING, ProbeConfig, RunFiles
from benchmarks.time_to_loss.report import END_OF_TEXT
from benchmarks.wan import island_environment
from torchtitan_diloco.observe.events import INCARNATION
from torchtitan_diloco.observe.reading import read_state

PORT = 29510
QUEUE_BYTES = 16 * 1500
"""A link's queue holds at least this much. The emulator's default would be a few packets at these rates."""
STARTUP_S = 300.0
MEASURED_STEPS = 5
"""Steps of data parallel on the link, after the last fault."""
PROGRAMS = {TORCHFT: programs.torchft_island, DATA_PARALLEL: programs.data_parallel_island}

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload([programs.__name__, "torchtitan.experiments.torchft.trainer"])


@dataclass(frozen=True, slots=True)
class Run:
    """The inputs of a run.

    Attributes:
        timed: Whether steps are paced and the link is limited. Otherwise the clock is `Layout.predicted_step_s` per step.
        target: The run ends at this loss, after ``limit_s``, or when an island has read all of its text.
    """

    layout: Layout
    seed: int
    timed: bool
    faults: bool = False
    target: float = -math.inf
    limit_s: float = math.inf

    @property
    def is_sample(self) -> bool:
        """Whether the run only measures a few steps, from which its time is extrapolated."""
        return self.timed and self.layout.arm == DATA_PARALLEL


def write_config(run: Run, island: int, corpus: Path, server: str, folder: Path) -> Path:
    layout = run.layout
    settings = layout.island_settings(island, str(corpus)) | {
        "job.name": "run",
        "job.dump_folder": str(folder),
        "island.id": island,
        "training.steps": 10**6,  # the benchmark ends the run
        "checkpoint.enable": run.faults,
        "debug.seed": run.seed,
        "data.seed": run.seed,
        "debug.pace_step_seconds": layout.step_s(island) * run.timed,
        "debug.enable_structured_logging": False,
    }
    if run.is_sample:  # this machine's computation of the full batch would add to the transfer
        settings[BATCH] = 1
    if layout.uses_hub:
        settings |= {"transport.urls": [server], "transport.token_file": f"island-{island}.token"}
    elif layout.has_server:
        settings["lighthouse.address"] = server
    path = folder / f"island-{island}.toml"
    path.write_text(tomli_w.dumps(nested(settings)))
    return path


class Sites:
    """The processes of a run. Each island has a site, and the hub or Lighthouse has the last one."""

    def __init__(self, wan: Wan, folder: Path, layout: Layout) -> None:
        self._wan, self._folder, self._layout = wan, folder, layout
        self._server_site = len(layout.islands)
        self._bind = f"{wan.address(self._server_site)}:{PORT}"
        self.server_url = f"http://{self._bind}"
        self._programs: dict[int, Callable[[], None]] = {}
        self._processes: dict[int, Any] = {}

    def start_server(self, config: Path) -> None:
        if self._layout.uses_hub:
            tokens = {f"island-{island}": secrets.token_hex(32) for island in self._layout.islands}
            files = {f"{name}.token": token for name, token in tokens.items()}
            for name, text in (files | {"tokens.toml": tomli_w.dumps(tokens)}).items():
                (self._folder / name).touch(0o600)
                (self._folder / name).write_text(text)
            words = ["syncer", str(config), "--syncer.bind", self._bind, "--syncer.tokens", "tokens.toml"]
        else:  # with TorchFT's own join timeout
            words = ["lighthouse", "--bind", self._bind, "--join-timeout-ms", "60000"]
        self.start(self._server_site, partial(programs.server, words))

    def start(self, site: int, program: Callable[[], None] | None = None) -> None:
        """Start a program, by default the site's previous one."""
        program = self._programs[site] = program or self._programs[site]
        environment = island_environment(self._wan.address(site)) | {INCARNATION: secrets.token_hex(6)}
        place = self._wan.namespace(site), environment, self._log(site)
        self._processes[site] = _forks.Process(target=programs.at_site, args=(*place, program))
        self._processes[site].start()

    def kill(self, site: int) -> None:
        process = self._processes.pop(site)
        process.kill()
        process.join()

    def exited(self) -> Iterator[tuple[int, str]]:
        """Yield each site whose program has exited by itself, with the end of its log."""
        for site, process in list(self._processes.items()):
            if process.exitcode is not None:
                yield site, self._log(site).read_text(errors="replace")[-3000:]

    def close(self) -> None:
        for site in list(self._processes):
            self.kill(site)

    def _log(self, site: int) -> Path:
        return self._folder / f"site-{site}.log"


class Runner:
    """Executes runs on one corpus and one link, and scores them with one evaluator."""

    def __init__(self, corpus: Path, link: ScaledLink, evaluator: Evaluator) -> None:
        self._corpus, self._link, self._evaluator = corpus, link, evaluator

    def __call__(self, run: Run, folder: Path) -> dict[str, Any]:
        """Return the measurements of a run in an empty ``folder``. Raises RuntimeError if it does not start."""
        layout, link, files = run.layout, self._link, RunFiles(folder)
        curve = Curve(self._evaluator, run.target)
        queue_s = max(0.05, 8 * QUEUE_BYTES / link.rate)
        # A hub's own link is no limit, as in `plan`. Without a hub, an island's connections share its uplink.
        with (
            Wan(len(layout.islands) + 1, shared_uplink=not layout.uses_hub, queue_s=queue_s) as wan,
            contextlib.closing(Sites(wan, folder, layout)) as sites,
        ):
            self._start(run, sites, files)
            if run.timed and not layout.is_one_model:
                wan.set(link.rate, link.delay_s)
            before = wan.carried()
            ending = _supervise(run, sites, files, curve)
            sent = sum(now["bytes"] - before[way]["bytes"] for way, now in wan.carried().items())
        if run.is_sample and ending["ended"] != "enough steps":
            raise RuntimeError(
                f"data parallel failed on the link ({ending['ended']}); see the logs in {folder}"
            )
        curve.extend(_within_limit(files, run), final=True)
        if curve.reached:
            ending["ended"] = "target"
        ending["crashed"] = ending["ended"].startswith("site ") and not has_diverged(folder / "run")
        for _, _, path in files.snapshots():
            path.unlink()
        found = {"reached": curve.reached, "curve": [list(point) for point in curve.points], "bytes": sent}
        if layout.arm in (OURS, TORCHFT):
            restarted = {
                i for at, action, i in fault_actions(run) if action == "start" and at < ending["wall_s"]
            }
            found["rejoined"] = {i: has_rejoined(folder / "run" / f"island-{i}") for i in sorted(restarted)}
        return ending | found | step_figures(run, [files.read_steps(island) for island in layout.islands])

    def _start(self, run: Run, sites: Sites, files: RunFiles) -> None:
        """Start all programs on an unlimited link, and wait until every island is about to take its first step."""
        layout, experiment = run.layout, run.layout.experiment
        configs = [write_config(run, i, self._corpus, sites.server_url, files.folder) for i in layout.islands]
        if layout.has_server:
            sites.start_server(configs[0])
        for island, config in enumerate(configs):
            probe = ProbeConfig(
                folder=files.folder,
                island=island,
                pace_s=layout.step_s(island) * run.timed,
                clock_s=0.0 if run.timed else layout.predicted_step_s(self._link),
                target_s=experiment.target_steps * experiment.pace_s * (island == layout.observer),
                sequences=self._evaluator.training_sequences * len(layout.shards(island)) // SHARDS,
            )
            program = PROGRAMS.get(layout.arm, programs.our_island)
            sites.start(island, partial(program, ["--job.config_file", str(config)], probe))
        deadline = time.monotonic() + STARTUP_S
        while not all(files.ready(island).exists() for island in layout.islands):
            for site, log in sites.exited():
                raise RuntimeError(f"{layout.arm}: site {site} did not start:\n{log}")
            if time.monotonic() > deadline:
                raise RuntimeError(f"{layout.arm} did not start; see the logs in {files.folder}")
            time.sleep(0.1)
        time.sleep(1)  # for a hub to receive the initial model


def fault_actions(run: Run) -> list[tuple[float, str, int]]:
    """Return the time, the method of `Sites` and the island of each kill and restart, in order."""
    experiment = run.layout.experiment
    return [
        (steps * experiment.pace_s, action, island)
        for fault in (experiment.faults if run.faults else ())
        for steps, action in ((fault.at, "kill"), (fault.at + fault.down, "start"))
        for island in run.layout.victims(fault.island)
    ]


def _within_limit(files: RunFiles, run: Run) -> list[tuple[float, int, Path]]:
    """Return the snapshots up to the first at or after the run's limit."""
    snapshots = files.snapshots()
    return snapshots[: 1 + sum(seconds < run.limit_s for seconds, _, _ in snapshots)]


def has_rejoined(island: Path) -> bool:
    """Return whether the island has committed a sync after a restart."""
    first, *later = events(island)
    return any(
        e["event"] == "round" and e["committed"] and e["incarnation"] != first["incarnation"] for e in later
    )


def has_diverged(run_folder: Path) -> bool:
    """Return whether an island stopped because of its loss or its rejected deltas, which are faults of the settings."""
    islands = list(run_folder.glob("island-*"))
    errors = (error.get("kind") for island in islands for error in events(island, "error"))
    return "loss" in errors or any(state and state.phase == "guard" for state in map(read_state, islands))


def _steps_since(seconds: float, files: RunFiles, island: int) -> int:
    return sum(step["seconds"] > seconds for step in files.read_steps(island))


def _lower_priority() -> None:
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)


def _supervise(run: Run, sites: Sites, files: RunFiles, curve: Curve) -> dict[str, Any]:
    """Start the clock, inject the faults and wait for the end. In a timed run, scoring uses only idle CPU time."""
    actions, crashes, zero = fault_actions(run), 0, files.begin()
    quiet_s = actions[-1][0] if actions else 0.0
    with ThreadPoolExecutor(1, initializer=_lower_priority if run.timed else None) as pool:
        scoring, ended = pool.submit(curve.extend, []), ""
        while not ended:
            time.sleep(0.05)
            seconds, snapshots = time.monotonic() - zero, _within_limit(files, run)
            while actions and actions[0][0] <= seconds:
                _, action, island = actions.pop(0)
                getattr(sites, action)(island)
            for site, log in sites.exited():
                crashes += 1
                if run.faults and crashes <= 5:  # a fault may take other islands with it
                    sites.start(site)
                else:
                    ended = f"site {site} exited: {log.strip().splitlines()[-1:]}"
            if scoring.done():
                scoring.result()
                scoring = pool.submit(curve.extend, snapshots)
            if curve.reached:
                ended = "target"
            elif run.is_sample and _steps_since(quiet_s, files, run.layout.observer) >= MEASURED_STEPS:
                ended = "enough steps"
            elif files.exhausted.exists():
                ended = END_OF_TEXT
            elif (snapshots and snapshots[-1][0] >= run.limit_s) or (
                run.timed and seconds > SPACING * run.limit_s
            ):
                ended = "time limit"
    return {"ended": ended, "crashes": crashes, "wall_s": seconds}


def step_figures(run: Run, steps: list[list[dict[str, Any]]]) -> dict[str, Any]:
    """Summarize the islands' step records.

    ``overrun`` is the largest share by which an island's computation exceeded its paced time. ``repeated`` is the share of
    the sequences read that had been read before. Data parallel's steps include its all-reduce, and so have no overrun.
    """
    layout, read = run.layout, [sequence for own in steps for step in own for sequence in step["read"]]
    cpu_s = [b["cpu_s"] - a["cpu_s"] for a, b in itertools.pairwise(steps[0])]
    repeated = 1 - len(set(read)) / len(read) if read else 0.0
    figures = {"step_cpu_s": statistics.median(cpu_s or [0]), "sequences": len(read), "repeated": repeated}
    if run.is_sample:
        figures["steps"] = [[step["seconds"], step["step"]] for step in steps[layout.observer]]
    elif run.timed:
        figures["overrun"] = max(
            sum(max(0.0, step["compute_s"] / layout.step_s(island) - 1) for step in own) / max(1, len(own))
            for island, own in enumerate(steps)
        )
    return figures
