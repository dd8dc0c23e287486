"""Convert between a `Shape` and TorchTitan's model config."""

from dataclasses import fields, replace
from typing import Any

from torchtitan.models import llama3, qwen3
from torchtitan.models.common import RMSNorm
from torchtitan.models.common.config_utils import make_gqa_config
from torchtitan.models.common.moe import MoE

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.hf_config import LLAMA3_ROPE
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.util.versions import TITAN_03

if not TITAN_03:
    from torchtitan_diloco.titan.installed import internals
    from torchtitan_diloco.titan.model.flavors import scale_up_projections

_LENGTH = "max_seq_len" if TITAN_03 else "max_context_length"
_FAMILIES = {llama3.Llama3Model.Config: "llama3", qwen3.Qwen3Model.Config: "qwen3"}


def shape_of(model: Any) -> Shape:
    """Return the shape of a ``Decoder.Config``, or of a model of ``transformers``."""
    if hasattr(model, "hf_fields"):
        return hf_config.transformers_shape(model.hf_fields)
    attention, last = _first_attention(model), model.layers[-1]
    rope: Any = getattr(attention, "rope", None)
    moe = next((found for _, found, *_ in last.traverse(MoE.Config)), None)
    shape = Shape(
        dim=model.dim,
        n_layers=len(model.layers),
        vocab_size=model.vocab_size,
        tie_embeddings=model.enable_weight_tying,
        n_heads=getattr(attention, "n_heads", 0),
        rope_theta=float(rope.theta) if rope else 0.0,
        max_seq_len=getattr(rope, _LENGTH) if rope else 0,
        experts=moe.num_experts if moe else 0,
    )
    if type(model) not in _FAMILIES or not _is_standard(scaling := fields_of(rope)):
        return shape
    return replace(
        shape,
        name=_FAMILIES[type(model)],
        n_kv_heads=attention.n_kv_heads or attention.n_heads,
        head_dim=rope.dim,
        ffn_dim=_expert_dim(moe.routed_experts) if moe else last.feed_forward.w2.in_features,
        rope_scaling=scaling["scaling_factor"] if scaling["scaling"] == "llama" else 1.0,
        norm_eps=model.norm.eps,
        top_k=moe.router.top_k if moe else 0,
    )


def fields_of(config: Any) -> dict[str, Any]:
    """Return the fields of one part of a model's config, under names that do not depend on TorchTitan's version."""
    values = {field.name: getattr(config, field.name, None) for field in fields(config)}
    return values if TITAN_03 else values | internals.details(config)


def _first_attention(model: Any) -> Any:
    return model.first_attention if TITAN_03 else model.layers[0].attention


def _expert_dim(experts: Any) -> int:
    return experts.inner_experts.hidden_dim if TITAN_03 else experts.w2.in_features


def _is_standard(rope: dict[str, Any]) -> bool:
    return rope["scaling"] != "yarn" and all(rope[key] == value for key, value in LLAMA3_ROPE.items())


def reshape(model: Any, shape: Shape, attn_backend: str, sequence_parallel: bool = True) -> None:
    """Give a dense Llama or Qwen config another shape, with its family's layer builder and initialization."""
    attention = _first_attention(model)
    scaling: dict[str, Any] = {
        "scaling": "none" if shape.rope_scaling == 1 else "llama",
        "scaling_factor": shape.rope_scaling,
    }
    rope = replace(
        attention.rope,
        dim=shape.head_dim,
        theta=shape.rope_theta,
        **(scaling if TITAN_03 else internals.rope_fields(**scaling)),
        **{_LENGTH: shape.max_seq_len},
    )
    package = llama3 if shape.name == "llama3" else qwen3
    family = package if TITAN_03 else package.flavors
    options = (
        {"fuse_qkv": hasattr(attention.qkv_linear, "wqkv")} if TITAN_03 else {"enable_sp": sequence_parallel}
    )
    layers = {
        "n_layers": shape.n_layers,
        "dim": shape.dim,
        "n_heads": shape.n_heads,
        "n_kv_heads": shape.n_kv_heads,
        "hidden_dim": shape.ffn_dim,
        "rope": rope,
        **options,
        "attn_backend": attn_backend,
    }
    if shape.name == "llama3":
        model.layers = family._build_llama3_layers(**layers)
        model.lm_head.param_init = family._output_linear_init(shape.dim)
        if shape.head_dim * shape.n_heads != shape.dim:  # Llama's layer builder takes no head size
            for layer in model.layers:
                layer.attention = make_gqa_config(
                    **{key: layers[key] for key in ("dim", "n_heads", "n_kv_heads", "rope", *options)},
                    head_dim=shape.head_dim,
                    wqkv_param_init=family._LINEAR_INIT,
                    wo_param_init=layer.attention.wo.param_init,
                    inner_attention=layer.attention.inner_attention,
                )
    else:
        model.layers = family._build_qwen3_layers(head_dim=shape.head_dim, **layers)
    if not TITAN_03:
        model.max_context_length = shape.max_seq_len
        if package is llama3:
            scale_up_projections(model)
    embeddings = model.tok_embeddings
    model.dim = model.norm.normalized_shape = model.lm_head.in_features = embeddings.embedding_dim = shape.dim
    model.enable_weight_tying = shape.tie_embeddings
    embeddings.param_init = family._EMBEDDING_SKIP_INIT if shape.tie_embeddings else family._EMBEDDING_INIT
    for _, norm, *_ in model.traverse(RMSNorm.Config):
        norm.eps = shape.norm_eps
