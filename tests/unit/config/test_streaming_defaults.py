"""A new run of a large model gets fragments and an overlap. Small models, begun runs and own choices keep theirs."""

import pytest

from tests.helpers.titan_recipes import recipe
from torchtitan_diloco.config.load import load_again, load_config
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.workflows.init.site_folder import site_folder

LARGE = 'model = { name = "llama3", flavor = "1B" }\n'
SOURCES = 'data.sources = [{ path = "corpus" }]\n'
STAGE = "training.tokens = 1e9\nstages = [{ at_tokens = 1e8, weights = { corpus = 1 }, sync_every = 6 }]"
HUB = LARGE + 'transport.kind = "hub"\ntransport.urls = ["https://hub.test"]\nsemi_sync.num_islands = 2\n'
MIRROR = 'hub.mirrors = [{ island = 1, remote = "site:/spool" }]\n'


def load(tmp_path, text):
    (tmp_path / "run.toml").write_text(text)
    return load_config(tmp_path / "run.toml", [f"--job.dump_folder={tmp_path}"])


def chosen(resolved):
    return resolved.config.semi_sync.fragments, resolved.config.semi_sync.overlap


@pytest.mark.parametrize(
    "text, expected",
    [
        (LARGE, (10, 4)),
        (LARGE + SOURCES + "training.tokens = 1e9", (10, 4)),
        (LARGE + 'semi_sync.method = "decoupled"\ntransport.kind = "hub"', (10, 4)),
        (LARGE + "semi_sync.sync_every = 100", (10, 12)),
        (LARGE + "semi_sync.sync_every = 8", (4, 4)),
        (LARGE + "semi_sync.overlap = 2", (10, 2)),
        (LARGE + "semi_sync.fragments = 4", (4, 7)),
        (
            LARGE + SOURCES + STAGE,
            (3, 3),
        ),
        (HUB, (10, 4)),
        (HUB + MIRROR, (1, 10)),
        (HUB + 'hub.spools = ["spool"]', (1, 10)),
        (HUB + 'islands = [{ id = 0 }, { id = 1, transport = { dir = "spool" } }]', (1, 10)),
        (LARGE + 'transport = { kind = "spool", dir = "spool" }', (1, 10)),
        (HUB + MIRROR + "semi_sync.fragments = 10", (10, 10)),
        (HUB + MIRROR + "semi_sync.overlap = 0", (1, 0)),
        (HUB + MIRROR + 'semi_sync.method = "decoupled"', (10, 4)),
        (LARGE + "semi_sync.sync_every = 2", (1, 0)),
        (LARGE + "semi_sync.overlap = 0", (1, 0)),
        (LARGE + "semi_sync.fragments = 1", (1, 0)),
        (LARGE + 'semi_sync.apply = "overwrite"', (1, 0)),
        (LARGE + 'semi_sync.fragment_by = "layer"', (1, 0)),
        (LARGE + SOURCES + 'data.assignment = "shards"', (1, 0)),
        (LARGE + "job.edition = 1", (1, 0)),
        *((f'{LARGE}semi_sync.method = "{method}"', (1, 0)) for method in ("none", "sync", "gossip")),
        ('model = { name = "llama3", flavor = "debugmodel" }', (1, 0)),
        ('model = { name = "llama3", flavor = "1B", n_layers = 1, vocab_size = 2048 }', (1, 0)),
    ],
)
def test_the_model_and_the_other_settings_decide(tmp_path, text, expected):
    assert chosen(load(tmp_path, text)) == expected


def large_model():
    return recipe("llama3", "llama3_8b")


def test_the_model_of_a_config_function_counts(tmp_path):
    base = 'job.base = "tests.unit.config.test_streaming_defaults:large_model"\n'
    assert chosen(load(tmp_path, base)) == (10, 4)
    assert chosen(load(tmp_path, base + "model = { dim = 64, n_heads = 8, vocab_size = 2048 }")) == (1, 0)


def test_a_begun_run_keeps_its_fragments_and_its_overlap(tmp_path):
    new = load(tmp_path, LARGE)
    of_1_0 = new.defaults.values | {"semi_sync.fragments": 1, "semi_sync.overlap": 0}
    for values in (of_1_0, defaults_of({"semi_sync": {"apply": "rebase"}}, {})):
        assert chosen(load_again(new, RunDefaults(values, DefaultsSource.RUN))) == (1, 0)
    longer = load(tmp_path, LARGE + "semi_sync.sync_every = 100")
    assert chosen(load_again(longer, new.defaults.as_begun())) == (10, 4)


def test_a_run_that_began_with_ten_fragments_keeps_them_beside_a_spool(tmp_path):
    begun = load(tmp_path, HUB).defaults.as_begun()
    with_spool = load(tmp_path, HUB + MIRROR)
    assert with_spool.defaults.yields_to(begun)
    resumed = load_again(with_spool, begun)
    assert chosen(resumed) == (10, 4) and resumed.defaults == begun


def test_a_waiting_site_that_does_not_know_of_the_spool_takes_its_defaults(tmp_path):
    with_spool = load(tmp_path, HUB + MIRROR).defaults
    unaware = load(tmp_path, HUB)
    assert unaware.defaults.yields_to(with_spool) and not with_spool.yields_to(unaware.defaults)
    again = load_again(unaware, with_spool)
    assert chosen(again) == (1, 10) and again.defaults == with_spool


def test_the_file_of_every_site_has_the_same_fragments(tmp_path):
    run = load(tmp_path, HUB + MIRROR)
    for island in range(2):
        assert chosen(load(tmp_path, site_folder(run, island, {}).files["run.toml"])) == (1, 10)
