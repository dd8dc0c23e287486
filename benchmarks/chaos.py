"""What faults cost a run of three islands beyond what they take by themselves, and whether the run stays sound.

    python benchmarks/chaos.py                              # all arms, about 100 minutes
    python benchmarks/chaos.py --arms hub:10 --minutes 3    # one of them, shorter

Islands of the debug model with two layers, inner steps of 1 s, H = 10. An arm is a way to train and a number of faults, whose
moments, kinds and islands are drawn from the seed: an island is killed, frozen, or sent home by its walltime; the hub or
Lighthouse is killed; the wire to a hub is cut. Each lasts 2 to 15 s.

    hub, gloo    ours over a hub, or from island to island; deltas travel for 3 steps
    decoupled    Decoupled DiLoCo over a hub (only with --arms)
    sync         ours with gradients averaged in every step, for comparison
    torchft      TorchTitan's own experiments/torchft DiLoCo, for comparison (see torchft_island.py)

Goodput is tokens in committed slots over those of a run without faults. Set against it is what the faults left by themselves:
1 less the downtime (from each fault to its island's next inner step) and the inner steps that they undid. Measured too: the
longest gap between inner steps of islands that nothing had befallen; and digests, losses, the data ledger.

torchft has neither our events nor a ledger. Counted there are the steps of every window after which its manager has said
"commit", but not those of an island that took another's state at that moment: they are gone, and its delta is a copy of the
other's. Its islands restart as ours do, but from no checkpoint, so when all are gone at once what they had committed is lost,
and does not count. That they read their data from the beginning is not held against it. What the faults left is the downtime
alone there, so compare the goodput.

Where the processors have something to do for more than 60 % of the time, what is measured is the wait for one; then a miss is
said to be unresolved. Exit code 1: hub or gloo has missed a target, or a run of ours is unsound.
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
from heal import verdict
from paired import machine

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
"""Targets: goodput below what the faults left; a gap, the heartbeat window of 5 s and 1 s more."""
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
    # Upstream's default, and what its guides give a Lighthouse.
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
    """The figures of its chaos.json (see ``observe.goodput.Goodput``), and ``busy``, see there. Raises RuntimeError where the
    run has left none."""
    name = f"{arm}-{count}"
    plan, log = folder / f"{name}.toml", folder / f"{name}.log"
    kinds = ["kill", "freeze", "walltime", "meeting", *(["cut"] if "hub" in ARMS[arm] else [])]
    plan.write_text(PLAN.format(seconds=60 * minutes, seed=seed, count=count, kinds=json.dumps(kinds)))
    program = [__file__, "torchft"] if arm == "torchft" else ["-m", "torchtitan_diloco", "chaos"]
    words = [str(CONFIG), "--plan", str(plan), "--job.name", name, *SETTINGS, *ARMS[arm]]
    environment = {**os.environ, "PYTHONPATH": str(REPO), "OMP_NUM_THREADS": "1"}
    before = psutil.cpu_times()
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, *program, *words], cwd=folder, env=environment, stdout=output, stderr=output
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
    """The share of the processors' time that processes used; but for those with a low priority, which make way."""
    spent = {kind: getattr(now, kind) - getattr(before, kind) for kind in ("user", "system", "nice", "idle")}
    return (spent["user"] + spent["system"]) / sum(spent.values())


def torchft(file: str, plan_file: str, overrides: Sequence[str]) -> None:
    """What `torchtitan-diloco chaos` does, with upstream's trainer in place of ours."""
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
    words = torchrun_command(start)
    trainer = words.index("torchtitan_diloco.train")
    return [*words[: trainer - 1], str(Path(__file__).with_name("torchft_island.py")), *words[trainer + 1 :]]


def count_shares(events: Mapping[int, Sequence[Event]]) -> float:
    """Upstream's `round` events hold an island's own tokens, where one of ours holds those of all: give each its own number.

    Slots begin at 0 again when all islands were gone at once; what was committed before is taken back. Returns when the run
    has begun for the last time.
    """
    for own in events.values():
        # Each start counts from 1 on, and makes no step again from a checkpoint.
        for step, event in enumerate((e for e in own if e["event"] == "inner"), 1):
            event["step"] = step
    rounds = [event for own in events.values() for event in own if event["event"] == "round"]
    first = [
        max((e["t"] for e in own if e["event"] == "round" and e["round"] == 0), default=0.0)
        for own in events.values()
    ]
    # Together; one that begins again alone has lost the others, which go on.
    anew = max(t for t in first if t <= min(first) + PACE_S)
    for event in rounds:
        event["round"] = event["round"] * len(events) + event["island"]
        event["committed"] = event["t"] > anew - PACE_S
    return float(anew)


# ---- all of them -------------------------------------------------------------------------------------------------------


def judge(arm: str, figures: Mapping[str, Any]) -> str:
    """ "" where nothing is asked of an arm."""
    if figures["problems"] and arm != "torchft":
        return "MISSED"
    if arm not in TARGETED:
        return ""
    near = 100 * (figures["expected"] - figures["goodput"]) <= POINTS
    return verdict(near and max(figures["gap_s"].values(), default=0.0) <= GAP_S, figures["busy"])


def cells(arm: str, count: int, figures: Mapping[str, Any]) -> dict[str, str]:
    """Of the table, by column."""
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
    parser.add_argument("--minutes", type=float, default=15.0, help="of each run, once all islands train")
    parser.add_argument("--seed", type=int, default=1, help="of the faults")
    parser.add_argument("--folder", type=Path, help="where the runs are to stay; else they are removed")
    options = parser.parse_args(argv)
    print(f"command: {shlex.join(['python', 'benchmarks/chaos.py', *argv])}")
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
