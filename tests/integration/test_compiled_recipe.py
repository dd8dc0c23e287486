"""The shrunk 14B recipe trains under full-graph compilation with FlexAttention, as it does on a GPU.

Inductor has no backward kernel for FlexAttention on a CPU, so the traced graphs run as they are.
"""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import tomli_w
import torch
from torch._dynamo.backends.debugging import aot_eager
from torch.nn.attention import flex_attention
from torchtitan.models.common import attention

from harness.events import events
from harness.real_run import REPO
from harness.settings import recipe_tables
from tests.helpers import held_out_run
from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.titan import cpu


def write_recipe(run: Path, corpus: Path) -> str:
    recipe = recipe_tables(REPO / "train_configs/14b_decoupled.toml")
    for section in ("islands", "island", "transport", "hub", "milestones", "checkpoint"):
        del recipe[section]
    recipe["job"] = {"dump_folder": str(run.parent), "name": run.name}
    recipe["model"] |= {
        "n_layers": 2, "dim": 32, "n_heads": 2, "n_kv_heads": 1, "head_dim": 16, "ffn_dim": 64, "vocab_size": 2048,
        "hf_assets_path": "bundled:bpe2048",
    }  # fmt: skip
    recipe["data"] = {"held_out": 0.001, "sources": [{"path": str(corpus)}]}
    recipe["training"] |= {
        "seq_len": 64,
        "steps": 12,
        "global_batch_size": 2,
        "mixed_precision_param": "bfloat16",
    }
    del recipe["training"]["tokens"]
    recipe["optimizer"]["lr"] = 0.005  # higher rates amplify the rounding of bfloat16
    recipe["lr_scheduler"]["warmup_steps"] = 2
    recipe["validation"] |= {"freq": 4, "sequences": 4}
    recipe["semi_sync"] = {"sync_every": 4}  # the timing of a hub would make two runs differ
    run.mkdir()
    (run / "config.toml").write_text(tomli_w.dumps(recipe))
    return str(run)


def train_compiled(*, run: str) -> dict[str, Any]:
    """Train without the CPU's substitute for FlexAttention. Return the operators in the graphs, and the graph breaks."""
    operators: Counter[str] = Counter()

    def without_kernels(wrapper: Any, graph: torch.fx.GraphModule, inputs: Any, **_: Any) -> Any:
        operators.update(node.name for module in graph.modules() for node in module.graph.nodes)
        return aot_eager(graph, inputs)

    torch._TorchCompileInductorWrapper.__call__ = without_kernels
    flex_attention._validate_device = lambda *_: None
    attention._compiled_create_block_mask = flex_attention.create_block_mask
    cpu.adapt.kernels.substitute_kernels = lambda config: None
    del cpu.device._UPSTREAM["create_attention_mask"]
    held_out_run.train(run=run, overrides=[])
    return {"operators": operators, "breaks": torch._dynamo.utils.counters["graph_break"]}


@pytest.mark.titan03
@pytest.mark.real_processes  # the fork server imports TorchTitan with compilation disabled
@pytest.mark.timeout(600)
def test_the_compiled_recipe_has_the_losses_of_the_eager_one(tmp_path, corpus):
    cases = {
        "eager": {"call": "tests.helpers.held_out_run:train", "overrides": ["--compile.enable=false"]},
        "compiled": {"call": "tests.integration.test_compiled_recipe:train_compiled"},
    }
    for name, case in cases.items():
        case |= {"size": 1, "run": write_recipe(tmp_path / name, corpus)}
    run_cases(tmp_path, cases)
    (traced,) = facts(tmp_path, "compiled")
    assert traced["breaks"] == {}
    # The layers share one graph for training and one for validation.
    assert traced["operators"]["flex_attention"] == traced["operators"]["silu"] == 2
    for kind in ("inner", "validation"):
        eager, compiled = ([e["loss"] for e in events(tmp_path / name / "island-0", kind)] for name in cases)
        assert compiled == pytest.approx(eager, abs=0.02) and compiled[-1] < compiled[0] - 0.3
