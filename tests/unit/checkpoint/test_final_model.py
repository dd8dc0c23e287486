"""A run whose last checkpoint has only the model, as with TorchTitan's defaults, stays finished."""

import json

import pytest

from tests.helpers.checkpointed_island import steps_trained, train


def files(folder):
    return {path: path.stat().st_mtime_ns for path in folder.glob("checkpoint/*/*")}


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
