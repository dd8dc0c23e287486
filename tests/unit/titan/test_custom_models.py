"""Custom shapes, config.json files, the user's config function, and what ``validate`` says about them."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.helpers import held_out_run, tiny
from torchtitan_diloco import cli
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.load import ConfigError, agreement, load_config, to_toml
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.titan.model.spec import model_spec
from torchtitan_diloco.util.versions import TITAN_03

SHAPE = {
    "dim": 48,
    "n_heads": 6,
    "n_kv_heads": 2,
    "head_dim": 8,
    "ffn_dim": 80,
    "rope_theta": 1e3,
    "tie_embeddings": False,
}
DESCRIBED = hf_config.describe(flavor_shape("llama3", "1B"))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "run.toml").write_text('model.name = "llama3"\nsemi_sync.method = "diloco"\n')
    return tmp_path / "run.toml"


@pytest.mark.parametrize("name", ["llama3", "qwen3"])
def test_a_custom_shape_can_be_deeper_than_its_flavor(name: str) -> None:
    model = model_spec(ModelConfig(name=name, n_layers=11, **SHAPE)).model
    assert shape_of(model) == replace(flavor_shape(name, "debugmodel"), n_layers=11, **SHAPE)


def test_islands_compare_the_shape_keys() -> None:
    plain, custom = agreement(RunConfig()), agreement(RunConfig(model=ModelConfig(**SHAPE)))
    assert {key for key in custom if custom[key] != plain[key]} == {f"model.{key}" for key in SHAPE}


def test_a_saved_configuration_does_not_need_its_config_json(file: Path) -> None:
    source = file.with_name("config.json")
    source.write_text(json.dumps(DESCRIBED))
    config = load_config(file, [f"--model.hf_config={source}", "--model.n_layers=3"]).config
    assert (config.model.dim, config.model.n_layers) == (2048, 3)
    source.unlink()
    file.write_text(to_toml(config))
    assert load_config(file).config == config


@pytest.mark.parametrize(
    "content, message",
    [
        ("{\n,", "line 2"),
        ("[]", "not a JSON object"),
        ({"model_type": "qwen3_moe"}, 'set model.name = "qwen3"'),
        ({"hidden_size": None}, "hidden_size is missing"),
        ({"num_hidden_layers": -1}, "must be a positive int"),
    ],
)
def test_an_unusable_config_json_is_refused(file: Path, content: str | dict, message: str) -> None:
    file.with_name("config.json").write_text(
        content if isinstance(content, str) else json.dumps(DESCRIBED | content)
    )
    with pytest.raises(ConfigError, match=f"model.hf_config.*{message}"):
        load_config(file, [f"--model.hf_config={file.parent}"])


@pytest.mark.parametrize(
    "options, message",
    [
        ("model.vocab_size=100", "has 2048"),
        ("model.n_layers=7", "has 6 layers"),
        ("model.n_heads=7", "must divide model.dim"),
        ("model.n_kv_heads=3", "must divide model.n_heads"),
        ("model.dim=48", "must be even"),
        ("model.max_seq_len=8", "context length"),
        ("model.name=gpt_oss model.dim=64", "only dense flavors"),
        ("model.tie_embeddings=true parallelism.pipeline_parallel_degree=2", "tied embeddings"),
        ("semi_sync.fragments=10 semi_sync.fragment_by=layer", "6 layers for 10 fragments"),
        ("optimizer.name=Muon semi_sync.merge.method=fisher", "no Adam moments"),
        ('optimizer.name=Muon semi_sync.merge.rules=[{"match":"wo","method":"fisher"}]', "no Adam moments"),
        ("optimizer.name=Muon semi_sync.optimizer_state.exp_avg=1", "no Adam moments"),
        ("job.base=absent_module:config", "PYTHONPATH"),
        ("job.base=json:absent", "no attribute 'absent'"),
        ("job.base=builtins:dict", "must return a Trainer.Config"),
    ],
)
def test_validate_refuses(file: Path, options: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.dispatch(["validate", str(file), *(f"--{option}" for option in options.split())]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("head_dim, nodes, is_warned", [(8, 1, True), (16, 1, False), (8, 0, False)])
def test_validate_warns_of_a_head_too_small_for_gpus(
    file: Path, head_dim: int, nodes: int, is_warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    slurm = ["--slurm.nodes=1"] * nodes
    assert cli.dispatch(["validate", str(file), f"--model.head_dim={head_dim}", *slurm]) == 0
    assert ("FlexAttention on GPUs needs at least 16" in "".join(capsys.readouterr())) == is_warned


@pytest.mark.ci
def test_a_model_from_the_users_module_validates_trains_and_evaluates(tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run")
    file = run / "config.toml"
    file.write_text(
        file.read_text().replace(
            "job = {", 'job = {base = "tests.unit.titan.test_custom_models:own_config", '
        )
    )
    assert load_config(file).config.model.flavor == ("tiny" if TITAN_03 else "debugmodel")
    assert cli.dispatch(["validate", str(file)]) == 0
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=[])
    assert held_out_run.evaluate(run)["loss"] < held_out_run.validations(run)[1]


def own_config() -> object:
    if TITAN_03:
        from torchtitan.models.llama3.config_registry import llama3_debugmodel

        return replace(llama3_debugmodel(), model_spec=tiny.tiny_model_spec())
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    return replace(llama3_debugmodel(seq_len=4096), model=tiny.tiny_model_spec().model)
