"""A mixture of experts that is small enough for Muon's bfloat16 products on a CPU."""

from dataclasses import replace

from torchtitan.models import qwen3

from tests.helpers.titan_recipes import model_of, recipe
from torchtitan_diloco.util.versions import TITAN_03


def config(expert_parallel=False):
    """Since TorchTitan 0.4, the layers depend on whether the experts are sharded."""
    base = recipe("qwen3", "qwen3_moe_debug")
    model = model_of(base)
    attention = {
        "n_heads": 2,
        "n_kv_heads": 1,
        "head_dim": 16,
        "rope": replace(model.layers[0].attention.rope, dim=16),
    }
    experts = {"num_experts": 4, "top_k": 2, "moe_hidden_dim": 16}
    if TITAN_03:
        family = qwen3
        sharding = {"moe_comm_backend": "standard"}
    else:
        family = qwen3.flavors
        sharding = {"enable_sp": True, "enable_ep": expert_parallel}
    model.layers = family._build_qwen3_moe_layers(
        n_layers=1, dim=model.dim, attn_backend="flex", **attention, **experts, **sharding
    )
    return base


def sharded():
    return config(expert_parallel=True)
