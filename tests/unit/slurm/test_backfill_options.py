"""The options with which `slurm submit` lets a job start in a gap of the schedule."""

import json
import math
from pathlib import Path
from unittest.mock import Mock

import pytest

from torchtitan_diloco.cli import dispatch, slurm
from torchtitan_diloco.cli.backfill import ASSUMED_WAN
from torchtitan_diloco.slurm.queued_scripts import options

RUN = """
model = { name = "qwen3", flavor = "14B" }
semi_sync = { method = "diloco", num_islands = 2, sync_every = 10 }
transport = { kind = "hub", urls = ["https://hub.test"] }
slurm = { nodes = 8, time = "24:00:00", backfill = true }
"""


@pytest.fixture
def submit(tmp_path, monkeypatch, capsys):
    """submit(*settings) -> the options of the gap job, if there is one, or with ``code`` the error."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("run.toml").write_text(RUN)
    Path("sites").mkdir()
    Path("sites/bare.toml").write_text('gpus_per_node = 4\ngpu = "H100"\n')

    def submit(*settings, code=0):
        monkeypatch.setattr(slurm, "start", start := Mock())
        assert dispatch(["slurm", "submit", "run.toml", "--site=bare", "--island=1", *settings]) == code
        errors = capsys.readouterr().err
        if code:
            return errors
        _, chain, gap, _ = start.call_args.args
        assert "--time-min" not in options(chain) and options(chain)["--nodes"] == ["=8"]
        return {name: values[-1][1:] for name, values in options(gap).items()}

    return submit


def test_the_shortest_job_is_that_of_plan_and_outlasts_two_rejoins(submit, capsys):
    assert dispatch(["plan", "run.toml", "--site=bare", f"--wan={ASSUMED_WAN}", "--json"]) == 0
    island = json.loads(capsys.readouterr().out)["islands"][1]
    minutes = int(submit()["--time-min"])
    assert minutes == math.ceil(island["shortest_job_s"] / 60) and 2 * island["rejoin_s"] < 60 * minutes
    assert int(submit("--model.flavor=0.6B")["--time-min"]) < minutes
    assert submit("--slurm.time=30:00") == {}, "no gap is smaller than the chain's jobs"
    assert submit("--slurm.time=30:00", "--slurm.min_nodes=4")["--time-min"] == "30:00"


@pytest.mark.ci
def test_only_backfill_makes_min_nodes_a_range(submit):
    fewer = ("--slurm.min_nodes=3", "--training.local_batch_size=1", "--training.global_batch_size=32")
    found = submit(*fewer)
    assert found["--nodes"] == "4-8" and "--ntasks-per-node" not in found
    assert submit(*fewer, "--slurm.backfill=false") == {}
    with open("sites/bare.toml", "a") as profile:
        profile.write('partition = "big"\nqueues = [{ partition = "big", min_nodes = 6 }]\n')
    assert submit("--slurm.min_nodes=3")["--nodes"] == "6-8"


def test_the_warning_leaves_the_shortest_job_time_to_train(submit):
    assert submit("--slurm.time_min=8:00")["--signal"] == "B:USR1@120"


@pytest.mark.ci
@pytest.mark.parametrize(
    "settings, error",
    [
        (["--slurm.time_min=soon"], "slurm.time_min: must be a walltime"),
        (["--slurm.time_min=2-00:00:00"], "slurm.time_min (2-00:00:00) is more than the walltime"),
        (["--slurm.time_min=10", "--slurm.backfill=false"], "slurm.time_min has no effect"),
        (["--slurm.time="], "set slurm.time"),
        (["--slurm.directives=--time=5"], "the directive --time=5 would override it"),
    ],
)
def test_settings_that_cannot_take_effect_are_refused(submit, settings, error):
    assert error in submit(*settings, code=2)


@pytest.mark.ci
def test_an_unknown_gpu_needs_a_time_min(submit):
    Path("sites/bare.toml").write_text('gpu = "new"\n')
    assert "slurm.time_min: set it" in submit(code=2)
    assert submit("--slurm.time_min=90")["--time-min"] == "90"


@pytest.mark.ci
def test_an_island_that_joins_later_has_a_shortest_job_too(submit, capsys):
    joins = RUN.replace('"diloco", num_islands = 2', '"decoupled", num_islands = 1')
    joins += 'training.tokens = "20B"\ndata.sources = [{ path = "data/kjv" }]\n'
    joins += "islands = [{ id = 0 }, { id = 1 }]\n"
    Path("run.toml").write_text(joins)
    Path("data/kjv").mkdir(parents=True)
    Path("both.toml").write_text(joins.replace("num_islands = 1", "num_islands = 2"))
    assert dispatch(["plan", "both.toml", "--site=bare", f"--wan={ASSUMED_WAN}", "--json"]) == 0
    island = json.loads(capsys.readouterr().out)["islands"][1]
    assert int(submit()["--time-min"]) == math.ceil(island["shortest_job_s"] / 60)


@pytest.mark.parametrize("requeue", ["true", "false"])
def test_a_site_without_requeueing_gets_a_warning(submit, capsys, requeue):
    Path("sites/bare.toml").write_text(f'gpu = "H100"\nrequeue = {requeue}\n')
    assert dispatch(["slurm", "submit", "run.toml", "--site=bare", "--island=1", "--dry-run"]) == 0
    assert ("uses only one gap" in capsys.readouterr().err) == (requeue == "false")


@pytest.mark.parametrize("time_min, is_noted", [("1:00", True), ("12:00:00", False)])
def test_a_time_min_far_below_the_useful_one_gets_a_note(submit, capsys, time_min, is_noted):
    command = ["slurm", "submit", "run.toml", "--site=bare", "--island=1", "--dry-run"]
    assert dispatch([*command, f"--slurm.time_min={time_min}"]) == 0
    assert ("before its work is merged" in capsys.readouterr().err) == is_noted
