"""What TorchTitan has since 0.4: its own checkpoints, fused tensors and flat batches."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.models.gpt_oss.moe import GptOssGroupedLinear

from tests.helpers import checkpointed_island, islands, tiny
from torchtitan_diloco.config.schema.run import ModelConfig
from torchtitan_diloco.config.schema.titan_names import NEW_TEXT_MODELS, TEXT_MODELS
from torchtitan_diloco.island import muon
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.store.dcp_metadata import has_stacked_projections, is_stacked
from torchtitan_diloco.titan.checkpoint.stored_format import StoredFormat
from torchtitan_diloco.titan.cpu.kernels import DocSDPA
from torchtitan_diloco.titan.inner_optim import Muon
from torchtitan_diloco.titan.installed import internals
from torchtitan_diloco.titan.model.flavors import routing_agreement
from torchtitan_diloco.titan.model.loss import next_token_loss
from torchtitan_diloco.titan.model.spec import model_spec


def test_a_plain_checkpoint_continues_with_its_optimizer(tmp_path: Path) -> None:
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


@pytest.mark.parametrize("name", TEXT_MODELS + NEW_TEXT_MODELS)
def test_no_checkpoint_of_an_island_is_taken_for_a_plain_one(name: str) -> None:
    with torch.device("meta"):
        model = model_spec(ModelConfig(name=name)).model.build()
    native = model.state_dict()
    assert is_stacked(native) and not is_stacked(StoredFormat([model]).store(native))


def test_validation_scores_only_the_next_token_of_several() -> None:
    logits, labels = torch.randn(2, 5, 7), torch.randint(7, (2, 5))
    loss, _ = next_token_loss(internals.MTPLoss.Config().build())(tuple(logits), tuple(labels))
    torch.testing.assert_close(loss, nn.functional.cross_entropy(logits[0], labels[0], reduction="sum"))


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


def test_hash_routing_ignores_the_seed_and_islands_compare_loaded_tables() -> None:
    def built(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        spec = model_spec(ModelConfig(name="deepseek_v4", n_layers=1, vocab_size=3000))
        model = spec.model.build()
        model.init_weights(buffer_device=None)
        return model

    first, second = built(1), built(2)
    table = second.layers["0"].feed_forward.router.tid2eid
    assert len(table) == 3000 and table.unique().tolist() == [0, 1, 2, 3]
    assert routing_agreement([first]) == routing_agreement([second])
    table[0, 0] ^= 1
    assert routing_agreement([first]) != routing_agreement([second])
