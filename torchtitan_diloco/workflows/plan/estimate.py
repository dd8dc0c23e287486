"""Combine the models of time, traffic and resources into the figures that `plan` reports."""

import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field

from torchtitan_diloco.config.traits import transport_traits
from torchtitan_diloco.outer.history.stages import Mixture
from torchtitan_diloco.outer.registry import MERGE, OUTER, SHIPPED, WIRE_SETTINGS
from torchtitan_diloco.slurm.sites.requirements import kind_at
from torchtitan_diloco.util.units import duration, size
from torchtitan_diloco.workflows.plan import length, resources
from torchtitan_diloco.workflows.plan.length import Throughput, overwritten_share, throughput
from torchtitan_diloco.workflows.plan.links import merge_rules, traffic
from torchtitan_diloco.workflows.plan.merging import merge_cost, merge_warnings
from torchtitan_diloco.workflows.plan.model_size import known_shape
from torchtitan_diloco.workflows.plan.resources import (
    LESS_GPU_MEMORY,
    Bytes,
    gpu_capacity,
    gpu_memory,
    unverified_features,
)
from torchtitan_diloco.workflows.plan.scenario import LEAST_STEP_S, LESS_TRAFFIC, Island, Scenario
from torchtitan_diloco.workflows.plan.shares import Share, SourceUse, share_warnings, shares
from torchtitan_diloco.workflows.plan.timing import (
    Timing,
    following_period_s,
    load_s,
    predict,
    rejoin_s,
    saves,
    shortest_job_s,
    upload_rate,
)

LONG_REJOIN_S = 3600.0
"""A longer rejoin gets a warning. It takes more than 4% of a job of 24 hours."""


@dataclass(frozen=True, kw_only=True, slots=True)
class IslandEstimate:
    id: int
    site: str
    nodes: int
    ranks: int
    step_s: float
    step_source: str
    utilization: float
    tokens: float
    node_hours: float
    rejoin_s: float
    """Time to load the checkpoint, and to download what the run has committed during a long absence."""
    host_memory: Bytes
    disk: Bytes
    gpu_memory: Bytes = field(default_factory=dict)
    gpu_capacity: float | None = None
    fits_gpu: bool | None = None
    """None if the GPU's size or the model's activations are not known."""
    checkpoint_bytes: float = 0.0
    save_period_s: float = 0.0
    """Time from one checkpoint to the next, if saving took no time; 0 without checkpoints."""
    overwritten_steps: float = 0.0
    """The island's steps per sync of a fragment that the result overwrites."""
    shortest_job_s: float = 0.0
    """The shortest walltime that is worth a start, for ``slurm.time_min``."""
    fabric_s: float = 0.0
    """Time of a step's FSDP traffic between nodes at their line rate; 0 if that rate is not known."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Estimate(Throughput):
    """``bytes_sent`` and ``bytes_received`` are per island and sync; ``total_bytes`` is both, over all islands and syncs."""

    parameters: int
    interval_s: float
    exchange_s: dict[str, float]
    bytes_sent: float
    bytes_received: float
    total_bytes: float
    wall_s: float
    node_hours: float
    islands: list[IslandEstimate]
    hub_memory: Bytes
    hub_disk: Bytes
    warnings: list[str]
    steps: int = 0
    """The run progress at the end."""
    tokens: int | None = None
    """The token budget."""
    merge_core_s: float = 0.0
    """Time on one core of the merge rules per sync interval, beyond the mean's."""
    merge_wall_s: float = 0.0
    """The same on the threads and islands that share the work."""
    sync_period_s: float = 0.0
    """Time between two syncs of a fragment. It exceeds ``interval_s`` if exchanges cannot keep up."""
    hub_core_s: float = 0.0
    """The hub's CPU time per sync interval, on all threads together."""
    shares: list[Share] = field(default_factory=list)
    stages: list[Mixture] = field(default_factory=list)
    """The first mixture of the sources, and that of each later stage."""
    sources: list[SourceUse] = field(default_factory=list)
    save_rate: float = 0.0
    """Assumed bytes per second of a save."""
    saving_loss: float = 0.0
    """The share of the utilization that checkpoints cost."""


def estimate(scenario: Scenario) -> Estimate:
    timing, moved = predict(scenario), traffic(scenario.config)
    steps, alone = length.run_steps(scenario, timing), scenario.config.semi_sync.traits.standalone
    scenario = scenario.changed({"training.steps": math.ceil(steps)})  # disk usage follows the run's length
    config, parameters = scenario.config, scenario.parameters
    wall_s, islands = steps / config.semi_sync.sync_every * timing.interval_s, []
    if alone and config.training.tokens:
        wall_s = max(length.intervals(scenario, timing, each) * each.compute_s for each in scenario.islands)
    for island, utilization in zip(scenario.islands, timing.utilizations, strict=True):
        own_s = length.intervals(scenario, timing, island) * island.compute_s if alone else wall_s
        gpu = _gpu_memory(island, parameters)
        saving = saves(scenario, island)
        round_s = island.compute_s if alone else timing.interval_s * (1 - timing.saving_loss)
        steps_per_sync = timing.sync_period_s * utilization / island.pace.step_s
        islands.append(
            IslandEstimate(
                id=island.config.island.id,
                site=island.job.profile.name,
                nodes=island.job.nodes,
                ranks=island.job.ranks,
                step_s=island.pace.step_s,
                step_source=island.source,
                utilization=utilization,
                tokens=own_s * utilization / island.pace.step_s * island.pace.tokens,
                node_hours=island.job.nodes * own_s / 3600,
                rejoin_s=rejoin_s(scenario, island, timing, load_s(scenario, island)),
                host_memory=resources.job_memory(island.job, parameters),
                disk=resources.island_disk(island.config, parameters, island.job.nodes * island.job.ranks),
                gpu_memory=gpu,
                gpu_capacity=gpu_capacity(island.job.site),
                fits_gpu=fits_gpu(island, parameters),
                checkpoint_bytes=saving.nbytes,
                save_period_s=round_s / saving.count if saving.count else 0.0,
                overwritten_steps=steps_per_sync * overwritten_share(island, timing),
                shortest_job_s=shortest_job_s(scenario, island, timing),
                fabric_s=island.fabric_s,
            )
        )
    merging, hub_memory = merge_cost(scenario), resources.hub_memory(config, parameters)
    if hub_memory and merging.nbytes:
        hub_memory["merge rule"] = merging.nbytes
    return Estimate(
        parameters=parameters,
        interval_s=timing.interval_s,
        exchange_s=timing.exchange_s,
        bytes_sent=moved.sent * parameters,
        bytes_received=moved.received * parameters,
        total_bytes=(moved.sent + moved.received) * parameters * len(islands) * wall_s / timing.sync_period_s,
        wall_s=wall_s,
        node_hours=sum(island.node_hours for island in islands),
        islands=islands,
        hub_memory=hub_memory,
        hub_disk=resources.hub_disk(config, parameters),
        warnings=[
            *shortages(scenario, timing),
            *_slow_rejoin(islands),
            *_caveats(scenario),
            *length.clock_warnings(scenario),
            *share_warnings(shares(scenario)),
        ],
        steps=math.ceil(steps),
        tokens=length.own_tokens(config),
        save_rate=scenario.save_rate,
        saving_loss=timing.saving_loss,
        merge_core_s=merging.core_s,
        merge_wall_s=merging.wall_s,
        sync_period_s=timing.sync_period_s,
        hub_core_s=timing.hub_core_s,
        shares=shares(scenario),
        **asdict(throughput(scenario, timing)),
    )


def fits_memory(island: Island, parameters: int) -> bool:
    """Return whether the island fits its site's nodes, or their size is unknown."""
    limit = island.job.site.memory_gb
    return not limit or sum(resources.job_memory(island.job, parameters).values()) <= limit * 1e9


def _gpu_memory(island: Island, parameters: int) -> Bytes:
    job = island.job
    return {} if job.site.accelerator == "none" else gpu_memory(job.config, parameters, job.nodes * job.ranks)


def fits_gpu(island: Island, parameters: int) -> bool | None:
    """Return whether the island fits its site's GPUs, or None if that is uncertain."""
    limit, needed = gpu_capacity(island.job.site), _gpu_memory(island, parameters)
    if limit and sum(needed.values()) > limit:
        return False
    is_modelled = "activations" in needed and not unverified_features(island.config)
    return True if limit and is_modelled else None


def shortages(scenario: Scenario, timing: Timing) -> Iterator[str]:
    """Name the memory, disk space, bandwidth and merge capacity that the run lacks."""
    for number, island in enumerate(scenario.islands):
        site, name = island.job.site, island.job.profile.name
        if island.is_fabric_bound:
            yield (
                f"a step of island {number} takes at least {duration(island.fabric_s)}, which FSDP's traffic needs at "
                f"{site.fabric_gbit} Gbit/s per node; {LESS_TRAFFIC}"
            )
        if not fits_memory(island, scenario.parameters):
            yield f"island {number} needs more than the {site.memory_gb} GB of a node at {name}; {resources.LESS_MEMORY}"
        if fits_gpu(island, scenario.parameters) is False:
            yield f"island {number} does not fit the GPUs at {name} ({site.gpu}); {LESS_GPU_MEMORY}"
        world = island.job.nodes * island.job.ranks
        disk = sum(resources.island_disk(island.config, scenario.parameters, world).values())
        if small := [
            f"{f.path} ({size(f.quota_gb * 1e9)})"
            for f in site.folders
            if f.quota_gb and f.quota_gb * 1e9 < disk
        ]:
            yield (
                f"island {number} stores {size(disk)}, which exceeds the quota of {' and '.join(small)} at {name}; "
                "lower checkpoint.keep_latest_k or milestones.keep, or use another folder"
            )
    yield from merge_warnings(scenario, min(scenario.compute_times))
    every = scenario.config.semi_sync.sync_every
    steps = every * timing.sync_period_s / timing.interval_s
    if round(steps) > every:
        yield f"exchanges cannot keep up with semi_sync.sync_every: each fragment syncs every {steps:.0f} steps or more"
    if timing.needed_period_s > timing.sync_period_s:
        sent = scenario.parameters * traffic(scenario.config).sent
        slowest = max(
            scenario.islands,
            key=lambda each: max(following_period_s(scenario, each), sent / upload_rate(each)),
        )
        yield (
            f"island {slowest.config.island.id} needs {duration(timing.needed_period_s)} per sync, but the hub waits only "
            f"{duration(timing.sync_period_s)} (hub.max_stretch), so it will fall behind and add little to the model, "
            "although the figures above count its tokens in full; use a faster link or raise semi_sync.sync_every"
        )


def _slow_rejoin(islands: list[IslandEstimate]) -> Iterator[str]:
    """Warn of the longest rejoin, because the predicted utilization leaves rejoins out."""
    slowest = max(islands, key=lambda island: island.rejoin_s)
    if len(islands) > 1 and slowest.rejoin_s > LONG_REJOIN_S:
        yield (
            f"after a long wait in the queue, island {slowest.id} needs at least {duration(slowest.rejoin_s)} of its job to "
            "load its checkpoint and to rejoin; use faster links and disks or, if syncs fill a hub's links, raise "
            "semi_sync.sync_every"
        )


def _caveats(scenario: Scenario) -> Iterator[str]:
    """Name the settings that the model only approximates."""
    sync = scenario.config.semi_sync
    if any(island.pace.step_s < LEAST_STEP_S for island in scenario.islands):
        yield "a step under 5 ms is unlikely, since small models cannot fill a GPU; use --calibrate or --step-s"
    if scenario.config.model.hf_fields:
        yield "the model is taken for a Llama of the same sizes, without attention windows"
    elif known_shape(scenario.config) is None:
        yield "GPU memory counts only the sharded state, since this model's activations are not modelled"
    if features := sorted(
        {name for island in scenario.islands for name in unverified_features(island.config)}
    ):
        yield f"GPU memory may be underestimated with {' and '.join(features)}"
    if sync.traits.has_slots and not sync.traits.outer_loop:
        yield f'semi_sync.method = "{sync.method}" is modelled as DiLoCo'
    if sync.codec.wire not in WIRE_SETTINGS:
        yield f'semi_sync.codec.wire = "{sync.codec.wire}" is modelled as float32'
    if sync.outer.name not in SHIPPED[OUTER]:
        yield f'the outer optimizer "{sync.outer.name}" is modelled as fast as SGD, and can take much longer'
    if unknown := merge_rules(sync) - {*SHIPPED[MERGE]}:
        yield f"merging with {', '.join(sorted(unknown))} is modelled as a cheap rule, and can take much longer"
    if merge_rules(sync) & {"iso_c", "iso_c_fast"} and known_shape(scenario.config) is None:
        yield "the time of Iso-C is a rough estimate, since this model's matrices are not modelled"
    if merge_rules(sync) != {"mean"} and sync.merge.device == "auto":
        yield 'merging is modelled on a CPU, although semi_sync.merge.device = "auto" may use a GPU'
    if sync.module_fqns_per_fragment or (sync.fragments > 1 and sync.fragment_by != "tensor"):
        yield "fragments are modelled as equal in size; a larger one needs more time and memory"
    if sync.traits.gossip and isinstance(sync.gossip.mix2_subset, list):
        yield f"semi_sync.gossip.mix2_subset is modelled as {sync.gossip.mix2_fraction:.0%} of the parameters"
    if any(transport_traits(kind_at(i.config, i.job.profile)).hub_files for i in scenario.islands):
        has_period = scenario.config.hub.mirrors and not sync.traits.hub_clock
        missing = "the mirror's time beyond its every_s" if has_period else "the mirror's period"
        yield f"a spool is modelled as a link; include {missing} in the delay of --wan"
        if sync.traits.hub_clock:
            yield "the hub does not wait for a spool's delay, so islands without a spool may sync more often than predicted"
