"""Count a model's parameters and FLOPs, without importing torch where its shape is known."""

import re
from functools import lru_cache

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.shape import Shape, configured_shape


def parameter_count(config: RunConfig) -> int:
    """Count exactly for Llama, Qwen and the user's own models. Estimate others from sizes or a name, or return 0."""
    if approximate_shape(config) or is_user_base(config.job.base):
        return parameters_and_flops(config)[0]
    model = config.model
    named = re.match(r"(\d+\.?\d*)b\b", model.flavor, re.IGNORECASE)
    count = float(named[1]) * 1e9 if named else 0.0
    if count and (flavor := flavor_shape(model.name, model.flavor)):
        shape = configured_shape(flavor, model)
        count = (count - _embeddings(flavor)) * shape.n_layers / flavor.n_layers + _embeddings(shape)
    return int(count)


def parameters_and_flops(config: RunConfig) -> tuple[int, int]:
    """Return the parameter count and the training FLOPs per token. Unknown shapes are built on the meta device."""
    shape = approximate_shape(config)
    if shape is None:
        return _built(config)
    parameters = _embeddings(shape) + shape.n_layers * layer_parameters(shape, shape.experts) + shape.dim
    active = shape.vocab_size * shape.dim + shape.n_layers * layer_parameters(shape, shape.top_k) + shape.dim
    attention = shape.n_layers * shape.n_heads * shape.head_dim * config.training.seq_len
    return parameters, 6 * active + 12 * attention


def known_shape(config: RunConfig) -> Shape | None:
    """Return the shape if it describes the model completely."""
    flavor = None if is_user_base(config.job.base) else flavor_shape(config.model.name, config.model.flavor)
    return configured_shape(flavor, config.model) if flavor and flavor.name else None


def approximate_shape(config: RunConfig) -> Shape | None:
    """Like `known_shape`, but take a model of ``transformers`` for a Llama of its sizes, which is enough for estimates."""
    return (
        hf_config.transformers_shape(hf_config.fields_of(config.model))
        if config.model.hf_fields
        else known_shape(config)
    )


def _embeddings(shape: Shape) -> int:
    return shape.vocab_size * shape.dim * (1 if shape.tie_embeddings else 2)


def layer_parameters(shape: Shape, experts: int) -> int:
    attention = 2 * shape.dim * shape.head_dim * (shape.n_heads + shape.n_kv_heads)
    norms = 2 * shape.dim + (2 * shape.head_dim if shape.name == "qwen3" else 0)
    router = shape.dim * shape.experts
    return attention + norms + router + 3 * shape.dim * shape.ffn_dim * (experts or 1)


@lru_cache(maxsize=4)
def tensor_shapes(shape: Shape) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Return the canonical name and the shape of each parameter."""
    dim, ffn, experts = shape.dim, shape.ffn_dim, shape.experts
    layer: dict[str, tuple[int, ...]] = {
        "attention.qkv_linear.wqkv.weight": (shape.head_dim * (shape.n_heads + 2 * shape.n_kv_heads), dim),
        "attention.wo.weight": (dim, shape.head_dim * shape.n_heads),
        "attention_norm.weight": (dim,),
        "ffn_norm.weight": (dim,),
    }
    if shape.name == "qwen3":
        layer |= {f"attention.{name}_norm.weight": (shape.head_dim,) for name in "qk"}
    if experts:
        layer["moe.router.gate.weight"] = (experts, dim)
        sizes = {"w1_EFD": (ffn, dim), "w2_EDF": (dim, ffn), "w3_EFD": (ffn, dim)}
        layer |= {
            f"moe.routed_experts.inner_experts.{name}": (experts, *size) for name, size in sizes.items()
        }
    else:
        sizes = {"w1": (ffn, dim), "w2": (dim, ffn), "w3": (ffn, dim)}
        layer |= {f"feed_forward.{name}.weight": size for name, size in sizes.items()}
    embeddings = ["tok_embeddings.weight"] + ["lm_head.weight"] * (not shape.tie_embeddings)
    return (
        *((name, (shape.vocab_size, dim)) for name in embeddings),
        *((f"layers.{i}.{name}", size) for i in range(shape.n_layers) for name, size in layer.items()),
        ("norm.weight", (dim,)),
    )


def _built(config: RunConfig) -> tuple[int, int]:
    import torch

    from torchtitan_diloco.titan import cpu
    from torchtitan_diloco.titan.generate_catalog import without_hardware
    from torchtitan_diloco.titan.model.spec import run_model
    from torchtitan_diloco.util.versions import TITAN_03

    cpu.install()
    with without_hardware():
        model = run_model(config, converts=False).model
    if TITAN_03:
        with torch.device("meta"):
            parameters, flops = model.get_nparams_and_flops(model.build(), config.training.seq_len)
        return parameters, flops
    from torchtitan_diloco.titan.model.flavors import size_of

    return size_of(model, config.training.seq_len)
