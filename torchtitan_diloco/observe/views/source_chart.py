"""The chart with each source's held-out curve."""

from collections.abc import Callable, Iterator, Sequence

from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.curves import describe_held_out, start_times
from torchtitan_diloco.observe.views.page import Json, axis, chart, line_trace
from torchtitan_diloco.observe.views.sources import SHOWN_SOURCES, source_rows, validations_of


def source_charts(
    run: Run, title: str, tokens_at: Callable[[list[float]], Sequence[float]], stages: list[Json]
) -> Iterator[Json]:
    """Yield a chart with each source's curve, if the run has several. ``tokens_at`` converts the validations' times."""
    history = validations_of(run, start_times(run.summaries()))
    trained = [each for each in history if each.step > 1]
    shown = trained if len(trained) > 1 else history  # the untrained loss would flatten the scale
    if not shown:
        return
    points = list(zip(tokens_at([each.t for each in shown]), shown, strict=True))
    ranked = [row["source"] for row in source_rows(run)]
    lines = []
    for index, name in enumerate(dict.fromkeys([*ranked, *(name for each in shown for name in each.losses)])):
        values = [(x, each.step, each.losses.get(name)) for x, each in points]
        marks = [(x, value, describe_held_out(step, value)) for x, step, value in values]
        lines.append(line_trace(name, index, marks) | {"visible": index < SHOWN_SOURCES})
    x = axis("tokens of all islands", rangemode="tozero")
    panel = chart(title, lines, wide=True, xaxis=x, yaxis=axis("loss"), shapes=stages, height=300)
    if len(lines) > SHOWN_SOURCES:
        panel["caption"] = "The sources that got worse come first. Choose any other in the legend."
    yield panel
