"""What TorchTitan's entry point hands to the trainer. tests/integration/test_torchtitan_entry.py trains with it."""

import importlib
import io
import json
import pickle
import sys
from collections import Counter
from pathlib import Path

import pytest
import torchtitan.train

from tests.helpers.own_config import write_project
from torchtitan_diloco import config_registry, train
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config_registry import with_diloco
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.errors import OtherDefaults, UserError
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.events import INCARNATION
from torchtitan_diloco.store.migrations.settings import edition_1
from torchtitan_diloco.titan.model import outputs
from torchtitan_diloco.trainer import DiLoCoTrainer
from torchtitan_diloco.util.versions import TITAN_03

pytestmark = pytest.mark.ci
TABLES = "[[islands]]\nid = 0\n[[islands]]\nid = 1\nmetrics.log_freq = 9\n"


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("text.txt").write_text("In the beginning was the word.\n\n" * 2000)
    file = write_project(tmp_path, Path("corpus"))
    file.write_text(file.read_text().replace('"corpus"', '"corpus", prepare_from = "text.txt"'))
    yield importlib.import_module("own_configs")
    del sys.modules["own_configs"]


@pytest.fixture
def enter(monkeypatch, capsys):
    """Return a function that runs the entry point, and returns the trainer's configuration or the error message."""
    built = []
    monkeypatch.setattr(train, "build", lambda config: config)
    monkeypatch.setattr(train, "train", built.append)
    monkeypatch.setattr(train, "end", sys.exit)
    # These would change the process of the tests.
    monkeypatch.setattr(train, "die_with_parent", lambda: None)
    monkeypatch.setattr(config_registry, "listen", lambda: None)
    monkeypatch.setattr(torchtitan.train, "init_logger", lambda: None)
    monkeypatch.setattr(torchtitan.train.sl, "init_structured_logger", lambda **_: None)
    monkeypatch.setattr(train, "await_lighthouse", lambda *_: None)
    for name in (*train.TORCHRUN, INCARNATION):
        monkeypatch.setenv(name, "0")

    def enter(function, *flags, settings=()):
        monkeypatch.setenv("SETTINGS", json.dumps(dict(settings)))
        monkeypatch.setattr(sys, "argv", ["train", "--module", "own_configs", "--config", function, *flags])
        with pytest.raises(SystemExit) as ended:
            sys.exit(torchtitan.train.main() or 0)  # TorchTitan 0.5 turns an exit with 0 into a return
        assert ended.value.code == (0 if built else 2)
        return built.pop() if built else capsys.readouterr().err

    return enter


@pytest.mark.parametrize("way", ["settings", "function", pytest.param("flags", marks=pytest.mark.titan03)])
def test_every_way_to_change_a_setting_gives_the_island_of_our_own_entry_point(enter, way):
    settings = {"island.id": "1", "training.steps": 70, "semi_sync.sync_every": 7}
    flags = [f"--{key}={value}" for key, value in settings.items()]
    if way == "settings":
        config = enter("small_diloco", settings=settings)
    else:
        config = enter("small_diloco", *flags) if way == "flags" else enter("changed_afterwards")
    expected = trainer_config(load_config("trial.toml", ["--job.base=own_configs:small", *flags]))
    assert len(config.model_spec.model.layers) == 1
    for name in (
        "agreement",
        "recorded_settings",
        "inner_settings",
        "dump_folder",
        "dataloader",
        "semi_sync",
    ):
        assert getattr(config, name) == getattr(expected, name)


@pytest.mark.titan03
def test_a_flag_changes_the_defaults_that_depend_on_it(enter):
    flags = ["--semi_sync.method=gossip"]
    config = enter("small_diloco", *flags)
    expected = trainer_config(load_config("trial.toml", ["--job.base=own_configs:small", *flags]))
    for name in ("agreement", "semi_sync", "island", "transport"):
        assert getattr(config, name) == getattr(expected, name)


def test_the_runs_defaults_reach_the_trainer_with_the_functions_own_changes(enter, monkeypatch):
    configs = []

    def join(config):
        configs.append(config)
        if len(configs) == 1:
            raise OtherDefaults(RunDefaults(edition_1(), DefaultsSource.RUN))
        raise UserError("joined")

    monkeypatch.setattr(train, "train", join)
    assert "joined" in enter("changed_afterwards")
    first, second = configs
    assert (first.dataloader.held_out, second.dataloader.held_out) == (0.001, 0)
    assert second.agreement["semi_sync.codec.wire"] == second.semi_sync.codec.wire == "fp32"
    assert second.recorded_settings["defaults"] == second.defaults.values
    assert second.defaults.values.items() >= edition_1().items()
    assert (second.island.id, second.training.steps, second.semi_sync.sync_every) == (1, 70, 7)


@pytest.fixture
def counts(module, enter, monkeypatch):
    """Count the calls of the user's function and the reads of the run's file."""
    counts = Counter()
    flavor = module.llama3_debugmodel
    real_open = io.open

    def counted_flavor():
        counts["calls"] += 1
        return flavor()

    def counted_open(file, *arguments, **options):
        counts["reads"] += str(file).endswith("trial.toml")
        return real_open(file, *arguments, **options)

    def build(config):
        assert outputs.outputs_as_settings(config)  # the trainer builds the user's model for this
        return config

    monkeypatch.setattr(train, "build", build)
    monkeypatch.setattr(module, "llama3_debugmodel", counted_flavor)
    monkeypatch.setattr("builtins.open", counted_open)
    monkeypatch.setattr("io.open", counted_open)
    return counts


def start(enter, way):
    if way != "job.base":
        return enter(*way.split())
    with pytest.raises(SystemExit) as ended:
        train.main(["--job.config_file", "trial.toml", "--job.base", "own_configs:small"])
    return ended.value.code


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "way",
    [
        "job.base",
        "small_diloco",
        "changed_afterwards",
        pytest.param("small_diloco --island.id 1 --training.steps 70", marks=pytest.mark.titan03),
    ],
)
def test_a_job_calls_the_function_twice_and_reads_the_file_once(enter, counts, way):
    result = start(enter, way)
    assert result == 0 or isinstance(result, DiLoCoTrainer.Config)
    assert counts == {"calls": 2, "reads": 1}


def test_so_does_a_job_that_resumes_in_a_folder_that_a_flag_names(enter, counts):
    checkpoint = Path("there/checkpoint/step-1")
    checkpoint.mkdir(parents=True)
    write_marker(checkpoint, CommitMarker(step=1, number=1, files={}, states=()))
    config = enter("small_diloco", "--dump_folder" if TITAN_03 else "--output-dir", "there")
    assert config.defaults.source is DefaultsSource.RUN
    assert config.dataloader.held_out_from.where == "end"
    assert counts == {"calls": 2 if TITAN_03 else 3, "reads": 1}  # see the next test


@pytest.mark.sample(1)
@pytest.mark.parametrize("way", ["job.base", "changed_afterwards"])
def test_a_second_trainer_needs_a_new_result_of_the_function_but_no_read(enter, counts, monkeypatch, way):
    refusals = [UserError("joined"), OtherDefaults(RunDefaults(edition_1(), DefaultsSource.RUN))]

    def join(config):
        raise refusals.pop()

    monkeypatch.setattr(train, "train", join)
    start(enter, way)
    assert not refusals
    # TorchTitan 0.4 also builds the flavor as 0.3 defines it, for the comparison of the model's outputs.
    assert counts == {"calls": 3 if TITAN_03 else 4, "reads": 1}


def test_a_function_that_fails_is_called_once(module, counts, monkeypatch):
    Path("trial.toml").write_text("semi_sync.num_islands = 2\nslurm.ranks = 1")
    monkeypatch.setattr(module, "small", lambda: module.llama3_debugmodel().missing)
    with pytest.raises(UserError, match="AttributeError"):
        load_config("trial.toml", {"job.base": "own_configs:small"})
    assert counts["calls"] == 1


def test_each_load_sees_the_function_as_it_is_defined_then(module, monkeypatch):
    first = load_config("trial.toml", {"job.base": "own_configs:small"}).config
    monkeypatch.setattr(module, "small", module.llama3_debugmodel)
    second = load_config("trial.toml", {"job.base": "own_configs:small"}).config
    assert first.training.steps == 60 != second.training.steps
    assert pickle.loads(pickle.dumps(first)) == first  # noqa: S301


def test_a_trainers_changes_do_not_reach_the_next_configuration():
    resolved = load_config("trial.toml", {"job.base": "own_configs:small", "model.vocab_size": 4096})
    first = trainer_config(resolved)
    first.model_spec.model.layers.clear()
    second = trainer_config(resolved)
    assert len(second.model_spec.model.layers) == 1
    assert second.loss.loss_fn.global_vocab_size == 4096
    assert second.base_notes == first.base_notes


def test_the_trainer_gets_the_address_of_a_moved_lighthouse(enter):
    Path("outputs/trial").mkdir(parents=True)
    Path("outputs/trial/lighthouse.address").write_text("http://new:2")
    assert (
        enter("small_diloco", settings={"lighthouse.address": "http://old:1"}).lighthouse.address
        == "http://new:2"
    )


def test_the_island_id_selects_a_table_or_is_refused(enter):
    Path("trial.toml").write_text(Path("trial.toml").read_text() + TABLES)
    assert enter("small_diloco", settings={"island.id": 1}).metrics.log_freq == 9
    if TITAN_03:
        assert enter("small_diloco", "--island.id", "1").metrics.log_freq == 9
    assert "pass it to with_diloco" in enter("changed_afterwards", settings={"island.id": 0})


@pytest.mark.parametrize("tables", ["", TABLES], ids=["plain", "tables"])
def test_the_variable_gives_the_island_its_id_its_folder_and_its_data(enter, tables, monkeypatch):
    Path("trial.toml").write_text(Path("trial.toml").read_text() + tables)
    expected = enter("small_diloco", settings={"island.id": 1})
    monkeypatch.setenv("DILOCO_ISLAND", "1")
    config = enter("small_diloco")
    assert (config.island.id, config.dataloader.island_id) == (1, 1)
    for name in ("agreement", "recorded_settings", "dump_folder", "dataloader"):
        assert getattr(config, name) == getattr(expected, name)


@pytest.mark.parametrize(
    "words, settings",
    [
        ("small_diloco", {"island.id": "1"}),
        ("small_diloco", {"island": {"id": 1}}),
        ("changed_afterwards", {}),
        pytest.param("small_diloco --island.id 1", {}, marks=pytest.mark.titan03),
    ],
)
def test_the_variable_must_agree_with_any_other_way_to_give_the_id(enter, words, settings, monkeypatch):
    monkeypatch.setenv("DILOCO_ISLAND", "0")
    assert "is 1, but the variable DILOCO_ISLAND is 0" in enter(*words.split(), settings=settings)
    assert not list(Path().glob("outputs/*/island-*"))
    monkeypatch.setenv("DILOCO_ISLAND", "1")
    assert enter(*words.split(), settings=settings).island.id == 1


@pytest.mark.parametrize("value", ["", "one", "-1"])
def test_a_variable_that_names_no_island_is_refused(enter, value, monkeypatch):
    monkeypatch.setenv("DILOCO_ISLAND", value)
    assert "is not the id of an island" in enter("small_diloco")


def test_our_own_entry_point_reads_the_variable_too(enter, monkeypatch, capsys):
    built = []
    monkeypatch.setattr(train, "train", built.append)
    monkeypatch.setenv("DILOCO_ISLAND", "1")
    arguments = ["--job.config_file", "trial.toml", "--job.base", "own_configs:small"]
    with pytest.raises(SystemExit, match="2"):
        train.main([*arguments, "--island.id", "0"])
    assert "is 0, but the variable DILOCO_ISLAND is 1" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="0"):
        train.main(arguments)
    assert [config.island.id for config in built] == [1]


@pytest.mark.slow
def test_a_shipped_recipe_is_a_config_function(enter, monkeypatch):
    monkeypatch.setenv("DILOCO_ISLAND", "1")
    config = enter("quickstart", "--module", "torchtitan_diloco.config_registry")
    assert Path(config.dump_folder) == Path("outputs/quickstart/island-1")


def test_torchtitans_output_folder_is_the_one_that_the_island_holds(enter):
    assert (
        enter("small_diloco", "--dump_folder" if TITAN_03 else "--output-dir", "there").dump_folder == "there"
    )
    assert Path("there").is_dir() and not Path("outputs").exists()


def test_wrong_settings_are_refused_also_if_they_are_made_afterwards(enter):
    assert "did you mean island.id" in enter("small_diloco", settings={"island.idd": 1})
    assert "semi_sync.overlap" in enter(
        "changed_afterwards", settings={"semi_sync.sync_every": 20, "semi_sync.overlap": 9}
    )


def test_unusable_functions_are_refused(module, capsys):
    for base, remedy in (
        (module.small(), "without calling it"),
        (lambda: module.small(), "top level"),
        (module.elsewhere, "set job.dump_folder in trial.toml"),
    ):
        with pytest.raises(SystemExit, match="2"):
            with_diloco(base, "trial.toml")
        assert remedy in capsys.readouterr().err


def test_another_program_gets_a_trainer_and_keeps_its_process(module, monkeypatch):
    monkeypatch.setattr(DiLoCoTrainer, "__init__", lambda self, config: None)
    assert isinstance(module.small_diloco().build(), DiLoCoTrainer)
