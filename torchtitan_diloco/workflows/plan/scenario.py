"""The inputs of a prediction: a run's settings, with the hardware, speed and link of each island.

An island's step time is given, measured in a real run, or estimated from its GPUs and from FSDP's traffic.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.walltime import SAVE_BYTES_PER_S
from torchtitan_diloco.observe.goodput import Pace
from torchtitan_diloco.outer.slots import IDLE_STRIDES, LATE_STEPS, stride
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.slurm.sites.requirements import mirror_of
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.plan.links import Link
from torchtitan_diloco.workflows.plan.model_size import known_shape, parameters_and_flops, tensor_shapes
from torchtitan_diloco.workflows.plan.phases import SyncWork
from torchtitan_diloco.workflows.plan.resources import DTYPE_BYTES

DEFAULT_SITE = "cloud"
DEFAULT_MFU = 0.4
NEWTON_SCHULZ_STEPS = 5
LEAST_STEP_S = 0.005
"""An estimated step below this is unlikely, since small models cannot fill a GPU."""
_ESTIMATES = ("assumed", "FSDP")
"""How the source of an estimated step time begins."""
PEAK_FLOPS = {"A100": 312e12, "H100": 989e12, "H200": 989e12, "MI250X": 191.5e12, "MI300X": 1300e12}
"""Dense bfloat16 peak of one rank's GPU, keyed by a part of the profile's `gpu`."""

FABRIC = "network inside an island"
"""The name of the bottleneck that FSDP's traffic causes."""
LESS_TRAFFIC = 'raise training.local_batch_size or set parallelism.fsdp_reshard_after_forward = "never", if GPU memory allows'


@dataclass(frozen=True, slots=True)
class Island:
    """``pace`` excludes all communication between islands, and ``source`` says where it comes from.

    ``fabric_s`` is the time of a step's FSDP traffic at the line rate of the nodes; 0 if that rate is not known.
    ``phase_scales`` and ``wire_rate`` come from the syncs of a measured run; see ``calibration``. The rate is in
    bytes per second for each gateway that has connections.
    """

    job: Job
    link: Link
    pace: Pace
    source: str
    fabric_s: float = 0.0
    fastest_s: float = math.inf  # the shortest step time among the run's islands
    phase_scales: dict[str, float] = field(default_factory=dict)
    wire_rate: float = math.inf

    @property
    def is_fabric_bound(self) -> bool:
        return self.fabric_s >= self.pace.step_s or self.source.startswith("FSDP")

    @property
    def is_implausible(self) -> bool:
        """Whether the step time is an estimate that no GPU would reach."""
        return self.source.startswith(_ESTIMATES) and self.pace.step_s < LEAST_STEP_S

    @property
    def config(self) -> RunConfig:
        return self.job.config

    @property
    def sync_every(self) -> int:
        return self.config.island_sync_every

    @property
    def compute_s(self) -> float:
        """The time of the inner steps of one sync interval."""
        steps = self.sync_every / self.stride
        if not self.config.semi_sync.trains_during_slots:  # only whole steps fit between two syncs
            steps = math.floor((self.sync_every + LATE_STEPS) / self.stride)
        # An island whose step outlasts the interval idles most of the time.
        return (steps if steps >= 1 else self.sync_every / self.stride / IDLE_STRIDES) * self.pace.step_s

    @property
    def stride(self) -> float:
        """The run's steps per step of the island, which exceed 1 only with ``semi_sync.keep_pace``."""
        sync = self.config.semi_sync
        return (
            stride(self.pace.step_s, self.fastest_s) if sync.keep_pace and not sync.traits.hub_clock else 1.0
        )


@dataclass(frozen=True, slots=True)
class Scenario:
    """``hub_rate`` is the hub's own link, which all islands share, in bytes per second.

    ``merge_threads`` are those of the hub or, over gloo, of each island's rank 0. ``save_rate`` is that at which an
    island writes a checkpoint, in bytes per second. ``implied`` returns the defaults that change with some settings.
    """

    config: RunConfig
    parameters: int
    islands: tuple[Island, ...]
    hub_rate: float = math.inf
    merge_threads: int = 1
    save_rate: float = SAVE_BYTES_PER_S
    implied: Callable[..., Mapping[str, Any]] = lambda settings, keys=(): {}

    @property
    def compute_times(self) -> list[float]:
        """Each island's ``compute_s``."""
        return [island.compute_s for island in self.islands]

    def work_of(self, island: Island) -> SyncWork:
        return SyncWork.of(island.job, self.parameters, island.phase_scales)

    def changed(self, settings: Mapping[str, Any]) -> "Scenario":
        """Return a copy in which the run and all islands have these dotted settings, and the defaults that follow."""
        config, islands = self.config, self.islands
        for key, value in {**self.implied(settings), **settings}.items():
            config = _with(config, key, value)
            islands = tuple(_with(island, f"job.config.{key}", value) for island in islands)
        return replace(self, config=config, islands=islands)


def build_scenario(
    config: RunConfig,
    links: Sequence[Link],
    *,
    near: Path | None = None,
    site: str = DEFAULT_SITE,
    step_s: Sequence[float] = (),
    measured: Mapping[int, Pace] | None = None,
    mfu: float = DEFAULT_MFU,
    hub_rate: float = math.inf,
    merge_threads: int = 1,
    save_rate: float = SAVE_BYTES_PER_S,
) -> Scenario:
    """Describe a run. Raises UserError.

    Args:
        links: One for all islands, or one for each.
        near: The run's file, beside which site profiles are searched.
        site: The profile of islands that name none.
        step_s: Step times, like ``links``. Without them, ``measured`` applies, and else an estimate at ``mfu``.
        measured: Paces by island. An island without one takes that of an island with the same site and size.
    """
    count = config.semi_sync.num_islands
    sites = {table.id: table.site for table in config.islands}
    profiles = {name: load_site(name, near) for name in {site, *filter(None, sites.values())}}
    jobs = [Job.of_island(_as_deployed(config, i), profiles[sites.get(i) or site]) for i in range(count)]
    given = per_island(step_s, count, "--step-s") if step_s else None
    parameters = parameters_and_flops(config)[0]
    islands = []
    for i, (job, link) in enumerate(zip(jobs, per_island(links, count, "--wan"), strict=True)):
        twin = measured_twin(jobs, i, measured or ())
        fabric_s = _fabric_s(job, parameters)
        if given:
            pace, source = Pace(given[i], tokens_per_step(job)), "--step-s"
        elif measured and twin is not None:
            pace, source = measured[twin], f"measured on island {twin}"
        else:
            pace, source = _estimated_pace(job, mfu, fabric_s)
        islands.append(Island(job, link, pace, source, fabric_s))
    fastest_s = min(island.pace.step_s for island in islands)
    islands = [replace(island, fastest_s=fastest_s) for island in islands]
    return Scenario(config, parameters, tuple(islands), hub_rate, merge_threads, save_rate)


def _as_deployed(config: RunConfig, island: int) -> RunConfig:
    """Return an island's settings, with the spool that `hub init` gives it if [[hub.mirrors]] names it."""
    own = for_island(config, island)
    if mirror_of(config, island):
        own.transport.kind = "spool"
    return own


def has_stated_size(job: Job) -> bool:
    """Return whether the run's settings determine the island's size, rather than the planner's default site."""
    table = job.config.table_of(job.config.island.id)
    size = table or job.config.slurm
    return bool((table and table.site) or size.ranks or job.nodes > 1)


def is_fabric_bound(job: Job, parameters: int) -> bool:
    """Return whether FSDP's traffic would set a job's step time; False if the speed of its GPUs is not known."""
    try:
        _, source = _estimated_pace(job, DEFAULT_MFU, _fabric_s(job, parameters))
    except UserError:
        return False
    return source.startswith("FSDP")


def _fabric_s(job: Job, parameters: int) -> float:
    """Return the time of FSDP's traffic between an island's nodes, which bounds its step time from below."""
    if not job.site.fabric_gbit:
        return 0.0
    passes = max(1, job.config.training.global_batch_size / sequences_per_pass(job))
    return _fsdp_bytes(job, parameters, passes) / (job.site.fabric_gbit * 1e9 / 8)


def _fsdp_bytes(job: Job, parameters: int, passes: float) -> float:
    """Return the bytes that a node receives from other nodes in a step of ``passes`` accumulated gradients.

    Each pass all-gathers the parameters twice, or once without resharding, and reduce-scatters the gradients. Each of n
    nodes receives (n - 1) / n of those bytes, and HSDP adds its all-reduce. Activations are left out. It is assumed that
    each byte enters a node once, and reaches the node's other GPUs over their own links.
    """
    training, degrees = job.config.training, job.config.parallelism
    stages = degrees.pipeline_parallel_degree
    # If tensor or expert parallelism spans several nodes, each of them needs only its part of the parameters.
    spanned = max(1, max(degrees.tensor_parallel_degree, degrees.expert_parallel_degree) / job.ranks)
    needed = parameters / stages / spanned
    nodes = max(1, job.nodes / stages / spanned)  # that need the same parameters
    shards = max(1, nodes / degrees.data_parallel_replicate_degree)
    replicas = nodes / shards

    all_gathers = 1 if degrees.keeps_unsharded else 2
    gathered = all_gathers * needed * DTYPE_BYTES[training.mixed_precision_param]
    gradients = needed * DTYPE_BYTES[training.mixed_precision_reduce]
    among_shards = (gathered + gradients) * (1 - 1 / shards)
    among_replicas = 2 * gradients / shards * (1 - 1 / replicas)
    all_reduces = passes if TITAN_03 else 1  # later versions wait for the last pass
    return passes * among_shards + all_reduces * among_replicas


def _estimated_pace(job: Job, mfu: float, fabric_s: float) -> tuple[Pace, str]:
    tokens = tokens_per_step(job)
    if paced := job.config.debug.pace_step_seconds:
        return Pace(paced, tokens), "debug.pace_step_seconds"
    peak = next((flops for name, flops in PEAK_FLOPS.items() if name in job.site.gpu.upper()), None)
    if peak is None:
        raise UserError(
            f'site "{job.profile.name}": the speed of gpu = "{job.site.gpu}" is not known; give --step-s '
            "(`plan` also takes --calibrate)"
        )
    seconds = tokens * parameters_and_flops(job.config)[1] / (job.nodes * job.ranks * peak * mfu)
    optimizer_s = _muon_s(job, peak * mfu)
    if fabric_s > seconds:
        source = f"FSDP's traffic at {job.site.fabric_gbit} Gbit/s per node"
        return Pace(fabric_s + optimizer_s, tokens), source
    source = f"assumed {mfu:.0%} MFU on {job.site.gpu}"
    if job.nodes > 1 and not job.site.fabric_gbit:
        source += ", without FSDP's traffic (the profile has no fabric_gbit)"
    return Pace(seconds + optimizer_s, tokens), source


def _muon_s(job: Job, flops_per_s: float) -> float:
    """Return the time per step to send each matrix to one rank in bfloat16, orthogonalize it, and send it back."""
    shape = known_shape(job.config)
    if job.config.optimizer.name != "Muon" or shape is None:
        return 0.0
    values = flops = longest = 0
    for name, size in tensor_shapes(shape):
        if name.startswith("layers.") and len(size) > 1:
            rows, columns = sorted(size[-2:])
            each = NEWTON_SCHULZ_STEPS * (4 * rows**2 * columns + 2 * rows**3)
            flops += each * math.prod(size[:-2])
            longest = max(longest, each)
            values += math.prod(size)
    compute_s = max(longest, flops / (job.nodes * job.ranks)) / flops_per_s
    node_bytes = 2 * DTYPE_BYTES["bfloat16"] * values / job.nodes * (1 - 1 / job.nodes)
    return compute_s + node_bytes / ((job.site.fabric_gbit or math.inf) * 1e9 / 8)


def tokens_per_step(job: Job) -> int:
    training = job.config.training
    sequences = training.global_batch_size if training.global_batch_size > 0 else sequences_per_pass(job)
    return sequences * training.seq_len


def sequences_per_pass(job: Job) -> int:
    """Return the island's batch without gradient accumulation."""
    training, degrees = job.config.training, job.config.parallelism
    per_batch = (
        degrees.tensor_parallel_degree * degrees.pipeline_parallel_degree * degrees.context_parallel_degree
    )
    return training.local_batch_size * max(1, job.nodes * job.ranks // per_batch)


def measured_twin(jobs: Sequence[Job], island: int, measured: Container[int]) -> int | None:
    """Return the island itself if it was measured, or else such an island with the same site and size."""
    twins = (j for j in (island, *range(len(jobs))) if _hardware(jobs[j]) == _hardware(jobs[island]))
    return next((j for j in twins if j in measured), None)


def _hardware(job: Job) -> tuple[str, int, int, int]:
    return job.profile.name, job.nodes, job.ranks, tokens_per_step(job)


def per_island[T](values: Sequence[T], count: int, option: str) -> Sequence[T]:
    """Return a value for each island. Raises UserError unless ``option`` gave one for all, or one for each."""
    if len(values) not in (1, count):
        raise UserError(
            f"{option}: got {len(values)} values for {count} islands; give one for all, or one for each"
        )
    return values if len(values) == count else [values[0]] * count


def _with(table: Any, key: str, value: Any) -> Any:
    name, _, rest = key.partition(".")
    return replace(table, **{name: _with(getattr(table, name), rest, value) if rest else value})
