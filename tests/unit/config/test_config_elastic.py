"""data.assignment, and the [[islands]] tables of sites that join a run later."""

import pytest

from torchtitan_diloco.cli.preflight import island_of
from torchtitan_diloco.config.load import ConfigError, agreement, load_config
from torchtitan_diloco.errors import UserError

SOURCE = '[model]\nhf_assets_path = "bundled:bpe2048"\n[[data.sources]]\npath = "corpus"\n'
ELASTIC = "--data.assignment elastic"


@pytest.fixture
def load(tmp_path):
    def load(flags="", ids=(), text=SOURCE):
        (tmp_path / "run.toml").write_text(text + "".join(f"[[islands]]\nid = {i}\n" for i in ids))
        return load_config(tmp_path / "run.toml", flags.split()).config

    return load


def test_islands_compare_the_setting(load):
    assert agreement(load("--data.assignment shards")) | {"data.assignment": "elastic"} == agreement(load())
    assert agreement(load("--data.assignment shards")) != agreement(load())


def test_a_new_site_with_a_table_of_its_own_agrees_with_the_others(load):
    added = load(f"{ELASTIC} --semi_sync.num_islands 2 --island.id 7", ids=(0, 1, 7))
    assert added.island.id == 7 and agreement(added) == agreement(load(ELASTIC, ids=(0, 1)))


def test_slurm_and_preflight_take_an_id_above_the_island_count_only_with_elastic_data(load):
    assert island_of(load(f"{ELASTIC} --semi_sync.num_islands 2"), 7, "").island.id == 7
    with pytest.raises(UserError, match="has islands 0 to 1"):
        island_of(load("--data.assignment shards --semi_sync.num_islands 2"), 7, "")


@pytest.mark.parametrize(
    ("flags", "options", "message"),
    [
        (f"{ELASTIC} --semi_sync.method gossip", {}, 'not supported with semi_sync.method = "gossip"'),
        (f"{ELASTIC} --semi_sync.method none", {}, 'not supported with semi_sync.method = "none"'),
        (ELASTIC, {"text": ""}, "needs .*data.sources"),
        (ELASTIC, {"ids": (0, 1, 7)}, "set semi_sync.num_islands to the number that it began with"),
        (f"{ELASTIC} --semi_sync.num_islands 2", {"ids": (0, 7)}, "includes island 1, which has no"),
        ("--data.assignment shards --semi_sync.num_islands 2", {"ids": (0, 1, 2)}, "is not the number of"),
    ],
)
def test_what_cannot_work_is_refused(load, flags, options, message):
    with pytest.raises(ConfigError, match=message):
        load(flags, **options)
