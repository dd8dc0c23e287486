"""Keeping pace without a token budget gets a warning, unless the islands' batches are the same."""

import pytest

from torchtitan_diloco.config.load import load_config

RUN = 'model.name = "llama3"\nsemi_sync = { method = "diloco", num_islands = 2, keep_pace = true }\n'
LIGHTHOUSE = 'lighthouse.address = "http://10.0.0.1:29510"\n'


def tables(first, second):
    return f"islands = [{{ id = 0, {first} }}, {{ id = 1, {second} }}]\n"


MAY_DIFFER = {
    "torchrun chooses the ranks": LIGHTHOUSE,
    "through a hub": 'transport = { kind = "hub", urls = ["https://10.0.0.1:29520"] }\n',
    "the sites are not named": "slurm.nodes = 2\n",
    "other sites": LIGHTHOUSE + tables('site = "lumi"', 'site = "leonardo"'),
    "other nodes": LIGHTHOUSE + tables('site = "lumi"', 'site = "lumi", nodes = 4'),
    "other ranks": tables("ranks = 4", "ranks = 1"),
    "another batch": tables("ranks = 1", "ranks = 1, training.local_batch_size = 1"),
    "tensor parallelism": tables("ranks = 2", "ranks = 2, parallelism.tensor_parallel_degree = 2"),
}
SOUND = {
    "a budget": LIGHTHOUSE + "training.tokens = 1e9\n",
    "one batch": LIGHTHOUSE + "training.global_batch_size = 64\n",
    "one size": LIGHTHOUSE + "slurm = { nodes = 2, ranks = 4 }\n",
    "as many ranks": LIGHTHOUSE + tables("nodes = 2, ranks = 4", "ranks = 8"),
    "one site": LIGHTHOUSE + tables('site = "lumi"', 'site = "lumi"'),
    "on this machine": "",
}


def warnings(folder, text, *flags):
    (folder / "run.toml").write_text(RUN + text)
    return [note for note in load_config(folder / "run.toml", flags).notes if "set training.tokens" in note]


@pytest.mark.parametrize("case", MAY_DIFFER)
def test_islands_that_may_differ_get_a_warning(tmp_path, case):
    (found,) = warnings(tmp_path, MAY_DIFFER[case])
    assert found.line.startswith("warning: semi_sync.keep_pace: ")


@pytest.mark.parametrize("case", SOUND)
def test_a_run_that_cannot_shrink_gets_none(tmp_path, case):
    assert warnings(tmp_path, SOUND[case]) == []


@pytest.mark.parametrize("flag", ["--semi_sync.keep_pace=false", "--semi_sync.num_islands=1"])
def test_an_island_that_takes_every_step_gets_none(tmp_path, flag):
    assert warnings(tmp_path, LIGHTHOUSE, flag) == []
