"""How islands' reports travel to the hub, and from there to `status` and `report`.

This module does not import torch, so that a job can report a broken installation.
"""

import logging
import os
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

import httpx
import msgspec

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import OtherRelease, UserError, drop_tracebacks
from torchtitan_diloco.net.http import client
from torchtitan_diloco.net.http.client import (
    EPOCH,
    INCARNATION,
    ISLAND,
    RUN,
    ClientPool,
    HubAuth,
    as_header,
    make_client,
    route_to,
)
from torchtitan_diloco.net.http.tls import client_context, distrust
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.net.spool_files import NOTE, Outbox, folders
from torchtitan_diloco.net.tokens import TokenFile, how_to_copy
from torchtitan_diloco.observe.summary.builder import TEXT_LIMIT
from torchtitan_diloco.observe.summary.folder import IslandLog
from torchtitan_diloco.observe.summary.model import IslandReport, Run, Summary, Totals
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

ROUTE = "/report"
TIMEOUT_S = 15.0
PHASE_STATES = {
    "joining": "starting", "ready": "starting", "member": "training", "training": "training",
    "left": "stopped", "done": "done",
}  # fmt: skip

REQUEST_S = 10.0
FAILURE_S = 2 * REQUEST_S
"""The longest delay of a job's end by its report. Slurm kills a job 30 s after SIGTERM by default."""


def report_folder(spool: Path, run_id: str) -> Path:
    """Return a spool's folder for reports. It is beside the run's messages."""
    up = folders(spool, run_id)[0]
    return up.with_name(f"{up.name}.reports")


def has_hub(config: TransportConfig) -> bool:
    return bool((config.traits.hub_http and config.urls) or (config.traits.hub_files and config.dir))


def as_reason(text: str) -> str:
    """Make a message fit for ``Summary.reason``."""
    return text[:TEXT_LIMIT].encode(errors="replace").decode()


class ReportSender:
    """Posts each report to the first of the hub's addresses that accepts it, or writes it to the spool."""

    def __init__(self, config: TransportConfig, run_id: str, member: Member) -> None:
        """Raises UserError if the token, the CA file or the proxy cannot be used."""
        self._config = config
        self._run_id = run_id
        self._member = member
        self._token_file = TokenFile(config.token_file)
        self._urls = list(config.urls)
        self._numbers = count()
        self._started = time.time()
        self._clients: ClientPool | None = None
        if not config.traits.hub_files:
            headers = {RUN: as_header(run_id), ISLAND: str(member.island), INCARNATION: member.incarnation}
            auth = HubAuth(self._token_file, config.urls)
            trusted = client_context(config.ca_file)
            self._clients = ClientPool(
                partial(make_client, config.urls, headers, trusted, 1, httpx.Timeout(REQUEST_S), auth=auth)
            )

    def send(self, report: IslandReport) -> Any:
        """Return the hub's reply, or None through a spool. Raises OSError."""
        body = msgspec.to_builtins(report, str_keys=True)
        self._token_file.reload()
        if self._clients is not None:
            return self._post(self._clients, body)
        outbox = Outbox(report_folder(Path(self._config.dir), self._run_id), self._token_file.key)
        written = outbox.send(NOTE, self._member, next(self._numbers), self._started, body)
        outbox.remove(lambda name: name.member.island == self._member.island and str(name) != written)
        return None

    def _post(self, clients: ClientPool, body: dict[str, Any]) -> Any:
        problems = []
        for url in list(self._urls):
            try:
                response = clients.request("POST", url + ROUTE, json=body)
                if response.is_success and EPOCH in response.headers:
                    return response.json()
                problems.append(f"{route_to(url)} answers {response.status_code}")
            except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
                drop_tracebacks(error)
                problems.append(f"{route_to(url)}: {str(error) or type(error).__name__}")
            clients.reset()  # only a new connection looks up the hub's name again
            self._urls.append(self._urls.pop(0))
        raise ConnectionError("; ".join(problems))

    def close(self) -> None:
        if self._clients is not None:
            self._clients.close()


def report_failure(
    config: RunConfig, folder: Path, incarnation: str, state: Literal["failed", "down"], reason: str
) -> None:
    """Tell the hub, if the run has one, why an island has ended without a trainer that could report it.

    "failed" raises an alert at once, and "down" once the island stays away. Takes at most ``FAILURE_S``.
    """

    def send() -> None:
        log = IslandLog(folder, config.island.id)
        with suppress(OSError):  # the folder may be the cause
            log.update()
        log.summary.state = state
        log.summary.reason = as_reason(reason)
        run_id = os.environ.get(RUN_ID, config.job.name)
        member = Member(config.island.id, incarnation)
        try:
            with closing(ReportSender(config.transport, run_id, member)) as sender:
                sender.send(IslandReport(log.summary, 0.0, alive=False))
        except (OSError, UserError) as error:
            logger.info("the hub was not told why this island has ended: %s", error)

    if has_hub(config.transport):
        thread = start_thread("hub-report", send, on_failure=report_only)  # a file system may hang
        thread.join(FAILURE_S)


def membership_report(member: Mapping[str, Any]) -> IslandReport:
    """Stand in for an island that sends no reports, using its entry in the hub's /status."""
    state = PHASE_STATES.get(member["phase"], "down")
    reason = member["why"]
    if reason == "done":
        state = "done"
        reason = ""
    return IslandReport(Summary(state=state, reason=reason, totals=Totals(step=member["step"])))


class _HubRelease(msgspec.Struct):
    """The fields of a hub's /status that no release may change."""

    run: str
    hub_version: str = ""
    protocol: int = UNNUMBERED


class RemoteRun:
    """A run read from its hub. Methods raise UserError, which names the command-line options."""

    role = "reader"

    def __init__(self, url: str, token: TokenFile | None = None, ca_file: str = "") -> None:
        try:
            parts = urlsplit(url)
        except ValueError:
            raise UserError("the hub's URL is invalid; give http://HOST:PORT or https://HOST:PORT") from None
        if "@" in url or parts.query or parts.fragment:
            raise UserError("the hub's URL must not contain credentials or a query; use --token-file")
        self._url = url.rstrip("/").removesuffix("/status")
        self._ca_file = ca_file
        self._token = token or TokenFile("")
        auth = HubAuth(self._token, [self._url])
        trusted = client_context(ca_file, "--ca-file")
        self._client = make_client([url], {}, trusted, 1, httpx.Timeout(TIMEOUT_S), auth=auth)

    def read(self) -> Run:
        response = self._get("/reports")
        try:
            return msgspec.json.decode(response.content, type=Run)
        except ValueError:
            raise self._other_release() or UserError(
                f"{self._url} did not return a run (HTTP {response.status_code}); give the address of a hub"
            ) from None

    def _other_release(self) -> OtherRelease | None:
        """Return the error for a hub of another release, whose reports have another form."""
        with suppress(ValueError):  # the server is no hub
            hub = msgspec.json.decode(self._get("/status").content, type=_HubRelease)
            if hub.protocol != PROTOCOL:
                return other_release(hub.protocol, hub.hub_version, here="this machine", there="the hub")
        return None

    def _reply[T](self, response: httpx.Response, kind: type[T], unknown: str, remedy: str) -> T:
        """Decode a response. ``unknown`` describes a server that lacks the route; ``remedy`` follows a garbled reply."""
        if response.status_code in (httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED):
            raise UserError(f"{self._url} {unknown}")
        try:
            if response.is_success:
                return msgspec.json.decode(response.content, type=kind)
            raise UserError(str(response.json()["error"]))
        except (ValueError, KeyError, TypeError):
            raise UserError(f"{self._url} answered HTTP {response.status_code}; {remedy}") from None

    def _get(self, path: str) -> httpx.Response:
        return self._send("GET", path)

    def _send(self, method: str, path: str, **options: Any) -> httpx.Response:
        try:
            response = self._client.request(method, self._url + path, **options)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise distrust(error, self._url, self._ca_file, "--ca-file") or UserError(
                f"cannot reach {route_to(self._url)} ({error}); check the address and that the hub is running"
            ) from None
        if response.status_code in (401, 403, 429):
            remedy = f"give a file with the {self.role} token"
            if not self._token.is_named:
                remedy += ", or " + how_to_copy("the server's machine", setting="--token-file")
            raise UserError(f"--token-file: {self._url} denied access; {remedy}")
        is_challenge = response.url.path.endswith(client.PROOF_ROUTE)
        if is_challenge and response.status_code == httpx.codes.NOT_FOUND and EPOCH in response.headers:
            raise other_release(UNNUMBERED, "", here="this machine", there="the hub")
        return response
