"""Check an island's route to the hub.

Over HTTP, one read-only request tests reachability, the certificate and authentication. A mirrored spool folder must be
writable, and its mirror recently active.
"""

import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding, UserError, error_chain
from torchtitan_diloco.net.http.client import (
    EPOCH,
    INCARNATION,
    ISLAND,
    RUN,
    HubAuth,
    as_header,
    make_client,
    token_remedy,
)
from torchtitan_diloco.net.http.tls import client_context, distrust
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.tokens import TokenFile
from torchtitan_diloco.standalone.mirror import read_outage
from torchtitan_diloco.util.network import connection_failure, port_of
from torchtitan_diloco.workflows.check.preflight.paths import why_not_written
from torchtitan_diloco.workflows.check.preflight.rows import ANSWER_S, CONNECT_S, Outcome, Probe, Row, look

Verdict = tuple[Outcome, str, str]
"""A row's outcome, observation and remedy."""

NOT_REACHED: Verdict = ("warn", "not reached", "")
SILENT = "the server accepts the connection but does not answer"
SKEW_S = 60.0
"""Tolerated clock skew. The hub reports whole seconds."""

MIRROR_IDLE_S = 600.0
"""Inactivity before a warning. The mirror polls every few seconds, but the hub writes only in response to islands."""


class Stages:
    """httpx trace callback that records how far a connection got."""

    def __init__(self) -> None:
        self.target = ""
        self.connected = self.encrypted = False

    def __call__(self, event: str, info: Mapping[str, Any]) -> None:
        if event.endswith("connect_tcp.started"):
            self.target = f"{info['host']}:{info['port']}"
        self.connected |= event.endswith("connect_tcp.complete")
        self.encrypted |= event.endswith("start_tls.complete")


def hub_probes(config: RunConfig) -> list[Probe]:
    urls = list(dict.fromkeys(config.transport.urls))
    if not urls:
        remedy = "start a hub with `torchtitan-diloco hub serve FILE.toml` and give its address"
        empty = Row("hub", "out", "", "fail", "transport.urls is empty", remedy)
        return [Probe("hub", "out", "", remedy, lambda until: [empty])]

    def all_of_them(until: float) -> list[Row]:
        rows = look([_probe(config, url) for url in urls], until)
        usable = any(all(row.outcome == "ok" for row in rows if row.place == url) for url in urls)
        # All addresses lead to the same hub, so one working address is enough.
        return [replace(row, outcome="warn") if usable and row.outcome == "fail" else row for row in rows]

    return [Probe("hub", "out", urls[0], "", all_of_them)]


def _probe(config: RunConfig, url: str) -> Probe:
    parts = urlsplit(url)
    port = port_of(parts)
    remedy = (
        f"open outgoing TCP to {parts.hostname}:{port} at this site's firewall and incoming at the hub's, set HTTPS_PROXY "
        "if the site has a proxy, or start the hub (`torchtitan-diloco hub serve`)"
    )
    return Probe("hub", "out", url, remedy, lambda until: _check_hub(config, url, remedy))


def _check_hub(config: RunConfig, url: str, remedy: str) -> list[Row]:
    transport = config.transport
    stages = Stages()
    headers = {
        RUN: as_header(config.job.name),
        ISLAND: str(config.island.id),
        INCARNATION: f"preflight-{os.getpid()}",
    }
    secret: Finding | None = None
    auth: HubAuth | None = None
    try:
        auth = HubAuth(TokenFile(transport.token_file), [url])
    except UserError as error:
        secret = Finding.of(error)
    timeout = httpx.Timeout(ANSWER_S, connect=CONNECT_S)
    answer: httpx.Response | None = None
    failure: httpx.TransportError | None = None
    with make_client([url], headers, client_context(transport.ca_file), 1, timeout, auth=auth) as client:
        try:
            # The hub validates token and run before it rejects this member as unknown.
            answer = client.get(f"{url}/slots/0/outcome", params={"wait": 0}, extensions={"trace": stages})
        except httpx.TransportError as error:
            failure = error
    verdicts = list(_connection(config, url, remedy, stages, failure))
    if answer is not None:
        verdicts.append(_admission(config, answer, secret))
    names = ["hub", *(["hub: certificate"] if urlsplit(url).scheme == "https" else []), "hub: token and run"]
    verdicts += [NOT_REACHED] * (len(names) - len(verdicts))
    rows = [Row(name, "out", url, *verdict) for name, verdict in zip(names, verdicts, strict=True)]
    return rows if answer is None else [*rows, *_clock(url, answer)]


def _connection(
    config: RunConfig, url: str, remedy: str, stages: Stages, failure: httpx.TransportError | None
) -> Iterator[Verdict]:
    """Yield a verdict on each stage of the connection, up to the one that has failed."""
    secure = urlsplit(url).scheme == "https"
    is_direct = stages.target.rpartition(":")[0].strip("[]") in ("", urlsplit(url).hostname)
    beside = "" if is_direct else f" via the proxy at {stages.target}"
    silent = isinstance(failure, httpx.TimeoutException)
    if isinstance(failure, httpx.ProxyError):
        allow = "have the site's proxy let this address through, or name it in NO_PROXY"
        yield "fail", f"{beside.strip()}: {failure}", allow
        return
    if failure is not None and not stages.connected:
        cause = connection_failure(TimeoutError()) if silent else _cause(failure)
        correct = "correct the proxy in HTTPS_PROXY, HTTP_PROXY or ALL_PROXY, or name the hub in NO_PROXY"
        yield "fail", f"{cause}{beside}", correct if beside else remedy
        return
    yield "ok", f"connected{beside}", ""
    if (untrusted := distrust(failure, url, config.transport.ca_file)) is not None:
        finding = Finding.of(untrusted)
        yield "fail", finding.message, finding.remedy
        return
    if failure is not None and secure and not stages.encrypted:
        check = "check that a hub with hub.cert listens there (otherwise use http://) and that no firewall blocks TLS"
        yield "fail", SILENT if silent else f"no TLS: {_cause(failure)}", check
        return
    if secure:
        yield "ok", f"verified against {config.transport.ca_file or 'the system CA store'}", ""
    if failure is not None:
        scheme = "" if secure else "; if it has a certificate, write https://"
        check = f"check that the hub is running and listening at this address{scheme}"
        yield "fail", SILENT if silent else _cause(failure), check


def _clock(url: str, answer: httpx.Response) -> Iterator[Row]:
    """Yield a warning if this machine's clock differs from the hub's."""
    try:
        ahead = time.time() - parsedate_to_datetime(answer.headers["date"]).timestamp()
    except (KeyError, ValueError):  # the response has no valid date
        return
    if abs(ahead) > SKEW_S:
        seen = f"this machine's clock is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} the hub's"
        remedy = "synchronize the clocks: certificate validation and event ordering depend on them"
        yield Row("hub: clock", "here", url, "warn", seen, remedy)


def _admission(config: RunConfig, answer: httpx.Response, secret: Finding | None) -> Verdict:
    same_version = "use the same version here and at the hub"
    if not answer.headers.get(EPOCH, "").isdigit():
        return (
            "fail",
            f"it answers {answer.status_code} and is not a hub",
            "correct transport.urls, or start the hub there",
        )
    try:
        problem = Problem.from_json(answer.json())
    except ValueError:
        return ("fail", f"it answers {answer.status_code} without a reason", same_version)
    if secret:
        return "fail", secret.message, secret.remedy
    if mismatch := problem.mismatch(here=f"island {config.island.id}", there="the hub"):
        return "fail", str(mismatch), "install the same release at all sites and on the hub"
    kind = problem.kind
    reason = str(problem.error)
    if kind == "stranger":
        return "ok", f"island {config.island.id} of run {config.job.name} is accepted", ""
    if kind == "forbidden":
        remedy = token_remedy(config.transport.token_file, config.island.id)
        return "fail", reason, remedy
    if kind == "other_run":
        return "fail", f"{reason}, and job.name is {config.job.name}", "use the hub's job.name"
    return ("fail", reason, "wait, and try again" if kind == "busy" else same_version)


def _cause(error: BaseException) -> str:
    """Describe the OS error at the root of the exception chain."""
    *_, root = error_chain(error)
    return connection_failure(root)


def spool_probes(config: RunConfig) -> list[Probe]:
    spool = config.transport.dir
    if not spool:
        remedy = "name the folder that is mirrored to the hub"
        empty = Row("spool", "here", "", "fail", "transport.dir is empty", remedy)
        return [Probe("spool", "here", "", remedy, lambda until: [empty])]
    folder = Path(spool)
    writes = Probe(
        "spool", "here", spool,
        "give transport.dir as a folder that this account may write, on a file system that all nodes of the island see",
        lambda until: [_spool_row(writes, folder)],
    )  # fmt: skip
    down = folder / "down"
    mirror = Probe(
        "spool: mirror", "in", str(down),
        "start `torchtitan-diloco mirror` on the hub's host, and for a bucket here too; "
        "check its output (docs/guides/spool.md)",
        lambda until: [_mirror_row(mirror, down)],
    )  # fmt: skip
    return [writes, mirror]


def _spool_row(probe: Probe, folder: Path) -> Row:
    """Check that the folder is writable, using a dotfile, which mirrors ignore."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        return probe.row("fail", f"cannot be made: {error.strerror}")
    problem = why_not_written(folder)
    return probe.row("fail" if problem else "ok", problem or "files can be written and renamed")


def _mirror_row(probe: Probe, down: Path) -> Row:
    """Report the last mirror activity. Files keep the hub's mtime; a folder's mtime marks the last addition or removal."""
    if outage := read_outage(down.parent):
        return probe.row("warn", f"failing for {max(0.0, time.time() - outage[0]):.0f} s: {outage[1]}")
    try:
        times = [entry.stat().st_mtime for entry in down.rglob("*") if not entry.name.startswith(".")]
        latest = max([down.stat().st_mtime, *times])
    except FileNotFoundError:
        return probe.row(
            "warn",
            "no files received yet; expected before the first island starts, otherwise the mirror has stalled",
        )
    except OSError as error:
        return probe.row("fail", f"cannot be read: {error.strerror}")
    age = max(0.0, time.time() - latest)
    seen = f"last activity {age:.0f} s ago"
    return probe.row("ok" if age < MIRROR_IDLE_S else "warn", seen)
