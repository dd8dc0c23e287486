"""Print the character model's results as Markdown tables."""

import argparse
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.quality_study import momentum, rules
from benchmarks.quality_study.comparison import read_results, require_fair
from benchmarks.quality_study.search import MOMENTUM, OUTER_LR
from torchtitan_diloco.errors import UserError

RESULTS = Path(__file__).parents[1] / "results"

Results = dict[str, dict[str, Any]]
"""Rows of a results file, by arm name."""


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


def outer_settings(settings: Mapping[str, Any]) -> str:
    return " / ".join(f"{settings[key]:.2f}" for key in (OUTER_LR, MOMENTUM) if key in settings)


def with_range(losses: Sequence[float]) -> str:
    return f"{fmean(losses):.3f} ({min(losses):.3f}–{max(losses):.3f})"


def change(losses: Sequence[float], others: Sequence[float]) -> str:
    return f"{100 * (fmean(losses) / fmean(others) - 1):+.1f}%"


def marked_change(losses: Sequence[float], others: Sequence[float]) -> str:
    """Return the change, in bold if the ranges of the seeds do not overlap."""
    return ("{}" if order(losses, others) == "unresolved" else "**{}**").format(change(losses, others))


def tuned_table(results: Results) -> str:
    """Summarize each arm's search."""
    rows = []
    for name, row in results.items():
        if finite := [trial for trial in row["trials"] if trial["loss"]]:
            best = min(finite, key=lambda trial: trial["loss"])
            point = ", ".join(
                f"{key} = {value}" for key, value in best.items() if key not in ("position", "loss")
            )
            rows.append(
                [name, len(row["trials"]), row["tokens"], best["loss"], point, ", ".join(row["edges"])]
            )
        else:
            rows.append([name, len(row["trials"]), "", "diverged", "", ""])
    return markdown(
        ["Arm", "Trials", "Merged tokens", "Tuning loss", "Best settings", "On the edge in"], rows
    )


def momentum_table(results: Results) -> str:
    """Compare outer settings with the advised ones. Bold marks a loss outside the range of their seeds."""
    require_fair(results)
    columns, rows = momentum.USUAL + momentum.LOW_RATES, []
    for case, tried in momentum.TRIED.items():
        advised, cells = results[case.arm(momentum.ADVISED).name]["losses"], dict.fromkeys(columns, "")
        for outer in tried:
            cells[outer] = marked_change(results[case.arm(outer).name]["losses"], advised)
        rows.append([*case, with_range(advised), *cells.values()])
    advised_name, *names = (f"{lr:g} / {decay:g}" for lr, decay in (momentum.ADVISED, *columns))
    return markdown(["Method", "Islands", "H", f"Loss at {advised_name}", *names], rows)


def rule_table(same: Results, mixed: Results) -> str:
    """Compare the merge rules with the mean, on shared text and on different text per island."""

    def cells(results: Results, name: str) -> list[str]:
        require_fair(results)
        losses, settings = results[name]["losses"], results[name]["settings"]
        against = marked_change(losses, results[rules.BASELINE]["losses"])
        return [with_range(losses), against * (name != rules.BASELINE), outer_settings(settings)]

    rest = ["Change", "Outer lr / momentum"]
    return markdown(
        ["Rule", "Shared text", *rest, "Different text", *rest],
        ([arm.name, *cells(same, arm.name), *cells(mixed, arm.name)] for arm in rules.ARMS),
    )


def tables(folder: Path = RESULTS) -> list[str]:
    """Raises UserError for a missing or unfair file, and KeyError for a missing arm."""

    def arms(name: str) -> Results:
        return dict(read_results(folder / f"{name}.json")["arms"])

    return [
        rule_table(arms("rules"), arms("rules_mixed")),
        momentum_table(arms("outer_momentum")),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, default=RESULTS, help="default: the committed results")
    folder = parser.parse_args().folder
    try:
        print("\n\n".join(tables(folder)))
    except UserError as error:
        parser.error(str(error))
    except KeyError as error:
        parser.error(f"{error} is missing from the results; run that experiment with all arms")


if __name__ == "__main__":
    main()
