"""The CPU time of ``api.Run.curve``, against a loop that decodes only the lines with the wanted kind of event.

    python -m benchmarks.curve_cost [--steps 100000] [--pairs 8]

The logs are generated, and in the page cache. "decoupled" has a slot with three events at every step and a loss at every
tenth. "losses" has a loss at every step and a slot at every hundredth, so there is little to skip. In both, the island
validates every 1,000 steps and restarts as often. The loop neither checks the events nor follows the restarts.

The two readers take turns in one process. A figure is the median of the pairs' ratios, with its 95% interval.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Literal

from benchmarks.paired import interval, machine, order_of_turns, require_counts
from harness.event_logs import EventLog, loss_at
from torchtitan_diloco import api

LOGS = {"decoupled": (1, 10), "losses": (100, 1)}
"""Name -> the steps between two slots, and between two logged losses."""
EVENTS: dict[Literal["training", "validation"], str] = {"training": "inner", "validation": "validation"}
JOB_STEPS = 1000

Reader = Callable[[], dict[int, float]]


def write_log(run: Path, steps: int, slot_every: int, log_every: int) -> Path:
    log = EventLog(islands=3, sync_every=slot_every).start().join()
    for step in range(1, steps + 1):
        log.step = step
        if step % slot_every == 0:
            log.slot(0.1).event("budget", tokens=1 << 42, merged=step << 21)
            log.event("account", counts={"steps": step, "trained": step << 21, "merged": step << 21})
        if step % log_every == 0:
            log.event("inner", 3.0, loss=loss_at(step), tokens=1 << 21, lr=2e-4, seconds=3.0)
        if step % JOB_STEPS == 0:
            log.event("validation", loss=loss_at(step)).event("drain").start().join(step).write(run)
    return log.write(run)


def plain_loop(log: Path, kind: str) -> dict[int, float]:
    word = f'"{kind}"'.encode()
    with log.open("rb") as file:
        events = (json.loads(line) for line in file if word in line)
        return {event["step"]: event["loss"] for event in events}


def compare(readers: tuple[Reader, Reader], pairs: int) -> str:
    assert readers[0]() == readers[1]()
    seconds: tuple[list[float], list[float]] = [], []
    for turn in order_of_turns(pairs):
        for side in turn:
            began = time.process_time()
            readers[side]()
            seconds[side].append(time.process_time() - began)
    ratios = [ours / plain for ours, plain in zip(*seconds, strict=True)]
    low, high = interval(ratios)
    ours_s, plain_s = map(median, seconds)
    return f"{ours_s:.3f} s against {plain_s:.3f} s, ratio {median(ratios):.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000)
    parser.add_argument("--pairs", type=int, default=8)
    arguments = parser.parse_args()
    require_counts(parser, arguments, "steps", "pairs")
    for name, intervals in LOGS.items():
        with tempfile.TemporaryDirectory() as folder:
            log = write_log(Path(folder), arguments.steps, *intervals)
            for curve, kind in EVENTS.items():
                readers = partial(api.Run(folder).curve, curve), partial(plain_loop, log, kind)
                figures = compare(readers, arguments.pairs)
                print(f"{name} ({log.stat().st_size / 1e6:.0f} MB), {curve}: {figures}")
    print(machine())


if __name__ == "__main__":
    main()
