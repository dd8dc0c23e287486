"""Sharded islands validate the global model without changing training, while fragments are in flight."""

from pathlib import Path

import pytest

from harness.events import events
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.held_out_run import add_source, evaluate, text_dataset, validations, write_run

LAYOUTS = {
    "fsdp": ["--parallelism.fsdp_reshard_after_forward=never", "--checkpoint.async_mode=async"],
    "tensor": ["--parallelism.tensor_parallel_degree=2"],
    "pipeline": ["--parallelism.pipeline_parallel_degree=2"],
}
SAMPLED = {"single": (1, ["--training.local_batch_size=3"])} | {name: (2, LAYOUTS[name]) for name in LAYOUTS}
DATA = "share", "text"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("evaluation")
    cases = {
        name + suffix: {
            "call": "tests.helpers.held_out_run:train",
            "size": 2,
            "run": str(
                add_source(write_run(folder / (name + suffix), layers=2 if name == "pipeline" else 1))
            ),
            "overrides": [*layout, *more],
        }
        for name, layout in LAYOUTS.items()
        for suffix, more in (("", []), ("-plain", ["--validation.enable=false"]))
    }
    for name, (size, layout) in SAMPLED.items():
        for data, setting in zip(DATA, ([], text_dataset(folder)), strict=True):
            cases[f"{name}-{data}"] = {
                "call": "tests.helpers.held_out_run:train",
                "size": size,
                "run": str(add_source(write_run(folder / f"{name}-{data}", layers=2))),
                "overrides": [*layout, *setting, "--validation.sequences=5", "--training.steps=1"],
            }
    run_cases(folder, cases)
    return folder


@pytest.mark.parametrize("name", LAYOUTS)
def test_validation_does_not_change_training(name: str, folder: Path) -> None:
    assert facts(folder, name) == facts(folder, f"{name}-plain")


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_loss_is_that_of_the_saved_anchor(name: str, folder: Path) -> None:
    assert validations(folder / name)[4] == pytest.approx(
        evaluate(folder / name, "--step", "4")["loss"], rel=1e-5
    )


@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize("name", LAYOUTS)
def test_every_layout_scores_the_same_sequences(name: str, data: str, folder: Path) -> None:
    ((single,), (sharded,)) = (
        events(folder / f"{n}-{data}" / "island-0", "validation") for n in ("single", name)
    )
    assert (sharded["tokens"], sharded["checksum"]) == (single["tokens"], single["checksum"])


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_loss_of_each_source_is_that_of_eval(name: str, folder: Path) -> None:
    logged = events(folder / name / "island-0", "validation")[-1]["sources"]
    expected = evaluate(folder / name)["sources"]
    assert logged == {source: pytest.approx(score, rel=1e-4) for source, score in expected.items()}
