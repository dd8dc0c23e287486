"""Report on a local run: a live table on a terminal, plain lines elsewhere, its alerts, and a final summary."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.alerts import AlertPush
from torchtitan_diloco.observe.reading import Agreement, anchors
from torchtitan_diloco.observe.scores import describe_held_out_loss
from torchtitan_diloco.observe.summary.folder import IslandLog, RunFolder, read_folders
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.alerts import Alert, alert_line, find_alerts
from torchtitan_diloco.observe.views.states import is_finished, running
from torchtitan_diloco.observe.views.tokens import accounts_of, token_lines
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run.supervisor import Island, Phase

LIVE_EVERY_S = 0.5
PLAIN_EVERY_S = 5.0
SHORT = 10
"""Number of digest characters shown."""
PLAIN_WIDTH = 110
"""Columns of a table in a file, where rich would take 80 and cut cells."""
_STYLE = {
    Phase.RUNNING: "green",
    Phase.DONE: "bold green",
    Phase.RESUME: "cyan",
    Phase.RESTARTING: "yellow",
    Phase.STOPPED: "yellow",
    Phase.FAILED: "bold red",
    Phase.FATAL: "bold red",
}

ALERT_CHECK_S = 2.0
ALERT_START_S = 300.0
"""The longest that alerts wait for all islands to start. Until then, the folder may show an earlier `run`'s events."""


class View:
    """Shows islands while they run."""

    def __init__(
        self,
        console: Console,
        islands: Sequence[Island],
        *,
        header: str,
        steps: Mapping[int, int],
        now: Callable[[], float] = time.time,
    ) -> None:
        """Create the view. ``steps`` maps each island to its total inner steps, and is empty with a token budget.

        ``header`` appears above the table.
        """
        self._console = console
        self._islands = islands
        self._logs = {island.number: IslandLog(island.folder, island.number) for island in islands}
        self._header = header
        self._steps = steps
        self._now = now
        self._began = now()
        self._shown = now()
        # No refresh thread: the launcher forks, and children are tied to the thread that forked them.
        # The live table is transient, because the closing table replaces it.
        self._live = (
            Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None
        )

    def __enter__(self) -> "View":
        if self._live is not None:
            self._live.start()
        else:
            self.tell(self._header)
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def tell(self, message: str) -> None:
        """Print a message, above the live table if there is one."""
        say(self._console, message)

    def refresh(self) -> None:
        """Redraw if a refresh is due. Without a terminal, print one line per island."""
        if self._now() - self._shown < (LIVE_EVERY_S if self._live is not None else PLAIN_EVERY_S):
            return
        self._shown = self._now()
        if self._live is not None:
            self._live.update(self._picture(), refresh=True)
        else:
            for island in self._islands:
                self.tell(self._line(island))

    def _line(self, island: Island) -> str:
        cells = self._cells(island)
        return (
            f"[{self._elapsed()}] island {cells[0]} {cells[1]}: step {cells[2]}, loss {cells[3]}, {cells[4]} tokens/s, "
            f"slot {cells[5]}, stall {cells[6]}, restarts {cells[8]}"
            + (f", waits for {cells[7]}" if cells[7] else "")
        )

    def _cells(self, island: Island) -> list[str]:
        figures, log = island.figures, self._logs[island.number]
        with suppress(OSError):  # the island has written no event yet
            log.update()
        running = island.phase is Phase.RUNNING
        silent = figures.silent_s(self._now()) if running else 0.0
        speed = figures.tokens_per_second if running and not silent else None
        return [
            str(island.number),
            f"silent {silent:.0f} s" if silent else island.phase.value,
            f"{figures.current_step}{self._total(island)}",
            number(figures.last_loss, ".4f"),
            number(speed, ",.0f"),
            number(figures.slot, "d"),
            number(log.summary.stall_share(), ".1%"),
            "" if island.phase.over else figures.waiting,
            str(island.restarts),
        ]

    def _total(self, island: Island) -> str:
        if island.number in self._steps:
            return f"/{self._steps[island.number]}"
        budget, merged = island.figures.budget or (1, 0)
        return f" ({merged / budget:.1%} of the budget)"

    def _picture(self) -> Group:
        table = _table(
            "island", "state", "step", "loss", "tokens/s", "slot", "stall", "waiting for", "restarts"
        )
        for island in self._islands:
            cells = self._cells(island)
            style = _STYLE.get(island.phase, "") if cells[1] == island.phase.value else "yellow"
            table.add_row(cells[0], Text(cells[1], style=style), *map(Text, cells[2:]))
        return Group(Text(f"{self._header} | {self._elapsed()}"), table)

    def _elapsed(self) -> str:
        minutes, seconds = divmod(int(self._now() - self._began), 60)
        return f"{minutes // 60}:{minutes % 60:02d}:{seconds:02d}"


class AlertFeed:
    """Announces each alert of the run in ``folder`` when it begins and when it ends."""

    def __init__(
        self, folder: Path, tell: Callable[[str], None], now: Callable[[], float] = time.monotonic
    ) -> None:
        self._run, self._tell, self._now = RunFolder(folder), tell, now
        self._checked = now()
        self._active: set[tuple[str, int | None]] = set()

    def refresh(self) -> None:
        if self._now() - self._checked < PLAIN_EVERY_S:
            return
        self._checked = self._now()
        try:
            run = self._run.read()
        except UserError:  # no island has written an event yet
            return
        if not running(run):  # the events are those of an earlier start, or the summary follows
            return
        # The supervisor shows the alerts that islands raise, as they do so.
        raised = {(kind, island) for island, one in run.summaries().items() for kind in one.alerts}
        active = {(a.kind, a.island): a.message for a in _alerts(run) if a.active}
        for key in active.keys() - self._active - raised:
            self._tell(alert_line(key[0], active[key]))
        for kind, island in self._active - active.keys():
            self._tell(alert_line(kind, "cleared" + ("" if island is None else f" on island {island}")))
        self._active = set(active)


def print_closing(console: Console, islands: Sequence[Island], agreement: Agreement, folder: Path) -> None:
    """Print the summary table, the token accounts, whether the anchors agree, the held-out loss and the run folder."""
    table = _table(
        "island",
        "state",
        "step",
        "tokens",
        "first\nloss",
        "last\nloss",
        "slots",
        "stall",
        "restarts",
        "anchor",
    )
    all_held = anchors({island.number: island.figures for island in islands})
    run = read_folders(folder)
    summaries = run.summaries()  # the figures that `status` also shows come from the same source
    for island in islands:
        figures, digests = island.figures, all_held[island.number]
        summary = summaries.get(island.number, Summary())
        last = max(digests, default=None)
        table.add_row(
            str(island.number),
            Text(island.phase.value, style=_STYLE.get(island.phase, "")),
            str(figures.current_step),
            f"{summary.totals.tokens:,}",
            number(figures.first_loss, ".4f"),
            number(figures.last_loss, ".4f"),
            str(figures.committed),
            number(summary.stall_share(), ".1%"),
            str(island.restarts),
            f"{digests[last][:SHORT]} @ {last}" if last is not None and digests[last] else "-",
        )
    console.print(table)
    for line in token_lines(accounts_of(run)):
        say(console, line)
    if agreement.slot is not None and agreement.equal:
        say(
            console,
            f"global parameters match at slot {agreement.slot}{_agreement_scope(all_held, agreement)}",
        )
    elif agreement.slot is not None:
        held = ", ".join(f"island {i}: {digest[:SHORT]}" for i, digest in sorted(agreement.digests.items()))
        say(console, f"global parameters DIFFER at slot {agreement.slot}: {held}", style="bold red")
    for line in _held_out_lines(islands):
        say(console, line)
    for alert in _alerts(run):
        if alert.active:
            say(console, alert_line(alert.kind, alert.message), style="bold red")
        else:
            say(console, f"warning: {alert.message}", style="yellow")
    say(console, f"run folder: {folder}")


def _alerts(run: Run) -> list[Alert]:
    """Leave out failed islands, which the launcher reports as errors."""
    return [alert for alert in find_alerts(run) if alert.kind != "failed"]


def _held_out_lines(islands: Sequence[Island]) -> list[str]:
    """Describe the latest validations: in one line if they agree, otherwise per island."""
    results = {
        i.number: describe_held_out_loss(*i.figures.validation) for i in islands if i.figures.validation
    }
    distinct = set(results.values())
    return list(distinct) if len(distinct) == 1 else [f"island {i}: {text}" for i, text in results.items()]


def _agreement_scope(all_held: Mapping[int, Mapping[int, str]], agreement: Agreement) -> str:
    """Return a clause naming the islands compared, or "" if every island ended at that slot."""
    if all(max(digests, default=None) == agreement.slot for digests in all_held.values()):
        return ""
    whole = len(agreement.digests) == len(all_held)
    who = "all of them" if whole else f"islands {', '.join(map(str, sorted(agreement.digests)))}"
    return f", the last slot that {who} hold"


def make_console() -> Console:
    """Standard output: as wide as the terminal, or `PLAIN_WIDTH`."""
    console = Console(highlight=False)
    return console if console.is_terminal else Console(highlight=False, width=PLAIN_WIDTH)


def _table(*columns: str) -> Table:
    # As narrow as can be: ten columns have to fit a terminal of 80.
    table = Table(box=box.SIMPLE_HEAD, padding=0, show_edge=False)
    for name in columns:
        table.add_column(
            name, justify="left" if name in ("state", "waiting for", "anchor") else "right", overflow="fold"
        )
    return table


def say(console: Console, message: str, *, style: str | None = None) -> None:
    """Print text without markup, highlighting or wrapping, so that paths can be copied."""
    console.print(Text(message, style=style or ""), soft_wrap=True)


def number(value: float | None, form: str) -> str:
    """The formatted value, "-" where there is none."""
    return "-" if value is None else format(value, form)


class LocalAlerts:
    """Pushes the alerts of the run in ``folder``. ``tell`` prints a warning on the thread of `refresh` and `close`."""

    def __init__(
        self, config: RunConfig, folder: Path, islands: Sequence[Island], tell: Callable[[str], None]
    ) -> None:
        self._run = RunFolder(folder)
        self._islands = islands
        self._tell = tell
        self._warnings: SimpleQueue[str] = SimpleQueue()
        self._push = AlertPush(config.alerts, config.job.name, RunPaths(folder).alerts, self._warnings.put)
        self._began = self._checked = time.monotonic()
        self._has_started = self._has_finished = False

    def refresh(self) -> None:
        now = time.monotonic()
        is_starting = any(island.phase is Phase.STARTING for island in self._islands)
        self._has_started |= now - self._began > ALERT_START_S or not is_starting
        if self._has_started and now - self._checked >= ALERT_CHECK_S:
            self._checked = now
            self._observe()
        self._show_warnings()

    def close(self) -> None:
        """Send the last messages, after all islands have exited."""
        if self._has_started or all(island.phase is Phase.DONE for island in self._islands):
            self._observe()
        if not self._has_finished and any(island.phase is not Phase.DONE for island in self._islands):
            self._push.stopped(f"`run` has exited; {'; '.join(map(_stop_message, self._islands))}")
        self._push.close()
        self._show_warnings()

    def _observe(self) -> None:
        with suppress(UserError):  # no island has written an event yet
            run = self._run.read()
            self._has_finished = is_finished(run)
            # An island that has used up its restarts has written nothing about that.
            reported = {number for number, one in run.summaries().items() if one.state == "failed"}
            failed = [
                one for one in self._islands if one.phase is Phase.FAILED and one.number not in reported
            ]
            self._push.observe(run, [Alert("failed", _stop_message(one), one.number) for one in failed])

    def _show_warnings(self) -> None:
        while not self._warnings.empty():
            self._tell(f"warning: {self._warnings.get()}")


def _stop_message(island: Island) -> str:
    verbs = {Phase.DONE: "is done", Phase.FAILED: "has failed", Phase.FATAL: "has failed"}
    verb = verbs.get(island.phase, "has stopped")
    reason = f" ({island.reason})" if island.reason else ""
    return f"island {island.number} {verb} at step {island.figures.step:,}{reason}"
