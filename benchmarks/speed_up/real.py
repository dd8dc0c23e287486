"""Run an arm with real trainers and a real hub or Lighthouse, each in a network namespace.

Our fleet is timed: its steps are paced, and its link is limited. The idealized TorchFT's loss does not depend on time, so it
runs at full speed and is charged only the time that it would need with a perfect link and no overhead.
"""

import itertools
import json
import multiprocessing
import secrets
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import msgspec
import tomli_w
from safetensors.torch import load_file

from benchmarks.speed_up import programs
from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.results import Outcome
from benchmarks.speed_up.workloads import held_out_loss, workload
from benchmarks.wan import island_environment, write_tokens
from harness.emulated_wan import Wan, address
from harness.events import events
from harness.settings import Settings, with_settings
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import INCARNATION
from torchtitan_diloco.observe.tokens import TokenCounts, total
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


def train(run: Run, pace_s: float) -> Outcome:
    """Return the final held-out ``loss``, the ``time`` in steps of the fastest island, and the `counts`.

    Raises UserError if a program fails, or if the machine is too slow for ``pace_s``.
    """
    is_timed = run.arm.method == "ours"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _execute(run, pace_s if is_timed else 0.0, folder)
        (final,) = folder.glob("*.safetensors")
        loss = held_out_loss(run.arm.model, load_file(final))
        counted = counts(list(folder.glob("run/island-*")))
        overrun = max(json.loads(path.read_text())["overrun"] for path in folder.glob("done-*.json"))
        rounds = [events(island, "round") for island in folder.glob("run/island-*")]
    if len({(own[-1]["round"], own[-1]["digest"]) for own in rounds if own}) > 1:
        raise UserError(f"{run.arm.name}: the islands ended with different global parameters")
    if overrun > MAX_OVERRUN:
        raise UserError(f"steps overran their pace by {overrun:.0%}; raise --pace, or use an idle machine")
    if not is_timed:
        return {"loss": loss, "time": run.turns * run.schedule.turn_steps}
    return {
        "loss": loss,
        "time": float(final.stem) / pace_s,
        "pace_s": pace_s,
        "overrun": round(overrun, 4),
    } | counted


def counts(islands: Sequence[Path]) -> Outcome:
    """Return the number of slots with each number of deltas, and the tokens that our islands have lost, by cause."""
    commits = [event for island in islands for event in events(island, "round") if event["committed"]]
    deltas = {event["round"]: len(event["participants"]) for event in commits if "participants" in event}
    accounts = [account for island in islands for account in events(island, "account")[-1:]]
    lost = total(msgspec.convert(account["counts"], TokenCounts) for account in accounts).lost
    return {"slots_by_deltas": Counter(map(str, deltas.values())), "lost": lost} if deltas else {}


def _island_settings(run: Run, island: int, pace_s: float) -> Settings:
    settings = run.island_settings(island) | {"debug.pace_step_seconds": pace_s * run.arm.slowdowns[island]}
    if run.arm.method == "ours":
        return settings | {"data.assignment": "elastic"}
    speeds = [1 / slowdown for slowdown in run.arm.slowdowns]
    ends = [round(SHARDS * end / sum(speeds)) for end in itertools.accumulate(speeds, initial=0)]
    return settings | {
        "data.sources": [{"path": _corpus(run), "present": f"{ends[island]}-{ends[island + 1] - 1}"}],
        "transport.exchange_timeout_s": 600.0,
        "lighthouse.join_timeout_s": 60.0,  # TorchFT's default
    }


def _corpus(run: Run) -> str:
    return str(Path(workload(run.arm.model).config({}).data.sources[0].path).resolve())


def write_files(run: Run, settings: Sequence[Settings], folder: Path) -> list[str]:
    """Write each island's TOML file with its ``settings``. Return the command of the hub or Lighthouse, if it needs one."""
    base = tomllib.loads(run.arm.model.path.read_text())
    bind = f"{address(len(settings))}:{PORT}"
    has_lighthouse = settings[0].get("transport.kind") == "gloo"
    for island, own in enumerate(settings):
        shared = {
            "job.name": "run",
            "job.dump_folder": ".",
            "island.id": island,
            "model.hf_assets_path": str(Path(base["model"]["hf_assets_path"]).resolve()),
            "data.sources": [{"path": _corpus(run)}],
            "data.shards": SHARDS,
            "data.seed": run.seed,
            "debug.seed": run.seed,
            "debug.enable_structured_logging": False,
            "metrics.log_freq": 100,
        }
        if has_lighthouse:
            shared["lighthouse.address"] = f"http://{bind}"
        else:
            shared |= {"transport.urls": [f"http://{bind}"], "transport.token_file": f"island-{island}.token"}
        (folder / f"island-{island}.toml").write_text(tomli_w.dumps(with_settings(base, shared | own)))
    if has_lighthouse:
        return ["lighthouse", "island-0.toml", "--bind", bind]
    options = ["--hub.bind", bind, "--hub.dir", "hub", *write_tokens(folder, len(settings))]
    return [] if settings[0]["semi_sync.method"] == "none" else ["hub", "serve", "island-0.toml", *options]


def start(wan: Wan, site: int, folder: Path, program: Callable[[], None]) -> BaseProcess:
    """Start a program in a site's namespace. Its output is appended to the site's log in ``folder``."""
    environment = island_environment(wan.address(site)) | {INCARNATION: secrets.token_hex(6)}
    place = wan.namespace(site), environment, folder / f"site-{site}.log"
    process = _forks.Process(target=programs.at_site, args=(*place, program))
    process.start()
    return process


def _execute(run: Run, pace_s: float, folder: Path) -> None:
    """Start all programs on an unlimited link, limit it when they are ready, and wait for the islands to finish."""
    islands = range(len(run.arm.slowdowns))
    rate = 8 * 4 * PARAMETERS / (run.arm.link.model_steps * pace_s * TCP_EFFICIENCY) if pace_s else 0.0
    processes = {}

    def launch(site: int, program: Callable[[], None]) -> None:
        processes[site] = start(wan, site, folder, program)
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
        settings = [_island_settings(run, island, pace_s) for island in islands]
        launch(len(islands), partial(programs.server, write_files(run, settings, folder)))
        program = programs.torchft_island if run.arm.method == "torchft" else programs.our_island
        for island, own in enumerate(settings):
            probe = programs.RunProbe(folder, island, own["training.steps"], own["debug.pace_step_seconds"])
            launch(island, partial(program, ["--job.config_file", f"island-{island}.toml"], probe))
        wait_for("ready-{}")
        time.sleep(1)  # for a hub to receive the initial model
        wan.set(rate, DELAY_STEPS * pace_s)
        (folder / "start").touch()
        wait_for("done-{}.json")
        for island in islands:
            processes[island].join(60)
