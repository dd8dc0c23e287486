"""Measure how soon a killed island contributes again, and whether healing slows its donor.

    python -m benchmarks.rejoin_time                 # gloo and hub, 7 minutes

Two islands train the debug model with 12.5 million parameters (100 MB of anchor and momentum), H = 10 and overlap 3.
Inner steps take 1 s, of which a third is computation, since all processes share two cores. Island 1's trainer is killed
and restarted by `run` four times. Each restart is paused until the donor reaches a different point in its window; the
last one just misses the slot that ends the window.

Two figures are reported, each the worst of the four restarts: the time from the `start` event to the first merge that
includes the island's delta, and the ratio of the longest to the median gap between the donor's
inner steps in that period. Above 60 % CPU utilization, contention dominates both.
"""

import argparse
import itertools
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.paired import machine
from harness.measured_settings import LOCAL_RUN
from harness.real_run import LocalRun, local_run, write_config
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.data.preparing.prepare import prepare

PACE_S = 1.0
SYNC_EVERY = 10
BUILT = "Applied FSDP to the model"
"""TorchTitan logs this a few tenths of a second before the `start` event."""
SETTINGS = (
    *as_arguments(LOCAL_RUN | {"data.held_out": 0.0, "lighthouse.heartbeat_timeout_s": 3.0}),
    *("--training.steps", "100000", "--debug.pace_step_seconds", str(PACE_S), "--metrics.log_freq", "1"),
    *("--semi_sync.sync_every", str(SYNC_EVERY), "--semi_sync.overlap", "3", "--model.vocab_size", "21200"),
    *("--training.local_batch_size", "1", "--checkpoint.enable=false"),
)


@dataclass(frozen=True)
class Heal:
    """Measurements of one heal.

    Attributes:
        phase: Inner steps that the donor had completed in its window at the `start` event.
        joined: Seconds from `start` to `join`.
        merged: Seconds from `start` to the first merge that includes the island's delta.
        applied: Seconds from `start` to the `round` event, which follows `overlap` steps after the merge.
        longest, median: Gap between the donor's inner steps, from `start` to that merge.
    """

    phase: float
    taken: int
    seconds: float
    joined: float
    merged: float
    applied: float
    longest: float
    median: float

    def __str__(self) -> str:
        return (
            f"came back {self.phase:.1f} steps into a window; joined after {self.joined:.1f} s ({self.taken / 1e6:.0f} MB "
            f"taken in {self.seconds:.1f} s), merged after {self.merged:.1f} s, applied after {self.applied:.1f} s; pauses "
            f"of the other: longest {self.longest:.2f} s, median {self.median:.2f} s"
        )


def contributions(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the slots that include a delta from this incarnation of island 1."""
    return [e for e in events if e["event"] == "round" and e["committed"] and 1 in e["participants"]]


def pause_of(times: Sequence[float]) -> tuple[float, float]:
    """The longest time between two inner steps, and the median."""
    pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
    return max(pauses), statistics.median(pauses)


def heal_of(back: list[dict[str, Any]], donor: list[dict[str, Any]]) -> Heal:
    """Measure a heal from the restarted incarnation's events (``back``) and the donor's `inner` events."""
    slot, began = contributions(back)[0], back[0]["t"]
    # After its first step, the island may skip ahead to a later step.
    steps = itertools.pairwise(e for e in back if e["event"] == "inner")
    sent = next(step["t"] for step, then in steps if then["step"] > SYNC_EVERY * (slot["round"] + 1))
    merged = sent + slot["exchange_s"]
    heals = [e for e in back if e["event"] == "heal"]
    last = max((e for e in donor if e["t"] <= began), key=lambda e: e["t"])
    meanwhile = [e["t"] for e in donor if last["t"] <= e["t"] <= merged + PACE_S]
    return Heal(
        last["step"] % SYNC_EVERY + min(1.0, (began - last["t"]) / PACE_S),
        sum(e["bytes"] for e in heals),
        sum(e["seconds"] for e in heals),
        next(e["t"] for e in back if e["event"] == "join") - began,
        merged - began,
        slot["t"] - began,
        *pause_of(meanwhile),
    )


def hold(run: LocalRun, starts: int) -> psutil.Process:
    """Wait for start number ``starts`` of island 1. Return its trainer, suspended shortly before the `start` event."""
    logs = run.island(1) / "logs"
    newest = lambda: max(logs.glob("*.log"), key=lambda log: log.stat().st_mtime)
    run.until(lambda: len([*logs.glob("*.log")]) == starts and BUILT in newest().read_text(errors="replace"))
    (trainer,) = run.trainers(1)
    trainer.suspend()
    return trainer


def wait_for_phase(run: LocalRun, steps: float) -> None:
    """Wait until the donor is the given number of steps into a window."""
    while True:
        last = run.events(0, "inner")[-1]
        if (wait := (steps - last["step"]) % SYNC_EVERY * PACE_S + last["t"] - time.time()) > 0:
            time.sleep(wait)
            return
        time.sleep(PACE_S)


def measure(
    kind: str, folder: Path, corpus: Path, phases: Sequence[float]
) -> tuple[list[Heal], float, float]:
    """Kill and restart island 1 once for each of the ``phases``.

    Returns the heals and two baselines from the two undisturbed windows that follow: the ratio of the donor's longest to
    median gap, and the CPU utilization.
    """
    heals = []
    transport = {"transport.kind": kind} | ({"transport.streams": 1} if kind == "gloo" else {})
    with local_run(folder, write_config(folder, corpus), *as_arguments(transport), *SETTINGS) as run:
        run.until(lambda: len(run.common_digests()) >= 2, 240)
        for number, phase in enumerate(phases, 1):
            for victim in run.trainers(1):
                victim.kill()
            trainer = hold(run, number + 1)
            wait_for_phase(run, phase)
            trainer.resume()
            while len(starts := run.incarnations(1)) <= number or not contributions(starts[-1]):
                assert run.process.poll() is None, run.output
                time.sleep(1)  # polling takes CPU time from the islands
            heals.append(heal_of(starts[-1], run.events(0, "inner")))
            print(f"{kind}: {heals[-1]}", flush=True)
        begin = run.step(0)
        psutil.cpu_percent()
        run.until_step(begin + 2 * SYNC_EVERY)
        busy = psutil.cpu_percent() / 100
        longest, median = pause_of([e["t"] for e in run.events(0, "inner") if e["step"] > begin])
        run.process.kill()
        run.process.wait()
        time.sleep(3)
    return heals, longest / median, busy


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--transports", nargs="+", default=["gloo", "hub"])
    parser.add_argument(
        "--phases", nargs="+", type=float, default=[0.5, 3, 6, 9],
        help="steps into the donor's window at which startup resumes, 0.4 s before the start event",
    )  # fmt: skip
    arguments = parser.parse_args(argv)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.rejoin_time', *argv])}")
    print(f"machine: {machine()}")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    with tempfile.TemporaryDirectory() as folder:
        corpus = Path(folder) / "corpus"
        prepare(["bundled:kjv"], "bundled:bpe2048", 64, corpus)
        for kind in arguments.transports:
            place = Path(folder) / kind
            place.mkdir()
            heals, usual, busy = measure(kind, place, corpus, arguments.phases)
            merged, ratio = (
                max(heal.merged for heal in heals),
                max(heal.longest / heal.median for heal in heals),
            )
            print(
                f"{kind}, the worst: merged after {merged:.1f} s; "
                f"longest pause of the other {ratio:.2f} of the median, "
                f"{usual:.2f} in windows in which nobody comes; processors busy for {busy:.0%}",
                flush=True,
            )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
