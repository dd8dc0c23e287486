"""A finished model outlives a longer run, and a run whose last checkpoint has only the model stays finished."""

import json
import shutil

import pytest

from tests.helpers import held_out_run, tiny
from tests.helpers.checkpointed_island import steps_trained, train
from tests.helpers.held_out_run import evaluate, write_run
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.milestones import list_milestones

FEW_KEPT = (
    "--checkpoint.interval=2 --checkpoint.keep_latest_k=2 --milestones.keep=2 --validation.enable=false"
)


def files(folder):
    return {path: path.stat().st_mtime_ns for path in folder.glob("checkpoint/*/*")}


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "method, options",
    [
        ("diloco", {"export_dtype": "bfloat16"}),
        ("none", {"interval": 100}),
        ("diloco", {"token_budget": 96, "interval": 100}),
        ("none", {"token_budget": 80}),
    ],
)
def test_another_job_trains_and_saves_nothing(tmp_path, method, options):
    train(tmp_path, 6, method, last_save_model_only=True, **options)
    before = files(tmp_path), steps_trained(tmp_path)
    train(tmp_path, 6, method, last_save_model_only=True, **options)
    assert (files(tmp_path), steps_trained(tmp_path)) == before
    assert json.loads((tmp_path / "state.json").read_text())["state"] == "done"


@pytest.mark.ci
def test_a_longer_run_continues_from_the_last_full_checkpoint(tmp_path):
    for steps in (6, 8):
        train(tmp_path, steps, last_save_model_only=True)
    assert steps_trained(tmp_path) == [*range(1, 7), *range(5, 9)]


def train_from_file(run, flags):
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=f"{FEW_KEPT} {flags}".split())
    return run / "island-0/checkpoint/milestones"


def as_an_earlier_release(folder, interval):
    """Those releases marked nothing, and kept no milestone without an interval."""
    next(folder.glob(f"*/{StepPaths.final}")).unlink()
    if not interval:
        shutil.rmtree(folder)


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    "method, interval, length, more",
    [
        pytest.param("diloco", 2, "steps", "", marks=pytest.mark.ci),
        pytest.param("none", 0, "steps", "", marks=pytest.mark.ci),
        ("diloco", 0, "tokens", ""),
        ("diloco", 2, "tokens", ""),
        ("diloco", 2, "steps", "--island.own_sync_every=1"),
        ("none", 2, "tokens", ""),
    ],
)
def test_a_longer_run_keeps_the_finished_model(tmp_path, method, interval, length, more, is_old):
    run = write_run(tmp_path / "run", semi_sync=f'method = "{method}", sync_every = 2')
    unit = 32 if length == "tokens" else 1
    flags = f"--milestones.interval={interval} {more} --training.{length}"
    folder = train_from_file(run, f"{flags}={5 * unit}")
    final = list_milestones(folder)[-1]
    loss = evaluate(run)["loss"]
    if is_old:
        as_an_earlier_release(folder, interval)
    train_from_file(run, f"{flags}={24 * unit}")
    found = list_milestones(folder)
    assert [one.step for one in found if (one.path / StepPaths.final).exists()] == [
        final.step,
        found[-1].step,
    ]
    assert len(found) == (4 if interval else 2)
    result = evaluate(run, "--step", str(final.step))
    assert (result["checkpoint"], result["loss"]) == (str(final.path), loss)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "none"])
def test_a_model_only_run_that_trains_its_end_again_sets_the_finished_model_aside(tmp_path, method):
    run = write_run(tmp_path / "run", semi_sync=f'method = "{method}", sync_every = 2')
    flags = "--milestones.interval=4 --checkpoint.interval=4"
    folder = train_from_file(run, f"{flags} --checkpoint.last_save_model_only")
    loss = evaluate(run)["loss"]
    as_an_earlier_release(folder, 4)
    train_from_file(run, f"{flags} --checkpoint.interval=1 --training.steps=24")
    assert evaluate(folder / "discarded/step-7")["loss"] == loss
