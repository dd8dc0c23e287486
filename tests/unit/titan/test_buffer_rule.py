"""The trainer averages a model's buffers in a new run, and follows its checkpoints afterwards."""

import json
from pathlib import Path

import pytest

from tests.helpers import held_out_run, tiny
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.buffers import MARK

SHORT = ("--validation.enable=false", "--training.steps=4", "--checkpoint.interval=2")
VARIANCE = (
    "llama3",
    "--job.base=tests.helpers.running_variance:config",
    "--training.mixed_precision_param=float32",
)
EXPERTS = ("qwen3", "--model.flavor=debugmodel_moe")


@pytest.mark.slow
@pytest.mark.parametrize(
    "model, rule, other",
    [
        pytest.param(VARIANCE, "auto", "outer_step", marks=pytest.mark.ci),
        pytest.param(VARIANCE, "outer_step", "average", marks=pytest.mark.ci),
        pytest.param(EXPERTS, "auto", "outer_step", marks=pytest.mark.slow),
    ],
    ids=["averaged", "stepped", "experts"],
)
def test_a_run_resumes_with_its_rule_and_refuses_the_other(
    model: tuple[str, ...], rule: str, other: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    name, *flags = model
    run = held_out_run.write_run(tmp_path / "run", model=name, semi_sync='method = "diloco", sync_every = 2')
    if model is VARIANCE:  # the base supplies the model
        file = run / "config.toml"
        file.write_text(file.read_text().replace('name = "llama3", n_layers = 1, ', ""))

    def train(*overrides: str) -> dict:
        with tiny.single_rank():
            held_out_run.train(run=str(run), overrides=[*SHORT, *flags, *overrides])
        return json.loads((run / "island-0/checkpoint/step-4/outer.json").read_text())

    straight = train(f"--island.buffers={rule}")
    assert (MARK in straight["own"]) == (rule == "auto")
    with pytest.raises(UserError, match=r'its run has island\.buffers = "\w+"; set that, or start a branch'):
        train("--checkpoint.load_step=2", f"--island.buffers={other}")
    assert train("--checkpoint.load_step=2")["outer"]["fragments"] == straight["outer"]["fragments"]
