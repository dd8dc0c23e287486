"""`job.base` starts from TorchTitan's own config functions, and gives their configuration where nothing is overridden."""

import dataclasses
import json
import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.helpers.light_cli import validate
from tests.helpers.titan_recipes import model_of, recipe_module
from torchtitan_diloco.titan import cpu

cpu.install()

from torchtitan_diloco.config import defaults  # noqa: E402
from torchtitan_diloco.config.load import ConfigError, load_config, to_toml  # noqa: E402
from torchtitan_diloco.config.schema import catalog, titan_names  # noqa: E402
from torchtitan_diloco.config.schema.catalog import bases  # noqa: E402
from torchtitan_diloco.config.schema.fields import get, put  # noqa: E402
from torchtitan_diloco.config.schema.run import RunConfig  # noqa: E402
from torchtitan_diloco.config.schema.titan_names import TEXT_MODELS  # noqa: E402
from torchtitan_diloco.errors import UserError  # noqa: E402
from torchtitan_diloco.titan.api import Trainer  # noqa: E402
from torchtitan_diloco.titan.generate_catalog import base_config, make_table, without_hardware  # noqa: E402
from torchtitan_diloco.titan.translate import trainer_config  # noqa: E402
from torchtitan_diloco.util.versions import SERIES, TITAN_03  # noqa: E402

REPLACED = {"dataloader", "checkpoint", "metrics", "dump_folder"}
"""What a run of ours has of its own: loader, checkpointer, metrics, and the island's folder."""


def test_the_table_matches_the_installed_torchtitan() -> None:
    """If this fails: python -m torchtitan_diloco.titan.generate_catalog"""
    file = catalog.CATALOG_FILE if TITAN_03 else catalog.CATALOG_ADDITIONS
    assert json.loads(file.read_text()) == json.loads(json.dumps(make_table()))


def test_the_names_that_validate_knows_are_those_that_torchtitan_and_torch_take() -> None:
    from torch.distributed.pipelining.schedules import get_schedule_class

    if TITAN_03:
        from torchtitan.hf_datasets.text_datasets import DATASETS

        assert DATASETS["c4_test"].path == titan_names.TEST_SET
    else:
        from torchtitan.components.data.text_datasets import DATASETS

    assert set(titan_names.DATASETS) == set(DATASETS) - {"sums"}  # which the example project registers
    with pytest.raises(ValueError, match=re.escape(str(list(titan_names.PIPELINE_SCHEDULES)))):
        get_schedule_class("none of them")


def described(value: Any) -> str:
    """A configuration as text, classes included, without addresses of functions and objects."""
    if dataclasses.is_dataclass(value):
        inner = ", ".join(
            f"{f.name}={described(getattr(value, f.name, None))}" for f in dataclasses.fields(value)
        )
        return f"{type(value).__qualname__}({inner})"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{k!r}: {described(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(described, value))}]"
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def loaded(tmp_path: Path, base: str, rest: str = "", *overrides: str) -> Any:
    file = tmp_path / "run.toml"
    file.write_text(f'[job]\nbase = "{base}"\n{rest}')
    return load_config(file, overrides)


@pytest.fixture
def assets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every tokenizer that the functions name, since a start refuses one that is not there."""
    monkeypatch.chdir(tmp_path)
    table = json.loads(catalog.CATALOG_FILE.read_text())["bases"]
    for folder in {values["model.hf_assets_path"] for values in table.values()}:
        Path(folder).mkdir(parents=True)
        (Path(folder) / "tokenizer.json").write_text("{}")


@pytest.mark.titan03  # a base keeps these values on later versions; see test_bases.py and test_shipped_functions.py
@pytest.mark.usefixtures("assets")
@pytest.mark.parametrize("base", bases())
def test_the_configuration_of_a_base_is_torchtitans_own(base: str, tmp_path: Path) -> None:
    """For every text function. Where torchao or the accelerator is missing, both sides go without the conversion."""
    resolved = loaded(tmp_path, base)
    # Our defaults replace those of TorchTitan that the function has left as they are.
    of_base = catalog.base_values(resolved.config)
    for key in defaults.KEYS & of_base.keys():
        if resolved.origins[key] == "default":
            assert of_base[key] == get(RunConfig(), key)
            put(resolved.config, key, get(RunConfig(), key))
    assert not resolved.config.checkpoint.last_save_model_only
    resolved.config.checkpoint.last_save_model_only = of_base["checkpoint.last_save_model_only"]
    with without_hardware():
        theirs = base_config(base)
        ours = trainer_config(Trainer.Config, resolved.config)
    for f in dataclasses.fields(Trainer.Config):
        a, b = getattr(ours, f.name), getattr(theirs, f.name)
        if f.name == "hf_assets_path":
            a, b = Path(a), Path(b)
        if f.name == "tokenizer":  # our subclass has no fields of its own
            assert isinstance(a, type(b)) and dataclasses.asdict(a) == dataclasses.asdict(b)
        elif f.name not in REPLACED:
            assert described(a) == described(b), f.name
    kept = {"initial_load_model_only"}  # TorchTitan warns of its default where nothing is loaded
    for name in ("checkpoint", "metrics"):
        a, b = getattr(ours, name), getattr(theirs, name)
        for f in dataclasses.fields(type(b)):
            assert f.name in kept or getattr(a, f.name) == getattr(b, f.name), f"{name}.{f.name}"


def test_every_text_model_has_bases() -> None:
    assert {name.partition(".")[0] for name in bases()} == set(TEXT_MODELS)
    assert len(bases()) > 40
    with without_hardware():
        assert described(base_config("llama3.llama3_8b")) != described(base_config("llama3.llama3_8b_mxfp8"))


def test_the_file_and_the_command_line_win_over_the_base_and_origins_show_it(tmp_path: Path) -> None:
    resolved = loaded(
        tmp_path, "llama3.llama3_8b", "[training]\nsteps = 7\n", "--training.local_batch_size", "3"
    )
    c, origins = resolved.config, resolved.origins
    assert (c.training.steps, c.training.local_batch_size, c.training.seq_len) == (7, 3, 8192)
    assert (c.model.flavor, c.optimizer.lr, c.profiling.profile_freq) == ("8B", 3e-4, 100)
    assert origins["training.steps"].endswith(":4") and origins["training.local_batch_size"] == "command line"
    assert origins["training.seq_len"] == origins["training.gc_freq"] == "base llama3.llama3_8b"
    assert origins["semi_sync.sync_every"] == "default"


@pytest.mark.parametrize(
    "base", ["llama3.llama3_405b", "deepseek_v3.deepseek_v3_16b", "gpt_oss.gpt_oss_debugmodel"]
)
def test_a_resolved_file_with_a_base_resolves_to_itself(base: str, tmp_path: Path) -> None:
    first = loaded(tmp_path, base, "", "--lr_scheduler.decay_ratio", "none")
    assert first.config.lr_scheduler.decay_ratio is None
    again = tmp_path / "again" / "run.toml"
    again.parent.mkdir()
    again.write_text(to_toml(first.config))
    assert load_config(again).config == first.config


def test_an_unknown_base_lists_what_exists(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, "llama3.llama3_8", "[training]\nstep = 1\n")
    base, step = caught.value.problems
    assert base.startswith(f"{tmp_path}/run.toml:2: job.base: TorchTitan has no config function")
    assert "did you mean llama3.llama3_8b?" in base and "gpt_oss.gpt_oss_120b" in base
    assert "training.step" in step


@pytest.mark.usefixtures("assets")
def test_another_flavor_takes_the_rest_of_the_base_and_reports_it(tmp_path: Path) -> None:
    resolved = loaded(tmp_path, "llama3.llama3_8b", '[model]\nflavor = "1B"\n')
    assert [n for n in resolved.notes if "is of another model (see model.flavor)" in n]
    c = trainer_config(Trainer.Config, resolved.config)
    assert (c.model_spec.flavor, c.training.seq_len) == ("1B", 8192)


@pytest.mark.usefixtures("assets")
def test_the_size_reaches_model_and_loss_of_a_base(tmp_path: Path) -> None:
    sizes = "[model]\nvocab_size = 99\nn_layers = 1\n"
    resolved = loaded(tmp_path, "llama3.llama3_debugmodel_varlen_attn", sizes)
    c = trainer_config(Trainer.Config, resolved.config)
    assert len(model_of(c).layers) == 1
    assert model_of(c).vocab_size == c.loss.loss_fn.global_vocab_size == 99
    assert type(model_of(c).layers[0].attention.inner_attention).__qualname__.startswith("Varlen")


@pytest.mark.usefixtures("assets")
@pytest.mark.parametrize("base", ["llama3.llama3_debugmodel", f"{recipe_module('llama3')}:llama3_debugmodel"])
def test_a_base_trains_on_sequences_that_its_loss_chunks_do_not_divide(base: str, tmp_path: Path) -> None:
    resolved = loaded(tmp_path, base, "[training]\nseq_len = 100\n")
    assert trainer_config(Trainer.Config, resolved.config).loss.num_chunks == 4


@pytest.mark.usefixtures("assets")
def test_several_parameter_groups_stay_or_are_refused_but_are_never_flattened(tmp_path: Path) -> None:
    base = "qwen3.qwen3_debugmodel_moe_param_groups"
    c = trainer_config(Trainer.Config, loaded(tmp_path, base).config)
    assert len(c.optimizer.param_groups if TITAN_03 else c.optimizer.optimizers) == 3
    with pytest.raises(UserError, match="3 parameter groups"):
        trainer_config(Trainer.Config, loaded(tmp_path, base, "[optimizer]\nlr = 0.1\n").config)
    table = '[[optimizer.param_groups]]\npattern = "norm"\n'
    with pytest.raises(UserError, match="3 parameter groups of its own"):
        trainer_config(Trainer.Config, loaded(tmp_path, base, table).config)
    c = trainer_config(Trainer.Config, loaded(tmp_path, "llama3.llama3_debugmodel", table).config)
    assert [group.pattern for group in c.optimizer.settings.param_groups] == ["norm"]


def test_another_torchtitan_is_asked_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda _: f"{SERIES}.7")
    asked = Mock(wraps=make_table)
    monkeypatch.setattr("torchtitan_diloco.titan.generate_catalog.make_table", asked)
    catalog._table.cache_clear()
    try:
        assert loaded(tmp_path, "qwen3.qwen3_14b").config.training.steps == 3000
        assert asked.call_count == 1
    finally:
        catalog._table.cache_clear()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('name = "llama4"', 'model.name: TorchTitan has no model "llama4"; did you mean llama3?'),
        ('flavor = "9B"', 'model.flavor: model "llama3" has no flavor "9B"; there are debugmodel, 1B, 3B'),
        ('flavor = "9B_flex"', 'model.flavor: model "llama3" has no flavor "9B_flex"'),
    ],
)
def test_models_that_do_not_exist_are_known_without_torchtitan(
    text: str, expected: str, tmp_path: Path
) -> None:
    file = tmp_path / "m.toml"
    file.write_text(f"[model]\n{text}\n")
    with pytest.raises(ConfigError) as caught:
        load_config(file)
    (problem,) = caught.value.problems
    assert problem.startswith(f"{file}:2: {expected}")


def test_a_mistake_beside_a_base_is_answered_within_two_seconds_without_torch(tmp_path: Path) -> None:
    file = tmp_path / "x.toml"
    file.write_text('[job]\nbase = "llama3.llama3_70b"\n[training]\nseq_len = 8191\n')
    done = validate(file)
    assert done.returncode == 2, done.stderr
    assert "training.seq_len: (8191) must be a multiple of" in done.stderr


def test_a_file_whose_name_reads_like_a_base_keeps_its_written_keys(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("base run.toml").write_text('job.name = "run"\ntraining.steps = 7')
    assert load_config("base run.toml").written == {"job.name", "training.steps"}
