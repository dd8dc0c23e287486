"""Hugging Face weights train only with a config that computes the same function as their own."""

import json
from pathlib import Path

import pytest

from tests.helpers.hf_models import SIZES, write_run
from tests.helpers.team_project import train_island
from torchtitan_diloco import cli
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.hf.comparison import effective_changes
from torchtitan_diloco.util.versions import TITAN_04

pytestmark = [pytest.mark.ci, pytest.mark.skipif(TITAN_04, reason="TorchTitan 0.4 is refused")]
LLAMA3 = {
    "rope_type": "llama3",
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64}
LONGER = {"max_position_embeddings": 256, "rope_parameters": YARN | {"rope_theta": 1e4}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sibling(**changes):
    """Write an edited copy of the weights' config.json, and return the flag that selects it."""
    fields = json.loads(Path("model/config.json").read_text())
    Path("sibling.json").write_text(json.dumps(fields | changes))
    return "--model.hf_config=sibling.json"


@pytest.mark.sample(8)
@pytest.mark.parametrize(
    "family, old, new, names",
    [
        ("mistral", {"sliding_window": 4096}, {"sliding_window": 2048}, ["sliding_window"]),
        ("mistral", {"sliding_window": None}, {}, ["sliding_window"]),  # the family's default
        ("mistral", {"rms_norm_eps": 1e-6}, {"rms_norm_eps": 1e-8, "bos_token_id": 7}, ["rms_norm_eps"]),
        ("olmo2", {}, {"hidden_act": "gelu"}, ["hidden_act"]),
        ("olmo2", {"rope_theta": 5e5}, {"rope_theta": 1e6}, ["rope_theta"]),
        ("olmo", {"clip_qkv": 8.0}, {}, ["clip_qkv"]),
        ("granite", {}, {"residual_multiplier": 0.22}, ["residual_multiplier"]),
        ("gemma3_text", {}, {"rope_local_base_freq": 2e4}, ["rope_theta"]),
        ("gemma3_text", {}, {"sliding_window_pattern": 13}, ["layer_types"]),
        ("gemma", {}, {"num_key_value_heads": 8}, ["num_key_value_heads"]),
        (
            "llama",
            {"max_position_embeddings": 131072, "rope_scaling": LLAMA3 | {"factor": 8.0}},
            {"max_position_embeddings": 131072, "rope_scaling": LLAMA3 | {"factor": 32.0}},
            ["rope_scaling"],
        ),
        (
            "mistral",
            {"rope_theta": 1e6},
            {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6}},
            [],
        ),
        ("mistral", {"sliding_window": None}, {"sliding_window": 131072}, []),  # the whole context
        ("qwen2", {"sliding_window": 4096}, {"sliding_window": 1024}, []),  # no layer uses it
        ("olmo2", {}, {"hidden_act": "swish", "attention_dropout": 0.1, "pad_token_id": 9, "note": "x"}, []),
        ("olmo2", {}, {"max_position_embeddings": 65536}, []),
        ("gemma3_text", {}, {"num_hidden_layers": 7}, []),
    ],
)
def test_only_the_fields_that_change_an_output_count(family, old, new, names):
    changes = effective_changes({"model_type": family, **old}, {"model_type": family, **new})
    assert list(changes) == names


def test_another_family_counts_only_if_it_computes_something_else():
    llama = SIZES | {"model_type": "llama", "head_dim": 16, "tie_word_embeddings": True}
    assert not effective_changes(llama, llama | {"model_type": "mistral", "sliding_window": None})
    assert "model_type" in effective_changes(llama, llama | {"model_type": "gemma", "hidden_act": "silu"})


def test_the_job_refuses_a_siblings_window():
    write_run("mistral")
    with pytest.raises(UserError, match="sliding_window is 8 in the file and 16 in the model"):
        train_island(sibling(sliding_window=16))


@pytest.mark.slow
@pytest.mark.parametrize(
    "family, changes, name",
    [
        ("qwen2", LONGER, "rope_scaling"),
        ("llama", LONGER, "rope_scaling"),  # only transformers has YaRN
        ("llama", {"rope_parameters": {"rope_type": "default", "rope_theta": 5e5}}, "rope_theta"),
    ],
)
def test_a_longer_context_needs_the_line_that_the_refusal_gives(family, changes, name):
    write_run(family)
    flags = (sibling(**changes), "--training.steps=1")
    assert cli.dispatch(["validate", "run.toml", *flags]) == 2
    assert cli.dispatch(["validate", "run.toml", *flags, f'--checkpoint.allow_changes=["model.{name}"]']) == 0
    with pytest.raises(UserError, match=rf'checkpoint.allow_changes = \["model.{name}"\]'):
        train_island(*flags)
    assert len(train_island(*flags, f'--checkpoint.allow_changes=["model.{name}"]')["logged"]) == 1
    # The run resumes from its own checkpoint, whatever its initial weights declare.
    assert len(train_island(*flags, "--training.steps=2")["logged"]) == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("family", ["mistral", "llama"])
def test_an_island_without_a_checkpoint_can_join_a_run_of_0_9(family):
    write_run(family)
    flag = sibling(rope_parameters={"rope_type": "default", "rope_theta": 5e5})
    assert train_island(flag, "--model.hf_behavior=0.9", "--training.steps=1")["logged"]


def test_a_damaged_config_of_the_weights_is_refused():
    write_run("mistral")
    flag = sibling()
    Path("model/config.json").write_text("[]")
    with pytest.raises(UserError, match="not a JSON object"):
        train_island(flag)
