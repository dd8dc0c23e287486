"""A deployment on the virtual clock: the production hub, spool reader, spool link and client threads.

Direct calls replace HTTP and the hub's routes, and memory replaces the hub's disk.
``simulation`` builds one from a run's file.
"""

import errno
import importlib
import json
import math
from contextlib import suppress
from functools import lru_cache
from types import SimpleNamespace
from unittest import mock

import torch

from harness.clock import ProcessClock
from harness.links import Https, Spool, receive
from harness.virtual_network import MemoryStore, route
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.operator_routes import Rollbacks
from torchtitan_diloco.hub.spool import SpoolReader
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.hub.storage.store import DiskPolicy
from torchtitan_diloco.hub.watches import Watches
from torchtitan_diloco.net import spool_files
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_commands import AmendmentEntry

CLIENT = "exchange.hub_client."
STEP_S = 2.0
POLL_S = 1.0  # of the hub and of both ends of a spool; four times the product's, to save time
LEASE_S = 12.0
ROUND_TRIPS_S = (0.0, 4.0, 12.0, 40.0)  # of a mirror, which adds to the polling
PAUSES = {
    CLIENT + "session": ("RETRY_S", "ASK_AGAIN_S", "SLOWEST_RETRY_S"),
    CLIENT + "slots": ("POLL_S", "RETRY_S"),
    CLIENT + "spool": ("ASK_S",),
    CLIENT + "state_transfer": ("RETRY_S",),
    CLIENT + "transport": ("POLL_S",),
    "semi_sync.session": ("POLL_S",),
    "semi_sync.streaming_gateway": ("POLL_S",),
    "semi_sync.methods.decoupled.gateway": ("POLL_S",),
}
"""The client's pauses between two polls or attempts."""


def finish(coroutine):
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the coroutine has waited")


async def at_once(call, *arguments):
    return call(*arguments)


class Disk(MemoryStore):
    """A hub's folder. Every saved state is a milestone, and ``final`` is the one that a real folder would always keep."""

    final = None

    def __init__(self, log_size):
        super().__init__()
        self.kept = []
        self.log = StoredLog(size=log_size)

    def save(self, run, at_once=False):
        if self.saved and run.state.generation != self.saved.state.generation:
            self.journal, self._members = [], ()
            self.kept = [each for each in self.kept if each.step < run.step]
        self.kept.append(run)
        self.final = run if run.is_final else None
        super().save(run)

    def read_milestone(self, milestone):
        return milestone


class StoredLog(ResultLog):
    """A result log that outlasts the hub, as its files would."""

    def append(self, entry, state):
        entry.on_disk = True
        super().append(entry, state)

    def release(self, before):
        """No entry is only in memory."""

    def _remove(self, parent):
        self._entries.pop(parent, None)


class DirectReader(SpoolReader):
    async def _send(self, member, method, path, query, headers, content):
        if method == "PUT":
            data = torch.frombuffer(bytearray(content), dtype=torch.uint8)
            receive(self._hub, member, path, data, query["offset"])
            return None
        reply = route(self._hub, member, path, content and json.loads(content))
        return SimpleNamespace(json=lambda: json.loads(json.dumps(reply or {})))


class VirtualDeployment:
    """``hub`` is None while the hub is down. ``links`` fixes the islands' ways, as (class, seconds).

    ``slowdown`` stretches steps, polling and heartbeats, which makes long waits cheap.
    """

    log_size = 1.0

    def __init__(
        self, stack, folder, rng, unmerged_timeout_s=0.0, links=None, slowdown=1, offline_timeout_s=None
    ):
        self.step_s, self.poll_s, self.lease_s = (slowdown * s for s in (STEP_S, POLL_S, LEASE_S))
        self.clock, self.folder, self.rng = ProcessClock(), folder, rng
        self.timeouts = {"unmerged_timeout_s": unmerged_timeout_s, "offline_timeout_s": offline_timeout_s}
        self._links = links
        self._slowdown = slowdown
        self.clients, self.spools = [], []
        self.hub, self.disk = None, Disk(self.log_size)
        self.changes = self.freezes = self._stops = 0
        self._frozen_s, self._visible, self._job, self._processes = 0.0, None, None, {}
        self._requests = []  # of the operator, who repeats them until the hub is there
        self._policy = DiskPolicy(save_interval_s=rng.choice([0.0, 3600.0]))
        self._patch(stack)
        self._tick()

    def _patch(self, stack):
        def patch(name, **values):
            module = importlib.import_module(f"torchtitan_diloco.{name}")
            stack.enter_context(mock.patch.multiple(module, **values))

        def write_whole(path, pieces, final=None):
            data = b"".join(pieces)
            if any(spool.refuses(str(path)) for spool in self.spools):
                raise OSError(errno.ENOSPC, "No space left on device")
            (final() if final else path).write_bytes(data)

        stack.enter_context(self.clock.installed())
        for name in ("hub.spool", "hub.operator_routes"):
            patch(name, asyncio=SimpleNamespace(to_thread=at_once, Lock=mock.Mock))
        for name, pauses in PAUSES.items():
            module = importlib.import_module(f"torchtitan_diloco.{name}")
            patch(name, **{pause: self._slowdown * getattr(module, pause) for pause in pauses})
        patch(CLIENT + "spool", LOOK_S=self.poll_s)
        patch("hub.spool", KEEPALIVE_S=15.0)  # the islands' timeout is far shorter here than in a real run
        patch("net.spool_files", write_whole=write_whole)
        stack.enter_context(
            mock.patch.object(spool_files.Name, "parse", lru_cache(None)(spool_files.Name.parse))
        )
        stack.enter_context(mock.patch("os.fsync", id))
        stack.enter_context(torch.enable_grad())  # restores the mode, which all tasks share

    def link(self, island):
        rng = self.rng
        kinds = [(Https, rng.choice([0.1, 1.0])), *2 * [(Spool, rng.choice(ROUND_TRIPS_S))]]
        kind, seconds = self._links[island] if self._links else rng.choice(kinds)
        way = kind(self, island, seconds)
        if kind is Spool:
            self.spools.append(way)
            self._readers.append(self._reader(way))
        return way

    def run_job(self, site, seconds=math.inf):
        result = []

        def job():
            self._processes[site.island.id] = self.clock.new_process()
            result.append(site.run_job(seconds))
            self._processes[site.island.id] = self.clock.end_process()

        self.clock.spawn(job)
        self.clock.wait_for(lambda: result)
        return result[0]

    def process_of(self, site):
        return self._processes.get(site.island.id)

    def kill(self, site):
        if process := self.process_of(site):
            self.clock.kill(process)

    def close(self, have_ended):
        self._stops += 1
        self.clock.run(10 * STEP_S)
        assert have_ended()

    def state(self):
        return self.hub.run.state

    # ---- the hub ---------------------------------------------------------------------------------------------------

    def _tick(self):
        self.clock.at(self.clock.now + self.poll_s, self._tick)
        for spool in self.spools:
            spool.mirror()
        if self.freezes:
            self._frozen_s += self.poll_s
            return
        if self.hub is None and not self._stops:
            self._start_hub()
        if (hub := self.hub) is None:
            return
        if self._job is not None:
            hub.done(self._job)
        self._requests = [request for request in self._requests if not request()]
        for reader in self._readers:
            with suppress(OSError):
                finish(reader.turn())
        self._watches.look({}, (), {})
        hub.tick()
        self._advance()

    def requested(self, member, path):
        """Learn that the hub has handled a request. This hub acts only at its ticks, so that requests pile up."""

    def _advance(self):
        hub = self.hub
        while (job := hub.take_job()) and (job.run() or self.rng.random() < 0.9):
            hub.done(job)
        self._job = job  # this merge lasts until the next tick
        self._wake_polls()

    def _wake_polls(self):
        hub = self.hub
        visible = (
            hub.run.state and hub.run.state.slot,
            hub.rounds and [each.slot for each in hub.rounds.announced],
        )
        self.changes += visible != self._visible
        self._visible = visible

    def _new_hub(self):
        now = lambda: self.clock.now // self.poll_s * self.poll_s - self._frozen_s
        return Hub(Timeouts(self.lease_s), self.disk, now, log=self.disk.log, disk=self._policy)

    def _start_hub(self):
        self.hub = self._new_hub()
        self._watches = Watches(self.hub, None, {}, 0.0)
        self._service = mock.Mock(hub=self.hub, access=Access())
        self._readers = [self._reader(spool) for spool in self.spools]

    def _reader(self, spool):
        return DirectReader(spool.hub, self._service, "run", 86400.0, None)

    def _stop_hub(self):
        self.hub = self._job = None
        self.changes += 1
        self._stops += 1
        return lambda: setattr(self, "_stops", self._stops - 1)

    def crash_hub(self):
        """Kill the hub, perhaps before the latest result has reached its disk."""
        if (entries := self.disk.log._entries) and self.rng.random() < 0.3:
            entries.popitem()
        return self._stop_hub()

    def restart_hub(self):
        if self.hub:
            self.hub.finish()
        return self._stop_hub()

    def lose_state(self):
        self.disk = Disk(self.log_size)
        return self._stop_hub()

    def freeze_hub(self):
        self.freezes += 1
        return lambda: setattr(self, "freezes", self.freezes - 1)

    def roll_back(self):
        def request():
            if self.hub.run.is_merging:
                return False
            if self.hub.run.state and self.disk.kept:
                finish(
                    Rollbacks(self._service, False)._return_to(self.rng.choice(self.disk.kept[-8:]), False)
                )
            return True

        self._requests.append(request)

    def amend(self, changes):
        def request():
            name = f"{self.clock.now:017.6f}-{self.rng.getrandbits(32):08x}"
            with suppress(RequestError):
                self.hub.request_amendment(AmendmentEntry(name, changes))
            return True

        self._requests.append(request)
