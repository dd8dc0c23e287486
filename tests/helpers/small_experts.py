"""A mixture of experts that is small enough for Muon's bfloat16 products on a CPU."""

from dataclasses import replace
from unittest import mock

from torchtitan.models import qwen3

from tests.helpers.titan_recipes import recipe
from torchtitan_diloco.util.versions import TITAN_03

ATTENTION = {"n_heads": 2, "n_kv_heads": 1, "head_dim": 16, "attn_backend": "flex"}
EXPERTS = {"num_experts": 4, "top_k": 2, "moe_hidden_dim": 16}


def config():
    """Shrink the layers as the flavor builds them, since their sharding depends on the island's parallelism."""
    family = qwen3 if TITAN_03 else qwen3.flavors
    build = family._build_qwen3_moe_layers

    def small(*, rope, **options):
        return build(**options | ATTENTION | EXPERTS | {"n_layers": 1, "rope": replace(rope, dim=16)})

    with mock.patch.object(family, "_build_qwen3_moe_layers", small):
        return recipe("qwen3", "qwen3_moe_debug")
