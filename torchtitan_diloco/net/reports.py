"""How islands' reports travel to the hub, and from there to `status` and `report`."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

import httpx
import msgspec

from torchtitan_diloco.errors import OtherRelease, UserError
from torchtitan_diloco.net.account_tokens import how_to_copy
from torchtitan_diloco.net.http import hub_auth
from torchtitan_diloco.net.http.client import EPOCH, make_client, route_to
from torchtitan_diloco.net.http.hub_auth import HubAuth
from torchtitan_diloco.net.http.tls import client_context, distrust
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.net.spool_files import folders
from torchtitan_diloco.net.tokens import TokenFile
from torchtitan_diloco.observe.summary.model import IslandReport, Run, Summary, Totals

T = TypeVar("T")

ROUTE = "/report"
TIMEOUT_S = 15.0
PHASE_STATES = {
    "joining": "starting", "ready": "starting", "member": "training", "training": "training",
    "left": "stopped", "done": "done",
}  # fmt: skip


def report_folder(spool: Path, run_id: str) -> Path:
    """Return a spool's folder for reports. It is beside the run's messages."""
    up = folders(spool, run_id)[0]
    return up.with_name(f"{up.name}.reports")


def membership_report(member: Mapping[str, Any]) -> IslandReport:
    """Stand in for an island that sends no reports, using its entry in the hub's /status."""
    state, reason = PHASE_STATES.get(member["phase"], "down"), member["why"]
    if reason == "done":
        state, reason = "done", ""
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
        self._url, self._ca_file = url.rstrip("/").removesuffix("/status"), ca_file
        self._token = token or TokenFile("")
        auth = HubAuth(self._token, [self._url])
        self._client = make_client(
            [url], {}, client_context(ca_file, "--ca-file"), 1, httpx.Timeout(TIMEOUT_S), auth=auth
        )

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
        with suppress(ValueError):
            hub = msgspec.json.decode(self._get("/status").content, type=_HubRelease)
            if hub.protocol != PROTOCOL:
                return other_release(hub.protocol, hub.hub_version, here="this machine", there="the hub")
        return None

    def _reply(self, response: httpx.Response, kind: type[T], unknown: str, remedy: str) -> T:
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
                remedy += ", or " + how_to_copy("the server's machine")
            raise UserError(f"--token-file: {self._url} denied access; {remedy}")
        is_challenge = response.url.path.endswith(hub_auth.ROUTE)
        if is_challenge and response.status_code == httpx.codes.NOT_FOUND and EPOCH in response.headers:
            raise other_release(UNNUMBERED, "", here="this machine", there="the hub")
        return response
