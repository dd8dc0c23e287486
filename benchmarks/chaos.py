"""Inject faults into a three-island run, measure the avoidable loss of goodput, and check correctness.

    python -m benchmarks.chaos                              # all arms, about 100 minutes
    python -m benchmarks.chaos --arms hub:10 --minutes 3    # one of them, shorter

Islands train a two-layer debug model with inner steps of 1 s and H = 10. An arm is a training method and a fault count.
The seed determines the time, kind and target of each fault: an island is killed, frozen or drained at its walltime limit;
the hub or Lighthouse is killed; or the link to the hub is cut. Each fault lasts 2 to 15 s.

    hub, gloo    DiLoCo through a hub or peer to peer, with an overlap of 3 steps
    decoupled    Decoupled DiLoCo through a hub (only with --arms)
    sync         per-step gradient averaging, for comparison
    torchft      TorchTitan's experiments/torchft DiLoCo, for comparison (see torchft_island.py)

Goodput is the number of tokens in committed slots, relative to a fault-free run. It is compared with the attainable
goodput: 1 minus the downtime (from each fault to its island's next inner step) and the inner steps that the faults rolled
back. The benchmark also measures the longest gap between inner steps of unaffected islands, and checks digests, losses
and the data ledger.

torchft has neither our events nor a ledger, so the steps of every window that its manager committed are counted. Steps of
an island that healed at that commit are excluded: they are lost, and its delta is a copy of the donor's. Its islands
restart like ours but have no checkpoints, so if all are down at once, earlier commits are lost and do not count.
Rereading the data from the beginning is not penalized. Its attainable goodput accounts for downtime only, so compare the
goodput itself.

Above 60 % CPU utilization, contention dominates the timings and a missed target is reported as unresolved. The exit code
is 1 if hub or gloo misses a target, or if one of our runs fails a correctness check.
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

from benchmarks.heal import verdict
from benchmarks.paired import machine
from torchtitan_diloco.cli.chaos import WITHOUT_END
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.launcher.chaos.injector import FaultInjector, run_folder
from torchtitan_diloco.launcher.chaos.plan import load_plan
from torchtitan_diloco.launcher.command import Launch, torchrun_command
from torchtitan_diloco.launcher.launch import Dependencies, launch
from torchtitan_diloco.launcher.signals import stop_requests
from torchtitan_diloco.observe.goodput import measure
from torchtitan_diloco.observe.reading import Event, EventTail

REPO = Path(__file__).resolve().parents[1]
CONFIG = REPO / "benchmarks" / "debugmodel.toml"
ISLANDS, PACE_S, SYNC_EVERY = 3, 1.0, 10
POINTS, GAP_S = 5.0, 6.0
"""Targets: the shortfall from attainable goodput, and the longest gap (the 5 s heartbeat timeout plus 1 s)."""
SETTINGS = (
    *("--semi_sync.num_islands", str(ISLANDS), "--semi_sync.sync_every", str(SYNC_EVERY)),
    *("--model.n_layers", "2", "--training.local_batch_size", "1", "--training.steps", "100000"),
    *("--debug.pace_step_seconds", str(PACE_S)),
)
ARMS: dict[str, tuple[str, ...]] = {
    "hub": ("--transport.kind", "hub", "--semi_sync.overlap", "3"),
    "decoupled": ("--transport.kind", "hub", "--semi_sync.overlap", "3", "--semi_sync.method", "decoupled"),
    "gloo": ("--semi_sync.overlap", "3"),
    "sync": ("--semi_sync.method", "sync"),
    # Upstream's default, and the Lighthouse setting from its guides.
    "torchft": ("--transport.exchange_timeout_s", "10", "--lighthouse.join_timeout_s", "10"),
}
TARGETED = ("hub", "gloo", "decoupled")
PLAN = """
duration_s = {seconds}
seed = {seed}
[random]
count = {count}
kinds = {kinds}
"""


# ---- one run -----------------------------------------------------------------------------------------------------------


def run(arm: str, count: int, minutes: float, seed: int, folder: Path) -> dict[str, Any]:
    """Return the run's chaos.json (see ``observe.goodput.Goodput``) and CPU utilization (see ``busy``).

    Raises RuntimeError if the run wrote no results.
    """
    name = f"{arm}-{count}"
    plan, log = folder / f"{name}.toml", folder / f"{name}.log"
    kinds = ["kill", "freeze", "walltime", "meeting", *(["cut"] if "hub" in ARMS[arm] else [])]
    plan.write_text(PLAN.format(seconds=60 * minutes, seed=seed, count=count, kinds=json.dumps(kinds)))
    program = ["benchmarks.chaos", "torchft"] if arm == "torchft" else ["torchtitan_diloco", "chaos"]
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
    return {**json.loads(figures.read_text()), "busy": busy(before, psutil.cpu_times())}


def busy(before: Any, now: Any) -> float:
    """Return the CPU utilization, excluding low-priority processes, which yield to others."""
    spent = {kind: getattr(now, kind) - getattr(before, kind) for kind in ("user", "system", "nice", "idle")}
    return (spent["user"] + spent["system"]) / sum(spent.values())


def torchft(file: str, plan_file: str, overrides: Sequence[str]) -> None:
    """Run the equivalent of `torchtitan-diloco chaos` with upstream's trainer."""
    request = request_of(
        Path(file), [*overrides, "--metrics.log_freq", "1"],
        islands=None, ranks=None, max_restarts=WITHOUT_END, fresh=True,
    )  # fmt: skip
    job, stop = request.config.job, stop_requests()
    folder = run_folder(job.dump_folder, job.name)
    chaos = FaultInjector(load_plan(Path(plan_file), request.ranks), folder, stop)
    launch(request, Dependencies(stop=stop, command=upstream_command, companion=chaos))
    if chaos.began is None or chaos.ended is None:
        return
    events = {i: list(EventTail(folder / f"island-{i}" / "events.jsonl").read()) for i in request.ranks}
    anew = count_shares(events)
    found = measure(events, chaos.done, chaos.began, chaos.ended, 1, dict.fromkeys(events, SYNC_EVERY))
    if anew > chaos.began:
        found.problems.append(f"all islands were gone at once: {anew - chaos.began:.0f} s of training lost")
    (folder / "chaos.json").write_text(json.dumps(found.to_json()))


def upstream_command(start: Launch) -> list[str]:
    words = list(torchrun_command(start))
    words[words.index("torchtitan_diloco.train")] = "benchmarks.torchft_island"
    return words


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


def judge(arm: str, figures: Mapping[str, Any]) -> str:
    """Return the verdict, or an empty string if the arm has no target."""
    if figures["problems"] and arm != "torchft":
        return "MISSED"
    if arm not in TARGETED:
        return ""
    near = 100 * (figures["expected"] - figures["goodput"]) <= POINTS
    return verdict(near and max(figures["gap_s"].values(), default=0.0) <= GAP_S, figures["busy"])


def cells(arm: str, count: int, figures: Mapping[str, Any]) -> dict[str, str]:
    """Return the table cells by column."""
    brought, problems = sum(figures["faults"].values()), figures["problems"]
    return {
        "arm": arm,
        "faults": f"{brought}" if brought == count else f"{brought} of {count}",
        "goodput": f"{figures['goodput']:.1%}",
        "the faults left": f"{figures['expected']:.1%}",
        f"points between (at most {POINTS:g})": f"{100 * (figures['expected'] - figures['goodput']):.1f}",
        f"longest gap, s (at most {GAP_S:g})": ", ".join(
            f"{kind} {gap:.1f}" for kind, gap in sorted(figures["gap_s"].items())
        ),
        "problems": f"{problems[0]} ({len(problems)} in all)" if problems else "none",
        "processors busy": f"{figures['busy']:.0%}",
        "verdict": judge(arm, figures) or "-",
    }


def parse_arm(word: str) -> tuple[str, int]:
    arm, _, count = word.partition(":")
    if arm not in ARMS or not count.isdecimal() or int(count) == 0:
        raise argparse.ArgumentTypeError(f"{word!r}: give ARM:FAULTS, with one of {', '.join(ARMS)}")
    return arm, int(count)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument(
        "--arms", nargs="+", type=parse_arm, metavar="ARM:FAULTS",
        default=[("hub", 10), ("hub", 20), ("hub", 30), ("gloo", 30), ("sync", 30), ("torchft", 30)],
    )  # fmt: skip
    parser.add_argument(
        "--minutes", type=float, default=15.0, help="duration of each run once all islands train"
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the fault schedule")
    parser.add_argument("--folder", type=Path, help="keep the runs in this folder (default: delete them)")
    options = parser.parse_args(argv)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.chaos', *argv])}")
    print(f"machine: {machine()}; {options.minutes:g} minutes, seed {options.seed}", flush=True)
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        for arm, count in options.arms:
            rows.append(cells(arm, count, run(arm, count, options.minutes, options.seed, folder)))
            print("; ".join(f"{column}: {cell}" for column, cell in rows[-1].items()), flush=True)
    print(f"\n| {' | '.join(rows[0])} |\n|{'---|' * len(rows[0])}")
    for row in rows:
        print(f"| {' | '.join(row.values())} |")
    return int(any(row["verdict"] == "MISSED" for row in rows))


if __name__ == "__main__":
    if sys.argv[1:2] == ["torchft"]:
        torchft(sys.argv[2], sys.argv[4], sys.argv[5:])
    else:
        sys.exit(main(sys.argv[1:]))
