"""Draw the README's comparison of methods from the committed benchmark results.

python -m benchmarks.readme_figure
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from matplotlib.axes import Axes
from matplotlib.figure import Figure

HERE = Path(__file__).parent
WAN_ARMS = {
    "sync": "Data parallel, fp32",
    "torchft": "Stock TorchFT DiLoCo, fp32",
    "plain": "DiLoCo, fp32",
    "gossip": "Gossip, fp4",
    "decoupled": "Decoupled DiLoCo, fp4",
    "streaming": "Streaming DiLoCo, fp4",
}
QUALITY_ARMS = {
    "same/8/alone": "No exchange",
    "same/8/gossip": "Gossip",
    "sweep/8/20/0.0": "Local SGD (untuned)",
    "same/8/decoupled": "Decoupled DiLoCo",
    "same/8/mean": "DiLoCo",
    "same/8/iso_c": "DiLoCo with Iso-C",
}
BASELINES = {WAN_ARMS["sync"], WAN_ARMS["torchft"], QUALITY_ARMS["same/8/alone"]}


def draw_bars(axes: Axes, title: str, caption: str, ratios: Mapping[str, Sequence[float]]) -> None:
    """Draw the mean of each arm, and the range of its repeats."""
    for row, (name, values) in enumerate(ratios.items()):
        axes.barh(name, fmean(values), 0.66, color="#a3adba" if name in BASELINES else "#2f6fde")
        axes.hlines(row, min(values), max(values), color="#1c2430")
        axes.text(max(values), row, f"  {fmean(values):.1%}", va="center")
    axes.set_title(title, loc="left", fontweight="bold", fontsize=10.5)
    axes.set_xlabel(caption, loc="left", color="#5b6b7f", fontsize=9)
    axes.set_xticks([])
    axes.margins(x=0.18)
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def main() -> None:
    wan = json.loads((HERE / "results/wan.json").read_text())
    study = json.loads((HERE / "quality_study/results.json").read_text())["arms"]
    rate = min(run["rate_mbit"] for run in wan["runs"] if run["rate_mbit"])
    runs = [run for run in wan["runs"] if run["rate_mbit"] == rate]
    reference = fmean(study["same/1/data-parallel"]["losses"])
    figure = Figure((11.5, 3.1), layout="constrained")
    left, right = figure.subplots(1, 2)
    draw_bars(
        left,
        "Time spent training",
        f"Higher is better. Steady state, {wan['islands']} islands,\n"
        f"{wan['parameters'] / 1e6:.0f}M parameters, emulated {rate:g} Mbit/s link.",
        {name: [run["utilization"] for run in runs if run["arm"] == arm] for arm, name in WAN_ARMS.items()},
    )
    draw_bars(
        right,
        "Held-out loss above data parallel",
        "Lower is better. 8 islands, 19k parameters.\nLines show the range of the seeds.",
        {name: [loss / reference - 1 for loss in study[arm]["losses"]] for arm, name in QUALITY_ARMS.items()},
    )
    figure.savefig(HERE.parent / "docs/methods.png", dpi=130)


if __name__ == "__main__":
    main()
