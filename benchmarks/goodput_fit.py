"""Fit `plan goodput` to the two data-parallel rows of Table 1 of arXiv 2604.21428, and score it on the whole table."""

import itertools
import statistics
import time
from dataclasses import replace

from torchtitan_diloco.workflows.plan.failures import CHIPS, FailureModel, simulate, table

PAPER = {
    "dp": [72, 57, 38, 27, 18],
    "elastic": [88, 80, 69, 58, 40],
    "2": [94, 88, 80, 70, 54],
    "4": [96, 93, 89, 82, 73],
    "8": [98, 96, 94, 88, 80],
    "16": [99, 98, 96, 93, 86],
}
GRIDS = {
    "dp": {"restart_s": range(50, 101, 2)},
    "elastic": {"rescale_s": range(10, 31, 2), "rejoin_wait_s": (0, 20, 40, 80, 160, 320)},
}
DAYS = 7


def fit(model: FailureModel, row: str) -> FailureModel:
    """Return the grid point with the least squared error on one row."""

    def error(candidate: FailureModel) -> float:
        cells = (simulate(candidate, chips, 1, DAYS, elastic=row == "elastic") for chips in CHIPS)
        return sum((cell.goodput - paper) ** 2 for cell, paper in zip(cells, PAPER[row], strict=True))

    grid = GRIDS[row]
    points = (dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values()))
    return min((replace(model, **point) for point in points), key=error)


def main() -> None:
    model = fit(fit(FailureModel(), "dp"), "elastic")
    began = time.monotonic()
    rows = table(model, DAYS)
    print(f"{model}\nsimulated in {time.monotonic() - began:.1f} s; the paper's values are in parentheses")
    errors = {}
    for name, cells in rows.items():
        pairs = [(cell.goodput, paper) for cell, paper in zip(cells, PAPER[name], strict=True)]
        errors[name] = [abs(ours - paper) for ours, paper in pairs]
        print(f"| {name} |", *(f"{ours:.1f} ({paper}) |" for ours, paper in pairs))
    for label, names in (("all rows", PAPER), ("rows not fitted", PAPER.keys() - GRIDS.keys())):
        points = [error for name in names for error in errors[name]]
        print(f"{label}: mean error {statistics.mean(points):.2f}, largest {max(points):.2f} points")


if __name__ == "__main__":
    main()
