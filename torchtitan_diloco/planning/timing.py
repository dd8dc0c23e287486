"""Predict the steady state of a run without failures.

docs/reference/large-models.md#the-time-model-of-plan has each method's time per sync interval. Over a hub, the download
follows the upload. Each rank also copies its shard to host memory and back once per interval.

The delay is the longer of the exchange and the overlap's steps. With "decoupled", it is the exchange plus one step of the
slowest island.

The gateway's rates below are rough values for one AMD EPYC machine on loopback. ``benchmarks.plan_accuracy`` compares the
whole prediction with measured runs.
"""

import math
import statistics
from dataclasses import dataclass, replace

from torchtitan_diloco.config.validation.codec import SPARSE
from torchtitan_diloco.outer.merge.cost import RDA_S
from torchtitan_diloco.planning import resources
from torchtitan_diloco.planning.fabric import FABRIC
from torchtitan_diloco.planning.hub_load import hub_load, tile_threads, transfer_rate
from torchtitan_diloco.planning.merging import merge_cost
from torchtitan_diloco.planning.saving import saves
from torchtitan_diloco.planning.scenario import COPY_RATE, Island, Scenario
from torchtitan_diloco.planning.traffic import FLOAT32, codec_bytes, fragment_count, traffic

TCP_EFFICIENCY = 1448 / 1514
"""Payload share of an Ethernet frame."""
TCP_WINDOW = 3 * 2**20
"""Bytes in flight per connection with Linux's default buffer limits."""
GOSSIP_MESSAGE_VALUES = 2**19
"""As in `exchange.gossip.channel`."""
ROUND_TRIPS = 2
"""Of the messages that open and commit a slot."""
JOIN_DOWNLOADS = 4
"""The hub client's `PASSES` before an island is admitted, and one more afterwards."""
HOST_RATE = 800e6
"""Bytes per second that one gateway sends and receives."""
ENCODE_S, DECODE_S, OUTER_STEP_S = 1.2e-9, 0.4e-9, 1.0e-9
"""Seconds per parameter on one core of a gateway."""
SPARSE_ENCODE_S, SPARSE_DECODE_S = 10e-9, 1.5e-9
"""The same for top-k codecs with error feedback, at a density of a few percent."""
RULE_S = RDA_S
"""Kept for programs written against earlier versions; use `planning.merging.merge_cost`."""
GOOD_UTILIZATION = 0.95

MERGE_RULE, HUB_CPU = "merge rule", "hub CPU"
HUB_BANDWIDTH = "hub bandwidth"
HUB_THROUGHPUT = "hub throughput"
SAVING = "checkpoints"
WINDOW = "transport.streams"
"""The bottleneck of connections that keep too few bytes in flight for the link's delay."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The prediction for one sync interval.

    Attributes:
        interval_s: Wall time of H steps of the run.
        sync_period_s: Time between two syncs of a fragment. It exceeds ``interval_s`` if the hub skips intervals.
        exchange_s: Time of one slot's exchange, by cause.
        utilizations: Each island's share of time in inner steps.
        utilization: Their mean, weighted by GPUs.
        hub_core_s: The hub's CPU time on all threads together.
        saving_loss: The share of the utilization that checkpoints cost.
        delay_s: Time from sending a fragment to applying its result. None if the islands share no anchor.
    """

    interval_s: float
    sync_period_s: float
    exchange_s: dict[str, float]
    utilizations: list[float]
    utilization: float
    bottleneck: str
    hub_core_s: float = 0.0
    saving_loss: float = 0.0
    delay_s: float | None = None

    @property
    def delay_share(self) -> float | None:
        """The delay as a share of the time between two syncs of a fragment."""
        return None if self.delay_s is None else self.delay_s / self.sync_period_s


def predict(scenario: Scenario) -> Timing:
    """Stretch the sync interval of `_without_saves` by the time that islands wait for their checkpoints."""
    free, traits = _without_saves(scenario), scenario.config.semi_sync.traits
    stretches = []
    for island, utilization in zip(scenario.islands, free.utilizations, strict=True):
        each = saves(scenario, island)
        period_s = island.compute_s / utilization if traits.standalone else free.interval_s
        stretches.append(max(period_s + each.blocked_s, each.write_s) / period_s)
    if not (traits.hub_clock or traits.standalone):  # all wait for the island that saves longest
        stretches = [max(stretches)] * len(stretches)
    times = [island.compute_s for island in scenario.islands]
    pacing = times.index(min(times) if traits.hub_clock else max(times))
    interval_s = free.interval_s * stretches[pacing]
    shares = [busy / stretch for busy, stretch in zip(free.utilizations, stretches, strict=True)]
    utilization = _mean(scenario, shares)
    lost = free.utilization - utilization
    is_limit = utilization < GOOD_UTILIZATION and (
        free.bottleneck in ("compute", FABRIC) or lost > 1 - free.utilization
    )
    return replace(
        free,
        interval_s=interval_s,
        sync_period_s=max(free.sync_period_s, interval_s),
        utilizations=shares,
        utilization=utilization,
        bottleneck=SAVING if is_limit else free.bottleneck,
        saving_loss=lost / free.utilization,
        delay_s=_delay_s(scenario, free),
    )


def _delay_s(scenario: Scenario, timing: Timing) -> float | None:
    """Return the longest time that an island has between sending a fragment and applying its result."""
    sync = scenario.config.semi_sync
    if not sync.traits.shared_anchor:
        return None
    exchange_s = sum(timing.exchange_s.values())
    if sync.traits.hub_clock:  # an island applies a result only between two steps
        return exchange_s + max(island.pace.step_s for island in scenario.islands)
    fewest_steps = min(island.sync_every for island in scenario.islands)
    return max(exchange_s, timing.interval_s * sync.overlap / fewest_steps)


def _without_saves(scenario: Scenario) -> Timing:
    sync, islands = scenario.config.semi_sync, scenario.islands
    slots = sync.sync_every if sync.traits.per_step else fragment_count(sync)
    causes = _exchange(scenario, slots)
    exchange_s = sum(causes.values())
    busy = [island.compute_s + _copy_s(scenario, island) for island in islands]
    never_waits = sync.traits.hub_clock or sync.traits.standalone
    load = hub_load(scenario, min(busy) if sync.traits.hub_clock else max(busy))
    hub_s = load.core_s / scenario.merge_threads  # transfers, merges and writes share the hub's cores
    if never_waits:
        periods, interval = busy, min(busy) if sync.traits.hub_clock else max(busy)
        # Slots of different fragments are pipelined, so the slowest stage sets the pace.
        sync_period = max(interval, exchange_s, hub_s, slots * max(causes.values(), default=0))
    else:
        stalls = (_stall_s(scenario, island, exchange_s, slots) for island in islands)
        interval = sync_period = max(slots * exchange_s, hub_s, *map(sum, zip(busy, stalls, strict=True)))
        periods = [interval] * len(islands)
    shares = [island.compute_s / period for island, period in zip(islands, periods, strict=True)]
    utilization = _mean(scenario, shares)
    if utilization >= GOOD_UTILIZATION and sync_period <= interval:
        bottleneck = FABRIC if any(island.is_fabric_bound for island in islands) else "compute"
    else:
        slowest = max(causes, key=causes.__getitem__)
        if sync_period == hub_s and load.rule_s < load.core_s / 2:
            slowest = HUB_CPU
        lost = {
            "host copies": _mean(scenario, [_copy_s(scenario, island) for island in islands]),
            "slowest island": 0 if never_waits else max(busy) - _mean(scenario, busy),
            slowest: sync_period - (interval if never_waits else max(busy)),
        }
        bottleneck = max(lost, key=lost.__getitem__)
    return Timing(interval, sync_period, causes, shares, utilization, bottleneck, load.core_s)


def rejoin_s(scenario: Scenario, island: Island, timing: Timing | None = None) -> float:
    """Return the time to download the run's state and, from a hub, the results that are committed meanwhile.

    All other islands train on. ``timing`` saves a call of `predict`.
    """
    config = scenario.config
    traits = config.semi_sync.traits
    state = resources.inner_state if traits.per_step else resources.outer_state
    state_bytes = state(config, scenario.parameters)
    limits = rate_limits(scenario, island, sharing=1)
    others = len(scenario.islands) - 1
    if not (others and traits.shared_anchor and resources.has_hub(config)):
        return state_bytes / min(limits.values())
    timing = timing or predict(scenario)
    result_rate = scenario.parameters * traffic(config).received / timing.sync_period_s
    # `predict` lets the hub serve all islands, so at least ``result_rate`` is left.
    for name in (HUB_BANDWIDTH, HUB_THROUGHPUT):
        limits[name] -= others * result_rate
    rate = min(limits.values())
    # Each download fetches the results that were committed during the previous one.
    return state_bytes / rate * sum((result_rate / rate) ** n for n in range(JOIN_DOWNLOADS))


def rate_limits(scenario: Scenario, island: Island, sharing: int) -> dict[str, float]:
    """Return the limits on an island's bytes per second while ``sharing`` islands use the hub."""
    sync, transport = scenario.config.semi_sync, island.config.transport
    traits, hub = sync.traits, resources.has_hub(scenario.config)
    processes = island.job.nodes * island.job.ranks if traits.per_step else _gateways(island) if hub else 1
    peers = 1 if hub or traits.gossip or traits.per_step else max(1, sharing - 1)
    connections = processes * peers * (transport.streams or (8 if hub or traits.gossip else 1))
    limits = {
        "link bandwidth": island.link.rate * TCP_EFFICIENCY,
        WINDOW: connections * TCP_WINDOW / (2 * island.link.delay_s) if island.link.delay_s else math.inf,
        "gateway throughput": processes * HOST_RATE,
    }
    if traits.gossip and island.link.delay_s:  # a stream waits for the response to each message
        message = GOSSIP_MESSAGE_VALUES * codec_bytes(sync.codec)
        limits[WINDOW] = (
            connections * message / (2 * island.link.delay_s + message / limits["link bandwidth"])
        )
    if hub:
        limits[HUB_BANDWIDTH] = scenario.hub_rate * TCP_EFFICIENCY / sharing
        limits[HUB_THROUGHPUT] = transfer_rate(scenario) / sharing
    return limits


def _exchange(scenario: Scenario, slots: int) -> dict[str, float]:
    sync, islands = scenario.config.semi_sync, scenario.islands
    if sync.traits.standalone:
        return {}
    values, moved = scenario.parameters / slots, traffic(scenario.config)
    limits = [
        (rate, name)
        for island in islands
        for name, rate in rate_limits(scenario, island, len(islands)).items()
    ]
    caps = [
        (cap * 1e6 / 8, "transport.max_rate")
        for island in islands
        if (cap := island.config.transport.max_rate)
    ]
    (up_rate, up_limit), (down_rate, down_limit) = min(limits + caps), min(limits)
    causes = {
        up_limit: values * moved.sent / up_rate,
        "latency": ROUND_TRIPS * 2 * max(island.link.delay_s for island in islands) * bool(moved.sent),
    }
    if sync.traits.per_step:
        return causes
    if rule_s := merge_cost(scenario).wall_s:
        causes[MERGE_RULE] = rule_s / slots
    per_gateway = values / min(map(_gateways, islands))
    encode_s, decode_s = (
        (SPARSE_ENCODE_S, SPARSE_DECODE_S) if sync.codec.wire in SPARSE else (ENCODE_S, DECODE_S)
    )
    causes["gateway CPU"] = per_gateway * (encode_s + decode_s + OUTER_STEP_S)
    if resources.has_hub(scenario.config) and not sync.traits.gossip:
        causes[f"{down_limit} (download)"] = values * moved.received / down_rate
        causes[HUB_CPU] = hub_load(scenario, 0).merge_s / slots / tile_threads(scenario)
    if HUB_CPU not in causes or sync.codec.result == "exact":  # the island decodes the others' payloads
        causes["gateway CPU"] += per_gateway * decode_s * (len(islands) - 1)
    return causes


def _stall_s(scenario: Scenario, island: Island, exchange_s: float, slots: int) -> float:
    """Return how long an island waits for exchanges in one sync interval."""
    sync, moved = scenario.config.semi_sync, traffic(scenario.config)
    if moved.background:
        return exchange_s - min(exchange_s * moved.background / moved.sent, island.compute_s)
    # One wait also advances the other slots in flight.
    waits = slots / resources.slots_in_flight(island.config)
    return waits * max(0, exchange_s - sync.overlap * island.pace.step_s)


def _copy_s(scenario: Scenario, island: Island) -> float:
    """Return the time per sync interval to copy a rank's shard to the host and back."""
    if not scenario.config.semi_sync.traits.has_slots:
        return 0
    shard = resources.shard_size(island.config, scenario.parameters, island.job.nodes * island.job.ranks)
    return 2 * FLOAT32 * shard / COPY_RATE


def _gateways(island: Island) -> int:
    return resources.gateway_count(island.config, island.job.nodes)


def _mean(scenario: Scenario, values: list[float]) -> float:
    return statistics.fmean(values, [island.job.nodes * island.job.ranks for island in scenario.islands])
