"""List the tensors that the initial weights of a Llama or Qwen3 must hold, without building the model."""

import re

from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.titan.checkpoint.initial_tensors import EMBEDDING, Shapes
from torchtitan_diloco.titan.checkpoint.tied_weights import HEAD
from torchtitan_diloco.workflows.plan.model_size import tensor_shapes

_HF_NAMES = {
    "tok_embeddings": "model.embed_tokens",
    "norm": "model.norm",
    "lm_head": "lm_head",
    "attention.qkv_linear.wq": "self_attn.q_proj",
    "attention.qkv_linear.wk": "self_attn.k_proj",
    "attention.qkv_linear.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "attention.q_norm": "self_attn.q_norm",
    "attention.k_norm": "self_attn.k_norm",
    "attention_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w2": "mlp.down_proj",
    "feed_forward.w3": "mlp.up_proj",
    "moe.router.gate": "mlp.gate",
    "moe.routed_experts.inner_experts.w1_EFD": "mlp.experts.{}.gate_proj",
    "moe.routed_experts.inner_experts.w2_EDF": "mlp.experts.{}.down_proj",
    "moe.routed_experts.inner_experts.w3_EFD": "mlp.experts.{}.up_proj",
}
"""The names that TorchTitan's adapters give, which take seconds to import."""
_LAYER = re.compile(r"^layers\.\d+\.")


def titan_tensors(shape: Shape) -> Shapes:
    """Return the shapes of the parameters in the state dict of TorchTitan 0.3."""
    tensors: dict[str, tuple[int, ...]] = {}
    heads = {"wq": shape.n_heads, "wk": shape.n_kv_heads, "wv": shape.n_kv_heads}
    for name, size in tensor_shapes(shape):
        if ".wqkv." in name:
            tensors |= {
                name.replace("wqkv", part): (n * shape.head_dim, shape.dim) for part, n in heads.items()
            }
        else:
            tensors[name] = size
    return tensors | {HEAD: tensors[EMBEDDING]}


def hf_tensors(shape: Shape) -> Shapes:
    """Return the shapes of the parameters as transformers saves them."""
    tensors: dict[str, tuple[int, ...]] = {}
    for name, size in titan_tensors(shape).items():
        layer = _LAYER.match(name)
        prefix = f"model.{layer[0]}" if layer else ""
        module = _HF_NAMES[_LAYER.sub("", name).removesuffix(".weight")]
        if "{}" in module:
            tensors |= {
                f"{prefix}{module.format(expert)}.weight": size[1:] for expert in range(shape.experts)
            }
        elif not (name == HEAD and shape.tie_embeddings):
            tensors[f"{prefix}{module}.weight"] = size
    return tensors
