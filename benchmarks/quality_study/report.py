"""Print the study's results as Markdown tables, and optionally plot them (needs matplotlib)."""

import argparse
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.quality_study.arms import METHODS, SWEEP_INTERVALS, SWEEP_ISLANDS, SWEEP_OUTER

RESULTS = Path(__file__).with_name("results.json")
UNRANKED = {"rda": "undertuned", "ties": "undertuned", "decoupled": "fewer tokens"}
"""Why an arm is not compared with the mean. The undertuned searches missed low rates with high momentum."""

Results = dict[str, dict[str, Any]]
"""Rows of the results file, by arm name."""


def baseline(name: str) -> str:
    return f"{'mixed' if name.startswith('mixed') else 'same'}/1/data-parallel"


def gaps(results: Results, name: str) -> list[float]:
    """Return each seed's loss in percent above the mean data-parallel loss."""
    base = fmean(results[baseline(name)]["losses"])
    return [100 * (loss / base - 1) for loss in results[name]["losses"]]


def order(losses: Sequence[float], others: Sequence[float]) -> str:
    """Rank two arms only if the ranges of their seeds do not overlap."""
    if min(len(losses), len(others)) > 1:
        if max(losses) < min(others):
            return "better"
        if min(losses) > max(others):
            return "worse"
    return "unresolved"


def markdown(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (header, ["---"] * len(header), *rows))


def tuned_arms(results: Results, data: str) -> list[tuple[str, int, str]]:
    """Return the name, island count and method of the measured arms, in the order of ``METHODS``."""
    counts = sorted({row["settings"]["num_islands"] for row in results.values()})
    return [
        (name, m, method) for m in counts for method in METHODS if (name := f"{data}/{m}/{method}") in results
    ]


def method_table(results: Results, data: str) -> str:
    rows = []
    for name, islands, method in tuned_arms(results, data):
        losses, mean = results[name]["losses"], results.get(f"{data}/{islands}/mean")
        loss = f"{fmean(losses):.3f} ({min(losses):.3f}–{max(losses):.3f})"
        gap = "" if name == baseline(name) else f"{fmean(gaps(results, name)):+.1f}%"
        rank = order(losses, mean["losses"]) if mean and method != "mean" else ""
        if rank and (method in UNRANKED or (method == "gossip" and data != "restart")):
            rank = "not ranked"
        tuned = [results[name]["settings"].get(key, "") for key in ("outer.lr", "outer.momentum", "inner_lr")]
        rows.append([islands, method, loss, gap, rank, *tuned])
    return markdown(
        ["Islands", "Arm", "Loss (range)", "Gap", "Against mean", "Outer lr", "Momentum", "Inner lr"], rows
    )


def sweep_table(results: Results) -> str:
    def cell(name: str) -> str:
        values = gaps(results, name) if name in results else []
        return f"{fmean(values):+.1f}% ({min(values):.1f}–{max(values):.1f})" if values else ""

    header = ["Islands", "H", *(f"lr {lr:g}, momentum {momentum:g}" for lr, momentum in SWEEP_OUTER)]
    rows = [
        [m, h, *(cell(f"sweep/{m}/{h}/{momentum}") for _, momentum in SWEEP_OUTER)]
        for m in SWEEP_ISLANDS
        for h in SWEEP_INTERVALS
    ]
    return markdown(header, rows)


def ablation_table(results: Results) -> str:
    """Tabulate the results of ``gossip_ablation``. Gaps compare runs with the same seed."""
    rows = []
    for name, row in results.items():
        seeds = [100 * (a / b - 1) for a, b in zip(row["losses"], row["diloco_losses"], strict=True)]
        gap = f"{fmean(seeds):+.1f}% ({min(seeds):+.1f} to {max(seeds):+.1f})"
        rows.append([name, f"{fmean(row['losses']):.3f}", f"{fmean(row['diloco_losses']):.3f}", gap])
    return markdown(["Variant", "Loss", "DiLoCo", "Against DiLoCo (range)"], rows)


def tables(results: Results) -> list[str]:
    return [*(method_table(results, data) for data in ("same", "mixed", "restart")), sweep_table(results)]


def plot(results: Results, path: Path) -> None:
    from matplotlib.figure import Figure

    def spread(names: Iterable[str]) -> tuple[list[float], list[list[float]]]:
        seeds = [gaps(results, name) for name in names]
        return [fmean(s) for s in seeds], [[abs(end(s) - fmean(s)) for s in seeds] for end in (min, max)]

    figure = Figure(figsize=(11, 6), layout="constrained")
    figure.suptitle("Held-out loss above data-parallel AdamW (mean and range of the seeds)")
    axes = figure.subplot_mosaic([["methods", str(m)] for m in SWEEP_ISLANDS])
    arms, left = tuned_arms(results, "same"), axes["methods"]
    methods = [method for method in METHODS if any(method == arm[2] for arm in arms)]
    for islands, style, shift in ((1, "kD", 0), (2, "C0o", -0.15), (8, "C1s", 0), (16, "C2^", 0.15)):
        rows = {name: methods.index(method) + shift for name, m, method in arms if m == islands}
        means, errors = spread(rows)
        label = f"{islands} islands" if islands > 1 else None
        left.errorbar(means, list(rows.values()), xerr=errors, fmt=style, ms=5, capsize=3, label=label)
    if again := {
        name: methods.index(method) + 0.3
        for name, _, method in tuned_arms(results, "restart")
        if method in methods
    }:
        means, errors = spread(again)
        label = "8 islands, second search"
        left.errorbar(
            means, list(again.values()), xerr=errors, fmt="C1s", mfc="w", ms=5, capsize=3, label=label
        )
    left.set_yticks(range(len(methods)), [f"{m}\n({UNRANKED[m]})" if m in UNRANKED else m for m in methods])
    left.set(title="Tuned arms", xlabel="Gap (%), lower is better")
    left.set_xlim(right=1.35 * left.get_xlim()[1])  # room for the legend
    left.invert_yaxis()
    for islands in SWEEP_ISLANDS:
        right = axes[str(islands)]
        for h, style in zip(SWEEP_INTERVALS, ("C3.-", "C4.--", "C7.:"), strict=True):
            columns = {
                n: i for i, (_, mu) in enumerate(SWEEP_OUTER) if (n := f"sweep/{islands}/{h}/{mu}") in results
            }
            right.errorbar(list(columns.values()), *spread(columns), fmt=style, capsize=3, label=f"H = {h}")
        right.set_xticks(range(len(SWEEP_OUTER)), [f"{mu:g} (lr {lr:g})" for lr, mu in SWEEP_OUTER])
        right.set(
            title=f"Mean of {islands} islands", xlabel="Outer momentum", ylabel="Gap (%)", ylim=(0, None)
        )
    for panel in axes.values():
        panel.grid(alpha=0.3)
        panel.legend(loc="lower right" if panel is left else "best")
    figure.savefig(path, dpi=100, metadata={"Software": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, default=RESULTS, help="default: the committed results")
    parser.add_argument("--plot", type=Path, help="PNG file to write")
    args = parser.parse_args()
    if not args.results.is_file():
        parser.error(f"--results {args.results} does not exist")
    results = json.loads(args.results.read_text())["arms"]
    if missing := sorted(set(map(baseline, results)) - set(results)):
        parser.error(f"a baseline is missing; run the study with --arms {' '.join(missing)}")
    print("\n\n".join(tables(results)))
    if args.plot:
        plot(results, args.plot)


if __name__ == "__main__":
    main()
