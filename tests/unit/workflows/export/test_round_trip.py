"""Tiny models go from transformers through training and back."""

import json
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file, save_file

from harness.events import events
from tests.helpers import round_trip, tiny
from tests.helpers.held_out_run import train, train_in_float32, validations
from torchtitan_diloco import cli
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


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    "kind, options",
    [
        ("llama", {"tie_word_embeddings": True}),
        ("llama", {"rope_parameters": SCALED, "head_dim": 12}),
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
        pytest.raises(UserError, match=r"heads is 4 in the file and 8.*do not override model.n_heads"),
    ):
        train(run=str(tmp_path), overrides=other)


def add_tensors(model: Path, change) -> None:
    tensors = load_file(model / "model.safetensors")
    save_file(tensors | change(tensors), model / "model.safetensors", metadata={"format": "pt"})


@pytest.mark.ci
def test_an_output_layer_that_the_config_calls_tied_must_equal_the_embedding(tmp_path: Path) -> None:
    model = save_model(tmp_path / "model", "llama", tie_word_embeddings=True)
    round_trip.write_config(tmp_path, model, islands=1)
    add_tensors(model, lambda held: {"lm_head.weight": held["model.embed_tokens.weight"] + 1})
    with tiny.single_rank(), pytest.raises(UserError, match=r"lm_head.weight in .* differs from model.embed"):
        train(run=str(tmp_path), overrides=[])
    add_tensors(model, lambda held: {"lm_head.weight": held["model.embed_tokens.weight"].clone()})
    with tiny.single_rank():
        train(run=str(tmp_path), overrides=["--training.steps=1"])


@pytest.mark.ci
def test_a_tensor_without_a_place_in_the_model_is_refused_unless_it_is_listed(tmp_path: Path) -> None:
    model = save_model(tmp_path / "model", "llama")
    round_trip.write_config(tmp_path, model, islands=1)
    names = [
        f"model.layers.{i}.self_attn.{n}" for i in (0, 1) for n in ("q_proj.bias", "rotary_emb.inv_freq")
    ]
    add_tensors(model, lambda held: {name: held["model.norm.weight"].clone() for name in names})
    message = r"no place for 2 tensor\(s\) in .*: model.layers.\*.self_attn.q_proj.bias\. "
    with tiny.single_rank(), pytest.raises(UserError, match=message):
        train(run=str(tmp_path), overrides=[])
    flags = ["--checkpoint.initial_load_ignore=model.layers.*.self_attn.q_proj.bias", "--model.n_layers=1"]
    with tiny.single_rank():
        train(run=str(tmp_path), overrides=[*flags, "--training.steps=1"])
    (warning,) = events(tmp_path / "run/island-0", "branch")[0]["warnings"]
    assert "only the first 1 of 2 layers" in warning


@pytest.mark.ci
def test_rope_theta_of_loaded_weights_changes_only_if_it_is_set(tmp_path: Path) -> None:
    model = save_model(tmp_path / "model", "llama")
    fields = json.loads((model / "config.json").read_text())
    fields["rope_parameters"]["rope_theta"] = 5e5
    longer = shutil.copytree(model, tmp_path / "longer")
    (longer / "config.json").write_text(json.dumps(fields))
    file = round_trip.write_config(tmp_path, model, islands=1)
    with tiny.single_rank(), pytest.raises(UserError, match=r"on purpose.*model\.rope_theta"):
        train(run=str(tmp_path), overrides=["--model.rope_theta=0"])  # the flavor's
    file.write_text(file.read_text().replace("model = {", "model = {rope_theta = 5e5, "))
    with tiny.single_rank():
        train(run=str(tmp_path), overrides=[])
    round_trip.check_losses(file, longer)


@pytest.mark.slow
@pytest.mark.parametrize("bias", ["true", "false"])
def test_experts_export_exactly_or_are_refused(tmp_path: Path, bias: str, capsys) -> None:
    file = round_trip.write_config(tmp_path, tmp_path, islands=1)
    lines = [line for line in file.read_text().splitlines() if not line.startswith(("model", "checkpoint"))]
    model = f'model = {{name = "qwen3", flavor = "debugmodel_moe", n_layers = 1, expert_bias = {bias}}}'
    file.write_text("\n".join([*lines, model, "checkpoint.enable = true"]))
    with tiny.single_rank():
        train_in_float32(run=str(tmp_path), overrides=[])
    code = cli.dispatch(f"export {tmp_path}/run --config {file} --output {tmp_path}/hf --format hf".split())
    if bias == "true":
        assert code == 2 and "no routing bias" in capsys.readouterr().err and not (tmp_path / "hf").exists()
    else:
        loss = round_trip.transformers_loss(tmp_path / "hf", file)
        assert loss == pytest.approx(validations(tmp_path / "run")[4], abs=1e-5)
    generate = f"generate {tmp_path}/run --prompt And --max-new-tokens 2"
    assert cli.dispatch(generate.split()) == 0 and "warning" not in capsys.readouterr().err
    shutil.rmtree(tmp_path)


@pytest.mark.parametrize("name, flavor, billions", [("llama3", "8B", 8.03), ("qwen3", "30B-A3B", 30.53)])
def test_transformers_builds_a_flavor_from_its_description(name: str, flavor: str, billions: float) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(**hf_config.describe(flavor_shape(name, flavor)))
    with torch.device("meta"):
        assert round(AutoModelForCausalLM.from_config(config).num_parameters() / 1e9, 2) == billions
