"""Frozen parameters stay unchanged, are not exchanged, and still reach an export."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from tests.helpers import held_out_run, tiny
from tests.unit.compat.scenario import hub
from tests.unit.compat.scenario import train as train_through_hub
from torchtitan_diloco import cli
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.frozen import WITHOUT_FROZEN

FROZEN = ("tok_embeddings", "layers.0.feed_forward")
TRAINED = 2048 * 16 + 4 * 16 * 16 + 3 * 16
"""The output layer, the attention and the norms."""


@pytest.fixture
def run(tmp_path: Path) -> Path:
    run = held_out_run.write_run(tmp_path / "run")
    file = run / "config.toml"
    model = f"model = {{dim = 16, n_heads = 2, vocab_size = 2048, freeze = {list(FROZEN)}, "
    file.write_text(file.read_text().replace("model = {", model))
    return run


def train(run: Path, *overrides: str) -> dict[str, Any]:
    with tiny.single_rank():
        return held_out_run.train(run=str(run), overrides=list(overrides))


def exchanged(run: Path) -> int:
    files = (run / "island-0/checkpoint/step-7").glob("*.safetensors")
    return sum(
        t.numel() for file in files for name, t in load_file(file).items() if name.startswith("anchor")
    )


def exported(run: Path, step: int) -> dict[str, torch.Tensor]:
    to = run / f"export-{step}"
    assert (
        cli.dispatch(
            ["export", str(run), "--output", str(to), "--step", str(step), "--format", "safetensors"]
        )
        == 0
    )
    return {name: t for file in to.glob("*.safetensors") for name, t in load_file(file).items()}


def test_only_the_trainable_parameters_change_and_travel(run: Path) -> None:
    straight = train(run)
    assert exchanged(run) == TRAINED
    before, after = exported(run, 4), exported(run, 7)
    assert {name for name in after if after[name].equal(before[name])} == {
        name for name in after if name.startswith(FROZEN)
    }
    assert held_out_run.evaluate(run)["loss"] == pytest.approx(held_out_run.validations(run)[7], abs=1e-5)
    assert train(run, "--checkpoint.load_step=4")["logged"][0] == straight["logged"][4]


@pytest.mark.ci
def test_a_run_that_exchanged_them_keeps_its_fragments(run: Path) -> None:
    straight = train(run, "--island.exchange_frozen")
    assert WITHOUT_FROZEN not in json.loads((run / "island-0/checkpoint/step-4/outer.json").read_text())
    assert train(run, "--checkpoint.load_step=4")["logged"][0] == straight["logged"][4]
    assert exchanged(run) > TRAINED
    assert held_out_run.evaluate(run)["loss"] == pytest.approx(held_out_run.validations(run)[7], abs=1e-5)


@pytest.mark.ci
def test_an_island_with_other_frozen_weights_cannot_join(run: Path) -> None:
    def join(name: str, *overrides: str) -> None:
        train_through_hub(
            run / "config.toml",
            "run",
            f"--job.name={name}",
            "--transport.kind=hub",
            f"--transport.urls={url}",
            *overrides,
        )

    with hub("run") as url:
        join("other", "--debug.seed=1", "--semi_sync.method=none")
        join("first")
        with pytest.raises(UserError, match=r"model\.frozen_checksum.*island\.exchange_frozen"):
            join("second", f"--checkpoint.initial_load_path={run.parent}/other/island-0/checkpoint/step-7")


@pytest.mark.parametrize(
    "modules, message",
    [
        ("layers.1", '"layers.1" has no parameters'),
        ("layers.0.feed_forward.w3", "both or neither"),
        ("tok_embeddings,layers,norm,lm_head", "nothing to train"),
    ],
)
def test_validate_refuses(run: Path, modules: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.dispatch(["validate", str(run / "config.toml"), f"--model.freeze={modules}"]) == 2
    assert message in capsys.readouterr().err
