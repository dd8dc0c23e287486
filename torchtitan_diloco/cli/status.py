"""``torchtitan-diloco status``: show the state of a run's islands, or serve its dashboard."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from time import sleep
from typing import Annotated, Any

import tyro

from torchtitan_diloco.cli.arguments import (
    Parser,
    shown,
)
from torchtitan_diloco.cli.lighthouse_status import KeptMarks, config_of, read_marks, remote_gloo_run
from torchtitan_diloco.cli.sources import SourceOptions
from torchtitan_diloco.errors import EXIT_FAILED, UserError
from torchtitan_diloco.net.mark_status import COLUMNS, marks_lines
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.alerts import KINDS, alert_line
from torchtitan_diloco.observe.views.status import outdated_verdict, run_status
from torchtitan_diloco.observe.views.tables import printable

BIND = "127.0.0.1:29530"


@dataclass(kw_only=True, slots=True)
class Status(SourceOptions):
    """Show a run's state, progress and time left, and the health of each island. The run is not modified."""

    run: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file, or its hub's URL. On the Lighthouse's host, the file shows the sites' marks."""
    more: Annotated[tuple[str, ...], tyro.conf.Positional, shown("RUN...", "none")] = ()
    """The folders of the same run at other sites."""
    details: tyro.conf.FlagCreatePairsOff[bool] = False
    """Show every figure of the islands, with their token accounts and their held-out loss on each source."""
    check: tyro.conf.FlagCreatePairsOff[bool] = False
    """Print only the active alerts, and exit with 1 if the run needs attention. Use this from cron."""
    ignore: Annotated[tuple[str, ...], shown("KIND...", "none")] = ()
    """The kinds of alert that --check ignores."""
    watch: tyro.conf.FlagCreatePairsOff[bool] = False
    """Refresh until the run has finished or Ctrl-C is pressed."""
    json: tyro.conf.FlagCreatePairsOff[bool] = False
    """Print the status as a JSON object. With --watch, print one object per line."""
    serve: tyro.conf.FlagCreatePairsOff[bool] = False
    """Serve the dashboard and /metrics. Viewers need the account's reader token, or that of --token-file."""
    bind: Annotated[str, shown("HOST:PORT")] = BIND
    """Address on which --serve listens."""
    interval: Annotated[float, shown("SECONDS")] = 5.0
    """Time between the updates of --watch and --serve."""


PARSER = Parser[Status]("status", Status)


def main(argv: list[str]) -> int:
    """Returns 0, or 1 if --check finds an alert. Raises UserError."""
    options, _ = PARSER.parse(argv)
    if not 0 < options.interval <= 86400:
        raise UserError(f"--interval: must be above 0 and at most 86400 seconds, not {options.interval:g}")
    if options.serve and (options.watch or options.json):
        raise UserError("--serve cannot be combined with --watch or --json; run a second command")
    if options.bind != BIND and not options.serve:
        raise UserError("--bind needs --serve")
    if options.check and (options.serve or options.watch):
        raise UserError("--check cannot be combined with --watch or --serve; run a second command")
    if options.details and (options.check or options.json or options.serve):
        raise UserError("--details cannot be combined with --check, --json or --serve; remove it")
    if options.ignore and not options.check:
        raise UserError("--ignore needs --check")
    options.reject_unused(runs := [options.run, *options.more], options.serve)
    if not options.more and (config := remote_gloo_run(options.run)):
        return show_marks(read_marks(config)[0], options)
    config = config_of(options.run)
    read_events = options.open_together(runs)
    marks = KeptMarks(config)

    def read() -> Run:
        run = read_events()
        if config:
            run.set_limits(config.alerts)
        run.marked = marks.current().islands
        return run

    first = run_status(read())
    if options.check:
        return check(first, options)
    with suppress(KeyboardInterrupt):
        updates = follow(first, read, options.interval) if options.watch else iter([first])
        if options.serve:
            serve(read, options)
        elif options.json:
            for status in updates:
                print(json.dumps(status), flush=True)
        else:
            show(updates, in_place=options.watch and sys.stdout.isatty(), details=options.details)
            if marks.status and not options.watch:
                print()
                print_marks(marks.status)
    return 0


def show_marks(status: dict[str, Any], options: Status) -> int:
    """Show what the Lighthouse knows, and return the exit code. Raises UserError."""
    if options.serve or options.watch or options.details:
        raise UserError(
            "--serve, --watch and --details need an island's events, and this machine has only the Lighthouse's marks; "
            "use them at a site"
        )
    if options.check:
        return check(status, options)
    if options.json:
        print(json.dumps(status))
    else:
        print(printable(f"{status['run']}: {status['verdict']['text']}"))
        print_marks(status)
        for alert in status["alerts"]:
            print(printable(alert_line(alert["kind"], alert["message"])))
    return 0


def print_marks(status: dict[str, Any]) -> None:
    from torchtitan_diloco.observe.views.terminal import grids, wide_console

    print("The run as its Lighthouse knows it:")
    console = wide_console()
    console.print(*grids(COLUMNS, status["islands"], console.width), "", sep="\n")
    for line in marks_lines(status):
        print(printable(line))
    for warning in status["warnings"]:
        print(printable(f"warning: {warning}"))


def check(status: dict[str, Any], options: Status) -> int:
    """Print the alerts and return the exit code. A healthy run prints nothing, so that cron sends no mail."""
    alerts = [alert for alert in status["alerts"] if alert["kind"] not in options.ignore]
    # A plug-in's kind cannot be told from a typo, so say so only where a typo would matter.
    if alerts and (unknown := set(options.ignore) - {*KINDS, *(alert["kind"] for alert in status["alerts"])}):
        print(f"warning: --ignore: {min(unknown)} is none of {', '.join(KINDS)}", file=sys.stderr)
    if options.json:
        print(json.dumps(status | {"alerts": alerts}))
    for alert in () if options.json else alerts:
        print(printable(f"{status['run']}: {alert_line(alert['kind'], alert['message'])}"))
    return EXIT_FAILED if alerts else 0


def follow(status: dict[str, Any], read: Callable[[], Run], interval_s: float) -> Iterator[dict[str, Any]]:
    """Yield updates until the run is done. During an outage, repeat the last one with a warning."""
    yield status
    while not status["finished"]:
        sleep(interval_s)
        try:
            status = run_status(read())
        except UserError as error:
            warning = f"these figures are out of date: {error}"
            status = status | {"warnings": [warning], "verdict": outdated_verdict(status["verdict"])}
        yield status


def show(updates: Iterator[dict[str, Any]], in_place: bool, *, details: bool = False) -> None:
    from rich.live import Live

    from torchtitan_diloco.observe.views.terminal import status_screen, wide_console

    console = wide_console()
    screens = (status_screen(status, console.width, details=details) for status in updates)
    if in_place:
        with Live(console=console, auto_refresh=False) as live:
            for screen in screens:
                live.update(screen, refresh=True)
    else:
        for screen in screens:
            console.print(screen)


def serve(read: Callable[[], Run], options: Status) -> None:
    """Serve until interrupted. Raises UserError."""
    import asyncio

    from starlette.applications import Starlette

    from torchtitan_diloco.hub.http.auth import Access, challenge_route
    from torchtitan_diloco.hub.http.dashboard import dashboard_routes
    from torchtitan_diloco.net.http.server import http_server
    from torchtitan_diloco.net.tokens import READER, READER_TOKEN, account_digests, account_token
    from torchtitan_diloco.util.network import bind, url_of

    host, _, port = options.bind.rpartition(":")
    host, setting = host.strip("[]"), f"--bind {options.bind}"
    if not (host and port.isdecimal() and int(port) < 1 << 16):
        raise UserError(f"{setting}: give HOST:PORT, such as {BIND}")
    if options.token_file:
        login = str(options.token_file)
        access = Access({READER: options.token().key})
    else:
        login = account_token(READER_TOKEN)
        access = Access(account_digests())

    routes = dashboard_routes(lambda: asyncio.to_thread(read), access, options.interval)
    app = Starlette(routes=[*routes, challenge_route(access)])
    with bind(host, int(port), setting) as socket:
        print(f"dashboard at {url_of(host, socket.getsockname()[1])}", flush=True)
        print(f"log in with any name, and with the token in {login} as the password", flush=True)
        http_server(app).run([socket])
