"""Notify an operator's webhook or command of a run's alerts and its end, and ping a watchdog while the hub serves.

The hub and `run` send a message when an alert is raised, when it ends and when the run finishes. Its text may come from
any island, so it is never interpreted.
"""

import asyncio
import html
import logging
import os
import re
import ssl
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Literal

import httpx
import msgspec
from msgspec.structs import replace

from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.errors import UserError, error_chain
from torchtitan_diloco.net.http.client import make_client
from torchtitan_diloco.net.tokens import read_private
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.alerts import KINDS, OF_THE_RESULT, Alert, alert_line, find_alerts
from torchtitan_diloco.observe.views.states import is_finished, state_of
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.logs import hush_clients
from torchtitan_diloco.util.process import program_of, require_program, run_command
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

WEBHOOK, COMMAND = "alerts.webhook_file", "alerts.command"
PING = "alerts.ping_file"
LONGEST_TEXT = 2000
"""Characters of a message. Chat servers reject or split longer posts."""
_WORKFLOW = re.compile(r"/triggers/[^/]+/paths/invoke/?$")
"""The path of a Microsoft Teams workflow. Its host has changed several times."""

FIRST_RETRY_S, LONGEST_RETRY_S = 1.0, 300.0
LONGEST_QUEUE = 200
CLOSE_S = 10.0
"""Time for the last deliveries at exit. The next start sends the rest."""
RELEARN_S = 900.0
"""Time after a restart in which the absence of an alert may only mean that its evidence has yet to arrive."""
OF_RUNNING_ISLANDS = ("diverged", "held_out", "outlier", "optimizer", "no_merge")
"""The kinds whose rules depend on which islands are running."""
AMEND = "amend"
"""The hub's alert of this kind lists lost requests. It is sent again when the list changes, even after the run's end."""
CLEAN_UP = (
    "now back up the hub once more and stop it. At each site, run `slurm cancel`, remove the run's lines with "
    "`crontab -e`, and kill any `forward` or `mirror` (docs/guides/hub.md#after-the-run)"
)

Event = Literal["raised", "cleared", "finished", "stopped", "test"]


class Message(msgspec.Struct, frozen=True):
    """A message about a run. ``id`` stays the same if it is sent again, and ``time`` is in epoch seconds."""

    id: str
    time: float
    run: str
    event: Event
    message: str
    kind: str | None = None
    island: int | None = None

    def line(self) -> str:
        """Return the message as one line. It begins with a bracket, since `mail` would run a line that begins with ~."""
        text = self.message if self.kind is None else alert_line(self.kind, self.message)
        return plain(f"[{self.run}] {'' if self.event == 'raised' else f'{self.event}: '}{text}")


Receiver = Callable[[Message], None]
"""Blocks until the message is delivered. Raises UserError, which never quotes the webhook's URL."""


def plain(text: str) -> str:
    """Return text without line breaks or control characters, cut to ``LONGEST_TEXT``."""
    return printable(text if len(text) <= LONGEST_TEXT else text[: LONGEST_TEXT - 3] + "...")


def new_message(
    run: str, event: Event, text: str, kind: str | None = None, island: int | None = None
) -> Message:
    return Message(uuid.uuid4().hex, time.time(), plain(run), event, plain(text), kind, island)


def receivers_of(config: AlertsConfig, show_output: bool = False, check: bool = True) -> dict[str, Receiver]:
    """Return the configured receivers by setting. With ``check``, raise UserError if one is unusable.

    ``show_output`` passes on what the command prints. That may include a secret, so it is not for logs.
    """
    found: dict[str, Receiver] = {}
    if config.webhook_file:
        if check:
            _read_url(config.webhook_file)
        found[WEBHOOK] = partial(_request, WEBHOOK, config.webhook_file, config.timeout_s)
    if config.command:
        if check:
            require_program(COMMAND, config.command)
        found[COMMAND] = partial(_send_to_command, config.command, config.timeout_s, show_output)
    return found


def check_receivers(config: AlertsConfig) -> None:
    """Raise UserError if a receiver of the hub's messages or pings is unusable."""
    receivers_of(config)
    if config.ping_file:
        _read_url(config.ping_file, PING)


def chat_text(line: str) -> str:
    """Quote a line so that Slack and Mattermost make no formatting, labelled link or mention of it."""
    escaped = html.escape(line, quote=False).replace("```", "'''").replace("@", "@\N{ZERO WIDTH SPACE}")
    return f"```\n{escaped}\n```"


def _read_url(path: str, setting: str = WEBHOOK) -> str:
    url = read_private(path, setting, "the webhook's URL").removeprefix("\N{BYTE ORDER MARK}").strip()
    with suppress(httpx.InvalidURL, ValueError):  # their text may quote the URL
        parts = httpx.URL(url)
        if re.fullmatch(r"https?://\S+", url) and parts.host and 0 <= (parts.port or 0) <= 65535:
            return url
    raise UserError(
        f"{setting}: {path} must hold one URL that begins with https:// or http://, and nothing else"
    )


def _body(url: str, message: Message) -> dict[str, object]:
    """Return the JSON for a webhook. A Teams workflow accepts any, but drops a message that has no card."""
    body: dict[str, object] = {"text": chat_text(message.line()), **msgspec.structs.asdict(message)}
    if _WORKFLOW.search(httpx.URL(url).path):
        # Unlike a TextBlock, a TextRun is not read as Markdown.
        text = {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": message.line()}]}
        card = {"type": "AdaptiveCard", "version": "1.2", "body": [text]}
        body["type"] = "message"
        body["attachments"] = [{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}]
    return body


def _request(setting: str, path: str, timeout_s: float, message: Message | None) -> None:
    """Send ``message`` with POST, or else a GET."""
    url = _read_url(path, setting)  # for each request, so that the URL can be replaced without a restart
    body = _body(url, message) if message else None
    hush_clients()  # httpx logs the URL of each request
    trusted = (
        ssl.create_default_context() if url.startswith("https") else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    )
    try:
        with (
            make_client([url], {}, trusted, 1, httpx.Timeout(timeout_s)) as client,
            client.stream("POST" if body else "GET", url, json=body) as response,
        ):
            if response.is_success:
                return
            problem = f"answered HTTP {response.status_code}"
    except httpx.TimeoutException:
        problem = f"did not answer within {timeout_s:g} s (alerts.timeout_s)"
    except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
        problem = f"cannot be reached ({_cause(error)})"
    raise UserError(f"{setting}: the webhook {problem}; check the URL in {path}, and https_proxy")


def _cause(error: BaseException) -> str:
    """Describe a failed request without the error's own text, which may quote the URL."""
    for cause in error_chain(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            return "its certificate is not trusted; set SSL_CERT_FILE to its authority's file"
        if isinstance(cause, OSError) and cause.strerror:
            return cause.strerror
    return type(error).__name__


def _send_to_command(command: list[str], timeout_s: float, show_output: bool, message: Message) -> None:
    fields = {name: getattr(message, name) for name in ("id", "run", "event", "kind", "island")}
    environment = os.environ | {
        f"DILOCO_ALERT_{name.upper()}": "" if value is None else plain(str(value))
        for name, value in fields.items()
    }
    output = None if show_output else subprocess.DEVNULL
    timeout = "alerts.timeout_s", timeout_s
    result = run_command(command, environment, timeout, text=f"{message.line()}\n", output=output)
    if problem := result.problem:
        remedy = "" if show_output else "; `torchtitan-diloco alerts test` shows its output"
        raise UserError(f"{COMMAND}: {program_of(command)} {problem}{remedy}")


class StoredAlerts(msgspec.Struct):
    """The contents of ``AlertPush``'s file.

    Attributes:
        open: The messages that raised the alerts which have not ended.
        finish: Identifies the end of the run that was last announced. An extended or rolled-back run has another.
        queues: The undelivered messages, by the setting of their receiver.
    """

    open: list[Message] = []
    finish: str = ""
    queues: dict[str, list[Message]] = {}


def ignore_warning(config: AlertsConfig) -> str:
    """Return a warning for a probable typo. It is no error, because plug-ins have kinds of their own."""
    unknown = set(config.ignore) - set(KINDS)
    return f"alerts.ignore: {min(unknown)} is none of {', '.join(KINDS)}" if unknown else ""


class AlertPush:
    """Turns successive views of a run into messages. Its methods may wait for the disk, but not for a receiver.

    Each receiver has a queue and a thread of its own. The open alerts and the queues are stored before anything is sent, so
    a restart neither repeats nor loses a message. Only a kill during a delivery repeats that one message, with the same id.
    """

    def __init__(
        self, config: AlertsConfig, name: str, file: Path | None,
        warn: Callable[[str], None] = logger.warning, now: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        """Load ``file``, if any, and start sending. ``name`` is the run's. Messages wait for an unusable receiver."""
        receivers = receivers_of(config, check=False)
        self._config = config
        self._name = name
        self._warn = warn
        self._now = now
        self._file = file
        self._is_unsaved = False
        self._changed = threading.Condition()
        self._closing = threading.Event()
        self._stored = stored = self._load()
        stored.open = [each for each in stored.open if each.kind not in config.ignore]
        # A new receiver learns of the open alerts, whose ends it will get.
        stored.queues = {setting: stored.queues.get(setting, list(stored.open)) for setting in receivers}
        self._inherited = {each.id for each in stored.open}
        self._began = now()
        if warning := ignore_warning(config):
            warn(warning)
        self._threads = [
            start_thread("alerts", self._deliver, *item, on_failure=report_only) for item in receivers.items()
        ]

    def observe(self, run: Run, others: Sequence[Alert] = ()) -> None:
        """Queue a message for each change since the last call. ``others`` are alerts that ``run`` does not show."""
        active: dict[tuple[str | None, int | None], list[str]] = {}
        found = find_alerts(run)
        if self._stored.finish and run.hub_state and run.hub_state.is_done:
            # A site that leaves its queue only to fetch the final model must not revive old alerts.
            found = [alert for alert in found if alert.kind in (*OF_THE_RESULT, AMEND)]
        for alert in (*found, *others):
            is_due = alert.active or (alert.kind, alert.island) == (AMEND, None)
            if is_due and alert.kind not in self._config.ignore:
                active.setdefault((plain(alert.kind), alert.island), []).append(alert.message)
        with self._changed:
            stored = self._stored
            known = {(each.kind, each.island): each for each in stored.open}
            over = [
                each
                for key, each in known.items()
                if key not in active and not self._is_unsure(each, run, active)
            ]
            listed = known.get((AMEND, None))
            if listed and listed.message != plain("; ".join(active.get((AMEND, None), [listed.message]))):
                stored.open.remove(known.pop((AMEND, None)))
            raised = [
                new_message(self._name, "raised", "; ".join(texts), *key)
                for key, texts in active.items()
                if key not in known
            ]
            stored.open = [each for each in stored.open if each not in over] + raised
            news = [replace(one, id=f"{one.id}-cleared", time=time.time(), event="cleared") for one in over]
            news += raised
            if is_finished(run) and (finish := _finish_of(run)) != stored.finish:
                stored.finish = finish
                news.append(new_message(self._name, "finished", _describe_finish(run, stored.open)))
            if news or self._is_unsaved:
                self._queue(news)

    def add(self, kind: str, text: str) -> None:
        """Raise an alert unless it is open, and leave the others as they are. A later ``observe`` ends it."""
        with self._changed:
            if kind not in (*self._config.ignore, *(each.kind for each in self._stored.open)):
                message = new_message(self._name, "raised", text, kind)
                self._stored.open.append(message)
                self._queue([message])

    def stopped(self, why: str) -> None:
        """Queue the message that the run has stopped before its end."""
        with self._changed:
            self._queue([new_message(self._name, "stopped", why)])

    def close(self, wait_s: float = CLOSE_S) -> None:
        """Try once more to send the queued messages, for at most ``wait_s``."""
        with self._changed:
            self._closing.set()
            self._changed.notify_all()
        deadline = time.monotonic() + wait_s
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        with self._changed:
            for setting, queue in self._stored.queues.items():
                if queue:
                    self._warn(f"{setting}: the next start sends the {len(queue)} undelivered messages")
            self._file = None  # the next process may own it before a slow delivery ends

    def _is_unsure(
        self, raised: Message, run: Run, active: Collection[tuple[str | None, int | None]]
    ) -> bool:
        """Whether an alert may still hold, although the run does not show it, as after a restart."""
        is_unsaved = (raised.kind, raised.island) == ("checkpoint", None)
        # A hub with a full disk keeps restarting, and each new one has yet to fail at a save.
        if is_unsaved and ("disk", None) in active:
            return True
        if raised.id not in self._inherited or self._now() - self._began > RELEARN_S or is_finished(run):
            return False
        is_unheard = any(state_of(report) == "silent" for report in run.islands.values())
        is_unmeasured = raised.kind in ("hub_behind", "site_behind")
        return is_unsaved or is_unmeasured or (is_unheard and raised.kind in OF_RUNNING_ISLANDS)

    def _queue(self, messages: Sequence[Message]) -> None:
        for setting, queue in self._stored.queues.items():
            queue.extend(messages)
            if len(queue) > LONGEST_QUEUE:
                self._warn(f"{setting}: over {LONGEST_QUEUE} messages are undelivered; dropping the oldest")
                del queue[:-LONGEST_QUEUE]
        self._save()
        self._changed.notify_all()

    def _deliver(self, setting: str, receiver: Receiver) -> None:
        queue = self._stored.queues[setting]
        pause_s = FIRST_RETRY_S
        problem = ""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: queue or self._closing.is_set())
                if not queue:
                    return
                message = queue[0]
                is_last_try = self._closing.is_set()
            try:
                receiver(message)
            except UserError as error:
                if str(error) != problem:
                    self._warn(f"{error}; the message will be sent again")
                if is_last_try:
                    return
                self._closing.wait(pause_s)
                pause_s = min(2 * pause_s, LONGEST_RETRY_S)
                problem = str(error)
                continue
            pause_s = FIRST_RETRY_S
            problem = ""
            with self._changed:
                if message in queue:
                    queue.remove(message)
                self._save()

    def _load(self) -> StoredAlerts:
        try:
            return (
                msgspec.json.decode(self._file.read_bytes(), type=StoredAlerts)
                if self._file
                else StoredAlerts()
            )
        except FileNotFoundError:
            return StoredAlerts()
        except (OSError, ValueError) as error:
            self._warn(f"ignoring {self._file}, so open alerts are sent again: {error}")
            return StoredAlerts()

    def _save(self) -> None:
        """A failure must not hold back the messages, one of which may be about the full disk."""
        try:
            if self._file is not None:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                write_whole(self._file, [msgspec.json.encode(self._stored)])
            self._is_unsaved = False
        except OSError as error:
            if not self._is_unsaved:
                self._warn(f"cannot write {self._file} ({error.strerror}), so a restart may repeat alerts")
            self._is_unsaved = True


def _finish_of(run: Run) -> str:
    """Identify the end that a run has reached. An island that fetches the final model later does not change it."""
    done = _done(run).values()
    generation = max((each for one in done for each in one.rollbacks), default=0)
    slot = max(one.last_slot for one in done)
    position = f"slot {slot}" if slot >= 0 else f"step {max(one.totals.step for one in done)}"
    return f"generation {generation}, {position}"


def _done(run: Run) -> dict[int, Summary]:
    return {island: one for island, one in run.summaries().items() if one.state == "done"}


def _describe_finish(run: Run, alerts: Sequence[Message]) -> str:
    done = _done(run)
    parts = [
        ", ".join(f"island {island} is done at step {one.totals.step:,}" for island, one in done.items())
    ]
    scores = [last for one in done.values() if (last := one.held_out.last()) and last.value is not None]
    if latest := max(scores, key=lambda score: score.step, default=None):
        parts.append(f"the held-out loss is {latest.value:.4f} at step {latest.step:,}")
    if alerts:
        parts.append(f"open alerts: {', '.join(sorted({str(each.kind) for each in alerts}))}")
    if run.hub is not None:
        parts.append(CLEAN_UP)
    return "; ".join(parts)


def ping(config: AlertsConfig) -> None:
    """Request the URL of ``config.ping_file``. Raises UserError, which never quotes it."""
    _request(PING, config.ping_file, config.timeout_s, None)


class Pings:
    """Pings the URL of ``alerts.ping_file`` while the hub serves, so that a service elsewhere notices when it stops.

    The event loop starts each ping, so a hub with a blocked loop sends none.
    """

    def __init__(self, config: AlertsConfig) -> None:
        self._config = config
        self._problem = ""

    async def run(self) -> None:
        """Ping after each interval. There is no ping at the start, which would hide a hub that crashes at every start."""
        sending: threading.Thread | None = None
        while True:
            await asyncio.sleep(self._config.ping_interval_s)
            if sending is None or not sending.is_alive():
                # Unlike the loop's executor, a daemon thread does not delay the hub's last save.
                sending = start_thread("ping", self._send, on_failure=report_only)

    def _send(self) -> None:
        problem = ""
        try:
            ping(self._config)
        except UserError as error:
            problem = str(error)
        if problem and problem != self._problem:
            logger.warning("%s", problem)
        elif self._problem and not problem:
            logger.info("the pings arrive again")
        self._problem = problem
