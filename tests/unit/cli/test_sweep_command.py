"""`sweep` with a launcher that trains nothing. The loss is lowest at an outer rate of 1, and rises with the seed."""

import csv
import json
import os
import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from tests.helpers.doc_pages import blocks, commands
from tests.helpers.sweeps import quiet_dependencies, write_run
from torchtitan_diloco.cli import init, sweep
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.run.folder import RunFolder
from torchtitan_diloco.workflows.run.sweep import inputs, planning, trials

FOLDER = Path("outputs/quickstart.sweep")
RATES = "semi_sync.outer.lr"


class Launcher:
    def __init__(self):
        self.configs, self.found_folder = [], []
        self.special = {}
        """Outer rate -> a function of config and dependencies that replaces the run."""

    def __call__(self, request, edges):
        config = request.config
        self.configs.append(config)
        self.found_folder.append(run_folder(config).exists())
        if special := self.special.get(config.semi_sync.outer.lr):
            return special(config, edges)
        loss = 3 + abs(config.semi_sync.outer.lr - 1) + config.debug.seed / 100
        write_run(config, loss, tokens=1000 * config.training.local_batch_size)
        return 0

    def take(self):
        taken, self.configs = [(c.semi_sync.outer.lr, c.debug.seed) for c in self.configs], []
        return taken


@pytest.fixture(autouse=True)
def launcher(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("quickstart.toml").write_text(init.recipes()["quickstart"])
    monkeypatch.setattr(trials, "launch", launcher := Launcher())
    return launcher


def run(arguments, corpus="a"):
    return sweep.main(["quickstart.toml", *shlex.split(arguments)], quiet_dependencies(corpus))


def points():
    return {row["point"]: row for row in csv.DictReader((FOLDER / "points.csv").read_text().splitlines())}


def test_the_table_has_the_mean_and_range_of_each_point(launcher, capsys):
    assert run(f"--grid {RATES}=0.5,1,1.01 --seeds 3") == 0
    assert all(config.data.seed == config.debug.seed for config in launcher.configs)
    assert launcher.take() == [(rate, seed) for seed in (1, 2, 3) for rate in (0.5, 1, 1.01)]
    row = points()["outer.lr=0.5"]
    figures = [float(row[key]) for key in ("held_out_loss", "loss_min", "loss_max", "gap", "tokens_merged")]
    assert figures == pytest.approx([3.52, 3.51, 3.53, 0.5 / 3.02, 1000])
    output = capsys.readouterr().out
    assert "Best: outer.lr=1. Its range overlaps that of: outer.lr=1.01." in output
    assert "warning" not in output


@pytest.mark.ci
def test_an_extended_sweep_trains_only_new_settings(launcher):
    run(f"--grid {RATES}=0.5,1 --seeds 1")
    launcher.take()
    run(f"--grid {RATES}=5e-1,1,2 --grid semi_sync.sync_every=10 --seeds 2 --job.description other")
    assert launcher.take() == [(2, 1), (0.5, 2), (1, 2), (2, 2)]


@pytest.mark.ci
@pytest.mark.parametrize(
    "change", ["--optimizer.lr 1e-3", "--ranks 2", "--training.steps 900", "in the file"]
)
def test_a_run_with_other_settings_is_not_reused(launcher, change):
    run("--seeds 1")
    if change == "in the file":
        change, file = "", Path("quickstart.toml")
        file.write_text(file.read_text().replace("warmup_steps = 10", "warmup_steps = 11"))
    run(f"--seeds 1 {change}")
    assert launcher.found_folder == [False, False]


@pytest.fixture
def own_files(monkeypatch):
    """Give the sweep a plug-in that imports a helper, and initial weights."""
    monkeypatch.syspath_prepend(Path.cwd())
    Path("swept_plugin.py").write_text("import json\ndef merge():\n    from swept_helpers import rate\n")
    Path("swept_helpers").mkdir()
    Path("swept_helpers/rate.py").write_text("RATE = 1\n")
    Path("weights").mkdir()
    Path("weights/__0_0.distcp").write_bytes(b"1")
    monkeypatch.setattr(inputs, "module_of_plugin", lambda setting, name: "swept_plugin")
    monkeypatch.setattr(planning, "_require_valid", lambda *_: None)  # these weights cannot be loaded
    return "--seeds 1 --checkpoint.initial_load_path weights"


@pytest.mark.ci
@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "file, text, is_reused",
    [
        ("swept_plugin.py", "import json\n", False),
        ("swept_helpers/rate.py", "RATE = 20\n", False),
        ("weights/__0_0.distcp", "20", False),
        ("swept_helpers/rate.py", "RATE = 1  # a remark\n", True),
        ("weights/scores.json", "{}", True),
        ("unrelated.py", "RATE = 2\n", True),
    ],
)
def test_a_run_is_reused_only_with_the_same_code_and_initial_weights(
    launcher, own_files, capsys, file, text, is_reused
):
    run(own_files)
    path = Path(file)
    before = path.read_bytes() if path.exists() else b""
    path.write_text(text)
    run(own_files)
    assert launcher.found_folder == [False] * (1 if is_reused else 2)
    assert ("not reusing 1 runs" in capsys.readouterr().out) != is_reused
    path.write_bytes(before)
    launcher.take()
    run(own_files)
    assert not launcher.take()


def test_a_run_of_release_1_0_is_reused_until_one_of_its_files_changes(launcher, own_files):
    run(own_files)
    (folder,) = FOLDER.glob("runs/*")
    folder = folder.rename(folder.with_suffix(""))
    run(own_files)
    assert len(launcher.configs) == 1
    os.utime(folder, (0, 0))  # as if the files had been written since
    run(own_files)
    assert len(launcher.configs) == 2


def test_a_change_of_the_code_during_a_sweep_stops_it(launcher, own_files):
    def edit(config, edges):
        Path("swept_helpers/rate.py").write_text("RATE = 20\n")
        write_run(config, 1.0)
        return 0

    launcher.special = {2: edit}
    with pytest.raises(UserError, match="have changed during the sweep"):
        run(f"{own_files} --grid {RATES}=2,1")
    assert launcher.take() == [(2, 1)]


def test_a_changed_corpus_is_refused(launcher):
    run("--seeds 1")
    with pytest.raises(UserError, match="the corpus or the tokenizer has changed"):
        run("--seeds 2", corpus="b")
    assert len(launcher.configs) == 1


@pytest.mark.ci
def test_failed_and_diverged_runs_stay_in_the_table_and_only_failed_ones_are_repeated(launcher, capsys):
    def refuse(config, edges):
        raise UserError("island 0: out of memory")

    def diverge_once(config, edges):
        write_run(config, 1.0, error="loss" if config.debug.seed == 2 else None)
        return int(config.debug.seed == 2)

    launcher.special = {2: refuse, 3: diverge_once}
    assert run(f"--grid {RATES}=2,3,1 --seeds 2") == 1
    assert [row["seeds"] for row in points().values()] == ["2 failed", "1 done, 1 diverged", "2 done"]
    output = capsys.readouterr().out
    assert "Best: outer.lr=1." in output  # not the point whose only surviving seed has the lowest loss
    assert "warning: outer.lr=2, seed 1: failed: island 0: out of memory" in output
    launcher.take()
    launcher.special = {}
    assert run(f"--grid {RATES}=2,3,1 --seeds 2") == 0
    assert launcher.take() == [(2, 1), (2, 2)]


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("checkpoints", [True, False])
def test_a_stopped_run_resumes_from_its_checkpoints_or_starts_over(launcher, checkpoints):
    def stop(config, edges):
        write_run(config, 9.0, error="stop")
        edges.stop.receive()
        return 75 if checkpoints else 1

    command = f"--grid {RATES}=1,2,3 --seeds 1 --checkpoint.enable {checkpoints}"
    launcher.special = {2: stop}
    assert run(command) == 75
    assert [row["seeds"] for row in points().values()] == ["1 done", "1 unfinished", "1 pending"]
    launcher.special = {}
    assert run(command) == 0
    assert launcher.take() == [(1, 1), (2, 1), (2, 1), (3, 1)]
    assert launcher.found_folder == [False, False, checkpoints, False]


@pytest.mark.ci
def test_a_run_that_was_stopped_before_its_final_validation_is_not_ranked_and_starts_over(launcher, capsys):
    def stop_in_the_last_step(config, edges):
        write_run(config, 0.5, last_step=2)
        return 0

    command = f"--grid {RATES}=1,2 --seeds 1"
    launcher.special = {2: stop_in_the_last_step}
    assert run(command) == 1
    assert points()["outer.lr=2"]["held_out_loss"] == ""
    assert "failed: it was stopped before its final validation" in capsys.readouterr().out
    launcher.special = {}
    assert run(command) == 0
    assert launcher.take() == [(1, 1), (2, 1), (2, 1)]
    assert not any(launcher.found_folder)


@pytest.mark.parametrize("keep", [True, False])
def test_checkpoints_of_finished_runs_are_deleted_unless_wanted(keep):
    run("--seeds 1" + " --keep-checkpoints" * keep)
    assert bool(list(FOLDER.glob("runs/*/island-0/checkpoint"))) == keep


@pytest.mark.ci
def test_unequal_tokens_and_each_arms_best_point_on_an_edge_are_reported(capsys):
    Path("arms.toml").write_text(
        f"[large]\ntraining.local_batch_size = 2\ngrid.{RATES} = [2, 3]\n"
        f'[small]\n"grid.{RATES}" = [0.5, 1, 2]\ngrid.semi_sync.outer.weight_decay = [0]\n'
    )
    run("--arms arms.toml --seeds 1")
    warnings = re.findall("warning: (.*)", capsys.readouterr().out)
    assert len(warnings) == 2
    assert re.search(r"from 1,000 \(small .*\) to 2,000 \(large ", warnings[0])
    assert f"best point of large has the lowest {RATES} of the grid (2)" in warnings[1]


def test_a_wall_time_that_includes_an_interruption_is_reported(capsys):
    run(f"--grid {RATES}=1 --seeds 1")
    (log,) = FOLDER.glob("runs/*/island-0/events.jsonl")
    killed = json.loads(log.read_text().splitlines()[0]) | {"incarnation": "killed", "t": 50.0}
    log.write_text(f"{json.dumps(killed)}\n{log.read_text()}")
    assert "interruption" not in capsys.readouterr().out
    run(f"--grid {RATES}=1 --seeds 1")
    assert "includes an interruption: outer.lr=1, seed 1" in capsys.readouterr().out


def test_a_second_sweep_cannot_touch_the_runs_of_the_first(launcher):
    with closing(RunFolder(FOLDER)), pytest.raises(UserError, match="is in use"):
        run("--seeds 1")
    assert not launcher.configs


@pytest.mark.ci
def test_the_documented_commands_list_their_points_and_write_nothing(launcher, capsys):
    page = [block for _, block in blocks("guides/evaluation.md")]
    Path("arms.toml").write_text(next(block for block in page if block.startswith("# arms.toml")))
    lines = "\n".join(command for block in page for command in commands(block))
    for arguments in re.findall("torchtitan-diloco sweep quickstart.toml (.*)", lines):
        assert run(arguments) == 0
    output = capsys.readouterr().out
    assert re.findall(r"(\d+) runs", output) == ["18", "21"]
    assert re.search(r"iso_c outer.lr=1.8 +3 pending", output)
    assert not launcher.configs and not Path("outputs").exists()


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    ("arguments", "arms", "message"),
    [
        ("--grid semi_sync.sync_evry=1,2", None, "did you mean semi_sync.sync_every"),
        ("--grid semi_sync.sync_every=10,x", None, "semi_sync.sync_every: must be an integer"),
        ("--grid semi_sync.sync_every=10,0", None, "^point sync_every=0: semi_sync.sync_every: must be"),
        ("--grid semi_sync.sync_every", None, "write KEY=A,B,C"),
        (f"--grid {RATES}=1,", None, "write KEY=A,B,C"),
        (f"--grid {RATES}=[1,2]", None, "leave out the brackets"),
        (f"--grid {RATES}=1,1.0", None, "1.0 is listed twice"),
        (f"--grid {RATES}=1 {RATES}=2", None, "is given twice"),
        (f"--grid {RATES}=1,2 --{RATES} 3", None, "is also in --grid"),
        ("--grid debug.seed=1,2", None, "use --seeds"),
        ("--data.seed 4", None, "use --seeds"),
        ("--grid job.name=a,b", None, "the sweep names its runs"),
        ("--seeds 0", None, "--seeds 0"),
        (f"--grid {RATES}=1,2 --max-runs 5", None, "2 points with 3 seeds are 6 runs"),
        (f"--grid {RATES}=1,2 --validation.enable false", None, "^validation.enable: [^\n]*$"),
        ("--transport.kind hub --hub.dir hub", None, "hub.dir: all runs of the sweep would share"),
        ("--grid model.n_heads=16,7", None, "point model.n_heads=7: .*n_heads"),
        ("--arms absent.toml", None, "absent.toml cannot be read"),
        ("", "", "has no arms"),
        ("", "[a\n", "arms.toml:1: is not valid TOML"),
        ("", "steps = 3", "outside an arm"),
        ("", "[optimizer]\nlr = 3", r"\[optimizer\]: lr: unknown key"),
        ("", "[a]\ngrid.optimizer.lr = 3", "give an array"),
        ("", "[a]\noptimizer.lr = [1, 2]", "write grid.optimizer.lr"),
        ("", "[a]\noptimizer.lr = 1\ngrid.optimizer.lr = [2]", "is set twice"),
        ("--optimizer.lr 2", "[a]\noptimizer.lr = 1", "set by arm a and on the command line"),
    ],
)
def test_bad_input_is_refused_before_anything_trains(launcher, arguments, arms, message):
    if arms is not None:
        Path("arms.toml").write_text(arms)
        arguments += " --arms arms.toml"
    with pytest.raises(UserError, match=message):
        run(arguments)
    assert not launcher.configs and not Path("outputs").exists()
