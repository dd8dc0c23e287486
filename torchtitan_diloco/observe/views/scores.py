"""The tables and charts of the scores that ``milestones.command`` has given to a run's milestones."""

from collections.abc import Iterator, Sequence

from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.page import Json, Mark, axis, chart, line_trace, stage_marks
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, short_count

MOST_CHARTS = 12
"""The tables have the further scores."""
LATEST_MILESTONES = 3


def score(value: float) -> str:
    return f"{value:.4f}" if not value or 0.001 <= abs(value) < 1000 else f"{value:.4g}"


COLUMNS = (
    Column("run", "run"),
    Column("score", "score"),
    Column("step", "step", count),
    Column("tokens", "merged tokens", count),
    Column("value", "value", score),
    Column("model", "model"),
)


def score_table(status: Row) -> Table:
    """Return a row for each score, with a column for each of the latest milestones."""
    latest = status["scores"][-LATEST_MILESTONES:]
    columns = [Column("score", "score")]
    for one in latest:
        title = f"step {one['step']:,}" if one["tokens"] is None else f"{short_count(one['tokens'])} tokens"
        if averaged := one.get("averaged_steps"):
            title += f" (mean of {len(averaged)})"
        columns.append(Column(str(one["step"]), title, score))
    names = dict.fromkeys(name for one in reversed(latest) for name in one["scores"])
    rows = [{"score": name} | {str(one["step"]): one["scores"].get(name) for one in latest} for name in names]
    return Table("Scores", columns, rows)


def score_rows(runs: Sequence[Run]) -> list[Row]:
    """Return a row of `COLUMNS` for each score of each milestone."""
    return [
        {
            "run": run.name,
            "score": name,
            "step": one.step,
            "tokens": one.tokens,
            "value": value,
            "model": one.model,
        }
        for run in runs
        for one in run.scores
        for name, value in one.scores.items()
    ]


def latest_score_table(runs: Sequence[Run]) -> Table:
    latest = {(row["run"], row["score"]): row for row in score_rows(runs)}
    return Table("Latest scores", COLUMNS, list(latest.values()))


def score_charts(runs: Sequence[Run]) -> Iterator[Json]:
    """Yield a chart for each score, with a curve for each run. It is against the step if a method counts no tokens."""
    scored = [one for run in runs for one in reversed(run.scores)]
    has_tokens = all(one.tokens is not None for one in scored)

    def marks(run: Run, name: str) -> Iterator[Mark]:
        for one in run.scores:
            if (value := one.scores.get(name)) is not None:
                text = "<br>".join(filter(None, [f"step {one.step:,}", one.model, score(value)]))
                yield one.tokens if has_tokens else one.step, value, text

    names = list(dict.fromkeys(name for one in scored for name in one.scores))
    stages = [
        mark
        for index, run in enumerate(runs)
        if has_tokens
        for mark in stage_marks(_thresholds(run), index, "stage {} due")
    ]
    for name in names[:MOST_CHARTS]:
        lines = [line_trace(run.name, index, marks(run, name)) for index, run in enumerate(runs)]
        x = axis("merged tokens" if has_tokens else "step", rangemode="tozero")
        yield chart(f"Score: {name}", lines, xaxis=x, yaxis=axis("score"), shapes=stages)


def _thresholds(run: Run) -> dict[int, int]:
    """Return the merged tokens at which each stage that has begun was due, by number."""
    return {stage.number: stage.at_tokens for one in run.summaries().values() for stage in one.begun_stages}
