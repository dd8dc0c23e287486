"""Simulate the run that a TOML file describes, given its links, a calendar of jobs and faults.

The production hub, client and method run on the virtual clock. A tiny model stands in for the file's, and each of its bytes
takes the time of the bytes that it represents. `plan` supplies the times of steps, merges, outer steps and saves.

Not modelled: the loss and its guard, validation, the hub's disk, spools, and the bytes and delays of control messages.
Polls and heartbeats that carry no news are rarer than the product's.
"""

import json
import math
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from harness.deployment import VirtualDeployment
from harness.links import Connection, Way
from harness.releases import REPO
from harness.sites import LinkedSite
from harness.virtual_feed import LeasedFeed
from harness.wire import Wire
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.storage.store import DiskPolicy
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.workflows.plan import phases, resources, timing
from torchtitan_diloco.workflows.plan.links import Link, traffic
from torchtitan_diloco.workflows.plan.scenario import Scenario, build_scenario
from torchtitan_diloco.workflows.plan.timing import saves

RECIPE = REPO / "train_configs" / "14b_decoupled.toml"
VALUES = 1024  # per fragment of the tiny model
GBIT = 1e9 / 8
TICK_S = 30
"""Between the hub's ticks. Requests and deadlines also advance it."""

Calendar = Mapping[int, Sequence[tuple[float, float]]]
"""By island, the times at which each job begins to join and is asked to stop."""


@dataclass(frozen=True)
class Hardware:
    """The links in Gbit/s, and the hub's cores. The defaults are those that the 14B recipe asks for."""

    sites: tuple[float, ...] = (1.0,)
    hub: float = 2.0
    delay_s: float = 0.025
    hub_cores: int = 4
    step_s: tuple[float, ...] = ()  # instead of those that `plan` estimates

    def __str__(self) -> str:
        listed = lambda values: ", ".join(f"{value:.3g}" for value in values)
        steps = f", steps of {listed(self.step_s)} s" if self.step_s else ""
        return f"sites at {listed(self.sites)} Gbit/s, hub at {self.hub:.3g} Gbit/s{steps}"


class Fault(NamedTuple):
    """``name`` is a key of ``Simulation.faults``."""

    name: str
    island: int
    start: float
    seconds: float = 0.0


class Merged(NamedTuple):
    """A delta that the hub has merged. Its tokens count in proportion to its fragment's size."""

    at: float
    slot: int
    island: int
    tokens: float
    discount: float


class Join(NamedTuple):
    island: int
    began: float
    seconds: float


@lru_cache(16)
def _loaded(file: Path, step_s: tuple[float, ...]) -> Scenario:
    return build_scenario(load_config(file).config, [Link(GBIT)], near=file, step_s=step_s)


def _planned(file: Path, hardware: Hardware) -> Scenario:
    scenario = _loaded(file, hardware.step_s)
    rates = hardware.sites * len(scenario.islands) if len(hardware.sites) == 1 else hardware.sites
    pairs = zip(scenario.islands, rates, strict=True)
    islands = tuple(replace(island, link=Link(rate * GBIT, hardware.delay_s)) for island, rate in pairs)
    return replace(scenario, islands=islands, hub_rate=hardware.hub * GBIT, merge_threads=hardware.hub_cores)


class Reader(LeasedFeed):
    """A model that stays as it is. Each step reads one sample, which stands for ``tokens``."""

    def __init__(self, island: int, fragments: int, tokens: int) -> None:
        super().__init__([Source.cut(12 * "a", 10**6, shards=16, seed=0)], 1, island)
        self.replica = Replica([nn.ParameterList(torch.zeros(VALUES) for _ in range(fragments))], [])
        self.tokens = tokens

    def train(self, step: int) -> int:
        self.next_batch()
        return self.tokens


class RatedLink(Way):
    """HTTPS at a site's rates, and its gateways' work. Transfers in one direction queue, as in the client's streams."""

    def __init__(self, simulation: "Simulation", number: int) -> None:
        super().__init__(simulation, number)
        self._scenario = simulation.scenario
        self._planned = self._scenario.islands[number]
        rate = min(timing.rate_limits(self._scenario, self._planned, sharing=1).values())
        cap = self._planned.config.transport.max_bytes_per_s or math.inf
        self.rates = {"upload": min(rate, cap), "download": rate}
        self._queues: dict[str, deque[object]] = defaultdict(deque)
        self._result_bytes = VALUES * traffic(self._scenario.config).received
        gateways = resources.gateway_count(self._planned.config, self._planned.job.nodes)
        encode_s = phases.ENCODE_S * VALUES * simulation.scale / gateways
        round_trip_s = 2 * self._planned.link.delay_s
        self._latency_s = {"upload": encode_s + round_trip_s, "download": round_trip_s}

    def carry(self, direction: str, nbytes: int) -> Iterator[int]:
        """Yield the sizes of a transfer's pieces as they arrive. None exceeds a result or a tick."""
        simulation = self.deployment
        queue = self._queues[direction]
        # The hub waits for a joiner to download a whole number of results' bytes, and other pieces would overshoot that.
        per_tick = TICK_S * self.rates[direction] / simulation.scale
        fewest = 2 if nbytes > self._result_bytes else 1
        piece = math.ceil(self._result_bytes / max(fewest, math.ceil(self._result_bytes / per_tick)))
        simulation.clock.sleep(self._latency_s[direction])
        queue.append(ticket := object())
        try:
            simulation.clock.wait_for(lambda: queue[0] is ticket)
            for start in range(0, nbytes, piece):
                size = min(piece, nbytes - start)
                simulation.wires[direction].carry(size * simulation.scale, self.rates[direction])
                yield size
        finally:
            queue.remove(ticket)

    def transport(self, island: IslandConfig, merge: Any) -> HubTransport:
        simulation = self.deployment
        config = self._planned.config
        beats = replace(config.lighthouse, heartbeat_interval_s=config.hub.heartbeat_timeout_s / 3)
        transport = HubTransport(island, beats, replace(config.transport, urls=["virtual"]), merge)
        transport.connect = lambda hello: Connection(self, hello.member)
        decode = merge.decode
        hold = transport._session.hold
        join = transport.join
        apply_s = timing.apply_s(self._scenario, self._planned) / simulation.fragments
        scatter_s = timing.scatter_s(self._scenario, self._planned) / simulation.fragments

        def decode_slowly(*arguments: Any, **options: Any) -> Any:
            simulation.clock.sleep(apply_s + scatter_s * transport._connection.following)
            return decode(*arguments, **options)

        def hold_and_report(state: Any) -> None:
            hold(state)
            transport._session._heartbeat_due.set()  # the product's next one is at most half a second away

        def timed_join(hello: Any, state: Any) -> Any:
            began = simulation.clock.now
            joined = join(hello, state)
            if joined.heals:
                simulation.rejoins.append(Join(self.island, began, simulation.clock.now - began))
            return joined

        merge.decode = decode_slowly
        transport._session.hold = hold_and_report
        transport.join = timed_join
        return transport


class Simulation(VirtualDeployment):
    """Use `simulate`. ``str`` gives the file, the links and the overrides, to print with any figure.

    Attributes:
        merged: Every merged delta, as the hub has weighed it.
        rejoins: The joins that had to catch up.
        alerts: The time at which each text of the hub's `site_behind` first appeared.
        endings: The island and the reason of every job's end.
    """

    def __init__(
        self, stack: ExitStack, folder: Path, file: Path, hardware: Hardware, overrides: Mapping[str, Any]
    ) -> None:
        changes = ", ".join(f"{key} = {json.dumps(value)}" for key, value in overrides.items())
        self._description = f"{file.stem}, {hardware}, overrides: {changes or 'none'}"
        settings = dict(overrides)
        self.scenario = scenario = _planned(file, hardware).changed(settings)
        self.config = scenario.config
        if any(island.config.transport.kind != "hub" for island in scenario.islands):
            raise ValueError(f'{file}: only transport.kind = "hub" is simulated')
        self.plan = timing.predict(scenario)
        self.fragments = self.config.semi_sync.fragment_count
        self.scale = scenario.parameters / (self.fragments * VALUES)
        self.log_size = self.config.hub.result_log_size
        self.merged: list[Merged] = []
        self.rejoins: list[Join] = []
        self.alerts: dict[str, float] = {}
        self.endings: list[tuple[int, str]] = []
        self._merge_s = self.plan.exchange_s[timing.HUB_CPU] + self.plan.exchange_s.get(timing.MERGE_RULE, 0)
        self._timer: float | None = None
        self._is_held = False  # an announcement may be waiting for a download
        super().__init__(stack, folder, random.Random(0), slowdown=TICK_S)
        limits = timing.rate_limits(scenario, scenario.islands[0], sharing=1)
        rate = min(limits[timing.HUB_BANDWIDTH], limits[timing.HUB_THROUGHPUT])
        self.wires = {direction: Wire(self.clock, rate) for direction in ("upload", "download")}
        self.sites = [self._site(number) for number in range(len(scenario.islands))]

    def __str__(self) -> str:
        return self._description

    def _site(self, number: int) -> LinkedSite:
        island = self.scenario.islands[number]
        config = island.config
        return LinkedSite(
            self,
            config.semi_sync,
            config.training.steps,
            config.island,
            Reader(number, self.fragments, island.pace.tokens),
            self.folder,
            island.pace.step_s / (self.plan.utilizations[number] if config.semi_sync.traits.hub_clock else 1),
            save_every=config.checkpoint.interval,
            save_s=saves(self.scenario, island).nbytes / self.scenario.save_rate,
            settings={"data.assignment": "elastic"} if config.data.assignment == "elastic" else {},
            tokens=config.training.tokens,
            link=RatedLink(self, number),
        )

    # ---- jobs and faults -------------------------------------------------------------------------------------------

    def faults(self, site: LinkedSite) -> dict[str, Callable[[], Any]]:
        """Each function begins a fault, and returns the one that ends it, if it lasts."""
        at_hub = {"hub crash": self.crash_hub, "hub restart": self.restart_hub}
        return at_hub | site.link.faults() | {"crash": partial(self.kill, site)}

    def schedule(self, calendar: Calendar, faults: Sequence[Fault] = ()) -> None:
        def run_jobs(site: LinkedSite) -> None:
            for begin, end in calendar[site.island.id]:
                self.clock.sleep(begin - self.clock.now)
                self.run_job(site, end - self.clock.now)

        def begin(fault: Fault) -> None:
            if end := self.faults(self.sites[fault.island])[fault.name]():
                self.clock.at(fault.start + fault.seconds, end)

        for island in calendar:
            self.clock.spawn(partial(run_jobs, self.sites[island]))
        for fault in faults:
            self.clock.at(fault.start, partial(begin, fault))

    def run_job(self, site: LinkedSite, seconds: float = math.inf) -> str:
        reason = super().run_job(site, seconds)
        self.endings.append((site.island.id, reason))
        return reason

    def run_until(self, time: float, ready: Callable[[], object] = bool) -> None:
        self.clock.run(time - self.clock.now, ready)

    # ---- figures ---------------------------------------------------------------------------------------------------

    def tokens(self, island: int, since: float = 0.0) -> tuple[float, float]:
        """Return an island's merged tokens, and the useful ones, which are weighted by their discount."""
        own = [each for each in self.merged if each.island == island and each.at > since]
        return sum(each.tokens for each in own), sum(each.tokens * each.discount for each in own)

    def possible_tokens(self, island: int, seconds: float) -> float:
        pace = self.scenario.islands[island].pace
        return seconds / pace.step_s * pace.tokens

    def period_s(self, since: float) -> float:
        """Return the mean time between two merges of a fragment."""
        times = sorted({each.at for each in self.merged if each.at > since})
        return (times[-1] - times[0]) / (len(times) - 1) * self.fragments

    def lag(self, island: int) -> float:
        """Return the results that an island has yet to apply, per fragment."""
        return (
            self.state().turn - self.sites[island].method.loop.session.transport._session.published.turn
        ) / self.fragments

    def over_plan(self, join: Join) -> float:
        return join.seconds / timing.rejoin_s(self.scenario, self.scenario.islands[join.island], self.plan)

    # ---- the hub, which acts when its routes would ------------------------------------------------------------------

    def _new_hub(self) -> Hub:
        options = self.config.hub
        disk = DiskPolicy(save_interval_s=options.save_interval_s)
        return Hub(Timeouts.of(options), self.disk, self.clock.monotonic, log=self.disk.log, disk=disk)

    def _tick(self) -> None:
        super()._tick()
        if self.hub and self.hub.rounds and (text := self.hub.rounds.pacing.alert()):
            self.alerts.setdefault(text, self.clock.now)

    def requested(self, member: Member, path: str) -> None:
        rounds = self.hub.rounds
        if path == "/beat":
            has_news = self._is_held or (rounds and rounds.is_ahead(self.hub.membership[member]))
        elif path.startswith(("/log/", "/state/")):
            has_news = self._is_held
        elif path.endswith("/header"):
            has_news = rounds is None
        else:
            has_news = not path.endswith(("/rounds", "/log", "/outcome"))
        if has_news:
            self._advance()

    def _advance(self) -> None:
        if (hub := self.hub) is None:
            return
        now = self.clock.now
        if job := hub.take_job():
            self.clock.at(now + self._merge_s, partial(self._commit, hub, job))
        if (rounds := hub.rounds) and hub.run.state:
            self._is_held = rounds.held_until > now
            due = min(rounds.deadline() or math.inf, rounds.held_until if self._is_held else math.inf)
            if due != self._timer and due < now + TICK_S:
                self.clock.at(due, lambda: self._timer == due and self._advance())
                self._timer = due
            elif due != self._timer:
                self._timer = None
        self._wake_polls()

    def _commit(self, hub: Hub, job: MergeJob) -> None:
        if hub is not self.hub:
            return
        for each in job.contributions:
            self.merged.append(
                Merged(self.clock.now, job.slot, each.island, each.tokens / self.fragments, each.factor)
            )
        job.run()
        hub.done(job)
        self._advance()


@contextmanager
def simulate(
    folder: Path,
    calendar: Calendar,
    faults: Sequence[Fault] = (),
    hardware: Hardware = Hardware(),
    overrides: Mapping[str, Any] | None = None,
    file: Path = RECIPE,
) -> Iterator[Simulation]:
    """Yield a run at time 0. ``overrides`` replaces the file's settings by dotted key, without changing step times."""
    with ExitStack() as stack:
        simulation = Simulation(stack, folder, file, hardware, overrides or {})
        simulation.schedule(calendar, faults)
        try:
            yield simulation
        except BaseException as error:
            error.add_note(str(simulation))
            raise
        finally:
            simulation.clock.close()
