"""The dashboard's charts."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from textwrap import wrap

import numpy as np

from torchtitan_diloco.observe.summary.model import ACTIVE, CAUSES, Run, Sample, Series, Summary, Totals
from torchtitan_diloco.observe.views.alerts import alert_line
from torchtitan_diloco.observe.views.completion import node_table
from torchtitan_diloco.observe.views.curves import (
    describe_held_out,
    hub_zero,
    spans_of,
    spikes,
    stage_times,
    start_times,
)
from torchtitan_diloco.observe.views.page import (
    BREAK,
    Json,
    Mark,
    axis,
    chart,
    label,
    line_trace,
    page_content,
    stage_marks,
    stems,
    table_panel,
    table_panels,
    time_axis,
    trace_fields,
)
from torchtitan_diloco.observe.views.scores import score_charts, score_table
from torchtitan_diloco.observe.views.source_chart import source_charts
from torchtitan_diloco.observe.views.sources import source_table
from torchtitan_diloco.observe.views.states import faults_of, state_of
from torchtitan_diloco.observe.views.status import (
    headline,
    island_notes,
    remarks,
    run_notes,
    run_status,
    status_table,
    timeline_of,
    token_table,
)
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.util.units import duration

STATE_COLORS = {
    "training": "#4cb389", "waiting": "#f2b134", "healing": "#2f6fde", "down": "#d95454", "unmerged": "#8e2bb5",
    "stopped": "#8793a3",
}  # fmt: skip
CAUSE_COLORS = {
    "exchange": "#f2b134", "startup": "#c9a77c", "checkpoint": "#17a2b8", "heal": "#2f6fde",
    "crash": "#d95454", "stopped": "#8793a3", "unresponsive": "#c2409a", "repeated": "#7a5cd6",
    "unmerged": "#8e2bb5",
}  # fmt: skip
CONSENSUS = {"js": "JS distance", "cosine": "cosine of the deltas", "l2": "L2 distance"}
LEGEND = {"stopped": "queued or stopped"}
ROW_HEIGHT = 0.76

NAME_WIDTH = 18
"""Characters on each of the two lines of an island's name beside a chart."""

Points = Iterator[tuple[float, float | None, int]]
"""The time, value and step of each point."""


def dashboard(run: Run) -> Json:
    """Return the content of the page."""
    status, charts = run_status(run), RunCharts(run)
    islands = table_panel(status_table(status)) | {"notes": island_notes(status)}
    panels = [
        islands,
        charts.timeline(),
        *table_panels(token_table(status), node_table(status["islands"])),
        *charts.curves(),
        *charts.sources(),
        *table_panels(source_table(status)),
        *score_charts([run]),
        *table_panels(score_table(status)),
        charts.lost_time(),
    ]
    alerts = [alert_line(alert["kind"], alert["message"]) for alert in status["alerts"]]
    page = page_content(run.name, headline(status, with_progress=False), [*alerts, *remarks(status)], panels)
    return page | {
        "alerts": len(alerts),
        "notes": list(map(printable, run_notes(status))),
        "verdict": status["verdict"],
    }


class RunCharts:
    """Charts with a common time axis, which ends now, or at the last event if no island is running."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._summaries = run.summaries()
        self._starts = start_times(self._summaries)
        reports = {i: run.islands[i] for i in self._summaries}
        states = {i: state_of(report) for i, report in reports.items()}
        last = {i: self._starts[i] + summary.totals.t for i, summary in self._summaries.items()}
        end = max((last[i] + reports[i].quiet_s * (states[i] in ACTIVE) for i in last), default=0.0)
        self._lengths = {
            i: (last[i] if states[i] in (*ACTIVE, "done") else end) - self._starts[i] for i in last
        }
        self._timelines = {i: timeline_of(report, self._lengths[i]) for i, report in reports.items()}
        self._names = {i: one.name(i) for i, one in self._summaries.items()}
        self._end = end
        self._unit, self._time_axis = time_axis("time since start", end, rangemode="tozero")
        # Plotly would pad the axis by half the distance between two bars of a rare state.
        self._time_axis["xaxis"]["autorangeoptions"] = {"clipmin": 0, "clipmax": 1.02 * end / self._unit or 1}
        self._stages = stage_times(self._summaries, self._starts)
        self._counts = [
            np.array([(self._starts[i] + totals.t, totals.tokens) for totals in summary.curve()]).T
            for i, summary in self._summaries.items()
        ]

    def timeline(self, title: str = "Timeline") -> Json:
        """One row per island, divided vertically by the share of each state in each interval."""
        bars: dict[str, Json] = {
            state: {"x": [], "width": [], "base": [], "y": [], "hovertext": []} for state in STATE_COLORS
        }
        for row, (island, timeline) in enumerate(self._timelines.items()):
            for begin, seconds, lost in timeline.buckets(self._lengths[island]):
                base = row - ROW_HEIGHT / 2
                for state, share in _shares(lost, seconds).items():
                    bar = bars[state]
                    bar["x"].append(self._x(island, begin + seconds / 2))
                    bar["width"].append(seconds / self._unit)
                    bar["base"].append(base)
                    bar["y"].append(share * ROW_HEIGHT)
                    bar["hovertext"].append(f"island {island}: {LEGEND.get(state, state)} {share:.0%}")
                    base += share * ROW_HEIGHT
        traces = [_bars(state, STATE_COLORS[state], hoverinfo="text", **bar) for state, bar in bars.items()]
        traces += [self._crashes(), *self._hub_outages(), *self._rollbacks()]
        layout: Json = {"barmode": "overlay", "bargap": 0, "height": 60 + 32 * len(self._names)}
        return chart(title, traces, wide=True, yaxis=self._island_axis(), **layout, **self._time_axis)

    def _crashes(self) -> Json:
        """Mark each crash, since one that ends its job is followed only by queued time."""
        crashes: list[Mark] = [
            (self._x(island, fault.t), row, f"crash at step {fault.step:,}")
            for row, island in enumerate(self._summaries)
            for fault in faults_of(self._run, island)
            if fault.kind == "crash"
        ]
        marker = {
            "symbol": "x",
            "size": 10,
            "color": CAUSE_COLORS["crash"],
            "line": {"color": "white", "width": 1},
        }
        return _marks("crash", crashes, mode="markers", marker=marker)

    def _hub_outages(self) -> Iterator[Json]:
        """Draw a frame across all islands around each outage. Only the hub's own report has them."""
        if (hub := self._run.hub) is None:
            return
        zero = hub_zero(self._run, self._starts)
        corners: list[Mark] = []
        for outage in (*hub.crashes, *hub.pauses):
            begin = max(0.0, outage.at - zero) / self._unit
            end = min(self._end, outage.at + outage.seconds - zero) / self._unit
            if begin < end:
                text = f"hub outage of {duration(outage.seconds)}"
                left = self._across(begin, text)
                corners += [*left, *reversed(self._across(end, text)), left[0], BREAK]
        style = {"color": "#5b6b7f", "width": 1.5, "dash": "dot"}
        yield _marks(
            "hub outage",
            corners,
            mode="lines",
            line=style,
            fill="toself",
            fillcolor="rgba(91,107,127,0.25)",
            hoveron="points",
        )

    def _rollbacks(self) -> Iterator[Json]:
        """Draw a line across all islands where the first of them followed each rollback."""
        followed = [
            (self._x(island, one.rollback_times[generation]), generation, step)
            for island, one in self._summaries.items()
            for generation, step in one.rollbacks.items()
            if generation in one.rollback_times
        ]
        first = {generation: (x, step) for x, generation, step in sorted(followed, reverse=True)}
        ends: list[Mark] = []
        for x, step in first.values():
            ends += [*self._across(x, f"rollback to step {step:,}"), BREAK]
        style = {"color": CAUSE_COLORS["repeated"], "width": 2}
        yield _marks(
            "rollback", ends, mode="lines+markers", line=style, marker={"symbol": "triangle-left", "size": 9}
        )

    def _across(self, x: float, text: str) -> list[Mark]:
        return [(x, -0.5, text), (x, len(self._names) - 0.5, text)]

    def curves(self) -> Iterator[Json]:
        yield self._loss_chart("Training loss", self._training_loss, "No data yet.")
        yield self._loss_chart("Held-out loss", self._held_out_loss, "No data yet. Needs validation.enable.")
        norms = self._lines(lambda summary: _samples(summary, summary.delta_norms), "delta norm {:.4g}")
        outliers = self._lines(
            lambda summary: ((one.t, one.value, one.step) for one in summary.outliers.all()),
            "outlier with norm {:.4g}",
        )
        for trace in outliers:
            trace |= {
                "mode": "markers",
                "showlegend": False,
                "marker": {"symbol": "x", "size": 9, "color": "#d95454"},
            }
        logarithmic = axis("L2 norm (x: outlier)", type="log", minorloglabels="complete")
        yield self._chart("Delta norm", logarithmic, norms + outliers, "No data yet. Needs semi_sync.guard.")
        whole = axis("islands per merge", rangemode="tozero")
        yield self._chart("Participation", whole, self._lines(_participants, "{:.3g} islands per merge"))
        sent = self._lines(lambda summary: _bit_rate(summary, "bytes_sent"), "{:,.0f} bit/s sent")
        received = self._lines(
            lambda summary: _bit_rate(summary, "bytes_received"), "{:,.0f} bit/s received", "dot"
        )
        rates = axis("bit/s sent (dotted: received)", rangemode="tozero", tickformat="~s")
        yield self._chart("Bandwidth", rates, sent + received)
        measured = {name for summary in self._summaries.values() for name in summary.consensus}
        if name := next(filter(measured.__contains__, CONSENSUS), ""):
            lines = self._lines(
                lambda summary: _samples(summary, summary.consensus.get(name, Series())),
                CONSENSUS[name] + " {:.4g}",
            )
            yield self._chart("Consensus", axis(CONSENSUS[name]), lines)

    def sources(self, title: str = "Held-out curves of the sources") -> Iterator[Json]:
        return source_charts(self._run, title, self._tokens, self._stages_by_tokens())

    def lost_time(self) -> Json:
        lost = [
            one.totals() | {"repeated": self._summaries[i].repeated_s} for i, one in self._timelines.items()
        ]
        unit, layout = time_axis("time", max((sum(one.values()) for one in lost), default=0.0))
        traces = [
            _bars(
                cause,
                color,
                x=[seconds / unit for seconds in amounts],
                y=list(range(len(lost))),
                orientation="h",
                hoverinfo="text",
                hovertext=[f"{LEGEND.get(cause, cause)}: {duration(seconds)}" for seconds in amounts],
            )
            for cause, color in CAUSE_COLORS.items()
            if any(amounts := [one.get(cause, 0.0) for one in lost])
        ]
        layout |= {"yaxis": self._island_axis(), "barmode": "stack", "height": 60 + 32 * len(lost)}
        return chart("Lost time by cause", traces, wide=True, **layout)

    def _x(self, island: int, t: float) -> float:
        return (self._starts[island] + t) / self._unit

    def _tokens(self, times: list[float]) -> list[float]:
        """Return the tokens of all islands at these times on the common axis."""
        return list(map(round, np.sum([np.interp(times, *count) for count in self._counts], axis=0)))

    def _island_axis(self) -> Json:
        short = (f"{i} {one.site}" if one.site else f"island {i}" for i, one in self._summaries.items())
        wrapped = (wrap(name, NAME_WIDTH, max_lines=2, placeholder="…") for name in short)
        names = ["<br>".join(f"{label(text)} " for text in lines) for lines in wrapped]
        return {
            "tickvals": list(range(len(names))),
            "ticktext": names,
            "autorange": "reversed",
            "showgrid": False,
            "fixedrange": True,
        }

    def _lines(self, points: Callable[[Summary], Points], wording: str, dash: str = "solid") -> list[Json]:
        """Return a curve over time for each island. ``wording`` formats a value for the pointer."""

        def marks(island: int) -> Iterator[Mark]:
            for t, value, step in points(self._summaries[island]):
                text = "" if value is None else f"step {step:,}<br>{wording.format(value)}"
                yield self._x(island, t), value, text

        return [line_trace(name, island, marks(island), dash) for island, name in self._names.items()]

    def _training_loss(self, island: int) -> list[Json]:
        summary = self._summaries[island]
        spans = list(spans_of(island, summary, self._starts[island]))
        tokens = self._tokens([span.t for span in spans])
        marks: list[Mark] = []
        for x, span in zip(tokens, spans, strict=True):
            marks += [BREAK] * span.is_resumed
            marks.append((x, span.mean, span.describe()))
        high = spikes(spans, summary.first_loss or 0.0)
        tops: list[Mark] = [(tokens[i], spans[i].peak.loss, spans[i].describe()) for i in high]
        name = self._names[island]
        return [line_trace(name, island, marks), stems(name, island, tops, [spans[i].mean for i in high])]

    def _held_out_loss(self, island: int) -> list[Json]:
        """Return one curve across all jobs. Once it has a slope, leave out step 1, whose loss would flatten the scale."""
        samples = self._summaries[island].held_out.all()
        trained = [sample for sample in samples if sample.step > 1]
        shown = trained if len(trained) > 1 else samples
        tokens = self._tokens([self._starts[island] + one.t for one in shown])
        marks = (
            (x, one.value, describe_held_out(one.step, one.value))
            for x, one in zip(tokens, shown, strict=True)
        )
        return [line_trace(self._names[island], island, marks)]

    def _loss_chart(self, title: str, traces: Callable[[int], list[Json]], empty: str) -> Json:
        """Plot losses against the tokens of all islands, so that a wait in a queue takes no room."""
        lines = [trace for island in self._summaries for trace in traces(island)]
        x = axis("tokens of all islands", rangemode="tozero")
        return chart(title, lines, empty, xaxis=x, yaxis=axis("loss"), shapes=self._stages_by_tokens())

    def _stages_by_tokens(self) -> list[Json]:
        return stage_marks({number: self._tokens([t])[0] for number, t in self._stages.items()})

    def _chart(self, title: str, y: Json, lines: list[Json], empty: str = "No data yet.") -> Json:
        stages = stage_marks({number: t / self._unit for number, t in self._stages.items()})
        return chart(title, lines, empty, yaxis=y, shapes=stages, **self._time_axis)


def _bars(name: str, color: str, **fields: object) -> Json:
    return {"type": "bar", "name": LEGEND.get(name, name), "marker": {"color": color}, **fields}


def _marks(name: str, marks: list[Mark], **style: object) -> Json:
    return {"type": "scatter", "name": name, "hoverinfo": "text", **trace_fields(marks), **style}


def _shares(lost: dict[str, float], seconds: float) -> dict[str, float]:
    spent = defaultdict(float, training=max(0.0, seconds - sum(lost.values())))
    for cause, amount in lost.items():
        spent[CAUSES.get(cause, "waiting")] += amount
    total = sum(spent.values())
    return {state: spent[state] / total for state in STATE_COLORS if spent[state] > 1e-3 * total}


def _means(summary: Summary, counter: str, mean: Callable[[Totals, Totals], float]) -> Points:
    """Yield a mean for each interval in which ``counter`` grew, and a gap at each restart."""
    earliest = {getattr(totals, counter): totals for totals in reversed(summary.curve())}
    for before, after in pairwise(reversed(earliest.values())):
        if after.starts > before.starts:
            yield before.t, None, before.step
        yield after.t, mean(before, after), after.step


def _participants(summary: Summary) -> Points:
    return _means(summary, "rounds", lambda a, b: (b.participants - a.participants) / (b.rounds - a.rounds))


def _bit_rate(summary: Summary, counter: str) -> Points:
    # Average over at least a step: the last fragments of a run are sent back to back.
    shortest_s = max(summary.step_s, 1e-3)
    return _means(
        summary,
        "rounds",
        lambda a, b: 8 * (getattr(b, counter) - getattr(a, counter)) / max(b.t - a.t, shortest_s),
    )


def _samples(summary: Summary, series: Series[Sample]) -> Points:
    """Yield the samples, with a gap in the middle of each fault."""
    gaps = [
        (fault.t + fault.recovery_s / 2, None, fault.step) for fault in summary.faults if fault.recovery_s
    ]
    yield from sorted(
        [*((sample.t, sample.value, sample.step) for sample in series.all()), *gaps],
        key=lambda point: point[0],
    )
