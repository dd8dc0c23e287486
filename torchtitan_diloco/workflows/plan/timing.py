"""Predict the steady state of a run without failures, the time that checkpoints take from it, and the shortest useful job.

docs/reference/large-models.md#the-time-model-of-plan has each method's time per sync interval. Over a hub, the download
follows the upload. Each rank also copies its shard to host memory and back once per interval, which blocks it unless its
GPU has buffers for that.

The delay is the longer of the exchange and the overlap's steps. With "decoupled", it is the exchange plus one step of the
slowest island.

``phases`` has the times within an island. ``benchmarks.plan_accuracy`` compares the whole prediction with measured runs.
"""

import math
import statistics
from dataclasses import dataclass, replace

from torchtitan_diloco.config.state_size import (
    DEVICE_BUFFERS,
    checkpoint_size,
    inner_state,
    outer_state,
)
from torchtitan_diloco.config.traits import transport_traits
from torchtitan_diloco.outer.slots import CATCH_UP_RATIO, longest_gap
from torchtitan_diloco.slurm.sites.requirements import kind_at, mirror_of
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.links import codec_bytes, traffic
from torchtitan_diloco.workflows.plan.merging import hub_load, merge_cost, tile_threads, transfer_rate
from torchtitan_diloco.workflows.plan.phases import COPY_RATE, HOST_COPIES, RETURNING, SENDING
from torchtitan_diloco.workflows.plan.scenario import FABRIC, Island, Scenario

TCP_EFFICIENCY = 1448 / 1514
"""Payload share of an Ethernet frame."""
TCP_WINDOW = 3 * 2**20
"""Bytes in flight per connection with Linux's default buffer limits."""
GOSSIP_MESSAGE_VALUES = 2**19
"""As in `exchange.gossip.session`."""
ROUND_TRIPS = 2
"""Of the messages that open and commit a slot."""
JOIN_DOWNLOADS = 4
"""The hub client's `PASSES` before an island is admitted, and one more afterwards."""
HOST_RATE = 800e6
"""Rough bytes per second that one process sends and receives with the methods "sync" and "gossip"."""
GOOD_UTILIZATION = 0.95

MERGE_RULE = "merge rule"
HUB_CPU = "hub CPU"
HUB_BANDWIDTH = "hub bandwidth"
HUB_THROUGHPUT = "hub throughput"
MEASURED_WIRE = "measured wire"
MIRROR = "spool's mirror"
FOLLOWING = "downloading and applying results"
SAVING = "checkpoints"
WINDOW = "transport.streams"
"""The bottleneck of connections that keep too few bytes in flight for the link's delay."""

HEADROOM = 2
"""A recommended ``checkpoint.interval`` lasts this many saves, since shared file systems are often slower than usual."""
BLOCKED_SHARE = 0.01
"""A recommended interval loses at most this share of the time to the saves that block training."""
LONGEST_PERIOD_S = 3600
"""A recommended interval lasts at most this long, because a crash can lose all work since the last checkpoint."""

START_UP_S = 300.0
"""Assumed time of the prolog, preflight, the imports and compiling."""
LEAST_INTERVALS = 2
"""A job joins in the middle of a sync interval, so only the second one is merged for certain."""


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
        needed_period_s: The ``sync_period_s`` that the slowest link needs. If it is longer, an island falls behind.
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
    needed_period_s: float = 0.0

    @property
    def delay_share(self) -> float | None:
        """The delay as a share of the time between two syncs of a fragment."""
        return None if self.delay_s is None else self.delay_s / self.sync_period_s


def predict(scenario: Scenario) -> Timing:
    """Stretch the sync interval of `_without_saves` by the time that islands wait for their checkpoints."""
    free = _without_saves(scenario)
    traits = scenario.config.semi_sync.traits
    stretches = []
    for island, utilization in zip(scenario.islands, free.utilizations, strict=True):
        each = saves(scenario, island)
        period_s = island.compute_s / utilization if traits.standalone else free.interval_s
        stretches.append(max(period_s + each.blocked_s, each.write_s) / period_s)
    if not (traits.hub_clock or traits.standalone):  # all wait for the island that saves longest
        stretches = [max(stretches)] * len(stretches)
    times = scenario.compute_times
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
    slots = sync.sync_every if sync.traits.per_step else sync.fragment_count
    causes = _exchange(scenario, slots)
    exchange_s = sum(causes.values())
    busy = [island.compute_s + _copy_s(scenario, island) for island in islands]
    never_waits = sync.traits.hub_clock or sync.traits.standalone
    pacing_s = min(busy) if sync.traits.hub_clock else max(busy)
    load = hub_load(scenario, pacing_s)
    hub_s = load.core_s / scenario.merge_threads  # transfers, merges and writes share the hub's cores
    following_s = max(following_period_s(scenario, island) for island in islands)
    if never_waits:
        periods, interval = busy, pacing_s
        sync_period = max(interval, hub_s, _pipelined_s(causes, slots), following_s)
    else:
        stalls = (_stall_s(scenario, island, exchange_s, slots) for island in islands)
        exchanges_s = _pipelined_s(causes, slots) if _overlaps_slots(scenario) else slots * exchange_s
        interval = sync_period = max(exchanges_s, hub_s, *map(sum, zip(busy, stalls, strict=True)))
        periods = [interval] * len(islands)
    shares = [island.compute_s / period for island, period in zip(islands, periods, strict=True)]
    utilization = _mean(scenario, shares)
    if utilization >= GOOD_UTILIZATION and sync_period <= interval:
        bottleneck = FABRIC if any(island.is_fabric_bound for island in islands) else "compute"
    else:
        slowest = max(causes, key=causes.__getitem__)
        if sync_period == hub_s and load.rule_s < load.core_s / 2:
            slowest = HUB_CPU
        elif sync_period == following_s and slots * causes[slowest] <= interval:
            slowest = FOLLOWING
        lost = {
            "host copies": _mean(scenario, [_copy_s(scenario, island) for island in islands]),
            "slowest island": 0 if never_waits else max(busy) - _mean(scenario, busy),
            slowest: sync_period - (interval if never_waits else max(busy)),
        }
        bottleneck = max(lost, key=lost.__getitem__)
    timing = Timing(interval, sync_period, causes, shares, utilization, bottleneck, load.core_s)
    return _bounded(scenario, timing) if sync.traits.hub_clock else timing


def _overlaps_slots(scenario: Scenario) -> bool:
    """Return whether a slot's first stages can run beside the later ones of the slot before.

    That has been measured only for islands whose step is no longer than the overlap.
    """
    has_short_steps = all(island.stride <= scenario.config.semi_sync.overlap for island in scenario.islands)
    return has_short_steps and resources.slots_in_flight(scenario.config) > 1


def _pipelined_s(causes: dict[str, float], slots: int) -> float:
    """Return the time of a sync interval's exchanges. They are pipelined, so the slowest stage sets the pace."""
    stages = [sum(causes.get(phase, 0.0) for phase in phases) for phases in (SENDING, RETURNING)]
    # A pass of a mirror carries any number of slots.
    between = [seconds for cause, seconds in causes.items() if cause not in (*SENDING, *RETURNING, MIRROR)]
    stages += between if HUB_CPU in causes else [sum(between)]
    return max(sum(causes.values()), slots * max(stages))


def _bounded(scenario: Scenario, timing: Timing) -> Timing:
    """Limit the hub's wait for slow islands. It can still merge no faster than it serves the one with the best link."""
    limits = [timing.interval_s * _longest_stretch(scenario, island) for island in scenario.islands]
    if timing.sync_period_s <= min(limits):
        return replace(timing, needed_period_s=timing.sync_period_s)
    slots = scenario.config.semi_sync.fragment_count
    served = []
    awaited = []
    for island, limit_s in zip(scenario.islands, limits, strict=True):
        served.append(_pipelined_s(_exchange(_with_link_of(scenario, island), slots), slots))
        needed_s = max(served[-1], following_period_s(scenario, island))
        awaited.append(min(needed_s, limit_s))
    hub_s = timing.hub_core_s / scenario.merge_threads
    period_s = min(timing.sync_period_s, max(timing.interval_s, hub_s, min(served), *awaited))
    return replace(timing, sync_period_s=period_s, needed_period_s=timing.sync_period_s)


def _with_link_of(scenario: Scenario, island: Island) -> Scenario:
    """Give all islands this one's link and cap on uploads."""
    capped = scenario.changed({"transport.max_rate": island.config.transport.max_rate})
    return replace(capped, islands=tuple(replace(each, link=island.link) for each in capped.islands))


def upload_rate(island: Island) -> float:
    """Return the bytes per second that an island's link and ``transport.max_rate`` allow."""
    return min(island.link.rate, island.config.transport.max_bytes_per_s or math.inf)


def _longest_stretch(scenario: Scenario, island: Island) -> float:
    """Return the most that the hub stretches the interval for an island. It sees no transfers of workers or spools."""
    sync = scenario.config.semi_sync
    hub = scenario.config.hub
    has_spool = transport_traits(kind_at(island.config, island.job.profile)).hub_files
    if not sync.traits.hub_clock or has_spool or hub.workers or hub.worker_urls:
        return 1.0
    return sync.fragment_count * longest_gap(hub.max_stretch, 1 / sync.fragment_count)


def apply_s(scenario: Scenario, island: Island) -> float:
    """Return the time to decode a result of every fragment, take the outer steps, and hash the deltas and anchors."""
    phase_s = scenario.work_of(island).phase_s()
    return scenario.config.semi_sync.fragment_count * (phase_s["merge"] + phase_s["hash"])


def scatter_s(scenario: Scenario, island: Island) -> float:
    """Return the time in which the gateways send all anchors to the island's other ranks."""
    return scenario.config.semi_sync.fragment_count * scenario.work_of(island).phase_s()["scatter"]


def following_period_s(scenario: Scenario, island: Island) -> float:
    """Return a decoupled island's time for a result of every fragment. One thread downloads and applies them in turn."""
    if not scenario.config.semi_sync.traits.hub_clock:
        return 0.0
    rate = min(rate_limits(scenario, island, sharing=1).values())
    return _replay_s(scenario, island, rate) + scatter_s(scenario, island)


def _replay_s(scenario: Scenario, island: Island, rate: float) -> float:
    requests_s = scenario.config.semi_sync.fragment_count * 2 * island.link.delay_s
    return (
        scenario.parameters * traffic(scenario.config).received / rate
        + requests_s
        + apply_s(scenario, island)
    )


def rejoin_s(scenario: Scenario, island: Island, timing: Timing | None = None, load_s: float = 0.0) -> float:
    """Return the time to download the run's state and, from a hub, the results that are committed meanwhile.

    All other islands train on. ``timing`` saves a call of `predict`. The result includes the ``load_s`` in which the
    job loads its checkpoint. Only from a hub over HTTP does the state arrive during that time.
    """
    config = scenario.config
    traits = config.semi_sync.traits
    state = inner_state if traits.per_step else outer_state
    state_bytes = state(config, scenario.parameters)
    limits = rate_limits(scenario, island, sharing=1)
    others = len(scenario.islands) - 1
    if not (others and traits.shared_anchor and resources.has_hub(config)):
        return load_s + state_bytes / min(limits.values())
    timing = timing or predict(scenario)
    results = scenario.parameters * traffic(config).received
    interval_s = timing.interval_s
    if traits.hub_clock:  # the fastest of the others sets the pace
        interval_s = sorted(scenario.compute_times)[_is_fastest(scenario, island)]
        # A slow link lengthens the interval only while its site runs, and that site may be in the queue.
        if timing.sync_period_s > interval_s:
            timing = predict(_with_link_of(scenario, max(scenario.islands, key=upload_rate)))
    shortest_s = max(interval_s, timing.sync_period_s)
    longest_s = max(interval_s * _longest_stretch(scenario, island), shortest_s)

    def paced_s(own_s: float) -> float:
        """Return the sync interval while the joiner takes ``own_s`` for the bytes of one interval's results."""
        return min(max(CATCH_UP_RATIO * own_s, shortest_s), longest_s)

    hub_rate = min(limits[HUB_BANDWIDTH], limits[HUB_THROUGHPUT])
    # The joiner gets what the others' results leave of the hub's link, and at least an equal share.
    left = hub_rate - others * results / paced_s(results / hub_rate * (1 + others / CATCH_UP_RATIO))
    rate = min(*limits.values(), max(left, hub_rate / (others + 1)))
    state_s = state_bytes / rate
    overlapped_s = load_s if island.config.transport.kind == "hub" else 0.0
    first_s = max(state_s, overlapped_s)
    replay_s = _replay_s(scenario, island, rate)
    # Each later download fetches the intervals that were committed during the previous one, or the state if it is smaller.
    total_s = load_s - overlapped_s + first_s
    missed = first_s / paced_s(results / rate)
    for _ in range(JOIN_DOWNLOADS - 1):
        download_s = state_s if missed * results > state_bytes else missed * replay_s
        total_s += download_s
        missed = download_s / paced_s(replay_s)
    return total_s


def _is_fastest(scenario: Scenario, island: Island) -> bool:
    return island.compute_s <= min(scenario.compute_times)


def rate_limits(scenario: Scenario, island: Island, sharing: int) -> dict[str, float]:
    """Return the limits on an island's bytes per second while ``sharing`` islands use the hub."""
    sync, transport = scenario.config.semi_sync, island.config.transport
    traits, hub = sync.traits, resources.has_hub(scenario.config)
    work = scenario.work_of(island)
    processes = work.ranks if traits.per_step else work.connecting_gateways
    peers = 1 if hub or traits.gossip or traits.per_step else max(1, sharing - 1)
    connections = processes * peers * (transport.streams or (8 if hub or traits.gossip else 1))
    limits = {
        "link bandwidth": island.link.rate * TCP_EFFICIENCY,
        WINDOW: connections * TCP_WINDOW / (2 * island.link.delay_s) if island.link.delay_s else math.inf,
        "gateway throughput": work.wire_rate() if traits.shared_anchor else processes * HOST_RATE,
    }
    if (
        island.wire_rate < math.inf
    ):  # it takes the place of the estimate, but may include the limits of a link
        del limits["gateway throughput"]
        limits[MEASURED_WIRE] = processes * island.wire_rate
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
        (cap, "transport.max_rate") for island in islands if (cap := island.config.transport.max_bytes_per_s)
    ]
    up_rate, up_limit = min(limits + caps)
    down_rate, down_limit = min(limits)
    causes = {
        up_limit: values * moved.sent / up_rate,
        "latency": ROUND_TRIPS * 2 * max(island.link.delay_s for island in islands) * bool(moved.sent),
    }
    if sync.traits.per_step:
        return causes
    if rule_s := merge_cost(scenario).wall_s:
        causes[MERGE_RULE] = rule_s / slots
    if resources.has_hub(scenario.config) and not sync.traits.gossip:
        causes[f"{down_limit} (download)"] = values * moved.received / down_rate
        causes[HUB_CPU] = hub_load(scenario, 0).merge_s / slots / tile_threads(scenario)
        mirrors = [mirror_of(scenario.config, island.config.island.id) for island in islands]
        if any(mirrors) and not sync.traits.hub_clock:  # with the hub's clock, nobody waits for a spool
            causes[MIRROR] = max(mirror.every_s for mirror in mirrors if mirror)
    # Every island waits for the slowest one's payload, and for its confirmation.
    by_island = [scenario.work_of(island).phase_s() for island in islands]
    slowest = {phase: max(each[phase] for each in by_island) for phase in by_island[0]}
    return causes | {phase: seconds for phase, seconds in slowest.items() if seconds}


def _stall_s(scenario: Scenario, island: Island, exchange_s: float, slots: int) -> float:
    """Return how long an island waits for exchanges in one sync interval."""
    sync, moved = scenario.config.semi_sync, traffic(scenario.config)
    exchange_s -= _copy_s(scenario, island) / slots  # training has already waited for that part
    if moved.background:
        return exchange_s - min(exchange_s * moved.background / moved.sent, island.compute_s)
    # One wait also advances the other slots in flight.
    waits = slots / resources.slots_in_flight(island.config)
    return waits * max(0, exchange_s - sync.overlap * island.pace.step_s / island.stride)


def _copy_s(scenario: Scenario, island: Island) -> float:
    """Return the time per sync interval in which a rank waits for the copies of its shard to the host and back."""
    shard = resources.shard_size(island.config, scenario.parameters, island.job.nodes * island.job.ranks)
    work = scenario.work_of(island)
    has_buffers = work.has_gpus and resources.gpu_buffers(island.config, shard) == DEVICE_BUFFERS
    if has_buffers or not scenario.config.semi_sync.traits.has_slots:
        return 0
    phase_s = work.phase_s()
    return scenario.config.semi_sync.fragment_count * sum(phase_s[phase] for phase in HOST_COPIES)


def _mean(scenario: Scenario, values: list[float]) -> float:
    return statistics.fmean(values, [island.job.nodes * island.job.ranks for island in scenario.islands])


@dataclass(frozen=True, slots=True)
class Saves:
    """An island's checkpoints. The times are per sync interval.

    Attributes:
        count: Saves per sync interval.
        write_s: Time of writing. A save waits for the previous one, so the interval cannot be shorter.
        blocked_s: Time in which training waits for the disk or, if it saves asynchronously, for the copy to the host.
    """

    nbytes: float = 0.0
    count: float = 0.0
    write_s: float = 0.0
    blocked_s: float = 0.0


def saves(scenario: Scenario, island: Island) -> Saves:
    config = island.config
    if not config.checkpoint.enable:
        return Saves()
    nbytes = checkpoint_size(config, scenario.parameters)
    count = island.sync_every / config.checkpoint.interval
    write_s = count * nbytes / scenario.save_rate
    if config.checkpoint.async_mode == "disabled":
        return Saves(nbytes, count, write_s, write_s)
    shard = resources.shard_size(config, scenario.parameters, island.job.nodes * island.job.ranks)
    return Saves(nbytes, count, write_s, count * inner_state(config, shard) / COPY_RATE)


def load_s(scenario: Scenario, island: Island) -> float:
    """Return the time in which a job loads and verifies its checkpoint, which is one pass at the rate of saving."""
    return saves(scenario, island).nbytes / scenario.save_rate


def longest_interval(scenario: Scenario) -> int:
    """Return the largest ``checkpoint.interval`` at which every island saves within ``LONGEST_PERIOD_S``."""
    sync = scenario.config.semi_sync
    leading = min if sync.follows_fastest else max
    steps = int(LONGEST_PERIOD_S / leading(island.pace.step_s for island in scenario.islands))
    return steps // sync.sync_every * sync.sync_every or steps


def ample_interval(scenario: Scenario) -> int:
    """Return a ``checkpoint.interval``, as a multiple of ``sync_every``, at which no island's saves matter."""
    fastest_s = min(scenario.compute_times)
    steps = 1.0
    for island in scenario.islands:
        each = saves(scenario, island)
        period_s = fastest_s if scenario.config.semi_sync.traits.hub_clock else island.compute_s
        needed_s = max(HEADROOM * each.write_s, each.blocked_s / BLOCKED_SHARE)
        steps = max(steps, island.config.checkpoint.interval * needed_s / period_s)
    every = scenario.config.semi_sync.sync_every
    return math.ceil(steps / every) * every


def shortest_job_s(scenario: Scenario, island: Island, timing: Timing) -> float:
    """Return the walltime of a job that trains for half of its time, and for at least two sync intervals.

    The rest goes to the start-up, loading the checkpoint, the rejoin, and the margin for saving. A shorter job is not
    worth its start, so Slurm gets this as ``--time-min``.
    """
    walltime = island.config.walltime
    save_s = saves(scenario, island).nbytes / scenario.save_rate
    margin_s = 2 * save_s + walltime.slack_s if walltime.margin_s is None else walltime.margin_s
    overhead_s = START_UP_S + load_s(scenario, island) + max(margin_s, island.job.site.signal_margin_s)
    if scenario.config.semi_sync.traits.standalone:
        return 2 * overhead_s
    overhead_s += rejoin_s(scenario, island, timing)
    interval_s = max(timing.interval_s, timing.sync_period_s)
    return overhead_s + max(overhead_s, LEAST_INTERVALS * interval_s)
