"""A run keeps the defaults that it began with, when a later release has others."""

import shutil
from pathlib import Path
from unittest import mock

import pytest

from tests.helpers import islands, tiny
from torchtitan_diloco.api.repeats import _is_same_run
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config import defaults
from torchtitan_diloco.config.load import load_again, load_config, to_toml
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.reading.samples import open_sources
from torchtitan_diloco.store.migrations.settings import edition_1
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.workflows.run import launch
from torchtitan_diloco.workflows.run.folder import DataIdentity, RunFolder, run_record

FILE = """
model = { name = "llama3", n_layers = 1, dim = 16, n_heads = 2, n_kv_heads = 2, ffn_dim = 32 }
training = { seq_len = 16, local_batch_size = 1, steps = 4 }
lr_scheduler.warmup_steps = 1
data.sources = [{ path = "corpus", prepare_from = "text.txt" }]
semi_sync.sync_every = 2
transport.kind = "memory"
"""
CHECKPOINT = Path("outputs/run/island-0/checkpoint/step-4")
KEPT = {
    "semi_sync.outer.momentum": (0.5, 0.4),
    "optimizer.beta2": (0.95, 0.99),
    "data.held_out": (0.001, 0.02),
    "checkpoint.keep_latest_k": (3, 2),
    "island.rewarm_steps": (20, 0),
}
"""Key -> its default in this release and in a later one."""
TIMEOUT = "comm.train_timeout_seconds"


def train(resolved):
    with tiny.single_rank():
        islands.run_to_the_end(trainer_config(resolved))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        Path("text.txt").write_text(
            "\n\n".join(f"And the king had {i} sons in the land." for i in range(200))
        )
        Path("run.toml").write_text(FILE)
        resolved = load_config("run.toml", {"optimizer.beta2": 0.9})
        train(resolved)
        Path("config.toml").write_text(to_toml(resolved.config))
    return folder


@pytest.fixture(autouse=True)
def later_release(trained, tmp_path, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    values = {key: later for key, (_, later) in KEPT.items()} | {TIMEOUT: 777}
    row = defaults.Defaults("Later", lambda c: True, values)
    monkeypatch.setattr(defaults, "TABLE", (*defaults.TABLE, row))


def kept(resolved):
    return {key: get(resolved.config, key) for key in KEPT}


BEGUN = {key: first for key, (first, _) in KEPT.items()}
NEW = {key: later for key, (_, later) in KEPT.items()}


@pytest.mark.parametrize("island", [0, 1])
def test_the_sites_of_a_begun_run_keep_its_defaults_but_not_its_flags_or_timeouts(island):
    resolved = load_config("run.toml", {"island.id": island})
    assert kept(resolved) == BEGUN and get(resolved.config, TIMEOUT) == 777
    assert resolved.defaults.source is DefaultsSource.RUN
    assert resolved.origins["optimizer.beta2"] == "default that the run began with"
    assert "optimizer.beta2" not in resolved.written


def test_a_new_run_has_those_of_the_release_until_it_is_given_the_runs():
    begun = load_config("run.toml").defaults
    shutil.rmtree("outputs")
    resolved = load_config("run.toml", {"training.steps": 6})
    assert (
        kept(resolved) == NEW
        and resolved.defaults.yields_to(begun)
        and not begun.yields_to(resolved.defaults)
    )
    again = load_again(resolved, begun)
    assert kept(again) == BEGUN and again.config.training.steps == 6 and again.defaults == begun


def test_a_run_of_1_0_keeps_its_order_of_samples_and_its_branch_takes_the_new_one():
    assert load_config("run.toml").config.data.mixing == "by_step"
    record = ModelRecord.read(CHECKPOINT, {}, "checkpoint.folder", tokenizer=False)
    stored = record.settings["defaults"]
    del stored["data.mixing"]
    with mock.patch.object(ModelRecord, "read", return_value=record):
        at_site = load_config("run.toml")
        branch = {"job.name": "branch", "checkpoint.initial_load_path": str(CHECKPOINT)}
        branched = load_config("run.toml", branch | {"checkpoint.initial_load_model_only": False})
    from_hub = load_config("run.toml", defaults=RunDefaults(stored, DefaultsSource.RUN))
    assert at_site.config.data.mixing == from_hub.config.data.mixing == "by_lease"
    assert trainer_config(at_site).dataloader.mixes_by_lease
    assert branched.config.data.mixing == "by_step"


def test_the_file_wins_over_a_stored_default():
    assert load_config("run.toml", {"checkpoint.keep_latest_k": 5}).config.checkpoint.keep_latest_k == 5


def test_a_resumed_run_stores_the_same_defaults_again():
    before = load_config("run.toml").defaults
    train(load_config("run.toml", {"training.steps": 6}))
    shutil.rmtree(CHECKPOINT)
    assert load_config("run.toml").defaults == before


def test_a_damaged_checkpoint_leaves_the_defaults_to_the_one_before():
    train(load_config("run.toml", {"training.steps": 6}))
    (CHECKPOINT.with_name("step-6") / "model_record.json").write_text("{")
    assert kept(load_config("run.toml")) == BEGUN


def test_a_branch_inherits_those_of_the_data_and_the_inner_optimizer():
    branch = {"job.name": "branch", "checkpoint.initial_load_path": str(CHECKPOINT)}
    resolved = load_config("run.toml", branch | {"checkpoint.initial_load_model_only": False})
    assert kept(resolved) == NEW | {key: BEGUN[key] for key in ("optimizer.beta2", "data.held_out")}
    assert resolved.defaults.source is DefaultsSource.ORIGIN
    assert kept(load_config("run.toml", branch)) == NEW


@pytest.mark.parametrize(
    "flags",
    [
        "--semi_sync.method local_sgd",
        "--semi_sync.method gossip --transport.kind gloo",
        "--semi_sync.method sync --transport.kind gloo",
        "--semi_sync.method decoupled --transport.kind hub",
        "--semi_sync.outer.name adamw",
    ],
)
def test_a_stored_default_that_the_file_rules_out_lapses(flags):
    config = load_config("run.toml", flags.split()).config
    assert config.semi_sync.outer.adaptive == ("decoupled" in flags)
    assert (config.data.held_out, config.checkpoint.keep_latest_k) == (0.001, 3)


def test_an_edition_that_cannot_apply_is_named():
    resolved = load_config("run.toml", {"job.edition": 1})
    assert kept(resolved) == BEGUN
    assert [note.severity for note in resolved.notes if note.key == "job.edition"] == ["warning"]


@pytest.fixture
def launched(monkeypatch):
    """Make the stored run one of `run`, and return a function that gives the settings of its next start."""
    folder = RunFolder(Path("outputs/run"))
    record = run_record(name="run", config_text="", data=DataIdentity(), ranks=[1], earlier=None, now=0.0)
    folder.write(Path("config.toml").read_text(), record)
    folder.close()
    monkeypatch.setattr(launch, "_supervise", lambda *arguments: 0)
    monkeypatch.setattr(launch, "require_same_data", lambda *arguments: None)

    def start(*flags):
        assert dispatch(["run", "run.toml", *flags]) == 0
        return kept(load_config("outputs/run/config.toml"))

    return start


@pytest.mark.torchft
def test_run_keeps_them_only_for_a_run_that_it_continues(launched):
    assert launched("--training.steps", "6") == BEGUN
    assert launched("--fresh") == NEW


@pytest.mark.torchft
def test_run_moves_a_run_aside_that_has_other_defaults_and_no_model(launched, capsys):
    shutil.rmtree(CHECKPOINT.parent)
    assert launched("--training.steps", "6") == NEW
    assert "has saved nothing" in " ".join(capsys.readouterr().out.split())


def test_a_script_does_not_train_a_finished_run_again_for_another_timeout():
    before = load_config("config.toml").config
    now = load_config("run.toml", {"optimizer.beta2": 0.9})
    assert _is_same_run(before, now.config, now.origins.keys() - now.written)
    other = load_config("run.toml")
    assert not _is_same_run(before, other.config, other.origins.keys() - other.written)


def test_a_new_site_prepares_the_runs_corpus_beside_the_one_that_its_own_default_gave():
    def digest(**arguments):
        config = load_config("run.toml", **arguments).config
        return open_sources(config)[config.data.sources[0].path].digest

    own = digest()
    of_run = digest(defaults=RunDefaults(edition_1(), DefaultsSource.RUN))
    assert of_run != own == digest()
    for corpus in Path().glob("corpus*"):
        shutil.rmtree(corpus)
    assert digest(defaults=RunDefaults(edition_1(), DefaultsSource.RUN)) == of_run
    assert digest() == of_run  # the default accepts the corpus that is there
