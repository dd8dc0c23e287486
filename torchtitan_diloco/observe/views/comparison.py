"""Compare runs: the tables and charts of `report`."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from statistics import fmean

from torchtitan_diloco.observe.summary.model import Fault, Run
from torchtitan_diloco.observe.views.completion import node_table
from torchtitan_diloco.observe.views.curves import Point, Progress, hub_zero, spikes
from torchtitan_diloco.observe.views.dashboard import RunCharts
from torchtitan_diloco.observe.views.losses import lacks_final_validation
from torchtitan_diloco.observe.views.page import (
    Json,
    Mark,
    axis,
    chart,
    line_trace,
    page_content,
    stage_marks,
    stems,
    table_panel,
    table_panels,
    time_axis,
)
from torchtitan_diloco.observe.views.scores import latest_score_table, score_charts, score_rows
from torchtitan_diloco.observe.views.sources import source_table_of_runs, validations_of
from torchtitan_diloco.observe.views.states import faults_of, state_of
from torchtitan_diloco.observe.views.status import run_status, warnings_of
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, loss, percent, to_csv
from torchtitan_diloco.observe.views.tokens import accounts_of, run_account, token_fields
from torchtitan_diloco.util.units import duration, size

DECISION = (
    Column("run", "run"),
    Column("method", "method"),
    Column("islands", "islands", count),
    Column("held_out_loss", "held-out loss", loss),
    Column("training_loss", "training loss", loss),
    Column("tokens", "tokens", count),
    Column("tokens_merged", "merged", count),
    Column("tokens_lost", "lost", count),
    Column("wall_s", "wall time", duration),
    Column("time_to_loss_s", "time to target", duration),
    Column("bytes_sent", "sent", size),
    Column("bytes_received", "received", size),
    Column("stall_share", "stall", percent),
    Column("faults", "faults or stops", count),
    Column("recovery_s", "recovery per fault", duration),
)
FAULTS = (
    Column("run", "run"),
    Column("island", "island", count),
    Column("wall_s", "at", duration),
    Column("step", "step", count),
    Column("kind", "kind"),
    Column("recovery_s", "recovery", duration),
    Column("reason", "reason"),
)
SOURCE_CURVES = tuple(Column(key, key) for key in ("run", "source", "step", "wall_s", "tokens", "loss"))


class Comparison:
    """``target`` is a held-out loss if all runs have one, else a training loss. The default is the lowest that all reach."""

    def __init__(self, runs: Sequence[Run], target: float | None = None) -> None:
        self._runs = [Progress(run) for run in runs]
        trained = [one for one in self._runs if one.curves["training"]]
        self._metric = "held-out" if all(one.curves["held-out"] for one in trained) else "training"
        losses = ([p.loss for p in one.curves[self._metric] if p.loss is not None] for one in self._runs)
        self._target = max(map(min, filter(None, losses)), default=None) if target is None else target

    def decision(self) -> Table:
        caption = "" if self._target is None else f"Target: {self._metric} loss {loss(self._target)}."
        return Table("Summary", DECISION, [self._row(one) for one in self._runs], caption)

    def sources(self, most: int | None = None) -> Table:
        return source_table_of_runs([one.run for one in self._runs], most)

    def scores(self) -> Table:
        return latest_score_table([one.run for one in self._runs])

    def node_hours(self) -> Table:
        rows = [{"run": one.run.name, **row} for one in self._runs for row in run_status(one.run)["islands"]]
        return node_table(rows, first=DECISION[:1])

    def faults(self) -> Table:
        caption = "Recovery ends at the island's next logged step, or when the hub is back. A dash means no recovery."
        rows = [row for row in self._interruptions() if not row["is_planned"]]
        return Table("Faults", FAULTS, rows, caption if rows else "None.")

    def stops(self) -> Table:
        caption = "Slurm's warning before the walltime and `slurm drain` both arrive as SIGUSR1."
        return Table("Stops", FAULTS, [row for row in self._interruptions() if row["is_planned"]], caption)

    def _interruptions(self) -> list[Row]:
        rows: list[Row] = [
            {"run": one.run.name, "island": island, "wall_s": one.starts[island] + fault.t}
            | {key: getattr(fault, key) for key in ("step", "kind", "recovery_s", "reason", "is_planned")}
            for one in self._runs
            for island in one.summaries
            for fault in faults_of(one.run, island)
            if not _is_final_stop(fault)
        ]
        return rows + [row for one in self._runs for row in _hub_crashes(one)]

    def warnings(self) -> Iterator[str]:
        for one in self._runs:
            found = warnings_of(one.run)
            if not any(state_of(report) == "done" for report in one.run.islands.values()):
                found.append("the run has not finished")
            if any(point.loss is None for point in one.curves["held-out"][-1:]):
                found.append("the final held-out loss is not finite")
            yield from (f"{one.run.name}: {warning}" for warning in found)
        yield from self._different_samples()
        mixtures = {
            frozenset(s.held_out_shares() for s in one.summaries.values()) - {()} for one in self._runs
        }
        if len(mixtures - {frozenset()}) > 1:
            yield (
                "the runs weigh their sources differently, so their held-out losses are not comparable; compare the "
                "losses by source, or validate on one corpus in validation.dataset_path"
            )

    def _different_samples(self) -> Iterator[str]:
        runs: dict[tuple[int, int], list[str]] = {}
        for one in self._runs:
            for sample in sorted({s.validated_on for s in one.summaries.values() if s.validated_on}):
                runs.setdefault(sample, []).append(one.run.name)
        if len(runs) > 1 and len({name for names in runs.values() for name in names}) > 1:
            listed = "; ".join(
                f"{', '.join(names)}: {tokens:,} tokens" for (tokens, _), names in runs.items()
            )
            yield (
                f"held-out losses were computed on different samples ({listed}); give the runs the same data "
                "and validation.sequences, or compare them with `torchtitan-diloco eval --data`"
            )

    def page(self, more: Sequence[Table] = ()) -> Json:
        by_run = [(one.run.name, RunCharts(one.run)) for one in self._runs]
        timelines = [charts.timeline(f"Timeline: {name}") for name, charts in by_run]
        panels = [
            table_panel(self.decision()),
            *table_panels(*more, self.sources(), self.node_hours()),
            *self._charts("held-out"),
            *self._charts("training"),
            *(
                panel
                for name, charts in by_run
                for panel in charts.sources(f"Held-out curves of the sources: {name}")
            ),
            *score_charts([one.run for one in self._runs]),
            *table_panels(self.scores()),
            *timelines,
            table_panel(self.faults()),
            *table_panels(self.stops()),
        ]
        names = ", ".join(one.run.name for one in self._runs)
        return page_content("Run report", names, list(self.warnings()), panels)

    def csv_files(self) -> dict[str, str]:
        """Return the CSV documents, by the suffix of their file names."""
        decision = self.decision().rows
        optional = {
            "-sources": self.sources(),
            "-source-curves": Table(
                "", SOURCE_CURVES, [row for one in self._runs for row in _source_curves(one)]
            ),
            "-node-hours": self.node_hours(),
            "-scores": self.scores()._replace(rows=score_rows([one.run for one in self._runs])),
        }
        curves = [
            {"run": one.run.name, "metric": metric} | point._asdict()
            for one in self._runs
            for metric, points in one.curves.items()
            for point in points
        ]
        return {
            "": to_csv(list(decision[0]), decision),
            "-curves": to_csv(["run", "metric", *Point._fields], curves),
            "-faults": to_csv([column.key for column in FAULTS], self._interruptions()),
        } | {
            suffix: to_csv([column.key for column in table.columns], table.rows)
            for suffix, table in optional.items()
            if table.rows
        }

    def _row(self, one: Progress) -> Row:
        summaries, target = one.summaries.values(), self._target
        held_out = [] if lacks_final_validation(one.run) else one.curves["held-out"]
        reached = (
            p
            for p in one.curves[self._metric]
            if p.loss is not None and target is not None and p.loss <= target
        )
        crashes = [row["recovery_s"] for row in _hub_crashes(one)]
        tokens = token_fields(run_account(one.run, accounts_of(one.run)))
        return {
            "run": one.run.name,
            "method": one.run.method,
            "islands": len(one.run.islands),
            "held_out_loss": held_out[-1].loss if held_out else None,
            "training_loss": one.latest_training_loss(),
            "tokens": sum(summary.totals.tokens for summary in summaries),
            "wall_s": one.wall_s,
            "target_metric": self._metric,
            "target_loss": target,
            "time_to_loss_s": next((point.wall_s for point in reached), None),
            "bytes_sent": sum(summary.totals.bytes_sent for summary in summaries),
            "bytes_received": sum(summary.totals.bytes_received for summary in summaries),
            "stall_share": _mean([summary.stall_share() for summary in summaries]),
            "faults": sum(_fault_count(one.run, island) for island in one.summaries) + len(crashes),
            "recovery_s": _mean(
                [fault.recovery_s for summary in summaries for fault in summary.faults] + crashes
            ),
            **{key: tokens[key] for key in ("tokens_trained", "tokens_merged", "tokens_lost")},
        }

    def _charts(self, metric: str) -> Iterator[Json]:
        if not any(one.curves[metric] for one in self._runs):
            return
        unit, by_time = time_axis("time since start", max(one.wall_s for one in self._runs))
        sent = [points[-1].bytes_sent for one in self._runs if (points := one.curves[metric])]
        scale = {"type": "log", "dtick": 1} if 0 < 20 * min(sent) < max(sent) else {}
        for name, key, divisor, x in (
            ("tokens", "tokens", 1, axis("tokens of all islands")),
            ("wall time", "wall_s", unit, by_time["xaxis"]),
            ("bytes", "bytes_sent", 1, axis("sent by all islands", tickformat="~s", ticksuffix="B", **scale)),
        ):
            lines = []
            stages = []
            for index, one in enumerate(self._runs):
                xs = [getattr(point, key) / divisor for point in one.curves[metric]]
                lines.append(
                    line_trace(one.run.name, index, _loss_by(xs, one.curves[metric], one.texts[metric]))
                )
                if metric == "training":
                    lines.append(_spikes(one, index, xs))
                places = {number: getattr(point, key) / divisor for number, point in one.stages().items()}
                stages += stage_marks(places, index)
            title = f"{metric.capitalize()} loss by {name}"
            yield chart(title, lines, xaxis=x, yaxis=axis("loss"), shapes=stages, height=300)


def _loss_by(xs: Sequence[float], points: Sequence[Point], texts: Sequence[str]) -> Iterator[Mark]:
    """Average the losses with the same x, such as all those between two exchanges."""
    for x, group in groupby(range(len(xs)), xs.__getitem__):
        first, *others = group
        mean = _mean([points[index].loss for index in (first, *others)])
        is_averaged = others and mean is not None
        yield x, mean, f"mean loss {loss(mean)} of {1 + len(others)} points" if is_averaged else texts[first]


def _source_curves(one: Progress) -> Iterator[Row]:
    validations = validations_of(one.run, one.starts)
    for validation, point in zip(validations, one.at([each.t for each in validations]), strict=True):
        place = {"run": one.run.name, "step": validation.step, "wall_s": point.wall_s, "tokens": point.tokens}
        yield from (place | {"source": name, "loss": value} for name, value in validation.losses.items())


def _spikes(one: Progress, index: int, xs: Sequence[float]) -> Json:
    first_loss = max((summary.first_loss or 0.0 for summary in one.summaries.values()), default=0.0)
    high = spikes(one.spans, first_loss)
    tops: list[Mark] = [(xs[i], one.spans[i].peak.loss, one.texts["training"][i]) for i in high]
    return stems(one.run.name, index, tops, [one.spans[i].mean for i in high])


def _hub_crashes(one: Progress) -> list[Row]:
    """Return rows for `FAULTS`."""
    zero = hub_zero(one.run, one.starts)
    row = {
        "run": one.run.name,
        "island": None,
        "step": None,
        "kind": "hub crash",
        "reason": "",
        "is_planned": False,
    }
    return [
        row | {"wall_s": max(0.0, crash.at - zero), "recovery_s": crash.seconds}
        for crash in (one.run.hub.crashes if one.run.hub and one.summaries else ())
    ]


def _fault_count(run: Run, island: int) -> int:
    summary = run.islands[island].summary
    forgotten = summary.fault_count - len(summary.faults)
    return forgotten + sum(not _is_final_stop(fault) for fault in faults_of(run, island))


def _is_final_stop(fault: Fault) -> bool:
    return fault.kind == "stopped" and fault.recovery_s is None


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None
