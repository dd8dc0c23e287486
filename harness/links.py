"""The ways from a simulated site to its hub, and their faults. Direct calls replace HTTP, and spools are real folders."""

import os
from contextlib import closing
from functools import partial
from pathlib import Path

import torch

from harness.virtual_network import route
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.hub_client.http import REQUEST_S
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.workflows.init.site_folder import SPOOL_PATIENCE_S


def receive(hub, member, path, data, start=0):
    kind, name = path.split("/")[1:3]
    upload = hub.upload(member, int(name)) if kind == "slots" else hub.bring(member, name)
    upload.data[start : start + len(data)] = data
    upload.add(start, start + len(data))


def split(nbytes, pieces):
    """Return the sizes of about equal pieces, none of them empty."""
    pieces = min(pieces, nbytes)
    return [(nbytes + i) // pieces for i in range(pieces)]


class Connection:
    """Stands in for ``HubLink``."""

    url = "virtual"

    def __init__(self, way, member):
        self._way, self._member, self._network = way, member, way.deployment

    def _call(self, request):
        network, way = self._network, self._way
        if way.outages or network.freezes:
            network.clock.sleep(REQUEST_S)
            raise Unreachable("timed out")
        if network.hub is None:
            raise Unreachable("connection refused")
        reply = request(network.hub)
        if way.flaky and network.rng.random() < 0.3:
            raise Unreachable("connection reset")
        return reply

    def beat(self, body):
        return self.ask("POST", "/beat", body)

    def ask(self, method, path, body=None, *, wait_s=0.0, **query):
        network = self._network
        until = network.clock.now + wait_s
        while True:
            seen = network.changes
            reply = self._call(lambda hub: route(hub, self._member, path, body))
            network.requested(self._member, path)
            is_open = reply and reply.get("status") == "open" and not reply["missing"]
            is_old = reply == {"entries": []} or (path == "/rounds" and reply["open"] == body["open"])
            if not (is_open or is_old) or network.clock.now >= until:
                return reply
            network.clock.sleep(until - network.clock.now, lambda seen=seen: network.changes != seen)

    def _transfer(self, direction, path, ranges, moved, deliver):
        """Call ``deliver(hub, start, stop)`` for each piece once the link has carried it."""
        for start, stop in ranges:
            with closing(self._way.carry(direction, stop - start)) as pieces:
                for size in pieces:
                    self._call(partial(self._arrive, direction, deliver, start, size))
                    start += size
                    self._network.requested(self._member, path)
                    moved(size)

    def _arrive(self, direction, deliver, start, size, hub):
        deliver(hub, start, start + size)
        hub.membership.transferred(self._member, direction, size)

    def put(self, path, data, ranges, moved, **query):
        def deliver(hub, start, stop):
            receive(hub, self._member, path, data[start:stop], start)

        self._transfer("upload", path, ranges, moved, deliver)

    def get(self, path, into, moved):
        def read(hub):
            match path.split("/")[1:]:
                case ["state", key, name]:
                    return hub.handshake.snapshots.tensor(key, name)
                case ["log", key]:
                    return hub.run.log.payload(key)
                case [_, slot, _]:
                    return hub.payload(self._member, int(slot))

        def deliver(hub, start, stop):
            into.data[start:stop] = read(hub).view(torch.uint8)[start:stop]
            into.add(start, stop)

        self._call(read)
        self._transfer("download", path, into.missing(), moved, deliver)

    def close(self):
        """Nothing is held open."""


class Way:
    """A site's way to the hub. Each fault is a count of its current causes."""

    outages = flaky = is_full = 0
    round_trip_s = 0.0

    def __init__(self, deployment, island):
        self.deployment, self.island = deployment, island

    def begin(self, fault):
        setattr(self, fault, getattr(self, fault) + 1)
        return lambda: setattr(self, fault, getattr(self, fault) - 1)

    def faults(self):
        names = {"dead link": "outages", "flaky link": "flaky", "full disk": "is_full"}
        return {name: partial(self.begin, fault) for name, fault in names.items()}

    def island_config(self):
        return IslandConfig(id=self.island, **self.deployment.timeouts)

    def transport(self, island, merge):
        transport = self._build(island, merge)
        transport._session._overdue = True  # the first job does not wait for the others
        return transport


class Https(Way):
    """A link on which every transfer takes the same time. It suits searches for faults of the protocol."""

    heartbeat_s = 0.0
    """By default, a quarter of the lease."""

    def __init__(self, deployment, island, transfer_s):
        super().__init__(deployment, island)
        self.transfer_s, self.round_trip_s = transfer_s, 2 * transfer_s

    def __str__(self):
        return f"HTTPS with transfers of {self.transfer_s:g} s"

    def carry(self, direction, nbytes):
        """Yield the sizes of a transfer's pieces as they arrive."""
        sizes = split(nbytes, int(self.transfer_s // self.deployment.step_s) + 1)
        for size in sizes:
            self.deployment.clock.sleep(self.transfer_s / len(sizes))
            yield size

    def _build(self, island, merge):
        heartbeat_s = self.heartbeat_s or self.deployment.lease_s / 4
        timing = LighthouseConfig(heartbeat_interval_s=heartbeat_s, patience_s=1800.0)
        transport = HubTransport(island, timing, TransportConfig(urls=["virtual"]), merge)
        transport.connect = lambda hello: Connection(self, hello.member)
        return transport


class Spool(Way):
    """Two folders and their mirror. Files and deletions arrive late and out of order, and on a flaky link twice."""

    hub_is_full = 0

    def __init__(self, deployment, island, mirror_s):
        super().__init__(deployment, island)
        self.mirror_s, self.round_trip_s = mirror_s, mirror_s + 4 * deployment.poll_s
        self.site, self.hub = (deployment.folder / f"spool-{island}-{end}" for end in ("site", "hub"))
        self._moving = set()
        self._routes = [(self.site, self.hub, "up/run"), (self.hub, self.site, "down/run")]
        self._routes = [(f"{a}/{name}/", f"{b}/{name}/") for a, b, name in self._routes]
        for folder in (folder for ends in self._routes for folder in ends):
            os.makedirs(folder)

    def __str__(self):
        return f"a spool whose mirror takes {self.mirror_s:g} s there and back"

    def faults(self):
        return super().faults() | {"full spool at the hub": partial(self.begin, "hub_is_full")}

    def refuses(self, path):
        """Whether a write fails. On a full disk some succeed, because files are deleted too."""
        is_full = self.is_full if path.startswith(str(self.site)) else self.hub_is_full
        return (
            is_full
            and path.startswith((str(self.site), str(self.hub)))
            and self.deployment.rng.random() < 0.7
        )

    def mirror(self):
        rng = self.deployment.rng
        for source, target in () if self.outages else self._routes:
            there = set(os.listdir(source))
            for name in sorted(there ^ set(os.listdir(target))):
                if target + name in self._moving:
                    continue
                data = Path(source + name).read_bytes() if name in there else None
                self._moving.add(target + name)
                self._after(self.mirror_s / 2 * rng.uniform(0.3, 1), self._deliver, target + name, data)
                if data is not None and self.flaky and rng.random() < 0.3:
                    self._after(self.round_trip_s * rng.uniform(1, 3), self._repeat, target + name, data)

    def _after(self, seconds, *call):
        self.deployment.clock.at(self.deployment.clock.now + seconds, partial(*call))

    def _repeat(self, path, data):
        if self.flaky:
            self._write(path, data)

    def _deliver(self, path, data):
        self._moving.discard(path)
        if not (self.flaky and self.deployment.rng.random() < 0.5):
            self._write(path, data)

    def _write(self, path, data):
        if data is None:
            Path(path).unlink(missing_ok=True)
        elif not (self.outages or self.refuses(path)):
            Path(path).write_bytes(data)

    def _build(self, island, merge):
        timing = LighthouseConfig(
            heartbeat_interval_s=self.deployment.lease_s / 4, patience_s=SPOOL_PATIENCE_S
        )
        return SpoolTransport(island, timing, TransportConfig(kind="spool", dir=str(self.site)), merge)
