"""Peak host memory, GPU memory and disk space of islands and the hub, in bytes by item. Fragments count as equal in size."""

import math
import re

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.config.state_size import (
    FLOAT32,
    checkpoint_size,
    device_buffers,
    inner_state,
    outer_state,
    stored_state,
    weight_bytes,
)
from torchtitan_diloco.config.validation.outer_step import has_owners
from torchtitan_diloco.observe.milestone_publishers import runs_at_island
from torchtitan_diloco.outer import slots
from torchtitan_diloco.outer.optim.registry import outer_optimizer
from torchtitan_diloco.outer.samples.leases import ELASTIC
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.sites.profiles import Site
from torchtitan_diloco.slurm.sites.requirements import config_at
from torchtitan_diloco.workflows.plan.links import codec_bytes, payload_bytes
from torchtitan_diloco.workflows.plan.model_size import (
    approximate_shape,
    known_shape,
    layer_parameters,
    tensor_shapes,
)

Bytes = dict[str, float]

RANK_PROCESS = 4e9
"""Allowance for a GPU rank's interpreter, PyTorch, GPU libraries and data loader."""
HUB_PROCESS = 545e6
"""Measured size of an idle hub worker."""
TRANSFER_BUFFERS = 32 * 2**20
"""One chunk for each of a gateway's eight connections."""
STEP_COPIES = 8
"""Allowance for the temporaries of an outer optimizer that steps whole tensors, in copies of the largest."""
STRUCTURED_LOG = 8e3
"""Growth of TorchTitan's structured logs for each step and rank."""
LESS_MEMORY = 'raise semi_sync.fragments, or use several nodes with island.gateways = "per_node"'

GPU_RUNTIME = 3e9
"""Allowance for the CUDA context, NCCL's buffers and kernel workspaces."""
FRAGMENTATION = 0.1
"""Allowance for the caching allocator, as a share of the tensors."""
LOSS_CHUNKS = 8  # TorchTitan's default
LESS_GPU_MEMORY = (
    'lower training.local_batch_size, set activation_checkpoint.mode = "full", or use more nodes'
)
DTYPE_BYTES = {"bfloat16": 2, "float32": 4}


def _step_memory(config: RunConfig, parameters: int) -> float:
    """Return the temporaries of one process that steps whole tensors, or 0 for other outer optimizers."""
    sync, shape = config.semi_sync, known_shape(config)
    if (
        not sync.traits.has_slots
        or sync.traits.plain_average
        or not outer_optimizer(sync.outer.name).whole_tensors
    ):
        return 0
    sizes = (
        [math.prod(size) for _, size in tensor_shapes(shape)] if shape else [parameters / sync.fragment_count]
    )
    return STEP_COPIES * FLOAT32 * max(sizes)


def slots_in_flight(config: RunConfig) -> int:
    sync = config.semi_sync
    return slots.slots_in_flight(sync.overlap, sync.fragment_count, config.island_sync_every)


def _keeps_sent_fragments(config: RunConfig) -> bool:
    """Return whether the ranks of a streaming island hold each fragment in flight as it was sent, to rebase it."""
    sync = config.semi_sync
    return sync.keeps_overlap and sync.trains_during_slots and not sync.traits.hub_clock


def _trains_through_faults(config: RunConfig) -> bool:
    sync = config.semi_sync
    is_elastic = config.data.assignment == ELASTIC
    return sync.traits.shared_anchor and sync.trains_through_faults(is_elastic=is_elastic)


def shard_size(config: RunConfig, parameters: int, world: int) -> int:
    """Return the number of parameters on each of ``world`` ranks."""
    return math.ceil(parameters / max(1, world // config.parallelism.data_parallel_replicate_degree))


def gateway_count(config: RunConfig, nodes: int) -> int:
    gateways = config.island.gateways
    return nodes if gateways == "per_node" else gateways


def gateway_memory(config: RunConfig, parameters: int, gateways: int = 1) -> Bytes:
    """Return what rank 0 holds beyond `rank_memory`. Other gateways hold the same, except for the peers' payloads."""
    sync, state = config.semi_sync, stored_state(config, parameters) / gateways
    if not state:
        return {}
    items = {"outer state": state, "outer state pinned by a save": state * _saves_in_background(config)}
    if sync.traits.gossip:
        copies = 2 + (codec_bytes(sync.codec) < FLOAT32)
        return _nonzero(items | {"mixing buffers": copies * FLOAT32 * parameters})
    up, down = payload_bytes(sync, largest=True)
    share = _share_in_flight(config)
    items["next version"] = share * state
    # Between several gateways, the old and the new version are also copied to the edges of the tensors.
    if temporaries := _step_memory(config, parameters):
        items["outer step"] = temporaries + 2 * share * state * (gateways > 1)
    items["payloads"] = parameters * (_share_unmerged(config) * up + share * down) / gateways
    items["transfer buffers"] = TRANSFER_BUFFERS
    if config.transport.traits.peer_to_peer:
        whole = 2 * up + down if has_owners(sync) else sync.num_islands * up
        items["peers' payloads"] = max(0, share * parameters * whole - items["payloads"])
    if _trains_through_faults(config):
        items["empty slots after an outage"] = (1 - share) * parameters * up / gateways
    return _nonzero(items)


def rank_memory(config: RunConfig, parameters: int, world: int) -> Bytes:
    """Return what each of an island's ``world`` ranks holds in host memory."""
    traits = config.semi_sync.traits
    shard = shard_size(config, parameters, world)
    inner = inner_state(config, shard)
    # In an outage, an island needs them even if it has no overlap.
    keeps_sent = _keeps_sent_fragments(config) or _trains_through_faults(config)
    compares = traits.outer_loop and config.semi_sync.guard.judges_loss
    return _nonzero(
        {
            "staging": FLOAT32 * shard * _share_unmerged(config) * (not traits.standalone),
            "sent fragments": FLOAT32 * shard * _share_in_flight(config) * keeps_sent,
            "reference parameters": FLOAT32 * shard * traits.hub_clock,
            "the guard's comparison": shard * weight_bytes(config) * compares,
            "checkpoint copy": inner * _saves_in_background(config),
            "CPU offload": (inner + shard * weight_bytes(config)) * config.training.enable_cpu_offload,
        }
    )


def node_memory(config: RunConfig, parameters: int, nodes: int, ranks: int, gpus: bool = True) -> Bytes:
    """Return the memory of an island's first node, which needs the most. ``ranks`` is per node."""
    gateways = gateway_count(config, nodes)
    here = math.ceil(gateways / nodes)
    items = {
        name: size if name == "peers' payloads" else here * size
        for name, size in gateway_memory(config, parameters, gateways).items()
    }
    items |= {name: ranks * size for name, size in rank_memory(config, parameters, nodes * ranks).items()}
    # PyTorch's writer keeps each tensor that it has copied from a GPU until the rank's file is complete.
    if gpus and config.checkpoint.enable and not config.training.enable_cpu_offload:
        items["checkpoint copy"] = ranks * inner_state(config, shard_size(config, parameters, nodes * ranks))
    return _nonzero(items | {"processes": ranks * RANK_PROCESS * gpus})


def job_memory(job: Job, parameters: int) -> Bytes:
    config = config_at(job.config, job.profile)
    return node_memory(config, parameters, job.nodes, job.ranks, gpus=job.site.accelerator != "none")


def island_disk(config: RunConfig, parameters: int, world: int = 1) -> Bytes:
    checkpoint, debug = config.checkpoint, config.debug
    logged = min(STRUCTURED_LOG * config.training.steps, debug.structured_logs_mb * 2**20 or math.inf)
    logs = {"structured logs": world * logged * debug.enable_structured_logging}
    if not checkpoint.enable:
        return _nonzero({"scratch files of a heal": stored_state(config, parameters)} | logs)
    # A heal's scratch files fit in the space of the checkpoint being written.
    one = checkpoint_size(config, parameters)
    kept = checkpoint.keep_latest_k or math.ceil(config.training.steps / checkpoint.interval)
    checkpoints = {f"{kept} checkpoints": kept * one, "checkpoint being written": one}
    exports = _exports(config, parameters) if runs_at_island(config) else {}
    return _nonzero(checkpoints | island_milestones(config, parameters) | exports | logs)


def rollback_leftovers(config: RunConfig, parameters: int) -> float:
    """Return what a rollback past one milestone leaves at an island for good: its outer state, and that milestone."""
    if not config.semi_sync.traits.shared_anchor:
        return 0
    milestone = outer_state(config, parameters) if island_milestones(config, parameters) else 0
    return stored_state(config, parameters) + milestone


def island_milestones(config: RunConfig, parameters: int) -> Bytes:
    """Return the size of an island's milestones once their checkpoints are deleted."""
    if not config.checkpoint.keep_latest_k:  # they share all files with the checkpoints
        return {}
    size_of = outer_state if config.semi_sync.traits.shared_anchor else checkpoint_size
    return _milestones(config, size_of(config, parameters), has_marks=not config.hub_holds_model)


def _milestones(config: RunConfig, one: float, *, has_marks: bool = True) -> Bytes:
    count = _kept_milestones(config) + has_marks * _marked_milestones(config)
    return _nonzero({f"{count} milestones": count * one})


def _kept_milestones(config: RunConfig) -> int:
    interval = config.milestones.interval
    written = config.training.steps // interval if interval else 0
    return min(written, config.milestones.keep or written)


def _marked_milestones(config: RunConfig) -> int:
    """Count those of ``milestones.tokens`` and of the stages' ends, which are never pruned."""
    every = config.milestones.tokens
    end = config.training.tokens
    if not (end and (every or config.milestones.interval)):
        return 0
    begin = end - (config.training.cooldown_tokens or end)
    thresholds = [stage.at_tokens for stage in config.stages if begin < stage.at_tokens < end]
    if not every:
        return len(thresholds)
    return (end - 1) // every - begin // every + sum(bool(each % every) for each in thresholds)


def _exports(config: RunConfig, parameters: int) -> Bytes:
    """Return the size of the kept milestones' exports, and of one more, which is being written or the final model."""
    count = _kept_milestones(config) + _marked_milestones(config) + 1
    width = DTYPE_BYTES[config.training.mixed_precision_param]
    return {f"{count} exports": count * width * parameters} if config.milestones.export else {}


def has_hub(config: RunConfig) -> bool:
    return config.transport.traits.uses_hub and config.semi_sync.traits.has_slots


def hub_memory(config: RunConfig, parameters: int) -> Bytes:
    """Return the total of the hub and its workers."""
    sync, hub = config.semi_sync, config.hub
    if not has_hub(config):
        return {}
    processes = HUB_PROCESS * (1 + hub.workers + len(hub.worker_urls))
    if sync.traits.gossip:
        return {
            "undelivered messages": sync.num_islands * hub.relay_quota_mb * 2**20,
            "processes": processes,
        }
    state, fragments = _hub_state(config, parameters), sync.fragment_count
    up, down = (parameters * each for each in payload_bytes(sync, largest=True))
    open_share = 1 if sync.traits.hub_clock else _share_in_flight(config)
    return {
        "outer state": state,
        "next version": state / fragments,
        "payloads": open_share * (sync.num_islands * up + down),
        "write backlog": min(hub.write_backlog_mb * 2**20, state + down) + (state + down) / fragments,
        "processes": processes,
    } | _nonzero(
        {"outer step": _step_memory(config, parameters) * max(1, hub.workers + len(hub.worker_urls))}
    )


def hub_disk(config: RunConfig, parameters: int) -> Bytes:
    if not has_hub(config) or config.semi_sync.traits.gossip:
        return {}
    state = _hub_state(config, parameters)
    _, down = payload_bytes(config.semi_sync)
    return {
        "outer state": state,
        "save in progress": state,
        "result log": parameters * max(8 * config.hub.result_log_size, down),
        "snapshots for joiners": state * min(2, config.semi_sync.num_islands - 1),
        **_milestones(config, outer_state(config, parameters)),
        **_exports(config, parameters),
    }


def _hub_state(config: RunConfig, parameters: int) -> float:
    """Return the size of the outer state with the residual of the merged delta."""
    return outer_state(config, parameters) + FLOAT32 * parameters * config.semi_sync.codec.has_result_feedback


def _share_in_flight(config: RunConfig) -> float:
    """Return the share of the model that has been sent and not yet applied."""
    return slots_in_flight(config) / config.semi_sync.fragment_count


def _share_unmerged(config: RunConfig) -> float:
    """Like ``_share_in_flight``, for an island's own deltas. A decoupled island sends all of them ahead through a spool."""
    sends_ahead = config.semi_sync.traits.hub_clock and config.transport.traits.hub_files
    return 1.0 if sends_ahead else _share_in_flight(config)


def _saves_in_background(config: RunConfig) -> bool:
    return config.checkpoint.enable and config.checkpoint.async_mode != "disabled"


def _nonzero(items: Bytes) -> Bytes:
    return {name: size for name, size in items.items() if size}


def gpu_memory(config: RunConfig, parameters: int, world: int) -> Bytes:
    """Return the peak memory of an island's fullest GPU. ``benchmarks/gpu_memory.py`` checks it against PyTorch.

    The items are the sharded weights, gradients and optimizer state, the unsharded layers, the activations and the runtime.
    ``tests/integration/cuda_stub`` requires that the compiled recipes stay within the sum. The sum is too low with tensor
    parallelism. Pipelines, context parallelism and experts have not been compared.
    """
    items = tensor_memory(config, parameters, world)
    shard = shard_size(config, parameters, world)
    if count := gpu_buffers(config, shard):
        items["fragments being exchanged"] = count * FLOAT32 * shard / config.semi_sync.fragment_count
    return items | {"runtime and allocator": GPU_RUNTIME + FRAGMENTATION * sum(items.values())}


def gpu_buffers(config: RunConfig, shard: int) -> int:
    """Return the fragments that a rank of ``shard`` parameters keeps on its GPU, to transfer them beside training."""
    sync = config.semi_sync
    if config.training.enable_cpu_offload or not (sync.traits.shared_anchor and sync.trains_during_exchanges):
        return 0
    return device_buffers(max(1, shard / sync.fragment_count), shard * weight_bytes(config))


def tensor_memory(config: RunConfig, parameters: int, world: int) -> Bytes:
    """Return the tensors at the peak of a step. For a model of unknown shape, only the sharded state."""
    shard, weight = shard_size(config, parameters, world), weight_bytes(config)
    shape, items = approximate_shape(config), {}
    if not config.training.enable_cpu_offload:
        items = {"weights and optimizer": inner_state(config, shard), "gradients": weight * shard}
        if shape and config.checkpoint.enable:
            qkv = shape.n_layers * shape.dim * _qkv_width(shape)
            items["QKV copy for checkpoints"] = weight * qkv / world
    return items | (_step_tensors(config, shape) if shape else {})


def _qkv_width(shape: Shape) -> int:
    return shape.head_dim * (shape.n_heads + 2 * shape.n_kv_heads)


def _step_tensors(config: RunConfig, shape: Shape) -> Bytes:
    """Return the temporary tensors in the loss or in the last layer's backward pass, whichever needs more."""
    training, degrees = config.training, config.parallelism
    compute = DTYPE_BYTES[training.mixed_precision_param]
    reduce = DTYPE_BYTES[training.mixed_precision_reduce]
    tp, pp = degrees.tensor_parallel_degree, degrees.pipeline_parallel_degree
    # A pipeline stage may hold all microbatches.
    tokens = training.local_batch_size * training.seq_len / degrees.context_parallel_degree / tp
    layers = math.ceil(shape.n_layers / pp)
    layer = layer_parameters(shape, math.ceil(shape.experts / degrees.expert_parallel_degree)) / tp
    head = shape.vocab_size * shape.dim / tp
    embeddings = 0 if shape.tie_embeddings or pp > 1 else head  # those beside the output layer
    kept = (layers * layer + embeddings) * compute * degrees.keeps_unsharded
    kept += layers * layer * reduce * (pp > 1)  # gradients are reduced after the last microbatch
    saved = layers * tokens * compute * _saved_per_token(shape, config.activation_checkpoint.mode)
    chunks = config.loss.num_chunks or LOSS_CHUNKS
    logits = tokens / chunks * shape.vocab_size * (compute + (20 if config.loss.z_loss else 12))
    recomputed = 1.5 * tokens * compute * _saved_per_token(shape, "none")  # with its gradients
    phases = [
        (head * (compute + reduce), logits),
        (head * (compute + 2 * reduce), 0),
        (head * (reduce + compute * shape.tie_embeddings) + layer * 3 * compute, recomputed),
        (layer * (3 * compute + reduce), recomputed),
    ]
    unsharded, working = max(phases, key=sum)
    return {"unsharded weights and gradients": kept + unsharded, "activations": saved + working}


def _saved_per_token(shape: Shape, mode: str) -> int:
    """Return the number of values that one layer keeps for its backward pass."""
    if mode == "full":
        return shape.dim
    attention = _qkv_width(shape) + shape.n_heads * shape.head_dim
    if mode == "selective":  # the input, attention and every second matrix product
        return 2 * shape.dim + attention + shape.ffn_dim * (not shape.experts)
    norms = _qkv_width(shape) * (shape.name == "qwen3")
    return (4 + 2 * shape.top_k) * shape.dim + attention + norms + 4 * shape.ffn_dim * (shape.top_k or 1)


def gpu_capacity(site: Site) -> float | None:
    """Return the memory that the profile's ``gpu`` names, or None."""
    named = re.search(r"(\d+(?:\.\d+)?) ?Gi?B", site.gpu, re.IGNORECASE)
    return float(named[1]) * 1e9 if named else None


def unverified_features(config: RunConfig) -> list[str]:
    """Name the features in use for which the estimate is too low, or has not been compared with the memory tracker."""
    degrees, shape = config.parallelism, approximate_shape(config)
    used = {
        "tensor parallelism": degrees.tensor_parallel_degree > 1,
        "pipeline parallelism": degrees.pipeline_parallel_degree > 1,
        "context parallelism": degrees.context_parallel_degree > 1,
        "experts": shape and shape.experts,
    }
    return [name for name, is_used in used.items() if is_used]
