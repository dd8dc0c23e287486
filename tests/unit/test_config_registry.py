"""Registry functions match the shipped TOML files, and derived settings follow later changes."""

import pytest

from torchtitan_diloco import config_registry
from torchtitan_diloco.config.load import load_again, load_config
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.stored_defaults import at_site
from torchtitan_diloco.outer.spec import HELD_OUT_FROM
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.titan.api import config_of_command_line
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.trainer import DiLoCoTrainer
from torchtitan_diloco.util.versions import TITAN_03


@pytest.fixture
def parse(tmp_path, monkeypatch):
    """Load a recipe as TorchTitan's entry point does. Only 0.3 has flags for ``changes``; later, a function makes them."""
    monkeypatch.chdir(tmp_path)

    def parse(recipe, *flags, changes=None):
        changes = changes or {}
        if TITAN_03:
            flags += tuple(f"--{key}={value}" for key, value in changes.items())
        monkeypatch.setattr(
            "sys.argv", ["train", "--module", config_registry.__name__, "--config", recipe, *flags]
        )
        config = config_of_command_line()
        if not TITAN_03:
            for key, value in changes.items():
                assign(config, key, value)
            config.__post_init__()  # as its `build` does
        return config

    return parse


def test_the_registry_holds_every_recipe_without_island_tables():
    recipes = config_registry.CONFIGS.glob("*.toml")
    shipped = {path.stem for path in recipes if not load_config(path).config.islands}
    assert shipped >= {"quickstart", "llama3_8b", "decoupled", "rda_hybrid"}
    assert all(callable(getattr(config_registry, name)) for name in shipped)


@pytest.mark.ci
def test_changes_apply_on_top_of_the_shipped_file_and_what_derives_from_them_follows(parse):
    changes = {"island.id": 2, "semi_sync.num_islands": 3, "semi_sync.sync_every": 7, "training.steps": 9}
    config = parse("quickstart", changes=changes)
    shipped = load_config(config_registry.CONFIGS / "quickstart.toml").config
    assert isinstance(config, DiLoCoTrainer.Config)
    assert config.training.seq_len == shipped.training.seq_len
    assert config.semi_sync.outer == shipped.semi_sync.outer
    assert (config.dataloader.island_id, config.dataloader.num_islands) == (2, 3)
    assert config.dump_folder.endswith("/quickstart/island-2")
    assert config.agreement["semi_sync.sync_every"] == 7
    assert config.agreement["training.steps"] == 9
    assert config.agreement["training.seq_len"] == shipped.training.seq_len
    assert len(config.agreement["model.tokenizer"]) == 64
    assert config.build.__self__._owner is DiLoCoTrainer


def test_missing_input_is_reported_in_one_line(parse, capsys):
    with pytest.raises(SystemExit) as stopped:
        parse("llama3_8b")
    assert stopped.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ") and "assets/hf/Llama-3.1-8B" in line


@pytest.mark.ci
def test_a_change_of_a_compared_key_reaches_the_other_islands(parse):
    key = "semi_sync.merge.ties_density"
    assert parse("quickstart").agreement[key] == 0.1
    assert parse("quickstart", changes={key: 0.5}).agreement[key] == 0.5


@pytest.mark.slow
def test_an_earlier_run_in_a_folder_that_a_flag_names_keeps_its_held_out_samples(parse, tmp_path):
    checkpoint = tmp_path / "checkpoint/step-1"  # from before checkpoints had a model record
    checkpoint.mkdir(parents=True)
    write_marker(checkpoint, CommitMarker(step=1, number=1, files={}, states=()))
    flagged = parse("quickstart", "--dump_folder" if TITAN_03 else "--output-dir", str(tmp_path))
    assert flagged.agreement[HELD_OUT_FROM] == "blocks"
    resolved = load_config(config_registry.CONFIGS / "quickstart.toml")
    stored = RunDefaults(at_site(resolved.config, tmp_path), DefaultsSource.RUN)
    config = flagged._final(load_again(resolved, stored))
    assert config.dataloader.held_out_from.where == config.recorded_settings["data"]["held_out_from"] == "end"
    assert config.agreement[HELD_OUT_FROM] == "end"
