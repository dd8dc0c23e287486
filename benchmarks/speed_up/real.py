"""Run an arm with real trainers and a real hub or Lighthouse, each in a network namespace.

Our fleets are timed: their steps are paced, and their link is limited. A baseline's loss does not depend on time, so it
runs at full speed and is charged only the time that it would need with a perfect link and no overhead.
"""

import itertools
import json
import multiprocessing
import secrets
import tempfile
import time
import tomllib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w
from safetensors.torch import load_file

from benchmarks.emulated_wan import Wan
from benchmarks.harness.events import events
from benchmarks.quality_study.settings import Settings, with_settings
from benchmarks.speed_up import programs
from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.learner import WORKLOAD, held_out_loss
from benchmarks.wan import island_environment, write_tokens
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import INCARNATION
from torchtitan_diloco.planning.timing import TCP_EFFICIENCY

PORT = 29510
SHARDS = 64
PARAMETERS = 81_552
DELAY_STEPS = 0.004
"""The link's one-way delay: 25 ms beside the recipe's steps of 6.8 s."""
QUEUE_BYTES = 16 * 1500
"""A link's queue holds at least this much. The emulator's default would be a few packets at these rates."""
MAX_OVERRUN = 0.05
"""The share by which an island's steps may exceed their pace. The excess counts against the fleet."""

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload([programs.__name__, "torchtitan.experiments.torchft.trainer"])


def train(run: Run, pace_s: float) -> dict[str, Any]:
    """Return the final held-out ``loss``, the ``time`` in steps of the fastest island, and the ``curve`` of both.

    Raises UserError if a program fails, or if the machine is too slow for ``pace_s``.
    """
    is_timed = run.arm.method == "ours"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _execute(run, pace_s if is_timed else 0.0, folder)
        snapshots = sorted((float(path.stem), path) for path in folder.glob("*.safetensors"))
        losses = [held_out_loss(load_file(path)) for _, path in snapshots]
        overrun = max(json.loads(path.read_text())["overrun"] for path in folder.glob("done-*.json"))
        rounds = [events(island, "round") for island in folder.glob("run/island-*")]
    if len({(own[-1]["round"], own[-1]["digest"]) for own in rounds if own}) > 1:
        raise UserError(f"{run.arm.name}: the islands ended with different global parameters")
    if overrun > MAX_OVERRUN:
        raise UserError(f"steps overran their pace by {overrun:.0%}; raise --pace, or use an idle machine")
    if is_timed:
        times = [seconds / pace_s for seconds, _ in snapshots]
    else:
        total = run.turns * run.schedule.turn_steps if run.arm.method == "torchft" else run.steps
        times = [total * (number + 1) / len(losses) for number in range(len(losses))]
    curve = [[round(at), round(loss, 4)] for at, loss in zip(times, losses, strict=True)]
    timing = {"pace_s": pace_s, "overrun": round(overrun, 4)} if is_timed else {}
    return {"loss": losses[-1], "time": times[-1], **timing, "curve": curve}


def _island_settings(run: Run, island: int, pace_s: float, server: str) -> Settings:
    base = WORKLOAD.config({})
    source = {"path": str(Path(base.data.sources[0].path).resolve())}
    settings = run.island_settings(island) | {
        "job.name": "run",
        "job.dump_folder": ".",
        "island.id": island,
        "model.hf_assets_path": str(Path(base.model.hf_assets_path).resolve()),
        "data.sources": [source],
        "data.shards": SHARDS,
        "data.seed": run.seed,
        "debug.seed": run.seed,
        "debug.pace_step_seconds": pace_s * run.arm.slowdowns[island],
        "debug.enable_structured_logging": False,
        "metrics.log_freq": 100,
    }
    if run.arm.method == "torchft":
        speeds = [1 / slowdown for slowdown in run.arm.slowdowns]
        ends = [round(SHARDS * end / sum(speeds)) for end in itertools.accumulate(speeds, initial=0)]
        source["present"] = f"{ends[island]}-{ends[island + 1] - 1}"
        return settings | {"lighthouse.address": server, "transport.exchange_timeout_s": 600.0}
    if run.arm.method == "ours":
        settings["data.assignment"] = "elastic"
    return settings | {"transport.urls": [server], "transport.token_file": f"island-{island}.token"}


def _server_command(run: Run, folder: Path, bind: str) -> list[str]:
    """Return the command of the hub, after writing its tokens, or that of the Lighthouse."""
    if run.arm.method == "torchft":
        return ["lighthouse", "--bind", bind, "--join-timeout-ms", "60000"]  # TorchFT's own timeout
    return [
        "hub",
        "serve",
        "island-0.toml",
        "--hub.bind",
        bind,
        *write_tokens(folder, len(run.arm.slowdowns)),
    ]


def _execute(run: Run, pace_s: float, folder: Path) -> None:
    """Start all programs on an unlimited link, limit it when they are ready, and wait for the islands to finish."""
    islands = range(len(run.arm.slowdowns))
    rate = 8 * 4 * PARAMETERS / (run.arm.link.model_steps * pace_s * TCP_EFFICIENCY) if pace_s else 0.0
    processes = {}

    def start(site: int, program: Callable[[], None]) -> None:
        environment = island_environment(wan.address(site)) | {INCARNATION: secrets.token_hex(6)}
        place = wan.namespace(site), environment, folder / f"site-{site}.log"
        processes[site] = _forks.Process(target=programs.at_site, args=(*place, program))
        processes[site].start()
        stack.callback(processes[site].join)
        stack.callback(processes[site].kill)

    def wait_for(pattern: str) -> None:
        while not all((folder / pattern.format(island)).exists() for island in islands):
            for site, process in processes.items():
                if process.exitcode is not None and not (folder / f"done-{site}.json").exists():
                    log = (folder / f"site-{site}.log").read_text(errors="replace")[-3000:]
                    raise UserError(f"{run.arm.name}: site {site} has exited:\n{log}")
            time.sleep(0.2)

    with ExitStack() as stack:
        queue_s = max(0.05, 8 * QUEUE_BYTES / rate) if rate else 0.05
        wan = stack.enter_context(Wan(len(islands) + 1, queue_s=queue_s))
        bind = f"{wan.address(len(islands))}:{PORT}"
        settings = [_island_settings(run, island, pace_s, f"http://{bind}") for island in islands]
        for island, own in enumerate(settings):
            tables = with_settings(tomllib.loads(WORKLOAD.file.read_text()), own)
            (folder / f"island-{island}.toml").write_text(tomli_w.dumps(tables))
        server = _server_command(run, folder, bind)
        if settings[0].get("semi_sync.method") != "none":
            start(len(islands), partial(programs.server, server))
        program = programs.torchft_island if run.arm.method == "torchft" else programs.our_island
        for island, own in enumerate(settings):
            probe = programs.Probe(folder, island, own["training.steps"], own["debug.pace_step_seconds"])
            start(island, partial(program, ["--job.config_file", f"island-{island}.toml"], probe))
        wait_for("ready-{}")
        time.sleep(1)  # for a hub to receive the initial model
        wan.set(rate, DELAY_STEPS * pace_s)
        (folder / "start").touch()
        wait_for("done-{}.json")
        for island in islands:
            processes[island].join(60)
