"""Convert between a `Shape` and TorchTitan's model config."""

from dataclasses import replace
from typing import Any

from torchtitan.models import llama3, qwen3
from torchtitan.models.common import RMSNorm
from torchtitan.models.common.config_utils import make_gqa_config

from torchtitan_diloco.config.hf_config import LLAMA3_ROPE
from torchtitan_diloco.config.schema.shape import Shape

_FAMILIES = {llama3.Llama3Model.Config: "llama3", qwen3.Qwen3Model.Config: "qwen3"}


def shape_of(model: Any) -> Shape:
    """Return the shape of a ``Decoder.Config``."""
    attention, last = model.first_attention, model.layers[-1]
    rope: Any = getattr(attention, "rope", None)
    moe = getattr(last, "moe", None)
    shape = Shape(
        dim=model.dim,
        n_layers=len(model.layers),
        vocab_size=model.vocab_size,
        tie_embeddings=model.enable_weight_tying,
        n_heads=getattr(attention, "n_heads", 0),
        rope_theta=float(rope.theta) if rope else 0.0,
        max_seq_len=rope.max_seq_len if rope else 0,
        experts=moe.num_experts if moe else 0,
    )
    if type(model) not in _FAMILIES or not _is_standard(rope):
        return shape
    return replace(
        shape,
        name=_FAMILIES[type(model)],
        n_kv_heads=attention.n_kv_heads or attention.n_heads,
        head_dim=rope.dim,
        ffn_dim=moe.routed_experts.inner_experts.hidden_dim if moe else last.feed_forward.w1.out_features,
        rope_scaling=rope.scaling_factor if rope.scaling == "llama" else 1.0,
        norm_eps=model.norm.eps,
        top_k=moe.router.top_k if moe else 0,
    )


def _is_standard(rope: Any) -> bool:
    return rope.scaling != "yarn" and all(getattr(rope, key) == value for key, value in LLAMA3_ROPE.items())


def reshape(model: Any, shape: Shape, attn_backend: str) -> None:
    """Give a dense Llama or Qwen config another shape, with its family's layer builder and initialization."""
    attention = model.first_attention
    rope = replace(
        attention.rope,
        dim=shape.head_dim,
        theta=shape.rope_theta,
        max_seq_len=shape.max_seq_len,
        scaling="none" if shape.rope_scaling == 1 else "llama",
        scaling_factor=shape.rope_scaling,
    )
    layers = {
        "n_layers": shape.n_layers,
        "dim": shape.dim,
        "n_heads": shape.n_heads,
        "n_kv_heads": shape.n_kv_heads,
        "hidden_dim": shape.ffn_dim,
        "rope": rope,
        "fuse_qkv": hasattr(attention.qkv_linear, "wqkv"),
        "attn_backend": attn_backend,
    }
    if shape.name == "llama3":
        family, model.layers = llama3, llama3._build_llama3_layers(**layers)
        model.lm_head.param_init = llama3._output_linear_init(shape.dim)
        if shape.head_dim * shape.n_heads != shape.dim:  # Llama's layer builder takes no head size
            for layer in model.layers:
                layer.attention = make_gqa_config(
                    **{key: layers[key] for key in ("dim", "n_heads", "n_kv_heads", "rope", "fuse_qkv")},
                    head_dim=shape.head_dim,
                    wqkv_param_init=llama3._LINEAR_INIT,
                    wo_param_init=layer.attention.wo.param_init,
                    inner_attention=layer.attention.inner_attention,
                )
    else:
        family, model.layers = qwen3, qwen3._build_qwen3_layers(head_dim=shape.head_dim, **layers)
    embeddings = model.tok_embeddings
    model.dim = model.norm.normalized_shape = model.lm_head.in_features = embeddings.embedding_dim = shape.dim
    model.enable_weight_tying = shape.tie_embeddings
    embeddings.param_init = family._EMBEDDING_SKIP_INIT if shape.tie_embeddings else family._EMBEDDING_INIT
    for _, norm, *_ in model.traverse(RMSNorm.Config):
        norm.eps = shape.norm_eps
