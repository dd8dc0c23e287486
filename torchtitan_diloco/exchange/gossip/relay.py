"""Mailbox for islands that can only connect outwards. The hub holds all messages."""

import math
from collections.abc import Callable
from typing import Any

import httpx
import xxhash

from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.gossip.http import HttpMailbox
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.http.client import CHECKSUM
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.net.inbox_routes import MESSAGE, STATUS, key_of
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.runtime import threading, time

CONNECTIONS = 256  # an upper limit; they are opened on demand


class _RawLink(HubLink):
    """Sends arbitrary requests with the hub client's TLS, token, proxy and failover handling."""

    def request(self, method: str, path: str, **arguments: Any) -> httpx.Response:
        return self._send(self._bulk, method, path, **arguments)


class RelayMailbox(HttpMailbox):
    """Sends and polls through the hub, from any thread of rank 0.

    The peers' statuses come with the replies to this island's heartbeats, and expire after a heartbeat timeout. So
    while the hub is unreachable, the island has no peers and trains alone.
    """

    reset = f"stop the hub and delete {HubPaths.gossip} in hub.dir"

    def __init__(
        self, lighthouse: LighthouseConfig, transport: TransportConfig,
        status: Status, run_id: str, awake: Callable[[], bool], offline_timeout_s: float = 0.0,
    ) -> None:  # fmt: skip
        super().__init__(status, lighthouse, transport, awake)
        self._link = _RawLink(transport, run_id, status.member, CONNECTIONS, self._pace)
        self._statuses: dict[int, Status] = {}
        self._valid_until = -math.inf
        self._offline_timeout_s = offline_timeout_s
        self._unacknowledged: set[str] = set()
        self._lock = threading.Lock()
        self._start_heartbeats(status.island)

    def statuses(self) -> dict[int, Status]:
        return self._statuses if time.monotonic() < self._valid_until else {}

    def last_turns(self) -> dict[int, int]:
        return self._turns | super().last_turns()

    def offline_too_long(self) -> str:
        silent_s = time.monotonic() - self._valid_until + self.lighthouse.heartbeat_timeout_s
        is_too_long = 0 < self._offline_timeout_s < silent_s
        if self.statuses() or not is_too_long:
            return ""
        return f"no response from {self._link.url} for {silent_s:.0f} s (island.offline_timeout_s)"

    def is_hub_down(self) -> bool:
        return not self.statuses()

    def outage(self) -> str:
        silent = f"the hub does not respond ({self._last_error or self._link.url})"
        return super().outage() or (silent if self.is_hub_down() else "")

    def poll(self, peer: Member, turn: int, topic: str, wait_s: float) -> bytes | None:
        # The hub keeps a message until a later poll acknowledges it, so a failed download can be repeated.
        key = key_of(peer, turn, topic)
        with self._lock:
            received = self._unacknowledged
            self._unacknowledged = set()
        params = {"key": key, "wait_ms": int(1000 * wait_s), "ack": sorted(received)}
        response = self._link.request(
            "GET", MESSAGE, params=params, timeout=wait_s + self.lighthouse.heartbeat_timeout_s
        )
        if response.status_code == httpx.codes.NO_CONTENT:
            return None
        if xxhash.xxh3_64_hexdigest(response.content) != response.headers.get(CHECKSUM):
            raise Unreachable("a message does not match its checksum")
        with self._lock:
            self._unacknowledged.add(key)
        return response.content

    def close(self, phase: str) -> None:
        super().close(phase)
        self._link.close()

    def _request(self, island: int, method: str, path: str, **arguments: Any) -> httpx.Response:
        if (
            path == STATUS
        ):  # a hub without a protocol number rejects this form, so its islands never see this one
            arguments["json"] = THIS_RELEASE.to_json() | {"status": arguments["json"]}
        return self._link.request(method, path, **arguments)

    def _on_reply(self, statuses: dict[int, Status]) -> None:
        super()._on_reply(statuses)
        self._statuses = statuses
        self._valid_until = time.monotonic() + self.lighthouse.heartbeat_timeout_s
