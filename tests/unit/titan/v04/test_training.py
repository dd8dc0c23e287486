"""What only TorchTitan 0.4 has: its own checkpoints, fused tensors, flat batches and new models."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.models.gpt_oss.moe import GptOssGroupedLinear

from tests.helpers import checkpointed_island, held_out_run, islands, tiny
from torchtitan_diloco.checkpoint.dcp_metadata import has_stacked_projections
from torchtitan_diloco.island import muon
from torchtitan_diloco.titan.tensors import canonical_layout
from torchtitan_diloco.titan.v04.cpu import DocSDPA
from torchtitan_diloco.titan.v04.optim import Muon

UNSUPPORTED = pytest.mark.xfail(reason="see the limits in docs/versions.md")


def test_a_plain_04_checkpoint_continues_with_its_optimizer(tmp_path: Path) -> None:
    config = checkpointed_island.config_of(tmp_path / "plain", 7, None)
    config.checkpointer = CheckpointManager.Config(interval=4, keep_latest_k=0)
    with tiny.single_rank():
        plain = islands.run_to_the_end(config)
    start = str(tmp_path / "plain/checkpoint/step-4")
    ours = checkpointed_island.train(
        tmp_path / "ours", 7, "none", initial_load_path=start, initial_load_model_only=False
    )
    assert ours["logged"] == plain["logged"][4:]
    assert has_stacked_projections(start) and not has_stacked_projections(
        str(tmp_path / "ours/checkpoint/step-7")
    )


@pytest.mark.parametrize("window", [0, 3])
def test_attention_stays_within_documents_and_windows(window: int) -> None:
    positions = torch.cat([torch.arange(length) for length in (3, 5, 8, 1, 10, 2)])
    q, k, v = torch.randn(3, len(positions), 2, 4)
    config = DocSDPA.Config(window=window)
    out = config.build()(
        q, k, v, attention_metadata=config.build_attention_metadata(positions, max_context_length=8)
    )
    for token, position in enumerate(positions.tolist()):
        seen = slice(token - (min(position, window - 1) if window else position), token + 1)
        weights = ((q[token] * k[seen]).sum(-1, keepdim=True) / 2).softmax(0)
        torch.testing.assert_close(out[token], (weights * v[seen]).sum(0))


@pytest.mark.parametrize("interleaved", [False, True])
def test_muon_updates_fused_experts_as_their_canonical_matrices(interleaved: bool) -> None:
    linear = GptOssGroupedLinear.Config(group_size=3, in_features=8, out_features=6, num_linears=2).build()
    if not interleaved:
        linear.bias = None
    weight = nn.init.normal_(linear.weight)
    weight.grad = torch.randn_like(weight)
    model = nn.ModuleDict({"routed_experts": nn.ModuleDict({"w13": linear})})
    layout = [part for part in canonical_layout([model]) if part.source is weight]
    expected = [part.of(weight).clone() for part in layout]
    for matrix, part in zip(expected, layout, strict=True):
        matrix.grad = part.of(weight.grad).clone()
    muon.Muon(expected, lr=1.0).step()
    Muon({"params": [weight], "lr": 1.0}, layout).step()
    assert len(layout) == (1 if interleaved else 2)
    torch.testing.assert_close([part.of(weight) for part in layout], expected, atol=0.02, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model, base",
    [
        pytest.param("deepseek_v4", "", marks=UNSUPPORTED),
        pytest.param("muse_spark", "", marks=UNSUPPORTED),
        pytest.param("deepseek_v3", "deepseek_v3.deepseek_v3_debugmodel_mtp", marks=UNSUPPORTED),
        ("llama3", "torchtitan_recipes.tests.models.llama3:llama3_debugmodel_lora"),
    ],
)
def test_other_models_learn_resume_and_evaluate(model: str, base: str, tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run", model=model, layers=3)
    file = run / "config.toml"
    file.write_text(
        file.read_text().replace("job = {", f'job = {{base = "{base}", ').replace("loss.z_loss = 0.01", "")
    )

    def train(*overrides: str) -> Any:
        with tiny.single_rank():
            return held_out_run.train(run=str(run), overrides=list(overrides))["logged"]

    assert train()[4] == train("--checkpoint.load_step=4")[0]
    losses = held_out_run.validations(run)
    assert losses[7] < losses[1]
    assert held_out_run.evaluate(run)["loss"] == pytest.approx(losses[7], abs=1e-2)
