"""A branch starts from the global model and the run's data positions."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import held_out_run, islands, tiny
from tests.helpers.event_schema import problems
from tests.helpers.held_out_run import add_source, validations, write_run
from tests.helpers.ledgers import merged_samples
from torchtitan_diloco import cli
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.store.branch_point import RECORD
from torchtitan_diloco.store.commit_marker import hashed, read_marker, write_marker
from torchtitan_diloco.store.folder import IslandPaths

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

CHECKPOINT, MILESTONE = "island-0/checkpoint/step-4", "island-0/checkpoint/milestones/step-4"
NONE, LOCAL_SGD = 'method = "none"', 'method = "local_sgd", sync_every = 4'


def train(run: Path, *overrides: str) -> None:
    with tiny.single_rank(), islands.signals_kept():
        held_out_run.train(run=str(run), overrides=list(overrides))


def options(start: Path) -> list[str]:
    """One step that changes no weight."""
    loading = f"--checkpoint.initial_load_path={start}", "--checkpoint.initial_load_model_only=false"
    return [*loading, "--optimizer.lr=1e-30", "--training.steps=5"]


def first_positions(run: Path) -> dict[str, int]:
    """Return the samples by corpus that the run's ledger counts as read before its first step."""
    entries = read_ledger(run / "island-0" / IslandPaths.ledger)[0]
    head = next(run_positions(entry) for entry in entries if entry["kind"] == "head")
    return {
        Path(source["path"]).name: sum(at for stream, at in head.items() if stream.startswith(name))
        for name, source in entries[0]["sources"].items()
    }


def warnings_of(run: Path) -> list[str]:
    (event,) = events(run / "island-0", "branch")
    assert problems([event]) == []
    return event["warnings"]


@pytest.fixture(scope="module")
def trunk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A streaming run. At step 4 it has applied the sync of step 2, and that of step 4 is in flight."""
    run = add_source(write_run(tmp_path_factory.mktemp("trunk") / "run"))
    train(run, "--milestones.interval=4")
    return run


@pytest.fixture(scope="module")
def merged(trunk: Path) -> dict[str, int]:
    """The samples by corpus in the trunk's global model at step 4."""
    sources = read_ledger(trunk / "island-0" / IslandPaths.ledger)[0][0]["sources"]
    positions = run_positions(json.loads((trunk / CHECKPOINT / "outer.json").read_text())["outer"])
    counts = {
        Path(s["path"]).name: sum(at for n, at in positions.items() if name in n)
        for name, s in sources.items()
    }
    assert all(counts.values())
    return counts


@pytest.mark.ci
@pytest.mark.parametrize(
    ("start", "semi_sync"),
    [
        (CHECKPOINT, LOCAL_SGD),
        (MILESTONE, NONE),
        pytest.param(CHECKPOINT, NONE, marks=pytest.mark.slow),
        pytest.param(MILESTONE, held_out_run.STREAMING, marks=pytest.mark.slow),
    ],
)
def test_a_cooldown_starts_from_the_global_model(start, semi_sync, trunk, merged, tmp_path):
    run = add_source(write_run(tmp_path / "run", semi_sync=semi_sync))
    train(run, *options(trunk / start))
    assert validations(run) == {5: pytest.approx(validations(trunk)[4], rel=1e-6)}
    assert (first_positions(run), warnings_of(run)) == (merged, [])


@pytest.mark.ci
@pytest.mark.parametrize("semi_sync", [LOCAL_SGD, pytest.param(NONE, marks=pytest.mark.slow)])
def test_an_anneal_keeps_its_place_in_the_source_that_stays(semi_sync, trunk, merged, tmp_path):
    run = add_source(write_run(tmp_path / "run", semi_sync=semi_sync), "psalms")
    train(run, *options(trunk / CHECKPOINT))
    assert first_positions(run) == {"corpus": merged["corpus"], "psalms": 0}
    (warning,) = warnings_of(run)
    assert "verses is no longer a source" in warning
    train(run, *options(trunk / CHECKPOINT), "--training.steps=6")  # resumes from its own checkpoint
    assert audit_run([run]).problems == []


@pytest.mark.slow
def test_a_longer_context_keeps_the_tokens_read_and_says_what_repeats(trunk, merged, tmp_path, capsys):
    run, settings = write_run(tmp_path / "run"), [*options(trunk / MILESTONE), "--training.seq_len=32"]
    train(run, *settings)
    assert first_positions(run)["corpus"] == pytest.approx(merged["corpus"] / 2, abs=0.6)
    (warning,) = warnings_of(run)
    assert "of their text has been trained on" in warning
    for command in (["status", str(run)], ["validate", str(run / "config.toml"), *settings]):
        capsys.readouterr()
        assert cli.dispatch(command) == 0
        assert f"warning: {warning}" in capsys.readouterr().out


@pytest.mark.slow
def test_weights_alone_are_the_global_ones_and_restart_the_data_with_a_warning(trunk, tmp_path):
    run = add_source(write_run(tmp_path / "run"))
    train(
        run, *options(trunk / CHECKPOINT), "--checkpoint.initial_load_model_only=true", "--training.steps=1"
    )
    assert validations(run) == {1: pytest.approx(validations(trunk)[4], rel=1e-6)}
    assert first_positions(run) == {"corpus": 0, "verses": 0}
    assert "initial_load_model_only = false" in warnings_of(run)[0]


@pytest.mark.slow
def test_a_checkpoint_of_an_earlier_release_has_enough_for_a_branch(trunk, merged, tmp_path):
    old = Path(shutil.copytree(trunk / CHECKPOINT, tmp_path / "step-4"))
    description, marker = json.loads((old / "outer.json").read_text()), read_marker(old)
    del description[RECORD]
    (old / "outer.json").write_text(json.dumps(description))
    write_marker(old, replace(marker, files={**marker.files, "outer.json": hashed(old / "outer.json")}))
    run = add_source(write_run(tmp_path / "run", semi_sync=LOCAL_SGD))
    train(run, *options(old))
    assert validations(run) == {5: pytest.approx(validations(trunk)[4], rel=1e-6)}
    assert first_positions(run) == merged


@pytest.mark.slow
@pytest.mark.parametrize("semi_sync", [LOCAL_SGD, NONE])
def test_a_branch_inherits_the_tokens_that_a_budget_has_spent(semi_sync, tmp_path):
    trunk, run = (write_run(tmp_path / name, semi_sync=semi_sync) for name in ("trunk", "run"))
    train(trunk, "--training.tokens=256", "--training.steps=100")
    with pytest.raises(UserError, match=r"^training\.tokens: .* has merged 128 tokens already"):
        train(run, *options(trunk / CHECKPOINT), "--training.tokens=128")
    train(run, *options(trunk / CHECKPOINT), "--training.steps=100", "--training.tokens=200")
    assert 128 in [event["merged"] for event in events(run / "island-0", "budget")]
    assert first_positions(run) == {"corpus": 8}


@pytest.mark.slow
def test_branches_to_and_from_elastic_data_repeat_no_sample(trunk, tmp_path):
    seen, start = merged_samples(trunk), trunk / "island-0/checkpoint/step-7"
    for steps, assignment in (
        (9, []),
        (11, ["--data.assignment=shards"]),
        (13, ["--data.assignment=elastic"]),
    ):
        run = add_source(write_run(tmp_path / str(steps)))
        train(run, *options(start), f"--training.steps={steps}", *assignment)
        own = merged_samples(run)
        assert len(own) == 4 and not own & seen
        assert (warnings_of(run), audit_run([run]).problems) == ([], [])
        seen, start = seen | own, run / f"island-0/checkpoint/step-{steps}"


@pytest.mark.slow
@pytest.mark.parametrize("start", [CHECKPOINT, MILESTONE])
def test_a_damaged_anchor_is_refused(start, trunk, tmp_path):
    copy = Path(shutil.copytree(trunk / start, tmp_path / "step-4"))
    file = copy / "anchor.1.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"\x7f")
    with pytest.raises(
        UserError, match=r"^checkpoint\.initial_load_path: .*anchor.1.safetensors does not match"
    ):
        train(write_run(tmp_path / "run"), *options(copy))


@pytest.mark.slow
def test_a_milestone_of_another_model_is_refused(trunk, tmp_path):
    run = write_run(tmp_path / "run", layers=2)
    with pytest.raises(UserError, match=r"^checkpoint\.initial_load_path: .*n_layers was 1 and is 2"):
        train(run, *options(trunk / MILESTONE))
    with pytest.raises(UserError, match=r"^checkpoint\.initial_load_path: .*(lacks layers.1|fit neither)"):
        train(run, *options(trunk / MILESTONE), "--checkpoint.allow_changes=model.n_layers")


@pytest.mark.slow
@pytest.mark.parametrize("semi_sync", [NONE, LOCAL_SGD])
def test_a_cooldown_in_tokens_decays_from_the_branch_point(semi_sync, trunk, tmp_path):
    origin, run = (write_run(tmp_path / name, semi_sync=semi_sync) for name in ("origin", "run"))
    schedule = "--training.steps=1000", "--optimizer.lr=1e-3", "--model.dim=32", "--validation.enable=false"
    train(origin, *schedule, "--training.tokens=256", "--lr_scheduler.decay_ratio=0")
    start = origin / "island-0/checkpoint/step-8"  # of 32 tokens each
    flags = *schedule, "--checkpoint.initial_load_model_only=false", "--training.cooldown_tokens=0.256K"
    for wrong, message in (
        ([], "every island needs the checkpoint"),
        ([f"--checkpoint.initial_load_path={trunk / CHECKPOINT}"], "of a run with a token budget"),
        (
            [f"--checkpoint.initial_load_path={start}", "--training.steps=4"],
            "raise training.steps to at least 20",
        ),
        (["--training.tokens=1M"], "follows from training.cooldown_tokens"),
    ):
        with pytest.raises(UserError, match=message):
            train(run, *flags, *wrong)
    train(run, *flags, f"--checkpoint.initial_load_path={start}")
    rates = {event["step"]: event["lr"] for event in events(run / "island-0", "inner")}
    assert rates == pytest.approx({9 + i: 1e-3 * (1 - i / 8) for i in range(8)}, abs=1e-5)
    assert warnings_of(run) == []
    shutil.rmtree(origin)
    train(run, *flags, f"--checkpoint.initial_load_path={start}", "--training.cooldown_tokens=384")
    assert events(run / "island-0", "budget")[-1]["tokens"] == 256 + 384
    with pytest.raises(UserError, match="cannot be shortened"):
        train(run, *flags)


@pytest.mark.slow
def test_a_cooldown_that_undoes_a_decay_says_so(tmp_path):
    origin, run = (write_run(tmp_path / name, semi_sync=NONE) for name in ("origin", "run"))
    schedule = "--training.steps=1000", "--model.dim=32", "--validation.enable=false"
    train(origin, *schedule, "--training.tokens=256", "--lr_scheduler.decay_type=cosine")
    train(run, *schedule, *options(origin / CHECKPOINT)[:2], "--training.cooldown_tokens=64")
    (warning,) = warnings_of(run)
    assert "50% through its cosine decay" in warning
