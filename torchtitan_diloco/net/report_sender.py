"""Deliver an island's reports to its hub. It does not import torch, so that a job can report a broken installation."""

import logging
import os
import time
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Literal

import httpx
import msgspec

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.http.client import (
    EPOCH,
    INCARNATION,
    ISLAND,
    RUN,
    ClientPool,
    as_header,
    make_client,
    route_to,
)
from torchtitan_diloco.net.http.hub_auth import HubAuth
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.net.reports import ROUTE, report_folder
from torchtitan_diloco.net.spool_files import NOTE, Outbox
from torchtitan_diloco.net.tokens import TokenFile
from torchtitan_diloco.observe.summary.builder import TEXT_LIMIT
from torchtitan_diloco.observe.summary.folder import IslandLog
from torchtitan_diloco.observe.summary.model import IslandReport
from torchtitan_diloco.observe.wandb_run import RUN_ID
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.tracebacks import drop_tracebacks
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

REQUEST_S = 10.0
FAILURE_S = 2 * REQUEST_S
"""The longest delay of a job's end by its report. Slurm kills a job 30 s after SIGTERM by default."""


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

    def _post(self, clients: ClientPool, body: Any) -> Any:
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
        try:
            with closing(
                ReportSender(config.transport, run_id, Member(config.island.id, incarnation))
            ) as sender:
                sender.send(IslandReport(log.summary, 0.0, alive=False))
        except (OSError, UserError) as error:
            logger.info("the hub was not told why this island has ended: %s", error)

    if has_hub(config.transport):
        thread = start_thread("hub-report", send, on_failure=report_only)  # a file system may hang
        thread.join(FAILURE_S)
