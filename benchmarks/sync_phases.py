"""Add up the CPU time on the critical path of a sync, for an island with one, two and four gateways.

    python -m benchmarks.sync_phases --results FILE.json    # 200M parameters, with a Lighthouse and with a hub; 10 GB
    python -m benchmarks.sync_phases --millions 100 --paths spool

An island of eight ranks syncs over loopback with the real transports: int4, two fragments, and rebased results. With a
Lighthouse, it has a peer of one rank. A hub's result is the same size for any number of islands, so there it is alone.

Two cores cannot run the ranks at the same time, so the phases in the ``round`` events count the CPU time of their process
here, with one thread of torch each. The path adds up each phase's slowest gateway, and all gateways for the hash. Waits for
a link and the hub's work are not in it. Neither is ``other``, the most that a gateway computes outside of the phases: calls,
control messages, and the heartbeats, which grow with the wall time. "All ranks" is the island's whole CPU time.

Rank 0 alone has the relay, and whatever its wire takes beyond the other gateways'. That counts per byte sent or received.
Other processes can only raise a time, so each is the least over the measured slots. All arms must end with one digest.
"""

import argparse
import json
import shlex
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import sync_ranks
from benchmarks.paired import machine, require_counts
from benchmarks.sync_ranks import KINDS, Arm, RankTimes
from torchtitan_diloco.semi_sync.gateways.build import gateway_ranks
from torchtitan_diloco.util.phases import PHASES, critical_path

OTHER = "other"
NS = 1e9


def summarize(arm: Arm, ranks: Sequence[RankTimes]) -> dict[str, Any]:
    """Return an arm's figures. Times are in ns per parameter of the fragment, unless their name says otherwise."""
    gateways = gateway_ranks(arm.gateways[0], [""] * len(ranks))
    first = ranks[0]
    assert len(first.rounds) == arm.slots and all(event["committed"] for event in first.rounds)
    samples = defaultdict(list)
    for slot in range(warm_up_slots(arm.fragments), arm.slots):
        event = first.rounds[slot]
        scale = NS / first.sizes[event["fragment"]]
        in_phases = np.array([event["phase_s"].get(phase, [0.0] * len(gateways)) for phase in PHASES])
        cpu_s = np.array([rank.cpu_s[slot] for rank in ranks])
        samples["phases"].append(scale * in_phases)
        samples[OTHER].append(scale * max(cpu_s[gateways] - in_phases.sum(axis=0)))
        samples["total"].append(scale * cpu_s.sum())
    least = {name: np.min(values, axis=0).round(3).tolist() for name, values in samples.items()}
    by_gateway = dict(zip(PHASES, least.pop("phases"), strict=True))
    path = critical_path(by_gateway)
    last = first.rounds[-1]
    row = {
        "transport": arm.path,
        "parameters": sum(first.sizes),
        "fragments": arm.fragments,
        "islands": arm.islands,
        "ranks": len(ranks),
        "gateways": len(gateways),
        "codec": arm.wire,
        "digest": last["digest"],
        "bytes_per_parameter": (last["bytes_sent"] + last["bytes_received"]) / first.sizes[last["fragment"]],
        **path,
        "path": sum(path.values()),
        **least,
    }
    if len(gateways) > 1:
        own_wire, *other_wires = by_gateway["wire"]
        alone = by_gateway["relay"][0] + own_wire - statistics.mean(other_wires)
        row["rank_0_per_byte"] = alone / row["bytes_per_parameter"]
    rounded = {name: round(value, 3) for name, value in row.items() if isinstance(value, float)}
    return row | rounded | {"by_gateway": by_gateway}


def warm_up_slots(fragments: int) -> int:
    """Return the slots that allocate buffers: each fragment's first, and one that holds two momenta."""
    return fragments + 1


def table_row(row: dict[str, Any], baseline: dict[str, Any]) -> str:
    def with_ratio(name: str) -> str:
        return f"{row[name]:.2f} ({row[name] / baseline[name]:.2f})"

    cells = [row["transport"], str(row["gateways"]), *(f"{row[phase]:.2f}" for phase in PHASES)]
    cells += [with_ratio("path"), f"{row[OTHER]:.2f}", with_ratio("total")]
    cells.append(f"{row['rank_0_per_byte']:.2f}" if "rank_0_per_byte" in row else "")
    return f"| {' | '.join(cells)} |"


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--millions", type=int, default=200, help="size of the model")
    parser.add_argument("--paths", nargs="+", choices=list(KINDS), default=["lighthouse", "hub"])
    parser.add_argument("--gateways", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--ranks", type=int, default=8, help="of the measured island")
    parser.add_argument("--fragments", type=int, default=2)
    parser.add_argument("--slots", type=int, default=3, help="measured slots")
    parser.add_argument("--results", type=Path, help="JSON file to write")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "millions", "ranks", "fragments", "slots")
    if not all(1 <= count <= arguments.ranks for count in arguments.gateways):
        parser.error("--gateways: each must be from 1 to --ranks")
    return arguments


def main(argv: Sequence[str]) -> None:
    arguments = parse(argv)
    setup = {"command": shlex.join(["python", "-m", "benchmarks.sync_phases", *argv]), "machine": machine()}
    print(f"machine: {setup['machine']}\nns per parameter, and in parentheses the ratio to the first arm\n")
    columns = ["Transport", "Gateways", *PHASES, "Path", OTHER, "All ranks", "Rank 0 alone, ns per byte"]
    print(f"| {' | '.join(columns)} |\n|{'---|' * len(columns)}", flush=True)
    runs: list[dict[str, Any]] = []
    for path in arguments.paths:
        first = len(runs)
        for gateways in arguments.gateways:
            arm = Arm(
                path=path,
                millions=arguments.millions,
                ranks=(arguments.ranks, int(path == "lighthouse")),
                gateways=(gateways, 1),
                fragments=arguments.fragments,
                slots=warm_up_slots(arguments.fragments) + arguments.slots,
                cpu_time=True,
            )
            runs.append(summarize(arm, sync_ranks.run(arm)[0]))
            assert runs[-1]["digest"] == runs[first]["digest"], "the number of gateways has changed the model"
            print(table_row(runs[-1], runs[first]), flush=True)
            if arguments.results:
                arguments.results.write_text(json.dumps(setup | {"runs": runs}, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
