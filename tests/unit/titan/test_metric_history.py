"""TensorBoard curves and the W&B identity survive validations, restarts, heals and rollbacks."""

import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.helpers import islands, tiny
from tests.helpers.checkpointed_island import config_of, train
from tests.helpers.text_data import numbered, text_loader, text_options
from torchtitan_diloco.observe.wandb_run import COPIED_POINTS, WandbWriter, thinned
from torchtitan_diloco.semi_sync.methods.none import NoSync
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.titan import method_setup
from torchtitan_diloco.titan.api import metrics
from torchtitan_diloco.titan.metrics import WandbCurves
from torchtitan_diloco.titan.validation import IslandValidator
from torchtitan_diloco.util.versions import TITAN_03, TITAN_04


@pytest.fixture(autouse=True)
def no_wandb_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("WANDB_") or name == RUN_ID]:
        monkeypatch.delenv(name)


def logged_steps(folder: Path, log_freq: int) -> list[list[int]]:
    """Train to step 8; the steps of the training curve and of the validation curve."""
    validator = IslandValidator.Config(enable=True, freq=2, dataloader=text_loader())
    config = config_of(folder, 8, "none", validator=validator, **text_options())
    config.metrics.enable_tensorboard, config.metrics.log_freq = True, log_freq
    with numbered(2), tiny.single_rank():
        islands.run_to_the_end(config)
    curves = EventAccumulator(str(folder / "tb")).Reload()
    tags = "loss_metrics/global_avg_loss", "validation_metrics/loss"
    return [[point.step for point in curves.Scalars(tag)] for tag in tags]


def test_curves_stay_whole_when_a_restart_validates_before_it_logs_a_loss(tmp_path: Path) -> None:
    assert logged_steps(tmp_path, 4) == [[1, 4, 8], [1, 2, 4, 6, 8]]
    shutil.rmtree(tmp_path / "checkpoint" / "step-8")
    for file in list((tmp_path / "tb").iterdir()):  # a real restart takes more than the second in the name
        file.rename(file.with_name("events.out.tfevents.0"))
    assert logged_steps(tmp_path, 4) == [[1, 4, 8], [1, 2, 4, 6, 8]]


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("log_freq, expected", [(1, [1, 2, 3, 4, 5, 6, 7, 8]), (4, [1, 4, 8])])
def test_curves_stay_whole_when_a_heal_goes_back(log_freq: int, expected: list[int], tmp_path: Path) -> None:
    heals = {7: 2}
    with mock.patch.object(NoSync, "after_inner_step", lambda _, step, tokens: heals.pop(step, step)):
        assert logged_steps(tmp_path, log_freq) == [expected, [1, 2, 4, 6, 8]]


def test_wandb_ids_differ_by_run_island_and_rank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [WandbWriter(tmp_path / folder, "job", 0, 2).variables() for folder in "ab"]
    monkeypatch.setenv(method_setup.RUN_ID, "0123456789")
    found += [
        WandbWriter(tmp_path / str(i), "job", i, 2, rank).variables() for i in (0, 1) for rank in (0, 1)
    ]
    assert len({variables["WANDB_RUN_ID"] for variables in found}) == 6
    assert [variables["WANDB_RUN_GROUP"] for variables in found] == 2 * ["job"] + 4 * ["job-01234567"]
    assert WandbWriter(tmp_path / "a", "job", 0, 2).variables() == found[0]


def test_the_user_s_wandb_variables_take_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_RUN_ID", "mine")
    monkeypatch.setenv("WANDB_RUN_GROUP", "ours")
    assert WandbWriter(tmp_path, "job", 0, 1).variables()["WANDB_RUN_ID"] == "mine"
    assert WandbWriter(tmp_path, "job", 1, 2).variables()["WANDB_RUN_ID"] == "mine-island-1"
    monkeypatch.setenv("WANDB_FORK_FROM", "other?_step=3")
    assert WandbWriter(tmp_path, "job", 0, 1).variables() == {
        "WANDB_RUN_GROUP": "ours",
        "WANDB_RUN_NAME": "job-island-0",
    }


@pytest.mark.slow
def test_a_restart_reopens_the_same_offline_wandb_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    wandb = pytest.importorskip("wandb")
    init, opened = wandb.init, []

    def record(**arguments: Any) -> None:
        run = init(**arguments)
        opened.append((run.id, run.group, run.name))

    monkeypatch.setattr(wandb, "init", record)
    for steps in (1, 2):
        try:
            train(tmp_path, steps, "none", run_name="job", **{"metrics.enable_wandb": True})
        finally:
            wandb.teardown()
    assert opened == 2 * [(opened[0][0], "job", "job-island-0")]


def recorded_wandb_runs(opened: dict[str, dict[int, Any]]) -> Any:
    """Replace W&B's client with one that drops earlier steps, as W&B does."""
    steps: dict[int, Any] = {}

    def init(**_: Any) -> None:
        nonlocal steps
        steps = opened.setdefault(os.environ["WANDB_RUN_NAME"], {})

    def log(values: dict[str, Any], step: int, **_: Any) -> None:
        if step >= max(steps, default=0):
            steps.setdefault(step, {}).update(values)

    return mock.patch.multiple("wandb", init=init, log=log, define_metric=mock.Mock())


def wandb_logger(folder: Path) -> Any:
    if TITAN_03 or TITAN_04:
        return metrics.WandBLogger(str(folder))
    from torchtitan_diloco.titan.step_metrics import SteppedWandB

    return SteppedWandB.Config().build(log_dir=str(folder))


@pytest.mark.ci
@pytest.mark.parametrize("method", [pytest.param("none", marks=pytest.mark.slow), "diloco"])
def test_after_a_rollback_a_new_wandb_run_has_the_surviving_and_the_retrained_steps(
    tmp_path: Path, method: str
) -> None:
    def job(steps: int, **settings: Any) -> None:
        logging = {"metrics.enable_wandb": True, "metrics.log_freq": 1, "checkpoint.interval": 2}
        train(tmp_path / "island-0", steps, method, run_name="job", **logging, **settings)

    with recorded_wandb_runs(runs := {}):
        job(6)
        job(5, **{"checkpoint.load_step": 4})
        job(7)
    assert list(runs) == ["job-island-0", "job-island-0-rollback-1"]
    first, second = runs.values()
    assert (list(first), list(second)) == ([*range(1, 7)], [*range(1, 8)])
    assert first[4].items() >= second[4].items() and second[4]["loss_metrics/global_avg_loss"]
    assert first[5] != second[5]


def test_a_long_history_is_thinned_but_keeps_its_last_step_and_its_validations() -> None:
    steps = {step: {"loss": 1.0} | ({} if step % 1000 else {"held-out": 1.0}) for step in range(1, 20_002)}
    kept = thinned(steps)
    assert len(kept) <= COPIED_POINTS + 20 and {*range(1000, 20_001, 1000), 20_001} <= kept.keys()


@pytest.mark.slow
def test_the_real_wandb_stores_the_steps_after_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    wandb, runs = pytest.importorskip("wandb"), []
    curves = WandbCurves(WandbWriter(tmp_path, "job", 0, 1), lambda: wandb_logger(tmp_path))
    try:
        for steps, loss in ((range(1, 6), 9.0), (range(3, 5), 1.0)):
            curves.roll_back(steps[0] - 1)
            for step in steps:
                curves.log({"loss": loss}, step)
            runs.append((wandb.run.name, wandb.run.group, wandb.run.step))
        curves.close()
    finally:
        wandb.teardown()
    assert runs == [("job-island-0", "job", 5), ("job-island-0-rollback-1", "job", 4)]
    tagged = {
        file.stem.endswith("rollback-1"): b"rolled-back" in file.read_bytes()
        for file in tmp_path.glob("wandb/offline-*/*.wandb")
    }
    assert tagged == {False: True, True: False}
