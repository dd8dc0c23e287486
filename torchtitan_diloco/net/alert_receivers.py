"""Deliver one message to a webhook or a command. The text may come from any island, so it is never interpreted."""

import html
import os
import re
import ssl
import subprocess
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Literal

import httpx
import msgspec

from torchtitan_diloco.config.schema.alerts import AlertsConfig
from torchtitan_diloco.errors import UserError, error_chain
from torchtitan_diloco.net.http.client import make_client
from torchtitan_diloco.net.tokens import read_private
from torchtitan_diloco.observe.views.alerts import alert_line
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.util.logs import hush_clients
from torchtitan_diloco.util.user_command import program_of, require_program, run_command

WEBHOOK, COMMAND = "alerts.webhook_file", "alerts.command"
PING = "alerts.ping_file"
LONGEST_TEXT = 2000
"""Characters of a message. Chat servers reject or split longer posts."""
_WORKFLOW = re.compile(r"/triggers/[^/]+/paths/invoke/?$")
"""The path of a Microsoft Teams workflow. Its host has changed several times."""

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


def plain(text: str) -> str:
    """Return text without line breaks or control characters, cut to ``LONGEST_TEXT``."""
    return printable(text if len(text) <= LONGEST_TEXT else text[: LONGEST_TEXT - 3] + "...")


Receiver = Callable[[Message], None]
"""Blocks until the message is delivered. Raises UserError, which never quotes the webhook's URL."""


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
        found[COMMAND] = partial(_run, config.command, config.timeout_s, show_output)
    return found


def check_receivers(config: AlertsConfig) -> None:
    """Raise UserError if a receiver of the hub's messages or pings is unusable."""
    receivers_of(config)
    if config.ping_file:
        _read_url(config.ping_file, PING)


def ping(config: AlertsConfig) -> None:
    """Request the URL of ``config.ping_file``. Raises UserError, which never quotes it."""
    _request(PING, config.ping_file, config.timeout_s, None)


def chat_text(line: str) -> str:
    """Quote a line so that Slack and Mattermost make no formatting, labelled link or mention of it."""
    escaped = html.escape(line, quote=False).replace("```", "'''").replace("@", "@\N{ZERO WIDTH SPACE}")
    return f"```\n{escaped}\n```"


def _read_url(path: str, setting: str = WEBHOOK) -> str:
    url = read_private(path, setting, "the webhook's URL").removeprefix("\N{BYTE ORDER MARK}").strip()
    with suppress(httpx.InvalidURL, ValueError):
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


def _run(command: list[str], timeout_s: float, show_output: bool, message: Message) -> None:
    fields = {name: getattr(message, name) for name in ("id", "run", "event", "kind", "island")}
    environment = os.environ | {
        f"DILOCO_ALERT_{name.upper()}": "" if value is None else plain(str(value))
        for name, value in fields.items()
    }
    output = None if show_output else subprocess.DEVNULL
    timeout = "alerts.timeout_s", timeout_s
    if problem := run_command(
        command, environment, timeout, text=f"{message.line()}\n", output=output
    ).problem:
        remedy = "" if show_output else "; `torchtitan-diloco alerts test` shows its output"
        raise UserError(f"{COMMAND}: {program_of(command)} {problem}{remedy}")
