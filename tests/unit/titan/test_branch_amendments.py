"""A branch continues the run as it was amended, unless its own file says otherwise."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import held_out_run, islands, tiny
from tests.helpers.held_out_run import add_source, write_run
from torchtitan_diloco import cli
from torchtitan_diloco.config.branches import BranchSettings, inheritance
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import LR, LR_SCALE, SYNC_EVERY, WEIGHTS
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.model_record import ModelRecord

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

CHECKPOINT, MILESTONE = "island-0/checkpoint/step-8", "island-0/checkpoint/milestones/step-8"
RECIPE = Path(__file__).parents[3] / "train_configs/quickstart.toml"  # has the default outer step
DILOCO = 'method = "diloco", sync_every = 2'
COMMON = "--lr_scheduler.decay_ratio=0", "--optimizer.lr=1e-3", "--model.dim=32", "--validation.enable=false"


def train(run: Path, *overrides: str) -> None:
    with tiny.single_rank(), islands.signals_kept():
        held_out_run.train(run=str(run), overrides=[*COMMON, *overrides])


def branch_of(start: Path, steps: int) -> list[str]:
    loading = f"--checkpoint.initial_load_path={start}", "--checkpoint.initial_load_model_only=false"
    return [*loading, f"--training.steps={steps}"]


def rates(run: Path) -> set[float]:
    return {event["lr"] for event in events(run / "island-0", "inner")}


def corpora_read(run: Path) -> set[str]:
    entries = read_ledger(run / "island-0" / IslandPaths.ledger)[0]
    commits = (entry["consumed"]["0"] for entry in entries if entry["kind"] == "commit")
    read = {name.partition("/")[0] for spans in commits for name, (a, b) in spans.items() if b > a}
    return {Path(entries[0]["sources"][name]["path"]).name for name in read}


@pytest.fixture(scope="module")
def trunk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run = add_source(write_run(tmp_path_factory.mktemp("trunk") / "run", semi_sync=DILOCO))
    (run / "island-0").mkdir()
    ask(run / "island-0", "1", {LR_SCALE: 0.25, WEIGHTS: [70, 0], SYNC_EVERY: 3, LR: 0.5})
    train(run, "--training.steps=8", "--milestones.interval=8")
    return run


@pytest.mark.parametrize("start", [CHECKPOINT, pytest.param(MILESTONE, marks=pytest.mark.slow)])
def test_a_branch_inherits_the_amendments_and_keeps_them_when_it_resumes(start, trunk, tmp_path, capsys):
    run = add_source(write_run(tmp_path / "run", semi_sync=DILOCO), first=True)
    origin = Path(shutil.copytree(trunk / start, tmp_path / "step-8"))
    train(run, *branch_of(origin, 17), "--island.rewarm_steps=0")
    assert [event["step"] for event in events(run / "island-0", "round")] == [10, 13, 16, 17]
    assert events(run / "island-0", "branch")[0]["warnings"] == []
    assert cli.dispatch(["validate", str(run / "config.toml"), *COMMON, *branch_of(origin, 17)]) == 0
    assert f"had data.sources.weight = 0 for {run}/verses, 70 for" in " ".join(
        capsys.readouterr().out.split()
    )
    shutil.rmtree(origin)
    train(run, *branch_of(origin, 20))
    assert (rates(run), corpora_read(run)) == ({0.25e-3}, {"corpus"})
    twig = BranchPoint.read(run / "island-0/checkpoint/step-20")
    assert {key: last for key, (_, last) in twig.amended().items()} == {
        key: last for key, (_, last) in BranchPoint.read(trunk / CHECKPOINT).amended().items()
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", [["--checkpoint.initial_load_amendments=false"], ["--checkpoint.initial_load_model_only=true"]]
)
def test_a_branch_can_drop_the_amendments(flags, trunk, tmp_path):
    run = add_source(write_run(tmp_path / "run", semi_sync=DILOCO))
    train(run, *branch_of(trunk / CHECKPOINT, 12), *flags)
    assert (rates(run), corpora_read(run)) == ({1e-3}, {"corpus", "verses"})


@pytest.mark.slow
def test_a_method_without_amendments_needs_their_values_in_its_file(trunk, tmp_path):
    run = add_source(write_run(tmp_path / "run", semi_sync='method = "none"'))
    with pytest.raises(
        UserError, match=r"cannot inherit.*weight = 70 for .* 0 for .* optimizer.lr = 0.00025"
    ):
        train(run, *branch_of(trunk / CHECKPOINT, 12))
    file = run / "config.toml"
    file.write_text(file.read_text().replace('verses.txt"', 'verses.txt", weight = 0'))
    train(run, *branch_of(trunk / CHECKPOINT, 12), "--optimizer.lr=0.00025")
    assert (rates(run), corpora_read(run)) == ({0.25e-3}, {"corpus"})
    assert events(run / "island-0", "branch")[0]["warnings"] == []


@pytest.mark.slow
def test_an_interval_that_does_not_fit_the_branch_is_left_with_a_warning(trunk, tmp_path):
    run = add_source(write_run(tmp_path / "run", semi_sync=DILOCO))
    train(run, *branch_of(trunk / CHECKPOINT, 11))
    (warning,) = events(run / "island-0", "branch")[0]["warnings"]
    assert "sync_every was amended to 3" in warning


def decide(point, lr=1e-3, sync_every=2, weights=(1.0, 1.0), renamed=False, **added):
    """Return the inherited values, with the sources under their folders' names, and the warnings."""
    stored = point.record["order"]["sources"]
    sources = {
        name + "x" * renamed: source | {"weight": weight, "setting": "tokens" if weight == 1 else weight}
        for (name, source), weight in zip(stored.items(), weights, strict=True)
        if weight is not None
    }
    sources |= {name: {"path": name, "text": name, "weight": weight} for name, weight in added.items()}
    semi_sync = load_config(RECIPE, {"semi_sync.sync_every": sync_every}).config.semi_sync
    found = inheritance(point, BranchSettings(semi_sync, lr, sources))
    values = {key: after for key, (_, after) in found.changes.items()}
    if WEIGHTS in values:
        values[WEIGHTS] = {Path(sources[name]["path"]).name: w for name, w in values[WEIGHTS].items()}
    return values, found.warnings


@pytest.mark.parametrize(
    ("file", "key", "inherited", "warning"),
    [
        ({}, LR_SCALE, 0.25, None),
        ({}, LR, 0.5, None),
        ({"lr": 0.25e-3}, LR_SCALE, None, None),  # as the guide of release 0.4.0 asks
        ({"lr": 2e-3}, LR_SCALE, None, "amended to 0.00025, and the branch sets optimizer.lr = 0.002"),
        ({"sync_every": 3}, SYNC_EVERY, None, None),
        ({"sync_every": 5}, SYNC_EVERY, None, "amended to 3, and the branch sets it to 5"),
        ({"weights": (1.0, 0.0)}, WEIGHTS, None, None),
        ({"weights": (1.0, None)}, WEIGHTS, None, None),
        ({"weights": (3.0, 1.0)}, WEIGHTS, None, "the other weights that its file sets"),
        ({"psalms": 0.5}, WEIGHTS, {"corpus": 2.0, "verses": 0.0}, None),
        ({"weights": (None, 1.0), "psalms": 0.5}, WEIGHTS, {"verses": 0}, "psalms matches none"),
        ({"renamed": True}, WEIGHTS, {"corpus": 70, "verses": 0}, None),  # another sequence length
        ({"weights": (None, None), "psalms": 1.0}, WEIGHTS, None, "the branch has other sources"),
    ],
)
def test_the_file_wins_where_it_differs_from_that_of_the_run(file, key, inherited, warning, trunk):
    values, warnings = decide(BranchPoint.read(trunk / CHECKPOINT), **file)
    assert values.get(key) == inherited
    assert [warning in each for each in warnings] == ([True] if warning else [])


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_weights_of_other_islands_sources_are_not_for_a_branch_with_shared_data(
    is_shared, trunk, tmp_path
):
    """Its islands would stop, because they lack those sources."""
    folder = Path(shutil.copytree(trunk / CHECKPOINT, tmp_path / "step-8"))
    record = ModelRecord.read(folder, {}, "")
    replace(record, settings={**record.settings, "data": {"shared": False}}).write(folder)
    sources = {"psalms": {"path": "psalms", "weight": 1.0}}
    own = BranchSettings(load_config(RECIPE).config.semi_sync, 1e-3, sources, is_shared=is_shared)
    assert (WEIGHTS in inheritance(BranchPoint.read(folder), own).changes) is not is_shared


@pytest.mark.parametrize(("start", "scale"), [(CHECKPOINT, 0.25), (MILESTONE, None)])
def test_a_record_of_release_0_4_lacks_the_learning_rate(start, scale, trunk, tmp_path):
    folder = Path(shutil.copytree(trunk / start, tmp_path / "step-8"))
    record = ModelRecord.read(folder, {}, "")
    replace(record, settings={k: v for k, v in record.settings.items() if k != "optimizer"}).write(folder)
    assert "optimizer" not in json.loads((folder / "model_record.json").read_text())["settings"]
    values, warnings = decide(BranchPoint.read(folder))
    assert values.get(LR_SCALE) == scale and WEIGHTS in values
    assert ["is not recorded" in warning for warning in warnings] == ([] if scale else [True])


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("at_tokens", "read"), [(64, "verses"), (256, "corpus")], ids=["begun", "at the end"]
)
def test_a_branch_begins_with_the_stage_that_its_tokens_have_reached(at_tokens, read, tmp_path):
    """The run has begun the stage at 64 tokens, and ends at 256."""

    def staged(name: str, *stages: tuple[int, str]) -> Path:
        run = add_source(write_run(tmp_path / name, semi_sync=DILOCO))
        with (run / "config.toml").open("a") as file:
            for tokens, source in dict(stages).items():
                weights = ", ".join(f"{each} = {int(each == source)}" for each in ("corpus", "verses"))
                file.write(f"[[stages]]\nat_tokens = {tokens}\nweights = {{{weights}}}\n")
        return run

    origin = staged("origin", (64, "verses"))
    train(origin, "--training.steps=8", "--training.tokens=256")
    branch = staged("branch", (64, "verses"), (at_tokens, read))
    train(branch, *branch_of(origin / CHECKPOINT, 12), "--training.tokens=384")
    assert corpora_read(branch) == {read}
    assert events(branch / "island-0", "branch")[0]["warnings"] == []


@pytest.mark.parametrize("temperature", [None, 5.0])
def test_a_branch_with_another_temperature_keeps_its_own_weights(trunk, temperature):
    point = BranchPoint.read(trunk / CHECKPOINT)
    stored = point.record["order"]["sources"]
    sources = {name: {**each, "weight": 1.0, "setting": "tokens"} for name, each in stored.items()}
    semi_sync = load_config(trunk / "config.toml").config.semi_sync
    found = inheritance(point, BranchSettings(semi_sync, 1e-3, sources, temperature=temperature))
    assert (WEIGHTS in found.changes) == (temperature is None)
