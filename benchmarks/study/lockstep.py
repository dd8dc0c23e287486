"""Compare a decoupled run's timing with the lockstep in which the search tuned its settings."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean

from harness.events import events
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.observe.tape import TAPE

MIN_PARTICIPATION, MAX_STALENESS = 0.9, 0.1
MAX_EXTRA_DELAY = 0.1
"""As a share of H."""


def measure_timing(folder: Path, config: SemiSyncConfig) -> dict[str, float]:
    """Return the means of a finished run.

    ``participation`` is the share of the islands in a merge. ``staleness`` is the number of merges that a merged delta had
    missed. ``delay`` is the number of steps from sending a delta to applying its result.
    """
    shares, staleness, delays = {}, [], []
    for island in range(config.num_islands):
        merges = {e["round"]: e for e in events(folder / f"island-{island}", "round") if e["committed"]}
        shares |= {slot: len(merge["participants"]) / config.num_islands for slot, merge in merges.items()}
        sent = {}
        for line in map(json.loads, (folder / f"island-{island}" / TAPE).read_bytes().splitlines()):
            if line["kind"] == "send":
                sent[line["fragment"]] = line
            elif line["kind"] == "apply" and island in line["participants"] and line["slot"] in merges:
                merge = merges[line["slot"]]
                if delta := sent.pop(merge["fragment"], None):
                    staleness.append(merge["version"] - 1 - delta["base"])
                    delays.append(line["step"] - delta["step"])
    figures = {"participation": list(shares.values()), "staleness": staleness, "delay": delays}
    return {name: round(fmean(values or [0]), 3) for name, values in figures.items()} | {
        "tuned_delay": max(config.overlap, 1)
    }


def deviations(timing: Mapping[str, float], sync_every: int) -> Iterator[str]:
    if timing["participation"] < MIN_PARTICIPATION:
        yield "participation"
    if timing["staleness"] > MAX_STALENESS:
        yield "staleness"
    if timing["delay"] > timing["tuned_delay"] + MAX_EXTRA_DELAY * sync_every:
        yield "delay"
