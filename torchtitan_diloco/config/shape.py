"""A model's architecture as plain numbers, and how [model] changes that of a flavor."""

from dataclasses import dataclass, replace

from torchtitan_diloco.config.schema.titan import ModelConfig
from torchtitan_diloco.errors import UserError

FAMILIES = ("llama3", "qwen3")
"""Models that a `Shape` describes completely."""

SHAPE_KEYS = (
    "dim", "n_heads", "n_kv_heads", "head_dim", "ffn_dim", "rope_theta", "rope_scaling", "norm_eps", "max_seq_len",
    "tie_embeddings",
)  # fmt: skip
"""Keys of [model] that define a custom shape. ``n_layers`` and ``vocab_size`` apply to any model."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Shape:
    """A decoder's architecture as plain numbers, named as in [model].

    ``name`` is "" outside `FAMILIES`, where only the first few fields are known.
    """

    name: str = ""
    dim: int
    n_layers: int
    vocab_size: int
    tie_embeddings: bool
    n_heads: int = 0
    rope_theta: float = 0.0
    max_seq_len: int = 0
    n_kv_heads: int = 0
    head_dim: int = 0
    ffn_dim: int = 0
    rope_scaling: float = 0.0
    norm_eps: float = 0.0
    experts: int = 0
    top_k: int = 0


def custom_keys(model: ModelConfig) -> list[str]:
    """Return the `SHAPE_KEYS` that are set."""
    default = ModelConfig()
    return [key for key in SHAPE_KEYS if getattr(model, key) != getattr(default, key)]


def configured_shape(flavor: Shape, model: ModelConfig) -> Shape:
    """Apply [model] to a flavor's shape. Raises UserError if the result cannot be built."""
    if not (model.expert_bias or flavor.experts):
        raise UserError("model.expert_bias: this model has no experts; remove it")
    custom = custom_keys(model)
    shape = replace(
        flavor,
        n_layers=model.n_layers or flavor.n_layers,
        vocab_size=model.vocab_size or flavor.vocab_size,
        **{key: getattr(model, key) for key in custom},
    )
    if not custom:
        if shape.n_layers > flavor.n_layers:
            raise UserError(
                f"model.n_layers: this model has {flavor.n_layers} layers; set it to at most that, or to 0"
            )
        return shape
    if not flavor.name or flavor.experts:
        raise UserError(
            f"model.{custom[0]}: only dense flavors of {' and '.join(FAMILIES)} take a custom shape; remove it, or "
            "define the model in your own config function (job.base)"
        )
    if not model.n_kv_heads and flavor.n_kv_heads == flavor.n_heads:
        shape = replace(shape, n_kv_heads=shape.n_heads)
    if shape.name == "llama3":
        if shape.dim % shape.n_heads:
            raise UserError(f"model.n_heads: ({shape.n_heads}) must divide model.dim ({shape.dim})")
        shape = replace(shape, head_dim=model.head_dim or shape.dim // shape.n_heads)
    elif shape.rope_scaling != 1:
        raise UserError("model.rope_scaling: only llama3 supports it; set it to 0")
    if shape.n_heads % shape.n_kv_heads:
        raise UserError(f"model.n_kv_heads: ({shape.n_kv_heads}) must divide model.n_heads ({shape.n_heads})")
    if shape.head_dim % 2:
        raise UserError(
            f"model.head_dim: ({shape.head_dim}) must be even for RoPE; for llama3 its default is dim / n_heads"
        )
    return shape
