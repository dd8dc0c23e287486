"""Compare the predictions of `plan` with the published runs of ``slow_link_goodput`` and ``sync_phases``."""

import json
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from harness.measured_settings import LOCAL_RUN
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.workflows.plan.links import Link, traffic
from torchtitan_diloco.workflows.plan.phases import SyncWork
from torchtitan_diloco.workflows.plan.scenario import Scenario, build_scenario
from torchtitan_diloco.workflows.plan.timing import predict

FOLDER = Path(__file__).parent


def scenario(run: dict[str, Any], settings: dict[str, Any], step_s: float) -> Scenario:
    measured = LOCAL_RUN | {"slurm.ranks": 1} | settings
    link = Link(run["rate_mbit"] * 1e6 / 8, run["delay_ms"] / 1000)
    return build_scenario(load_config(FOLDER / "debugmodel.toml", measured).config, [link], step_s=[step_s])


def cases() -> Iterator[tuple[dict[str, Any], Scenario]]:
    """Yield each measured run with its description for the planner."""
    for run in json.loads((FOLDER / "results/wan.json").read_text())["runs"]:
        if not run["arm"].startswith("torchft"):
            yield run, scenario(run, run["settings"], run["pace_s"])


def sync_paths() -> Iterator[tuple[dict[str, Any], float]]:
    """Yield each run of ``sync_phases`` with the predicted time of its path, in ns per parameter of a fragment."""
    for file in sorted(FOLDER.glob("results/sync_phases*.json")):
        for run in json.loads(file.read_text())["runs"]:
            yield run, 1e9 * _path_s(run) * run["fragments"] / run["parameters"]


def _path_s(run: dict[str, Any]) -> float:
    """Predict a sync of an island on the CPU, whose link and hub are no limit."""
    settings = {
        "slurm.ranks": run["ranks"],
        "island.gateways": run["gateways"],
        "transport.kind": "gloo" if run["transport"] == "lighthouse" else run["transport"],
        "semi_sync.num_islands": run["islands"],
        "semi_sync.fragments": run["fragments"],
        "semi_sync.codec.wire": run["codec"],
    }
    described = scenario({"rate_mbit": math.inf, "delay_ms": 0.0}, settings, step_s=1.0)
    job = described.islands[0].job
    on_cpu = replace(job.profile, site=replace(job.site, accelerator="none"))
    work = SyncWork.of(replace(job, profile=on_cpu), run["parameters"])
    moved = traffic(job.config)
    in_turn = moved.sent + moved.received * work.transport.uses_hub
    return sum(work.phase_s().values()) + work.values * in_turn / work.wire_rate()


def main() -> None:
    print("| Arm | Islands | Mbit/s | Measured | Predicted | Relative error |\n|---|---|---|---|---|---|")
    for run, described in cases():
        measured, predicted = run["utilization"], predict(described).utilization
        print(
            f"| {run['arm']} | {len(described.islands)} | {run['rate_mbit']:.3g} | {measured:.1%} | {predicted:.1%} | "
            f"{predicted / measured - 1:+.1%} |"
        )
    print(
        "\n| Transport | Parameters | Gateways | Measured path | Predicted | Relative error |\n|---|---|---|---|---|---|"
    )
    for run, path in sync_paths():
        print(
            f"| {run['transport']} | {run['parameters'] / 1e6:.0f}M | {run['gateways']} | {run['path']:.2f} | {path:.2f} | "
            f"{path / run['path'] - 1:+.1%} |"
        )


if __name__ == "__main__":
    main()
