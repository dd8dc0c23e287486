"""`report`'s decision table for a sweep: one row per point, with the range of its seeds."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.comparison import DECISION, Comparison
from torchtitan_diloco.observe.views.tables import Column, Row, Table, loss, to_csv
from torchtitan_diloco.workflows.run.sweep.grid import edges
from torchtitan_diloco.workflows.run.sweep.trials import Trial

TOKEN_TOLERANCE = 0.005
"""Relative difference up to which runs count as having merged equally many tokens."""

_FROM_REPORT = {column.key: column for column in DECISION}
_MEANS = ("held_out_loss", "tokens_merged", "bytes_sent", "wall_s")
COLUMNS = (
    Column("point", "point"),
    Column("seeds", "seeds"),
    _FROM_REPORT["held_out_loss"],
    Column("loss_min", "min", loss),
    Column("loss_max", "max", loss),
    Column("gap", "gap to best", "{:+.2%}".format),
    *(_FROM_REPORT[key] for key in _MEANS[1:]),
)


class Results:
    """Reads the runs of ``trials``. Only those that are done give figures. Raises UserError."""

    def __init__(self, trials: Sequence[Trial]) -> None:
        self._points = {trial.point.label: trial.point for trial in trials}
        outcomes = {trial.label: trial.outcome() for trial in trials}
        self._failures = [
            f"{label}: failed: {one.reason}" for label, one in outcomes.items() if one.state == "failed"
        ]
        runs = {t.label: read_folders(t.folder) for t in trials if outcomes[t.label].state == "done"}
        for label, run in runs.items():
            run.name = label
        self._comparison = Comparison(list(runs.values()))
        figures = {row["run"]: row for row in self._comparison.decision().rows}
        self.runs: list[Row] = [
            {"point": t.point.label, "arm": t.point.arm.name, "seed": t.seed}
            | {"state": outcomes[t.label].state, "folder": str(t.folder)}
            | {
                key: figures.get(t.label, {}).get(key)
                for key in _FROM_REPORT
                if key not in ("run", "time_to_loss_s")
            }
            for t in trials
        ]
        """One row per trial."""
        by_point = defaultdict(list)
        for row in self.runs:
            by_point[row["point"]].append(row)
        self._rows = [_summarize(label, rows) for label, rows in by_point.items()]
        # A mean over only the seeds that survived would favor unstable settings.
        self._ranked = sorted(
            (row for row in self._rows if row["complete"]), key=lambda row: row["held_out_loss"]
        )
        for row in self._ranked:
            row["gap"] = row["held_out_loss"] / self._ranked[0]["held_out_loss"] - 1

    def table(self) -> Table:
        return Table("Sweep", COLUMNS, self._rows, self._verdict())

    def warnings(self) -> Iterator[str]:
        yield from self._failures
        yield from self._comparison.warnings()
        yield from self._unequal_tokens()
        yield from self._best_on_edge()
        if resumed := ["{point}, seed {seed}".format_map(row) for row in self.runs if row["faults"]]:
            yield f"the wall time of these runs includes an interruption: {'; '.join(resumed)}"

    def csv_files(self) -> dict[str, str]:
        """Return the CSV documents by file name."""
        return {
            "points.csv": to_csv([column.key for column in COLUMNS], self._rows),
            "runs.csv": to_csv(list(self.runs[0]), self.runs),
        }

    def _verdict(self) -> str:
        if not self._ranked:
            return "No point has finished with all its seeds."
        best, *others = self._ranked
        text = f"Best: {best['point']}."
        if others and len(self.runs) == len(self._rows):
            return f"{text} One seed cannot tell a gap from noise; raise --seeds."
        if close := [row["point"] for row in others if row["loss_min"] <= best["loss_max"]]:
            return f"{text} Its range overlaps that of: {'; '.join(close)}."
        return f"{text} Its range is below that of every other ranked point." if others else text

    def _unequal_tokens(self) -> Iterator[str]:
        counted = sorted((r for r in self.runs if r["tokens_merged"]), key=lambda r: r["tokens_merged"])
        if counted and counted[-1]["tokens_merged"] > (1 + TOKEN_TOLERANCE) * counted[0]["tokens_merged"]:
            fewest, most = (
                "{tokens_merged:,} ({point}, seed {seed})".format_map(row)
                for row in (counted[0], counted[-1])
            )
            yield f"the runs merged different numbers of tokens, from {fewest} to {most}; more tokens lower the loss"

    def _best_on_edge(self) -> Iterator[str]:
        """Check every arm, since one that is tuned worse than the others loses unfairly."""
        best = {self._points[row["point"]].arm.name: self._points[row["point"]] for row in self._ranked[::-1]}
        for arm, point in best.items():
            for key, side in edges(point):
                yield (
                    f"the best point{f' of {arm}' if arm else ''} has the {side} {key} of the grid "
                    f"({point.values[key]}); add values beyond it and run the command again"
                )


def _summarize(label: str, runs: Sequence[Row]) -> dict[str, Any]:
    done = [run for run in runs if run["state"] == "done"]
    values = {key: [run[key] for run in done if run[key] is not None] for key in _MEANS}
    losses, states = values["held_out_loss"], Counter(run["state"] for run in runs)
    return {
        "point": label,
        "seeds": ", ".join(f"{number} {state}" for state, number in states.items()),
        "complete": len(losses) == len(runs),
        "loss_min": min(losses, default=None),
        "loss_max": max(losses, default=None),
        "gap": None,
        **{key: fmean(found) if found and len(found) == len(done) else None for key, found in values.items()},
    }
