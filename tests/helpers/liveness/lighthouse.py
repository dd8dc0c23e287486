"""The gloo path on the virtual clock: the production transport, membership, rendezvous and slot protocol.

Direct calls replace HTTP and gloo. ``Lighthouse`` models the quorums of TorchFT's server. Saved memberships are real files.
"""

import importlib
import json
import queue
from collections import Counter, deque
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest import mock

import httpx
import torch
from greenlet import getcurrent

from harness.clock import Condition, ProcessClock
from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gloo.connection import PauseDetector
from torchtitan_diloco.net import lighthouse_page
from torchtitan_diloco.net.chunks import Unreachable

GLOO = "exchange.gloo."
LIGHTHOUSE = "lighthouse"
STEP_S, LATENCY_S = 4.0, 0.05
SETTINGS = LighthouseConfig(
    address="http://lighthouse", heartbeat_interval_s=3.0, heartbeat_timeout_s=12.0, join_timeout_s=12.0,
    quorum_interval_s=2.0, patience_s=100.0, first_island=0,
)  # fmt: skip
TRANSPORT = TransportConfig(exchange_timeout_s=30.0)
"""The timeouts are in the order of those in the `llama3_8b` recipe, but closer together."""


def here():
    """Return the island of the calling task."""
    return getcurrent().process.island


class Lighthouse:
    """A quorum forms once all of the previous one have asked again. Otherwise it needs a majority of the replicas that
    send heartbeats, and waits for the others until the join timeout."""

    def __init__(self, clock):
        self.clock, self.heartbeats, self.requests = clock, {}, {}
        self.quorum_id, self.previous = 0, None

    def tick(self):
        now = self.clock.now
        alive = {name for name, at in self.heartbeats.items() if now - at < SETTINGS.heartbeat_timeout_s}
        asking = alive & self.requests.keys()
        if not (self.previous and self.previous <= asking):
            if 2 * len(asking) <= len(alive):
                return
            waited_s = now - min(self.requests[name].at for name in asking)
            if asking != alive and waited_s < SETTINGS.join_timeout_s:
                return
        self.quorum_id += asking != self.previous
        self.previous = asking
        participants = [self.requests[name] for name in sorted(asking)]
        for request in participants:
            request.answer.append(SimpleNamespace(quorum_id=self.quorum_id, participants=participants))
        self.requests = {}


class LighthouseClient:
    def __init__(self, network, address, connect_timeout):
        self.network, self.clock = network, network.clock

    def heartbeat(self, replica_id, timeout):
        if not self.network.reaches(here(), LIGHTHOUSE):
            self.clock.sleep(timeout.total_seconds())
            raise TimeoutError
        self.network.lighthouse.heartbeats[replica_id] = self.clock.now

    def quorum(self, replica_id, timeout, address, data):
        self.heartbeat(replica_id, timeout)
        request = SimpleNamespace(
            replica_id=replica_id, address=address, data=data, at=self.clock.now, answer=[]
        )
        self.network.lighthouse.requests[replica_id] = request
        self.network.lighthouse.tick()
        self.clock.wait_for(request.answer.__len__, timeout.total_seconds())
        if not request.answer or not self.network.reaches(here(), LIGHTHOUSE):
            raise TimeoutError
        return request.answer[0]


class Server:
    """Stands in for ``ControlServer``."""

    def __init__(self, network, host, port, ticket, settings, deliver, first_with):
        self.settings, self.deliver, self.first_with = settings, deliver, first_with
        self.process, self.is_closed = getcurrent().process, False
        self.step, self.last_served = 0, float("-inf")
        self.url = f"http://island-{here()}:{len(network.servers)}"
        network.servers[self.url] = self

    def publish(self, state):
        self.state = state.copy()

    def close(self):
        self.is_closed = True


class Client(nullcontext):
    """Stands in for ``PeerClient``."""

    def __init__(self, network, url, ticket, timeout_s):
        super().__init__(self)
        self.network, self.server, self.timeout_s = network, network.servers[url], timeout_s

    def _connect(self, seconds=LATENCY_S, error=httpx.ConnectError):
        self.network.clock.sleep(seconds)
        is_frozen = self.server.process.frozen and not self.server.process.killed
        if is_frozen or not self.network.reaches(here(), self.server.process.island):
            self.network.clock.sleep(self.timeout_s)
            raise error("timed out")
        if self.server.is_closed or self.server.process.killed:
            raise error("connection refused")
        return self.server

    def probe(self, me):
        reply = self._connect().on_probe(me)
        self._connect()  # the reply can be lost
        return reply

    def settings(self):
        return self._connect().settings, []

    def step(self):
        return self._connect().step

    def first_with(self, member):
        answer = self._connect().first_with(member)
        return answer.result() if self.network.clock.wait_for(answer.done, 5.0) else None

    def state(self):
        state = self._connect().state
        self.tensors = state.tensors()
        description = json.loads(json.dumps(state.describe()))
        return {"key": "", "step": self.server.step, "state": description, "tensors": sorted(self.tensors)}

    def fetch(self, key, name, into, moved):
        self._connect(self.network.download_s, Unreachable).last_served = self.network.clock.now
        into.data.copy_(self.tensors[name].view(torch.uint8))
        into.add(0, into.nbytes)
        moved(into.nbytes)


class Outbox:
    def __init__(self, network, me, ticket_for, timeout_s):
        self.network, self.me = network, me

    def send(self, to, url, message):
        def arrive():
            if self.network.reaches(self.me.island, to.island):
                self.network.servers[url].deliver(self.me, message)

        clock = self.network.clock
        clock.at(clock.now + LATENCY_S * self.network.rng.uniform(1, 3), arrive)

    def flush(self, timeout_s):
        self.network.clock.sleep(3 * LATENCY_S)

    def close(self):
        pass


class DataPlane:
    address = "store"

    def __init__(self, network, *_, key):
        self.network = network
        self.abandon = self.interrupt = self.settled = self.failed = self.close = lambda *_: None

    def exchange(self, me, transfer, store):
        network, members = self.network, transfer.members
        posted = network.transfers.setdefault((transfer.attempt, transfer.stage), {})
        posted[me] = [part.clone() for part in transfer.sends]
        network.clock.sleep(1.0)

        def have_arrived():
            if len(members) > 1 and any(network.closed_ports[each.island] for each in members):
                return False
            return all(each in posted and network.reaches(each.island, me.island) for each in members)

        if not network.clock.wait_for(have_arrived, TRANSPORT.exchange_timeout_s):
            raise RuntimeError("timed out")
        return {each.island: posted[each][members.index(me)] for each in members}


class NotifiedCondition(Condition):
    """Tests a predicate only in the waiting task and after a notification, as a real condition does."""

    def __init__(self, clock):
        super().__init__(clock)
        self.wait_for = self._wait_for

    def _wait_for(self, ready, timeout):
        end = self._clock.now + timeout
        while not ready() and self._clock.now < end - 1e-6:
            self.wait(end - self._clock.now)


class Queue(deque):
    put = deque.append

    def __init__(self, clock):
        self.clock = clock

    def get(self, timeout):
        if not self.clock.wait_for(self.__len__, timeout):
            raise queue.Empty
        return self.popleft()


class GlooNetwork:
    """Attributes:
    cuts: The number of faults on each route from an island to another island, or to ``LIGHTHOUSE``.
    closed_ports: The same for each island's payloads alone.
    keeper: If set, a ``MarkKeeper`` through which the marks outlast a restart of the Lighthouse.
    """

    def __init__(self, stack, rng):
        self.clock, self.rng = ProcessClock(), rng
        self.lighthouse, self.outages = Lighthouse(self.clock), 0
        self.servers, self.transfers, self.clients = {}, {}, []
        self.cuts, self.closed_ports = Counter(), Counter()
        self.keeper = None
        self.download_s = rng.choice([0.2, 3.0])
        self._patch(stack)
        self._tick()

    def reaches(self, source, target):
        return not self.cuts[source, target] and not (target == LIGHTHOUSE and self.outages)

    def stop_lighthouse(self):
        """Return the function that starts it again, with an empty memory unless there is a ``keeper``."""
        if self.keeper and not self.outages:
            self.keeper.keep(sorted(self.lighthouse.heartbeats, key=self.lighthouse.heartbeats.get))
        self.outages += 1
        self.lighthouse = Lighthouse(self.clock)
        return self._start_lighthouse

    def _start_lighthouse(self):
        self.outages -= 1
        if self.keeper and not self.outages:
            self.lighthouse.heartbeats |= dict.fromkeys(self.keeper.load(RunConfig()), self.clock.now)

    def cut(self, routes):
        """Return the function that mends the routes."""
        self.cuts.update(routes)
        return partial(self.cuts.subtract, routes)

    def _tick(self):
        self.lighthouse.tick()
        self.clock.at(self.clock.now + 1.0, self._tick)

    def _status_page(self, url):
        if not self.reaches(here(), LIGHTHOUSE):
            raise Resumable("the Lighthouse does not answer")
        lines = [f"{name}: seen {self.clock.now - at:f}" for name, at in self.lighthouse.heartbeats.items()]
        return httpx.Response(200, text="\n".join(lines), request=httpx.Request("GET", url))

    def _patch(self, stack):
        def patch(name, **values):
            module = importlib.import_module(f"torchtitan_diloco.{name}")
            stack.enter_context(mock.patch.multiple(module, **values))

        clock = self.clock
        stack.enter_context(clock.installed(Condition=NotifiedCondition))
        for name in ("control_plane", "rendezvous"):
            patch(GLOO + name, PeerClient=partial(Client, self))
        patch(GLOO + "transport", ControlServer=partial(Server, self), advertised=lambda *_: "host")
        patch(
            GLOO + "slot_exchange",
            Outbox=partial(Outbox, self),
            GlooDataPlane=partial(DataPlane, self),
            queue=SimpleNamespace(SimpleQueue=partial(Queue, clock), Empty=queue.Empty),
            TICK_S=3.0,
        )
        patch(GLOO + "connection", PauseDetector=partial(PauseDetector, clock=clock.monotonic), TICK_S=3.0)
        patch("semi_sync.session", POLL_S=2.0)
        # Rarer polls save time.
        patch("semi_sync.streaming_gateway", POLL_S=2.0)
        patch(GLOO + "rendezvous", RETRY_S=2.0, LOOK_S=0.5)
        patch(GLOO + "control_plane", PROBE_S=5.0)
        page = lambda **_: nullcontext(SimpleNamespace(get=self._status_page))
        stack.enter_context(mock.patch.object(lighthouse_page, "direct_client", page))
        stack.enter_context(
            mock.patch("torchft.coordination.LighthouseClient", partial(LighthouseClient, self))
        )
        stack.enter_context(mock.patch("os.fsync", id))
        stack.enter_context(torch.enable_grad())  # restores the mode, which all tasks share
