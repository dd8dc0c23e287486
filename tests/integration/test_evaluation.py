"""Sharded islands validate the global model without changing training, while fragments are in flight."""

from pathlib import Path

import pytest

from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.held_out_run import evaluate, validations, write_run

LAYOUTS = {
    "fsdp": ["--parallelism.fsdp_reshard_after_forward=never", "--checkpoint.async_mode=async"],
    "tensor": ["--parallelism.tensor_parallel_degree=2"],
    "pipeline": ["--parallelism.pipeline_parallel_degree=2"],
}

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("evaluation")
    cases = {
        name + suffix: {
            "call": "tests.helpers.held_out_run:train",
            "size": 2,
            "run": str(write_run(folder / (name + suffix), layers=2 if name == "pipeline" else 1)),
            "overrides": [*layout, *more],
        }
        for name, layout in LAYOUTS.items()
        for suffix, more in (("", []), ("-plain", ["--validation.enable=false"]))
    }
    run_cases(folder, cases, timeout_s=180)
    return folder


@pytest.mark.parametrize("name", LAYOUTS)
def test_validation_does_not_change_training(name: str, folder: Path) -> None:
    assert facts(folder, name) == facts(folder, f"{name}-plain")


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_loss_is_that_of_the_saved_anchor(name: str, folder: Path) -> None:
    assert validations(folder / name)[4] == pytest.approx(
        evaluate(folder / name, "--step", "4")["loss"], rel=1e-5
    )
