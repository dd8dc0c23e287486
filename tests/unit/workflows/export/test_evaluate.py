"""Validation and ``eval`` score the same global model, and validation leaves training unchanged."""

import math
from pathlib import Path
from typing import Any

import pytest

from tests.helpers import held_out_run, tiny
from tests.helpers.held_out_run import evaluate, validations, write_run
from torchtitan_diloco import cli
from torchtitan_diloco.data.corpus import Corpus
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.validation import IslandValidator


def train(run: Path, *overrides: str) -> dict[str, Any]:
    with tiny.single_rank():
        return held_out_run.train(run=str(run), overrides=list(overrides))


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    run = write_run(tmp_path_factory.mktemp("evaluated") / "run")
    return run, train(run)


@pytest.fixture
def run(trained: tuple[Path, dict[str, Any]]) -> Path:
    return trained[0]


@pytest.mark.ci
def test_validation_does_not_change_training(trained: tuple[Path, dict[str, Any]], tmp_path: Path) -> None:
    assert train(write_run(tmp_path / "run"), "--validation.enable=false") == trained[1]


@pytest.mark.ci
def test_an_interrupted_validation_restores_the_local_parameters(
    trained: tuple[Path, dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate = IslandValidator.validate

    def stop_after_one_batch(self: IslandValidator, *arguments: Any) -> None:
        self.stops = iter([False, False, True]).__next__
        validate(self, *arguments)

    monkeypatch.setattr(IslandValidator, "validate", stop_after_one_batch)
    assert train(write_run(tmp_path / "run")) == trained[1]
    assert validations(tmp_path / "run") == {}


def test_the_loss_changes_only_when_a_sync_is_applied(run: Path) -> None:
    losses = validations(run)
    assert list(losses) == [1, 2, 4, 6, 7]
    assert losses[1] == losses[2] > losses[4] > losses[7]


@pytest.mark.parametrize(("step", "options"), [(7, ()), (4, ("--step", "4", "--batch-size", "3"))])
def test_eval_reproduces_the_validation_loss(run: Path, step: int, options: tuple[str, ...]) -> None:
    loss = validations(run)[step]
    assert evaluate(run, *options) == {
        "loss": pytest.approx(loss, rel=1e-5),
        "perplexity": pytest.approx(math.exp(loss), rel=1e-4),
        "tokens": 16 * round(0.1 * len(Corpus(run / "corpus"))),
        "island": 0,
        "step": step,
        "checkpoint": str(run / "island-0" / "checkpoint" / f"step-{step}"),
    }


@pytest.mark.ci
def test_a_prepared_corpus_validates_a_run_without_anchors(run: Path, tmp_path: Path) -> None:
    other, corpus = write_run(tmp_path / "run", semi_sync='method = "none"'), str(run / "corpus")
    train(other, "--validation.dataset_path", corpus, "--validation.steps=2", "--training.steps=2")
    result = evaluate(other, "--data", corpus, "--sequences", "4")
    assert (result["loss"], result["tokens"]) == (pytest.approx(validations(other)[2], rel=1e-5), 64)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "layers"), [("qwen3", 1), ("deepseek_v3", 2)])
def test_eval_loads_tied_weights_and_experts(model: str, layers: int, tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", model=model, layers=layers)
    train(run, "--training.steps=2")
    assert evaluate(run, "--batch-size", "2")["loss"] == pytest.approx(validations(run)[2], rel=1e-5)


def test_a_missing_validation_corpus_is_refused_before_training(run: Path) -> None:
    with pytest.raises(UserError, match=r"^validation\.dataset_path: no prepared corpus"):
        train(run, "--validation.dataset_path", str(run / "typo"))


def test_a_run_cannot_resume_with_another_share(run: Path) -> None:
    with pytest.raises(UserError, match=r"data\.held_out"):
        train(run, "--data.held_out=0.2", "--training.steps=8")


@pytest.mark.parametrize(
    ("share", "options", "message"),
    [
        (0.0, [], "--data: this run validates on neither"),
        (0.5, [], "was not trained with 0.5 of these sources held out"),
        (0.1, ["--data", "nowhere"], "--data: no prepared corpus at nowhere"),
        (0.1, ["--sequences", "0"], "--sequences: must be at least 1"),
        (0.1, ["--step", "5"], "no checkpoint of step 5; available steps: 4, 7"),
    ],
)
def test_eval_refuses_bad_input(
    run: Path,
    share: float,
    options: list[str],
    message: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    file = tmp_path / "changed.toml"
    file.write_text((run / "config.toml").read_text().replace("held_out = 0.1", f"held_out = {share}"))
    assert cli.dispatch(["eval", str(run), "--config", str(file), *options]) == 2
    assert message in capsys.readouterr().err
