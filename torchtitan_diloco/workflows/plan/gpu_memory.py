"""Peak memory of an island's fullest GPU, in bytes by item. ``benchmarks/gpu_memory.py`` checks it against PyTorch.

The items are the sharded weights, gradients and optimizer state, the unsharded layers, the activations and the runtime.
``tests/integration/cuda_stub`` requires that the compiled recipes stay within the sum.
The sum is too low with tensor parallelism. Pipelines, context parallelism and experts have not been compared.
"""

import math
import re

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.config.state_size import inner_state
from torchtitan_diloco.slurm.sites.schema import Site
from torchtitan_diloco.workflows.plan.links import fragment_count
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, layer_parameters
from torchtitan_diloco.workflows.plan.resources import Bytes, keeps_sent_fragments, shard_size

RUNTIME = 3e9
"""Allowance for the CUDA context, NCCL's buffers and kernel workspaces."""
FRAGMENTATION = 0.1
"""Allowance for the caching allocator, as a share of the tensors."""
KEPT_FRAGMENTS = 2  # see island.device_copies
LOSS_CHUNKS = 8  # TorchTitan's default
LESS_GPU_MEMORY = (
    'lower training.local_batch_size, set activation_checkpoint.mode = "full", or use more nodes'
)
DTYPE_BYTES = {"bfloat16": 2, "float32": 4}


def capacity(site: Site) -> float | None:
    """Return the memory that the profile's ``gpu`` names, or None."""
    named = re.search(r"(\d+(?:\.\d+)?) ?Gi?B", site.gpu, re.IGNORECASE)
    return float(named[1]) * 1e9 if named else None


def unverified(config: RunConfig) -> list[str]:
    """Name the features in use for which the estimate is too low, or has not been compared with the memory tracker."""
    degrees, shape = config.parallelism, approximate_shape(config)
    used = {
        "tensor parallelism": degrees.tensor_parallel_degree > 1,
        "pipeline parallelism": degrees.pipeline_parallel_degree > 1,
        "context parallelism": degrees.context_parallel_degree > 1,
        "experts": shape and shape.experts,
    }
    return [name for name, is_used in used.items() if is_used]


def gpu_memory(config: RunConfig, parameters: int, world: int) -> Bytes:
    items, fragments = tensor_memory(config, parameters, world), fragment_count(config.semi_sync)
    rebases = config.semi_sync.traits.hub_clock or keeps_sent_fragments(config)
    if rebases and fragments > 1 and not config.training.enable_cpu_offload:
        shard = DTYPE_BYTES[config.training.dtype] * shard_size(config, parameters, world)
        items["fragments being exchanged"] = shard * min(KEPT_FRAGMENTS / fragments, 0.5)
    return items | {"runtime and allocator": RUNTIME + FRAGMENTATION * sum(items.values())}


def tensor_memory(config: RunConfig, parameters: int, world: int) -> Bytes:
    """Return the tensors at the peak of a step. For a model of unknown shape, only the sharded state."""
    shard, weight = shard_size(config, parameters, world), DTYPE_BYTES[config.training.dtype]
    shape, items = approximate_shape(config), {}
    if not config.training.enable_cpu_offload:
        items = {"weights and optimizer": inner_state(config, shard), "gradients": weight * shard}
        if shape and config.checkpoint.enable:
            qkv = shape.n_layers * shape.dim * _qkv_width(shape)
            items["QKV copy for checkpoints"] = weight * qkv / world
    return items | (_step(config, shape) if shape else {})


def _qkv_width(shape: Shape) -> int:
    return shape.head_dim * (shape.n_heads + 2 * shape.n_kv_heads)


def _step(config: RunConfig, shape: Shape) -> Bytes:
    """Return the temporary tensors in the loss or in the last layer's backward pass, whichever needs more."""
    training, degrees = config.training, config.parallelism
    compute, reduce = (
        DTYPE_BYTES[training.mixed_precision_param],
        DTYPE_BYTES[training.mixed_precision_reduce],
    )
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
