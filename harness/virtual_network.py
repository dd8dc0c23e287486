"""The thin driver, for tests of the protocol and for studies of the loss: the production hub and client without threads.

Direct calls replace HTTP, and timers replace the threads. A delta or a result takes a fixed time, a join takes none, and the
hub does not pace itself, as with ``hub.max_stretch = 1``. Figures on links and queues need ``simulation``.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from harness.virtual_clock import VirtualClock
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.hub_client.connection import Connection, WithdrawalTimeout
from torchtitan_diloco.exchange.hub_client.follower import Follower, HubView
from torchtitan_diloco.exchange.hub_client.slots import Offer, SlotExchange
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import Merge, Outcome
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.storage.store import Snapshot, Store, StoredState
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import Hello, SlotRecord
from torchtitan_diloco.net.hub_protocol import Heartbeat
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.state import OuterState

FOR_SPOOL_READER = ("key", "replaces")  # fields of a join request


class Killed(BaseException):
    """Ends the task of a killed job."""


class WouldBlock(Exception):
    """Interrupts a background request, which is repeated after a later event."""


@dataclass
class Route:
    """A site's way to the hub: seconds per fragment in each direction, and the number of current outages."""

    upload_s: float = 0.2
    download_s: float = 0.2
    outages: int = 0


class MemoryStore(Store):
    """A hub's disk. ``journal`` holds every finalized slot."""

    def __init__(self) -> None:
        super().__init__()
        self.journal: list[SlotRecord] = []
        self.saved: Snapshot | None = None
        self._members: Sequence[int] = ()

    def commit(self, record: SlotRecord, members: Sequence[int]) -> None:
        self.journal.append(record)
        self._members = members

    def save(self, run: Snapshot, at_once: bool = False) -> None:
        self.saved = run

    def load(self) -> StoredState | None:
        if (run := self.saved) is None:
            return None
        records = [*run.records, *(record for record in self.journal if record.slot >= run.state.slot)]
        return StoredState(run.spec, run.state.copy(), records, run.residuals, tuple(self._members))


class VirtualNetwork:
    """A hub, which is None while it is down, and its clients.

    Attributes:
        hub_link_s: The time for which a fragment occupies the hub's link, besides the time of its route.
    """

    def __init__(self, lease_s: float) -> None:
        self.clock, self.store = VirtualClock(self._settle), MemoryStore()
        self.lease_s, self.beat_s = lease_s, lease_s / 3
        self.clients: list[VirtualClient] = []
        self.hub: Hub | None = None
        self.changes = 0  # of anything that a client may be waiting for
        self.hub_link_s = 0.0
        self._link_free = {"up": 0.0, "down": 0.0}
        self._seen: object = None
        self._deadline: float | None = None
        self.start_hub()
        self._tick()

    def start_hub(self) -> None:
        self.hub = Hub(Timeouts(self.lease_s), self.store, self.clock.monotonic)

    def kill_hub(self) -> None:
        self.hub = None

    def queue_fragment(self, direction: str) -> float:
        """Return when a fragment will have passed the hub's link, which carries one at a time in each direction."""
        self._link_free[direction] = max(self.clock.now, self._link_free[direction]) + self.hub_link_s
        return self._link_free[direction]

    def _tick(self) -> None:
        for client in self.clients:
            client.heartbeat()
        if self.hub:
            self.hub.tick()
        self.clock.at(self.clock.now + self.beat_s, self._tick)

    def _settle(self) -> None:
        """Run the hub and the clients' background requests until nothing more happens at this instant."""
        while (hub := self.hub) and self.clients:
            while job := hub.take_job():
                job.run()
                hub.done(job)
            seen = len(self.store.journal), hub.rounds and [each.slot for each in hub.rounds.announced]
            self.changes, self._seen = self.changes + (seen != self._seen), seen
            if not sum(client.advance() for client in self.clients):
                if hub.rounds and (deadline := hub.rounds.deadline()) not in (None, self._deadline):
                    self._deadline = deadline
                    self.clock.at(deadline)
                return


def beat(hub: Hub, member: Member, body: dict[str, Any]) -> dict[str, Any]:
    sent = Heartbeat.from_json(body)
    return hub.beat(member, sent.step, sent.slot, sent.idle_s, sent.step_s, sent.activity or None)


def route(hub: Hub, member: Member, path: str, body: Any) -> Any:
    """Answer a message as the hub's routes do, without waiting for news."""
    match path.split("/")[1:]:
        case ["join"]:
            body = json.loads(json.dumps({k: v for k, v in body.items() if k not in FOR_SPOOL_READER}))
            return hub.join(Hello.from_json(member, body["spec"]["run_id"], body))
        case ["admit"]:
            return hub.admit(member, **body)
        case ["beat"]:
            return beat(hub, member, body)
        case ["leave"]:
            return hub.leave(member, body["reason"])
        case ["state"]:
            return hub.offer_state(member)
        case ["rounds"]:
            return hub.membership[member] and hub.rounds.announcement()
        case ["log"]:
            found = hub.results(member, body["from"], body.get("to", ""))
            entries = [{"record": e.record.to_json(), "at": f"/log/{e.parent}"} for e in found or ()]
            return {"entries": found and entries}
        case ["slots", _, "header"]:
            return hub.announce(member, Header.from_json(body))
        case ["slots", number, request]:
            return getattr(hub, request)(member, int(number))
    raise ValueError(path)


class VirtualLink:
    """The hub's routes as direct calls. A transfer takes its turn on the hub's link, and the route's time."""

    url = "virtual"

    def __init__(self, client: "VirtualClient", member: Member) -> None:
        self._client, self._member, self._clock = client, member, client.network.clock
        self.transfers: dict[str, tuple[float, float]] = {}  # start and end, by path

    @property
    def _hub(self) -> Hub:
        if self._client.route.outages or self._client.network.hub is None:
            self.transfers.clear()
            raise Unreachable("no route to the hub")
        return self._client.network.hub

    def beat(self, body: Any) -> dict[str, Any]:
        return beat(self._hub, self._member, body)

    def ask(self, method: str, path: str, body: Any = None, *, wait_s: float = 0.0, **query: int) -> Any:
        reply = route(self._hub, self._member, path, body)
        if wait_s and reply.get("status") == "open" and not reply["missing"]:
            raise WouldBlock
        return reply

    def put(
        self, path: str, data: torch.Tensor, ranges: Iterable[Any], moved: Callable[[int], None], **_: int
    ) -> None:
        kind, name = path.split("/")[1:3]
        share = self._transfer(path, "up", self._client.upload_s(int(name))) if kind == "slots" else 1.0
        hub, member, end = self._hub, self._member, int(share * data.nbytes)
        upload = hub.upload(member, int(name)) if kind == "slots" else hub.bring(member, name)
        if end > (start := min(ranges)[0]):
            upload.data.copy_(data)
            upload.add(0, end)
            moved(end - start)
        if share < 1:
            raise WouldBlock

    def get(self, path: str, into: Upload, moved: Callable[[int], None]) -> None:
        kind, *names = path.split("/")[1:]
        if kind == "state":
            data = self._hub.handshake.snapshots.tensor(*names)
        elif self._transfer(path, "down", self._client.route.download_s) < 1:
            raise WouldBlock
        else:
            data = (
                self._hub.run.log.payload(*names)
                if kind == "log"
                else self._hub.payload(self._member, int(names[0]))
            )
        into.data.copy_(data.view(torch.uint8))
        into.add(0, into.nbytes)
        moved(into.nbytes)

    def _transfer(self, path: str, direction: str, seconds: float) -> float:
        """Return the completed share of a background transfer. Those of a join are part of the job's start-up time."""
        now = self._clock.now
        if self._clock.in_task:
            return 1.0
        if path not in self.transfers:
            end = self._client.network.queue_fragment(direction) + seconds
            self.transfers[path] = now, end
            self._clock.at(end, self._client.wake)
        start, end = self.transfers[path]
        if now < end:
            return min(0.999, (now - start) / (end - start))
        del self.transfers[path]
        return 1.0

    def close(self) -> None:
        self._client.network.clients.remove(self._client)


class VirtualFollower(Follower):
    def take(self, wait_s: float = 0.0) -> HubView:
        if wait_s:
            self._transport.sleep(wait_s)
        return super().take()

    def _is_allowed(self, slot: int) -> bool:
        return slot <= self._allowed


class VirtualSlots(SlotExchange):
    """Has no threads. The client calls ``requests`` again after each change."""

    def __init__(self, client: "VirtualClient", merge: Merge) -> None:
        super().__init__(client._connection, client._session, merge, client.withdraw_s)
        self._client = client
        self._withdrawal = WithdrawalTimeout(client.withdraw_s, client.network.clock.monotonic)
        self._polls: list[Callable[[], None]] = []

    def requests(self) -> list[Callable[[], None]]:
        return [*(partial(self._submit, offer) for offer in self._offers.values()), *self._polls]

    def _submit(self, offer: Offer) -> None:
        self._finish(offer, self._exchange(offer))

    def start(self, offer: Offer) -> None:
        self.traffic.open(offer.header.slot)
        self._offers[offer.header.slot] = offer
        self._client.wake()

    def repeat(self, call: Callable[[], None]) -> None:
        self._polls.append(call)
        self._client.wake()

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        if timeout_s and slot not in self._outcomes:
            self._client.sleep(self._client.network.beat_s, lambda: slot in self._outcomes)
        return super().result(slot, 0.0)


class VirtualClient(HubTransport):
    """``sleep`` blocks the job's task, and raises ``Killed`` if the job is."""

    def __init__(
        self,
        network: VirtualNetwork,
        route: Route,
        island: IslandConfig,
        sleep: Callable[..., None],
        merge: Merge,
    ) -> None:
        timing = LighthouseConfig(heartbeat_interval_s=network.beat_s)
        super().__init__(island, timing, TransportConfig(urls=["virtual"]), merge)
        self.network, self.route, self.sleep = network, route, sleep
        self._slots = VirtualSlots(self, merge)
        self._connection.pause = self._pause
        self._session._send_heartbeats = lambda: None  # the network calls ``heartbeat``
        self._session._overdue = True  # the first job does not wait for the others
        self._seen, self._failed = -1, False

    def upload_s(self, number: int) -> float:
        return self.route.upload_s

    def wake(self) -> None:
        self._seen = -1

    def heartbeat(self) -> None:
        if self._failed or self._connection.link.transfers:
            self.wake()
        self._attempt(self._session.heartbeat)

    def advance(self) -> bool:
        """Repeat the background requests if anything has changed, and return whether it had."""
        if self._seen == self.network.changes:
            return False
        self._seen, self._failed = self.network.changes, False
        for call in self._slots.requests():
            if not self._failed:
                self._attempt(call)
        return True

    def _attempt(self, call: Callable[[], object]) -> None:
        try:
            call()
        except WouldBlock:
            pass
        except (Unreachable, RequestError) as error:
            self._failed, kind = True, getattr(error, "kind", "gone")
            if kind not in ("gone", "stranger", "rolled_back"):
                raise
            if kind == "stranger" and self._session.admitted:
                self._attempt(lambda: (self._session.rejoin(), self.wake()))

    # ---- what HubTransport does with sockets, threads and real time --------------------------------------------------

    def connect(self, hello: Any) -> VirtualLink:
        self.network.clients.append(self)
        return VirtualLink(self, hello.member)

    def report(self, step: int, step_s: float) -> None:
        super().report(step, step_s)
        with suppress(Unreachable, RequestError):
            self._session.heartbeat()

    def follow(self, state: OuterState, gated: bool, prepare: Any) -> Follower:
        self._connection.following = True
        return VirtualFollower(self, state, gated, prepare)

    def withdraw(self) -> None:
        super().withdraw()
        self.wake()

    def await_uploads(self, since: float, timeout_s: float) -> bool:
        self.sleep(timeout_s)
        return super().await_uploads(since, 0.0)

    def _pause(self, seconds: float) -> None:
        if not self.network.clock.in_task:
            raise WouldBlock
        self.sleep(seconds)
        Connection.pause(self._connection, 0.0)
