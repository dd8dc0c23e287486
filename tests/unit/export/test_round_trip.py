"""Tiny models go from transformers through training and back."""

import shutil
from pathlib import Path

import pytest

from tests.helpers import round_trip, tiny
from tests.helpers.evaluated import train
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.errors import UserError

SIZES = {
    "vocab_size": 2048, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 16384, "rms_norm_eps": 1e-2,
    "initializer_range": 0.3,  # large weights make the loss sensitive to the architecture
}  # fmt: skip
SCALED = {"rope_type": "llama3", "rope_theta": 5e5, "factor": 32.0, **hf_config.LLAMA3_ROPE}


def save_model(folder: Path, kind: str, **options: object) -> Path:
    from transformers import AutoConfig, AutoModelForCausalLM

    shutil.copytree(resolve("bundled:bpe2048"), folder)
    AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZES, **options)).save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    "kind, options",
    [
        ("llama", {"tie_word_embeddings": True}),
        ("llama", {"rope_parameters": SCALED}),
        ("qwen3", {"head_dim": 16}),
    ],
)
def test_transformers_computes_our_loss_before_and_after_training(
    tmp_path: Path, kind: str, options: dict
) -> None:
    model = save_model(tmp_path / "model", kind, **options)
    file = round_trip.write_config(tmp_path, model, islands=1)
    with tiny.single_rank():
        train(run=str(tmp_path), overrides=[])
    round_trip.check_losses(file, model)
    assert hf_config.model_settings(tmp_path / "exported") == hf_config.model_settings(model)


def test_a_warm_start_refuses_another_architecture_with_equal_tensor_shapes(tmp_path: Path) -> None:
    round_trip.write_config(tmp_path, save_model(tmp_path / "model", "llama"), islands=1)
    other = ["--model.n_heads=8", "--model.n_kv_heads=4", "--model.head_dim=0", "--model.rope_theta=500000"]
    with (
        tiny.single_rank(),
        pytest.raises(UserError, match=r"heads is 4 in the file and 8.*rope_theta is 10000"),
    ):
        train(run=str(tmp_path), overrides=other)


@pytest.mark.parametrize("name, flavor, billions", [("llama3", "8B", 8.03), ("qwen3", "30B-A3B", 30.53)])
def test_transformers_builds_a_flavor_from_its_description(name: str, flavor: str, billions: float) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(**hf_config.describe(flavor_shape(name, flavor)))
    with torch.device("meta"):
        assert round(AutoModelForCausalLM.from_config(config).num_parameters() / 1e9, 2) == billions
