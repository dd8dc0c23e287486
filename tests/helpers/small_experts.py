"""A mixture of experts that is small enough for Muon's bfloat16 products on a CPU."""

from dataclasses import replace

from torchtitan.models import qwen3
from torchtitan.models.qwen3.config_registry import qwen3_moe_debug


def config():
    base = qwen3_moe_debug()
    model = base.model_spec.model
    attention = {
        "n_heads": 2,
        "n_kv_heads": 1,
        "head_dim": 16,
        "rope": replace(model.first_attention.rope, dim=16),
    }
    experts = {"num_experts": 4, "top_k": 2, "moe_hidden_dim": 16, "moe_comm_backend": "standard"}
    model.layers = qwen3._build_qwen3_moe_layers(
        n_layers=1, dim=model.dim, attn_backend="flex", **attention, **experts
    )
    return base
