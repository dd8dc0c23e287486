"""All islands validate on the same sample, at every interval, and for each source."""

from pathlib import Path
from unittest import mock

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from harness.events import events
from tests.helpers import held_out_run, tiny
from tests.helpers.held_out_run import add_source, evaluate, text_dataset, validations, write_run
from torchtitan_diloco import cli
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.semi_sync.methods.none import NoSync
from torchtitan_diloco.trainer import DiLoCoTrainer

BLOCKING = 'method = "diloco", sync_every = 4'
UNTRAINED = "--optimizer.lr=1e-30", "--training.steps=1"


def train(run: Path, *overrides: str) -> dict:
    """Return the last validation event."""
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=list(overrides))
    return events(run / "island-0", "validation")[-1]


def new_run(folder: Path, sequences: int = 0) -> Path:
    write_run(folder, semi_sync='method = "none"')
    file = folder / "config.toml"
    file.write_text(file.read_text().replace("freq = 2", f"freq = 2, sequences = {sequences}"))
    return folder


def losses(result: dict) -> dict:
    return {name: score["loss"] for name, score in result.get("sources", {}).items()} | {"": result["loss"]}


def test_the_sample_depends_on_neither_the_batch_size_nor_the_order_of_sources(tmp_path, capsys) -> None:
    run = add_source(new_run(tmp_path / "a", 5))
    first = train(run, *UNTRAINED, "--metrics.enable_tensorboard=true")
    other = train(
        add_source(new_run(tmp_path / "b", 5), first=True), *UNTRAINED, "--training.local_batch_size=3"
    )
    assert (first["tokens"], first["checksum"]) == (5 * 16, other["checksum"])
    assert set(first["sources"]) == {"corpus", "verses"}
    assert losses(other) == pytest.approx(losses(first), rel=1e-5)
    # `eval` computes each source's loss without the trainer.
    assert losses(evaluate(run)) == pytest.approx(losses(first), rel=1e-5)
    curves = EventAccumulator(str(run / "island-0" / "tb")).Reload()
    assert curves.Scalars("validation_sources/verses")[0].value == pytest.approx(losses(first)["verses"])
    assert cli.dispatch(["eval", str(run), "--sequences", "1000"]) == 0
    assert "\n  verses: " in capsys.readouterr().out


@pytest.mark.slow
def test_torchtitan_s_loader_gives_the_same_sample_for_any_batch_size(tmp_path) -> None:
    first, second = (
        train(
            new_run(tmp_path / size, 5),
            *UNTRAINED,
            *text_dataset(tmp_path),
            f"--training.local_batch_size={size}",
        )
        for size in "23"
    )
    assert (first["tokens"], first["checksum"]) == (second["tokens"], second["checksum"])
    assert 4 * 16 < first["tokens"] <= 5 * 16
    assert first["loss"] == pytest.approx(second["loss"], rel=1e-5)


@pytest.mark.ci
def test_an_island_that_jumps_over_an_interval_validates(tmp_path) -> None:
    with mock.patch.object(NoSync, "after_inner_step", lambda _, step, tokens: {2: 5}.get(step, step)):
        train(new_run(tmp_path / "run", 1), "--validation.freq=4")
    assert list(validations(tmp_path / "run")) == [1, 5, 7]


def reported(run: Path) -> tuple[float | None, str]:
    comparison = Comparison([read_folders(run)])
    return comparison.decision().rows[0]["held_out_loss"], " ".join(comparison.warnings())


def stopped_during(step: int):
    original = DiLoCoTrainer.forward_backward_step

    def stop(trainer, **batch):
        if trainer.step == step:
            trainer.drain.request("SIGINT")
        return original(trainer, **batch)

    return mock.patch.object(DiLoCoTrainer, "forward_backward_step", stop)


@pytest.mark.ci
def test_an_earlier_loss_is_not_reported_as_the_final_one(tmp_path) -> None:
    run = new_run(tmp_path / "run", 1)
    with stopped_during(7):
        assert train(run)["step"] == 6
    loss, warnings = reported(run)
    assert loss is None
    assert "the final model was not validated" in warnings


@pytest.mark.slow
def test_a_job_that_has_only_the_last_exchange_left_validates_once(tmp_path) -> None:
    reference = train(write_run(tmp_path / "reference", semi_sync=BLOCKING), "--training.steps=4")
    run = write_run(tmp_path / "run", semi_sync=BLOCKING)
    with stopped_during(4):
        assert train(run, "--training.steps=4")["step"] == 2
    for _ in range(2):
        assert train(run, "--training.steps=4")["loss"] == reference["loss"]
    assert [event["step"] for event in events(run / "island-0", "validation")] == [1, 2, 4]
    assert reported(run) == (reference["loss"], "")
