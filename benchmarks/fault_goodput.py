"""Inject the same faults into a three-island run of each method, measure goodput, and check correctness.

    python -m benchmarks.fault_goodput --results benchmarks/results/chaos.json    # 16 minutes for each of three arms
    python -m benchmarks.fault_goodput --arms decoupled --faults 4 --minutes 2

Islands train a two-layer debug model on loopback, with inner steps of 1 s and H = 10. The seed determines the time, kind and
target of each fault: an island is killed, frozen or drained at its walltime limit, or the hub or Lighthouse is killed. Each
fault lasts 2 to 15 s. No link is cut, because the injector can cut only a link to a hub.

    decoupled           Decoupled DiLoCo through a hub, with two fragments and int4
    diloco              Streaming DiLoCo over gloo, with two fragments, int4 and a rebased overlap of three steps
    diloco_hub          the same through a hub (only with --arms)
    diloco_blocking     DiLoCo over gloo with one fragment and no overlap, as in the README (only with --arms)
    torchft             TorchFT's Streaming DiLoCo (see torchft_island.py), with two fragments. On loopback it needs no
                        sync delay, so it overwrites no step.
    torchft_blocking    the same without fragments (only with --arms)
    sync                per-step gradient averaging (only with --arms)

Goodput is the merged tokens over those that the islands could have trained at one step per second, for every arm. Its bound
subtracts only the overwritten steps, the downtime (from each fault to its island's next inner step) and the inner steps that
the faults rolled back. The benchmark also measures the longest gap between inner steps of unaffected islands, and checks
digests, losses and the data ledger.

TorchFT's islands restart like ours but have no checkpoints, so if all are down at once, earlier commits are lost and do not
count. Rereading the data from the beginning is not penalized. Its bound leaves out the steps that were rolled back, so
compare the goodput itself.

Our arms have the default settings, with a heartbeat timeout of 60 s. TorchFT's arm has short timeouts, and is the
best of four trials (--faults 12 --minutes 6 --seed 2, two at a time). With two fragments and with one, a join timeout of 10 s
gave 69% and 67%, and one of 1 s gave 35% and 43%, because islands missed the quorum and had to heal.

Above 60 % CPU utilization, contention dominates the timings. The exit code is 1 if one of our runs fails a correctness check.
"""

import argparse
import contextlib
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.paired import busy, machine, require_counts
from harness.measured_settings import LOCAL_RUN
from torchtitan_diloco import __version__
from torchtitan_diloco.cli.chaos import WITHOUT_END
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.observe.goodput import measure
from torchtitan_diloco.observe.reading import Event, EventTail
from torchtitan_diloco.workflows.run.chaos.injector import FaultInjector
from torchtitan_diloco.workflows.run.chaos.plan import load_plan
from torchtitan_diloco.workflows.run.command import Launch, torchrun_command
from torchtitan_diloco.workflows.run.launch import Dependencies, launch
from torchtitan_diloco.workflows.run.signals import stop_requests

REPO = Path(__file__).resolve().parents[1]
CONFIG = REPO / "benchmarks" / "debugmodel.toml"
ISLANDS = 3
PACE_S = 1.0
SYNC_EVERY = 10
TOKENS_PER_STEP = 128
SETTINGS = (
    *("--semi_sync.num_islands", str(ISLANDS), "--semi_sync.sync_every", str(SYNC_EVERY)),
    *("--model.n_layers", "2", "--training.steps", "100000", "--debug.pace_step_seconds", str(PACE_S)),
    *("--training.local_batch_size", "1", "--training.seq_len", str(TOKENS_PER_STEP)),
)
BUDGET = ("--training.tokens", "40M")  # more than any run reaches
STREAMING = (*BUDGET, "--semi_sync.fragments", "2", "--semi_sync.overlap", "3")
# TorchFT blocks until a timeout ends, and its defaults of 5 to 60 s outlast most faults.
UPSTREAM = (
    *as_arguments(LOCAL_RUN),
    *("--transport.exchange_timeout_s", "3", "--lighthouse.heartbeat_timeout_s", "2"),
    *("--lighthouse.join_timeout_s", "10"),
)
UPSTREAM_TIMEOUTS = ("TORCHFT_TIMEOUT_SEC=3", "TORCHFT_CONNECT_TIMEOUT_SEC=15")
ARMS: dict[str, tuple[str, ...]] = {
    "decoupled": (*STREAMING, "--semi_sync.method", "decoupled", "--transport.kind", "hub"),
    "diloco": STREAMING,
    "diloco_hub": (*STREAMING, "--transport.kind", "hub"),
    "diloco_blocking": BUDGET,
    "torchft": (*UPSTREAM, "--semi_sync.fragments", "2"),
    "torchft_blocking": UPSTREAM,
    "sync": (*as_arguments(LOCAL_RUN), "--semi_sync.method", "sync"),
}
OURS = ("decoupled", "diloco")
TORCHFT = ("torchft", "torchft_blocking")
PLAN = """
duration_s = {seconds}
seed = {seed}
[random]
count = {count}
kinds = ["kill", "freeze", "walltime", "meeting"]
"""


# ---- one run -----------------------------------------------------------------------------------------------------------


def run(arm: str, count: int, minutes: float, seed: int, folder: Path) -> dict[str, Any]:
    """Return the run's chaos.json (see ``observe.goodput.Goodput``) and CPU utilization (see ``busy``).

    Raises RuntimeError if the run wrote no results.
    """
    name = f"{arm}-{count}"
    plan, log = folder / f"{name}.toml", folder / f"{name}.log"
    plan.write_text(PLAN.format(seconds=60 * minutes, seed=seed, count=count))
    program = ["benchmarks.fault_goodput", "torchft"] if arm in TORCHFT else ["torchtitan_diloco", "chaos"]
    words = [str(CONFIG), "--plan", str(plan), "--job.name", name, *SETTINGS, *ARMS[arm]]
    environment = {**os.environ, "PYTHONPATH": str(REPO), "OMP_NUM_THREADS": "1"}
    before = psutil.cpu_times()
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *program, *words],
            cwd=folder,
            env=environment,
            stdout=output,
            stderr=output,
        )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(60 * (minutes + 10))
        finally:
            process.kill()
            process.wait()
    figures = folder / "outputs" / name / "chaos.json"
    if not figures.exists():
        raise RuntimeError(f"{name} has measured nothing:\n{log.read_text()[-4000:]}")
    return at_the_pace(json.loads(figures.read_text())) | {"busy": busy(before, psutil.cpu_times())}


def at_the_pace(figures: Mapping[str, Any]) -> dict[str, Any]:
    """Restate the goodput at the paced step time.

    `chaos` takes each island's median step, which would hide a cost that an arm pays in every step.
    """
    possible = round(ISLANDS * TOKENS_PER_STEP * figures["wall_s"] / PACE_S)
    return {**figures, "possible": possible, "goodput": figures["committed"] / possible}


def torchft(file: str, plan_file: str, overrides: Sequence[str]) -> None:
    """Run the equivalent of `torchtitan-diloco chaos` with upstream's trainer."""
    request = request_of(
        Path(file), [*overrides, "--metrics.log_freq", "1"],
        islands=None, ranks=None, max_restarts=WITHOUT_END, fresh=True,
    )  # fmt: skip
    job, stop = request.config.job, stop_requests()
    folder = Path(job.dump_folder, job.name).absolute()
    chaos = FaultInjector(load_plan(Path(plan_file), request.ranks), folder, stop)
    launch(request, Dependencies(stop=stop, command=upstream_command, companion=chaos))
    if chaos.began is None or chaos.ended is None:
        return
    events = {i: list(EventTail(folder / f"island-{i}" / "events.jsonl").read()) for i in request.ranks}
    anew = count_shares(events)
    semi_sync = request.config.semi_sync
    every = dict.fromkeys(events, semi_sync.sync_every)
    found = measure(
        events, chaos.done, chaos.began, chaos.ended, semi_sync.fragments, every, semi_sync.overlap
    )
    if anew > chaos.began:
        found.problems.append(f"all islands were gone at once: {anew - chaos.began:.0f} s of training lost")
    (folder / "chaos.json").write_text(json.dumps(found.to_json()))


def upstream_command(start: Launch) -> list[str]:
    words = list(torchrun_command(start))
    words[words.index("torchtitan_diloco.train")] = "benchmarks.torchft_island"
    return ["env", *UPSTREAM_TIMEOUTS, *words]  # the launcher removes inherited TORCHFT_ variables


def count_shares(events: Mapping[int, Sequence[Event]]) -> float:
    """Number upstream's `round` events uniquely: each holds one island's tokens, whereas ours hold the total.

    If all islands were down at once, slots restart at 0 and earlier commits are discarded. Returns the time at which the
    run last started from scratch.
    """
    for own in events.values():
        # Each incarnation counts from 1 and repeats no steps from a checkpoint.
        for step, event in enumerate((e for e in own if e["event"] == "inner"), 1):
            event["step"] = step
    rounds = [event for own in events.values() for event in own if event["event"] == "round"]
    first = [
        max((e["t"] for e in own if e["event"] == "round" and e["round"] == 0), default=0.0)
        for own in events.values()
    ]
    # Only a joint restart counts. An island that restarts alone has lost contact with the others, which continue.
    anew = max(t for t in first if t <= min(first) + PACE_S)
    for event in rounds:
        event["round"] = event["round"] * len(events) + event["island"]
        event["committed"] = event["t"] > anew - PACE_S
    return float(anew)


# ---- all runs ----------------------------------------------------------------------------------------------------------


def cells(arm: str, count: int, figures: Mapping[str, Any]) -> dict[str, str]:
    """Return the table cells by column."""
    brought, problems = sum(figures["faults"].values()), figures["problems"]
    return {
        "arm": arm,
        "faults": f"{brought}" if brought == count else f"{brought} of {count}",
        "goodput": f"{figures['goodput']:.1%}",
        "bound": f"{figures['expected']:.1%}",
        "longest gap, s": ", ".join(f"{kind} {gap:.1f}" for kind, gap in sorted(figures["gap_s"].items())),
        "problems": f"{problems[0]} ({len(problems)} in all)" if problems else "none",
        "processors busy": f"{figures['busy']:.0%}",
    }


def store(path: Path, arm: str, figures: Mapping[str, Any]) -> None:
    stored = json.loads(path.read_text()) if path.exists() else {}
    stored[arm] = {"version": __version__, **figures}
    path.write_text(json.dumps(stored, indent=1) + "\n")


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=[*OURS, "torchft"])
    parser.add_argument("--faults", type=int, default=30, help="faults in each run")
    parser.add_argument(
        "--minutes", type=float, default=15.0, help="duration of each run once all islands train"
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the fault schedule")
    parser.add_argument("--folder", type=Path, help="keep the runs in this folder (default: delete them)")
    parser.add_argument(
        "--results", type=Path, help="JSON file in which each finished arm replaces its entry"
    )
    options = parser.parse_args(argv)
    require_counts(parser, options, "faults")
    setup = {"command": shlex.join(["python", "-m", "benchmarks.fault_goodput", *argv]), "machine": machine()}
    print(f"command: {setup['command']}")
    print(f"machine: {setup['machine']}; {options.minutes:g} minutes, seed {options.seed}", flush=True)
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        for arm in options.arms:
            figures = run(arm, options.faults, options.minutes, options.seed, folder)
            rows.append(cells(arm, options.faults, figures))
            print("; ".join(f"{column}: {cell}" for column, cell in rows[-1].items()), flush=True)
            if options.results is not None:
                store(options.results, arm, setup | figures)
    print(f"\n| {' | '.join(rows[0])} |\n|{'---|' * len(rows[0])}")
    for row in rows:
        print(f"| {' | '.join(row.values())} |")
    return int(any(row["problems"] != "none" for row in rows if row["arm"] not in TORCHFT))


if __name__ == "__main__":
    if sys.argv[1:2] == ["torchft"]:
        torchft(sys.argv[2], sys.argv[4], sys.argv[5:])
    else:
        sys.exit(main(sys.argv[1:]))
