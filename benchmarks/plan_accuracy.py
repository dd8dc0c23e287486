"""Compare the utilization that `plan` predicts with the published runs of ``slow_link_goodput``."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.measured_settings import LOCAL_RUN
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.workflows.plan.links import Link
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
