"""A deployment in real time: a real hub with TLS and its folder, and the production HTTP client behind a faulty proxy.

Only the timeouts are shorter than the product's.
"""

import os
import queue
import shutil
import threading
import time
from contextlib import suppress
from functools import partial
from unittest import mock

from harness.virtual_network import Killed
from tests.helpers.certificates import HOST, make_certificates
from tests.helpers.liveness.proxy import ACTIONS, PHASES, FaultyProxy
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.storage.store import DiskPolicy
from torchtitan_diloco.net import hub_commands
from torchtitan_diloco.net.http.client import direct_client
from torchtitan_diloco.net.http.tls import client_context

STEP_S = 0.15
LEASE_S = 2.0
SHORTER = {
    "exchange.hub_client.http": {"REQUEST_S": 0.5, "CONNECT_S": 0.5, "CHUNK_S": 1.0},
    "exchange.hub_client.connection": {"LEAVE_TIMEOUT_S": 0.5},
    "exchange.transport": {"SIGNAL_SKEW_S": 0.1},
    "hub.core.coordinator": {"RETURN_S": 1.0},
}


class RealClock:
    """The interface of ``VirtualClock`` in real time."""

    monotonic, time = staticmethod(time.monotonic), staticmethod(time.time)

    def __init__(self):
        self._began, self._errors = time.monotonic(), queue.SimpleQueue()

    @property
    def now(self):
        return time.monotonic() - self._began

    def at(self, when, call):
        assert when == float("inf"), "jobs end only by a fault"

    def spawn(self, task):
        def run():
            try:
                task()
            except Exception as error:  # noqa: BLE001 - raised by ``run``
                self._errors.put(error)

        threading.Thread(target=run, daemon=True).start()

    def sleep(self, seconds, ready=lambda: False):
        until = self.now + seconds
        while not ready() and self.now < until:
            time.sleep(max(0.0, min(0.05, until - self.now)))

    def run(self, seconds, ready=lambda: False):
        self.sleep(seconds, lambda: ready() or not self._errors.empty())
        if not self._errors.empty():
            raise self._errors.get()


class Crash(Exception):
    """Ends the hub without its last save."""


def end_thread(*_):
    """Raise what ends the calling thread of a killed job quietly."""
    raise Resumable("killed") if threading.current_thread().name in ("hub-beat", "hub-rejoin") else Killed


class ProxiedLink:
    is_full = False
    round_trip_s = 0.0

    def __init__(self, deployment, island):
        self.deployment, self.island, self.transports = deployment, island, []

    def __str__(self):
        return "through a CONNECT proxy" if self.deployment.tunnels else "through a TCP relay"

    def island_config(self):
        return IslandConfig(id=self.island, unmerged_timeout_s=self.deployment.unmerged_timeout_s)

    def faults(self):
        begin = self.deployment.proxy.begin
        return {f"the proxy {a} in the {p}": partial(begin, p, a) for p in PHASES for a in ACTIONS}

    def transport(self, island, merge):
        config = TransportConfig(
            kind="hub", urls=[self.deployment.url], ca_file=self.deployment.ca, streams=2
        )
        transport = HubTransport(island, LighthouseConfig(heartbeat_interval_s=0.3), config, merge)
        transport._session._overdue = True  # the first job does not wait for the others
        self.transports.append(transport)
        return transport

    def kill(self):
        """End the transports' threads without a word to the hub, and have a waiting training loop raise ``Killed``."""
        while self.transports:
            transport = self.transports.pop()
            transport._connection.closed.set()
            transport.result = transport.check = transport.await_uploads = mock.Mock(side_effect=Killed)
            transport._connection.raise_if_closed = transport._connection.pause = end_thread
            if transport._connection.link:
                transport._connection.link.close()


class SocketDeployment:
    step_s = STEP_S

    def __init__(self, stack, folder, rng, unmerged_timeout_s=0.0):
        self.clock, self.rng, self.unmerged_timeout_s = RealClock(), rng, unmerged_timeout_s
        self.clients, self._folder = [], folder / "hub"
        self.tunnels = rng.random() < 0.7
        self.ca, *self._certificate = make_certificates(folder / "tls", HOST if self.tunnels else "127.0.0.1")
        self.proxy = FaultyProxy(0, self.tunnels)
        stack.callback(self.proxy.close)
        # Only the proxy knows where the hub's name leads.
        self.url = f"https://{HOST}" if self.tunnels else f"https://127.0.0.1:{self.proxy.port}"
        environment = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        environment |= {"HTTPS_PROXY": f"http://127.0.0.1:{self.proxy.port}"} if self.tunnels else {}
        stack.enter_context(mock.patch.dict(os.environ, environment, clear=True))
        for name, values in SHORTER.items():
            stack.enter_context(mock.patch.multiple(f"torchtitan_diloco.{name}", **values))
        self._server, self._stops, self._freezes, self._thawed = None, 0, 0, threading.Event()
        self._thawed.set()
        self._start_hub()
        stack.callback(self._stop_hub)

    def link(self, island):
        return ProxiedLink(self, island)

    def run_job(self, site):
        try:
            return site.run_job()
        finally:
            site.link.kill()

    def kill(self, site):
        site.kill()
        site.link.kill()

    def close(self, have_ended):
        self.clock.run(HANG_S, have_ended)
        assert have_ended()

    def state(self):
        return self._server._hub.run.state.copy()

    # ---- the hub ---------------------------------------------------------------------------------------------------

    def _start_hub(self):
        disk = DiskPolicy(self.rng.choice([0.0, 3600.0]), milestone_interval=4)
        cert, key = self._certificate
        server = HubServer(
            "127.0.0.1", 0, "run", Timeouts(LEASE_S), self._folder, cert=cert, key=key, disk=disk
        )
        tick = server._server.on_tick

        async def on_tick(counter):
            self._thawed.wait()  # blocks the event loop
            return await tick(counter)

        def serve():
            with suppress(Crash):
                server.run()

        server._server.on_tick = on_tick
        self._server, self._thread = server, threading.Thread(target=serve, daemon=True)
        self._thread.start()
        self.proxy.target = server.port

    def _stop_hub(self, error=None):
        if self._server is not None:
            self.proxy.target = 0  # no socket can listen there
            self._server._broken(error) if error else self._server.stop()
            self._thawed.set()
            self._thread.join(HANG_S)
            self._server = None
        self._stops += 1

        def end():
            self._stops -= 1
            if not self._stops:
                self._start_hub()

        return end

    def crash_hub(self):
        return self._stop_hub(Crash())

    def restart_hub(self):
        return self._stop_hub()

    def lose_state(self):
        end = self.crash_hub()
        epoch = (
            self._folder / "epoch"
        ).read_bytes()  # restarts here outrun the clock that a new folder counts by
        shutil.rmtree(self._folder)
        self._folder.mkdir()
        (self._folder / "epoch").write_bytes(epoch)
        return end

    def freeze_hub(self):
        self._freezes += 1
        self._thawed.clear()

        def end():
            self._freezes -= 1
            if not self._freezes:
                self._thawed.set()

        return end

    def _operate(self, method, route, body=None):
        """Send an operator's request past the proxy. A hub that is down or frozen gets none."""
        if self._server is None or not self._thawed.is_set():
            return {}
        trusted = client_context(self.ca)
        trusted.check_hostname = False
        with direct_client(trusted, timeout=HANG_S) as client:
            return client.request(method, self._server.url + route, json=body).json()

    def roll_back(self):
        if targets := self._operate("GET", hub_commands.ROLLBACK_ROUTE).get("targets"):
            self._operate("POST", hub_commands.ROLLBACK_ROUTE, {"step": self.rng.choice(targets)["step"]})

    def amend(self, changes):
        self._operate("POST", hub_commands.AMENDMENTS_ROUTE, {"changes": changes})
