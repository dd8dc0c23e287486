"""How soon an island that was killed contributes again, and whether the island it heals from notices.

    python benchmarks/heal.py                 # gloo and hub, 7 minutes

Two islands of the debug model with 12.5 million parameters, so that anchor and momentum are 100 MB; inner steps of 1 s (of
which they compute for a third, as all share two cores), H = 10, overlap 3. Island 1's trainer is killed and started again by
`run`, four times, and held each time until the other island has come to another place in its window; the last time it is just
too late for the slot at the end. Measured: seconds from the `start` event to the merge of the first slot in which its delta
counts, against one window + 2 s; and the pauses between the other island's inner steps meanwhile, longest over median. The
worst of the four counts. Where the processors have something to do for more than 60 % of the time, both measure the wait for
one; then a miss is said to be unresolved.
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
from paired import machine

REPO = Path(__file__).parents[1]
sys.path.insert(0, str(REPO))

from benchmarks.harness.real_run import LocalRun, local_run, write_config  # noqa: E402
from torchtitan_diloco.data.prepare import prepare  # noqa: E402

PACE_S, SYNC_EVERY, SLACK_S = 1.0, 10, 2.0
BUILT = "Applied FSDP to the model"
"""TorchTitan says so some tenths of a second before the `start` event."""
BUSY = 0.6
"""Of the processors' time; with more to do, inner steps wait for one."""
SETTINGS = (
    *("--training.steps", "100000", "--debug.pace_step_seconds", str(PACE_S), "--metrics.log_freq", "1"),
    *("--semi_sync.sync_every", str(SYNC_EVERY), "--semi_sync.overlap", "3", "--model.vocab_size", "21200"),
    *("--training.local_batch_size", "1", "--checkpoint.enable=false"),
)


@dataclass(frozen=True)
class Heal:
    """phase: inner steps of the window that the other had made at the `start` event.

    joined, merged, applied: seconds from the `start` event to `join`, to the first merge in which the island's delta
    counts, and to its `round` event, which follows `overlap` steps later. longest, median: pause between the donor's inner
    steps from the start until that merge.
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
    """The slots in which the delta of this start of island 1 counted."""
    return [e for e in events if e["event"] == "round" and e["committed"] and 1 in e["participants"]]


def pause_of(times: Sequence[float]) -> tuple[float, float]:
    """The longest time between two inner steps, and the median."""
    pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
    return max(pauses), statistics.median(pauses)


def heal_of(back: list[dict[str, Any]], donor: list[dict[str, Any]]) -> Heal:
    """back: events of the start that came back. donor: `inner` events of the other."""
    slot, began = contributions(back)[0], back[0]["t"]
    # After its first step it may go on from a later one.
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
    """Island 1 comes back, for the ``starts``-th time: its trainer, stopped shortly before its `start` event."""
    logs = run.island(1) / "logs"
    newest = lambda: max(logs.glob("*.log"), key=lambda log: log.stat().st_mtime)
    run.until(lambda: len([*logs.glob("*.log")]) == starts and BUILT in newest().read_text(errors="replace"))
    (trainer,) = run.trainers(1)
    trainer.suspend()
    return trainer


def wait_for_phase(run: LocalRun, steps: float) -> None:
    """Until the other island is so many steps into a window."""
    while True:
        last = run.events(0, "inner")[-1]
        if (wait := (steps - last["step"]) % SYNC_EVERY * PACE_S + last["t"] - time.time()) > 0:
            time.sleep(wait)
            return
        time.sleep(PACE_S)


def measure(
    kind: str, folder: Path, corpus: Path, phases: Sequence[float]
) -> tuple[list[Heal], float, float]:
    """Island 1 is killed, and comes back, once for each of the ``phases``.

    Returns the heals; then, of the two windows after the last, in which nobody comes, the other's longest pause over the
    median, and how much of the processors' time was used.
    """
    heals = []
    with local_run(folder, write_config(folder, corpus), "--transport.kind", kind, *SETTINGS) as run:
        run.until(lambda: len(run.common_digests()) >= 2, 240)
        for number, phase in enumerate(phases, 1):
            for victim in run.trainers(1):
                victim.kill()
            trainer = hold(run, number + 1)
            wait_for_phase(run, phase)
            trainer.resume()
            while len(starts := run.incarnations(1)) <= number or not contributions(starts[-1]):
                assert run.process.poll() is None, run.output
                time.sleep(1)  # to look costs the time of a processor that they share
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


def verdict(holds: bool, busy: float) -> str:
    if holds:
        return "met"
    return "not resolved: the machine is too busy" if busy > BUSY else "MISSED"


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--transports", nargs="+", default=["gloo", "hub"])
    parser.add_argument(
        "--phases", nargs="+", type=float, default=[0.5, 3, 6, 9],
        help="steps into the other's window at which the island goes on with its start, 0.4 s before the event",
    )  # fmt: skip
    arguments = parser.parse_args(argv)
    print(f"command: {shlex.join(['python', 'benchmarks/heal.py', *argv])}")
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
            limit = SYNC_EVERY * PACE_S + SLACK_S
            print(
                f"{kind}, the worst: merged after {merged:.1f} s (at most {limit:g}: {verdict(merged <= limit, busy)}); "
                f"longest pause of the other {ratio:.2f} of the median (at most 1.5: {verdict(ratio <= 1.5, busy)}), "
                f"{usual:.2f} in windows in which nobody comes; processors busy for {busy:.0%}",
                flush=True,
            )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
