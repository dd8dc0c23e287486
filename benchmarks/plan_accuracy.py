"""Compare the planner's utilization with every fault-free measurement on the emulated link in benchmarks/results/."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.planning.link import Link
from torchtitan_diloco.planning.scenario import Scenario, build_scenario
from torchtitan_diloco.planning.timing import predict

FOLDER = Path(__file__).parent
GOSSIP_ARMS: dict[str, dict[str, Any]] = {
    "GlobalM1": {"mix2": "none"},
    "GlobalM1LocalM2": {},
    "GlobalM1LocalM2-subset": {"mix2_subset": "auto", "mix2_fraction": 3 / 7},
    "LocalM1M2": {"mix1": "pair"},
}


def scenario(run: dict[str, Any], settings: dict[str, Any], step_s: float) -> Scenario:
    flags = ["--slurm.ranks=1", *(f"--{key}={value}" for key, value in settings.items())]
    link = Link(run["rate_mbit"] * 1e6 / 8, run["delay_ms"] / 1000)
    return build_scenario(load_config(FOLDER / "debugmodel.toml", flags).config, [link], step_s=[step_s])


def runs(pattern: str) -> list[dict[str, Any]]:
    files = sorted((FOLDER / "results").glob(pattern))
    return [run for file in files for run in json.loads(file.read_text())["runs"] if run["rate_mbit"]]


def cases() -> Iterator[tuple[dict[str, Any], Scenario]]:
    """Yield each measured run with its description for the planner."""
    for run in runs("wan.json"):
        if not run["arm"].startswith("torchft"):
            yield run, scenario(run, run["settings"], run["pace_s"])
    for run in runs("gossip_wan*.json"):
        if run["fail_every"]:
            continue
        settings = {"semi_sync.num_islands": run["islands"], "semi_sync.sync_every": 1}
        if run["arm"] in GOSSIP_ARMS:
            settings["semi_sync.method"] = "gossip"
            settings |= {f"semi_sync.gossip.{key}": value for key, value in GOSSIP_ARMS[run["arm"]].items()}
        yield (
            run,
            replace(scenario(run, settings, run["compute_s"]), parameters=int(run["megabytes"] * 1e6 / 4)),
        )


def main() -> None:
    print("| Arm | Islands | Mbit/s | Measured | Predicted | Relative error |\n|---|---|---|---|---|---|")
    for run, described in cases():
        measured, predicted = run["utilization"], predict(described).utilization
        print(
            f"| {run['arm']} | {len(described.islands)} | {run['rate_mbit']:.3g} | {measured:.1%} | {predicted:.1%} | "
            f"{predicted / measured - 1:+.1%} |"
        )


if __name__ == "__main__":
    main()
