"""Heartbeats and uploads, common to the direct and the relayed mailbox."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import httpx
import xxhash

from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import HubRefusal, UserError, WrongToken
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import CHECKSUM
from torchtitan_diloco.net.http.hub_auth import token_remedy
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.net.inbox_routes import MESSAGE, STATUS, key_of
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import threading, time

DEPARTURE_S = 2.0  # to announce a departure
DUPLICATE_TIMEOUTS = 4  # heartbeat timeouts after which another incarnation cannot be a dead predecessor


class HttpMailbox(Mailbox):
    """Posts to remote inboxes. No heartbeats are sent while ``awake`` is false, so no peer waits for a frozen rank.

    Each remote inbox has a heartbeat thread on rank 0, which posts the latest ``status`` and ends after posting the
    departure. These threads raise nothing: ``outage`` passes their findings to the caller's thread.
    """

    def __init__(
        self,
        status: Status,
        lighthouse: LighthouseConfig,
        transport: TransportConfig,
        awake: Callable[[], bool],
    ) -> None:
        super().__init__(status, lighthouse, transport)
        self._awake = awake
        self._token_path = transport.token_file
        self._pace = TokenBucket(transport.max_bytes_per_s)
        self._heartbeats: dict[int, threading.Thread] = {}
        self._duplicate_since: float | None = None
        self._turns: dict[int, int] = {}  # from the last reply
        self._rejection: UserError | None = None
        self._last_error = ""

    @abstractmethod
    def _request(self, island: int, method: str, path: str, **arguments: Any) -> httpx.Response:
        """Send a request to the server of ``island``'s inbox. Raises Unreachable or RequestError."""

    def put(self, peer: Member, turn: int, topic: str, data: bytes) -> None:
        self._pace.take(len(data))
        params = {"key": key_of(peer, turn, topic)}
        headers = {CHECKSUM: xxhash.xxh3_64_hexdigest(data)}
        self._request(
            peer.island, "PUT", MESSAGE, params=params, headers=headers, content=data, timeout=self.timeout_s
        )

    def outage(self) -> str:
        if self._rejection:
            raise self._rejection
        return "" if self._duplicate_since is None else "another incarnation of this island is still listed"

    def close(self, phase: str) -> None:
        super().close(phase)
        deadline = time.monotonic() + DEPARTURE_S
        for thread in list(self._heartbeats.values()):
            thread.join(max(0.0, deadline - time.monotonic()))

    def _publish(self) -> None:
        self._updated.notify_all()

    def _start_heartbeats(self, island: int) -> None:
        if island not in self._heartbeats:
            self._heartbeats[island] = self.start_thread("gossip-heartbeat", self._beat, island)

    def _beat(self, island: int) -> None:
        while True:
            status = self.status
            if status.gone or self._awake():
                self._post_status(island, status)
            if status.gone:
                return
            with self._updated:
                if self.status is status:  # a change during the request is posted at once
                    self._updated.wait(self.lighthouse.heartbeat_interval_s)

    def _post_status(self, island: int, status: Status) -> None:
        try:
            timeout_s = self.lighthouse.heartbeat_timeout_s
            reply = self._request(island, "POST", STATUS, json=asdict(status), timeout=timeout_s).json()
            self._turns = {int(i): int(turn) for i, turn in dict(reply).get("turns", {}).items()}
            self._on_reply({one["island"]: Status.from_json(one) for one in reply["islands"]})
        except RequestError as error:
            self._rejection = self._refusal(error)
        except (Unreachable, ValueError, KeyError, TypeError) as error:
            self._last_error = str(error)

    def _refusal(self, error: RequestError) -> UserError:
        island = self.status.island
        if mismatch := Problem.of(error).mismatch(here=f"island {island}", there="the hub"):
            return mismatch
        sentence = f"transport.urls: the hub does not relay for this island: {error}"
        if error.kind == "forbidden" and not self._token_path:
            return WrongToken(f"{sentence}; {token_remedy('', island)}")
        return HubRefusal(sentence)

    def _on_reply(self, statuses: dict[int, Status]) -> None:
        """Handle the statuses that a remote inbox lists."""
        me = self.status
        now = time.monotonic()
        if statuses.get(me.island, me).member == me.member:
            self._duplicate_since = None
            self._rejection = None
            return
        since = self._duplicate_since or now  # read once, because another heartbeat thread may clear it
        self._duplicate_since = since
        if now - since > DUPLICATE_TIMEOUTS * self.lighthouse.heartbeat_timeout_s:
            self._rejection = UserError(
                f"island.id: another process is running as island {me.island}; stop it or change the id"
            )
