"""Resuming restores the outer loop, data position and metrics; load options apply once."""

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from harness.events import events
from tests.helpers.checkpointed_island import EVERY, steps_trained, train
from tests.helpers.tiny import SyntheticDataLoader
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import EventTail, curve, read_island
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.rollbacks import request_for_load_step
from torchtitan_diloco.trainer import DiLoCoTrainer

STEPS, SAVED_AT = 12, 6


@pytest.fixture(scope="module")
def straight(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """An island that was never stopped, and saved in the middle of a window."""
    folder = tmp_path_factory.mktemp("straight")
    return folder, train(folder, STEPS, interval=SAVED_AT, **{"metrics.enable_tensorboard": True})


@pytest.fixture
def stopped(straight: tuple[Path, dict[str, Any]], tmp_path: Path) -> Path:
    """The same island as if it had been lost after step 12, with its checkpoint of step 6 only; on another file system."""
    folder = Path(shutil.copytree(straight[0], tmp_path / "moved"))
    shutil.rmtree(folder / "checkpoint" / f"step-{STEPS}")
    return folder


def test_the_outer_loop_resumes_in_the_middle_of_its_window(
    straight: tuple[Path, dict[str, Any]], stopped: Path
) -> None:
    assert SAVED_AT % EVERY
    resumed = train(stopped, STEPS, interval=SAVED_AT)
    assert resumed["weights"] == straight[1]["weights"]
    assert resumed["logged"] == straight[1]["logged"][SAVED_AT:]
    states = [OuterParts().read(folder / "checkpoint" / f"step-{STEPS}") for folder in (straight[0], stopped)]
    assert states[0] is not None and states[1] is not None
    assert states[0][0] == states[1][0] and states[0][1].keys() == {"anchor.0", "momentum.0"}
    for name, tensor in states[0][1].items():
        assert torch.equal(tensor, states[1][1][name]) and tensor.any()


def test_one_value_for_every_step_in_tensorboard_after_going_on_from_an_older_one(stopped: Path) -> None:
    train(stopped, STEPS, **{"metrics.enable_tensorboard": True})
    assert steps_trained(stopped) == [*range(1, STEPS + 1), *range(SAVED_AT + 1, STEPS + 1)]
    counted = curve(EventTail(stopped / "events.jsonl").read())
    assert list(counted) == list(range(1, STEPS + 1))
    assert {event["incarnation"] for event in list(counted.values())[SAVED_AT:]} == {
        events(stopped, "start")[-1]["incarnation"]
    }
    curves = EventAccumulator(str(stopped / "tb")).Reload()
    for tag in curves.Tags()["scalars"]:
        slots = {event["step"] for event in events(stopped, "round")}
        expected = slots if tag.startswith("outer/") else range(1, STEPS + 1)
        assert [value.step for value in curves.Scalars(tag)] == sorted(expected), tag


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("to", [8, 4])
def test_an_island_that_went_back_to_another_s_state_resumes_from_there_and_not_from_a_later_step_of_its_own(
    to: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It had saved steps 4 and 8 before it took, at step 9, the state of one that was at step ``to``."""
    train_step = DiLoCoTrainer.train_step

    def back_at_9(self: DiLoCoTrainer, data: Any) -> None:
        train_step(self, data)
        if self.step == to + 1 and self.method.checkpoint_revision():
            raise KeyboardInterrupt
        if self.step == 9:
            self.step = to
            self.method.mark_checkpoint_outdated()

    with monkeypatch.context() as patch:
        patch.setattr(DiLoCoTrainer, "train_step", back_at_9)
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path, STEPS, method="none", keep_latest_k=2)
    assert [event["step"] for event in events(tmp_path, "checkpoint")] == [4, 8, to]
    train(tmp_path, STEPS, method="none")
    assert steps_trained(tmp_path) == [*range(1, 10), to + 1, *range(to + 1, STEPS + 1)]


def test_an_island_that_jumps_over_a_step_at_which_it_would_have_saved_saves_where_it_lands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one that catches up with the others does; a restart is no jump."""
    train_step = DiLoCoTrainer.train_step

    def jumps(self: DiLoCoTrainer, data: Any) -> None:
        train_step(self, data)
        self.step = {5: 6, 7: 14}.get(self.step, self.step)

    monkeypatch.setattr(DiLoCoTrainer, "train_step", jumps)
    train(tmp_path, 15, method="none")
    assert [event["step"] for event in events(tmp_path, "checkpoint")] == [4, 14, 15]
    train(tmp_path, 17, method="none")
    assert [event["step"] for event in events(tmp_path, "checkpoint")] == [4, 14, 15, 16, 17]


def test_after_a_kill_the_data_resumes_where_the_weights_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[int] = []
    row = SyntheticDataLoader.row
    monkeypatch.setattr(
        SyntheticDataLoader, "row", lambda self, index: read.append(index) or row(self, index)
    )
    train_step = DiLoCoTrainer.train_step

    def killed_at_6(self: DiLoCoTrainer, data: Any) -> None:
        train_step(self, data)
        if self.step == 6:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(DiLoCoTrainer, "train_step", killed_at_6)
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path, 8, method="none")
    assert read == list(range(6))
    train(tmp_path, 8, method="none")
    assert read[6:] == [4, 5, 6, 7]


def test_a_missing_state_is_an_error_that_names_it_and_the_way_out(stopped: Path) -> None:
    init = DiLoCoTrainer.__init__

    def without_data(self: DiLoCoTrainer, config: Any) -> None:
        init(self, config)
        del self.checkpointer.states["dataloader"]  # type: ignore[attr-defined]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DiLoCoTrainer, "__init__", without_data)
        train(stopped, 8, allow_missing=["dataloader"])
    with pytest.raises(
        UserError,
        match=r'the checkpoint of step 8 lacks "dataloader"; set checkpoint.allow_missing = \["dataloader"\] to resume',
    ):
        train(stopped, 10)
    assert train(stopped, 10, allow_missing=["dataloader"])["steps"] == 10


def test_so_is_a_missing_outer_state(tmp_path: Path) -> None:
    train(tmp_path, 4, method="none")
    with pytest.raises(
        UserError, match=r'the checkpoint of step 4 lacks "outer"; set checkpoint.allow_missing = \["outer"\]'
    ):
        train(tmp_path, 8)
    train(tmp_path, 8, allow_missing=["outer"])
    assert steps_trained(tmp_path) == list(range(1, 9))


@pytest.mark.ci
def test_a_step_to_go_back_to_is_gone_back_to_once(tmp_path: Path) -> None:
    train(tmp_path, 12)
    train(tmp_path, 10, load_step=4, interval=2)
    assert steps_trained(tmp_path) == [*range(1, 13), *range(5, 11)]
    assert [event["step"] for event in events(tmp_path, "rewind")] == [4]
    assert list(curve(EventTail(tmp_path / "events.jsonl").read())) == list(range(1, 11))
    figures = read_island(tmp_path)
    assert (figures.step, figures.current_step, figures.tokens) == (
        10,
        10,
        10 * events(tmp_path, "inner")[0]["tokens"],
    )
    assert (tmp_path / "checkpoint" / "discarded" / "1" / "step-12").is_dir()
    train(tmp_path, 11, load_step=4)
    assert steps_trained(tmp_path)[18:] == [11]
    train(tmp_path, 12)
    assert steps_trained(tmp_path)[19:] == [12]
    with pytest.raises(
        UserError,
        match=r"^checkpoint\.load_step: step 7 in .* does not exist; steps with a complete checkpoint: 12, 11",
    ):
        train(tmp_path, 12, load_step=7)


def test_one_that_is_past_its_last_step_has_nothing_to_train(tmp_path: Path) -> None:
    """Also where the warm-up takes all steps, after which TorchTitan's schedule knows no rate."""
    train(tmp_path, 8)
    assert train(tmp_path, 5, **{"lr_scheduler.warmup_steps": 200})["steps"] == 8
    assert steps_trained(tmp_path) == list(range(1, 9))


@pytest.mark.ci
def test_what_is_not_to_be_loaded_is_left_out_once(tmp_path: Path) -> None:
    loaded: list[set[str]] = []
    train(tmp_path, 4)
    states_to_load = "torchtitan_diloco.titan.checkpoint.manager.IslandCheckpointManager._states_to_load"
    with pytest.MonkeyPatch.context() as patch:
        from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager

        original = IslandCheckpointManager._states_to_load

        def look(self: Any, model_only: bool) -> dict[str, Any]:
            states = original(self, model_only)
            loaded.append({"optimizer", "lr_scheduler"} & states.keys())
            return states

        patch.setattr(states_to_load, look)
        train(tmp_path, 8, exclude_from_loading=["optimizer"])
        train(tmp_path, 9, exclude_from_loading=["optimizer"])
        train(tmp_path, 10, exclude_from_loading=["optimizer"], load_step=8)
        train(tmp_path, 11, exclude_from_loading=["optimizer"])
    everything = {"lr_scheduler", "optimizer"}
    assert loaded == [{"lr_scheduler"}, everything, {"lr_scheduler"}, everything]


def test_a_checkpoint_of_another_model_is_distinguished_from_a_damaged_one(stopped: Path) -> None:
    with pytest.raises(UserError, match=r"step-6 holds another model: model\.n_layers was 1 and is 2"):
        train(stopped, STEPS, layers=2)
    with (
        mock.patch.object(ModelRecord, "read", return_value=None),  # as for an earlier release
        pytest.raises(UserError, match=r"step-6 does not fit this model, optimizer and data \(rank 0: "),
    ):
        train(stopped, STEPS, layers=2)
    assert events(stopped, "error") == []


@pytest.mark.ci
def test_load_step_does_not_repeat_a_rollback_that_the_island_has_followed(tmp_path: Path) -> None:
    train(tmp_path, 8, interval=4)
    request_for_load_step(tmp_path, tmp_path / "checkpoint", 4)  # as another island does
    train(tmp_path, 6)
    train(tmp_path, 7, load_step=4)
    assert steps_trained(tmp_path)[8:] == [5, 6, 7]
    assert "was applied before" in events(tmp_path, "alert")[0]["message"]
