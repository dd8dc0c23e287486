"""[[optimizer.param_groups]] reach the optimizers, on any layout, and may change when a run resumes."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.optim.optimizer import register_optimizer_step_pre_hook

from harness.events import events
from tests.helpers import held_out_run, islands, tiny
from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.schema.run import ModelConfig, OptimizerConfig, RunConfig
from torchtitan_diloco.config.schema.titan import ParamGroup
from torchtitan_diloco.config.validation.consistency import inner_settings, lockstep_agreement
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.translate import trainer_config

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

DILOCO = 'method = "diloco", sync_every = 4'
NO_DECAY = {"pattern": "tok_embeddings|norm", "weight_decay": 0}


def flag(*groups: dict) -> str:
    return f"--optimizer.param_groups={json.dumps(groups)}"


def train(run: Path, *overrides: str) -> dict:
    with tiny.single_rank(), islands.signals_kept():
        return held_out_run.train(run=str(run), overrides=["--model.dim=32", *overrides])


@pytest.mark.parametrize("name", ["Adam", "AdamW", "Muon"])
def test_each_parameter_gets_the_values_of_its_first_match(name):
    groups = [
        ParamGroup(**NO_DECAY),
        ParamGroup(pattern=r"^layers\.1\.(attention|feed_forward\.w[13])", lr_factor=0.5, beta1=0.8),
    ]
    run = RunConfig(
        model=ModelConfig(n_layers=2, dim=32),
        optimizer=OptimizerConfig(name=name, lr=1.0, param_groups=groups),
    )
    config = trainer_config(Trainer.Config, run)
    model = config.model_spec.model.build()
    model.layers["1"] = checkpoint_wrapper(model.layers["1"])  # which changes TorchTitan's names
    optimizers = config.optimizer.build(model_parts=[model])
    values = {
        parameter: (group["lr"], group["weight_decay"], group.get("momentum") or group["betas"][0])
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["param_names"]
    }
    assert len(values) == len(list(model.parameters()))
    for parameter, found in values.items():
        if "norm" in parameter or "tok_embeddings" in parameter:
            assert found == (1.0, 0, 0.9)
        elif parameter.startswith("layers.1.") and ".w2." not in parameter:
            assert found == (0.5, 0.1, 0.8)
        else:
            assert found == (1.0, 0.1, 0.9)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AdamW", pytest.param("Muon", marks=pytest.mark.slow)])
def test_groups_added_at_a_resume_keep_the_optimizer_state(name, tmp_path):
    run = held_out_run.write_run(tmp_path / "run", semi_sync=DILOCO)
    optimizer = f"--optimizer.name={name}"
    whole = train(run, optimizer)
    shutil.rmtree(run / "island-0/checkpoint/step-7")
    assert train(run, optimizer, flag({"pattern": "norm|wo"}))["weights"] == whole["weights"]

    shutil.rmtree(run / "island-0/checkpoint/step-7")
    decays = {}

    def record(optimizer: torch.optim.Optimizer, *_) -> None:
        for group in optimizer.param_groups:
            decays.update(dict.fromkeys(group.get("param_names", ()), group.get("weight_decay")))

    with register_optimizer_step_pre_hook(record):
        changed = train(run, optimizer, flag(NO_DECAY | {"lr_factor": 3}))
    assert changed["weights"] != whole["weights"]
    assert (decays["tok_embeddings.weight"], decays["norm.weight"], decays["lm_head.weight"]) == (0, 0, 0.1)
    assert len({event["lr"] for event in events(run / "island-0", "inner") if event["step"] == 5}) == 1


@pytest.mark.slow
def test_a_pipeline_stage_may_have_no_parameter_of_a_group(tmp_path):
    run = held_out_run.write_run(tmp_path / "run", layers=2, semi_sync=DILOCO)
    overrides = [
        flag({"pattern": "tok_embeddings", "weight_decay": 0}, {"pattern": "lm_head", "lr_factor": 0.5}),
        "--parallelism.pipeline_parallel_degree=2",
        "--validation.enable=false",
        "--model.dim=32",
    ]
    case = {"call": "tests.helpers.held_out_run:train", "size": 2, "run": str(run), "overrides": overrides}
    run_cases(tmp_path, {"stages": case})
    facts(tmp_path, "stages")
    assert [event["step"] for event in events(run / "island-0", "inner")] == [*range(1, 8)]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("groups", "message"),
    [
        (
            [{"pattern": "embed_tokens"}],
            r"param_groups\[0\].pattern: .* the names are .*layers.N.ffn_norm.weight",
        ),
        (
            [{"pattern": "norm"}, {"pattern": "ffn_norm"}],
            r"param_groups\[1\].pattern: .* matches no parameter",
        ),
        ([{"pattern": "w1"}], "one tensor since TorchTitan 0.4; match both or neither"),
        ([{"pattern": "("}], "must be a regular expression"),
        ([{"pattern": "norm", "lr_factor": 0}], "must be greater than 0"),
    ],
)
def test_groups_that_do_not_fit_are_refused_before_and_at_the_start(groups, message, tmp_path):
    run = held_out_run.write_run(tmp_path / "run", semi_sync=DILOCO)
    assert cli.dispatch(["validate", str(run / "config.toml"), flag(*groups)]) == 2
    with pytest.raises(UserError, match=message):
        train(run, flag(*groups))


def test_islands_compare_their_groups_and_a_saved_configuration_keeps_them(tmp_path):
    file = held_out_run.write_run(tmp_path / "run") / "config.toml"
    plain, grouped = (load_config(file, flags).config for flags in ([], [flag(NO_DECAY)]))
    assert not lockstep_agreement(plain)["optimizer.param_groups"]
    assert "tok_embeddings|norm" in json.dumps(lockstep_agreement(grouped))
    assert inner_settings(plain) != inner_settings(grouped)
    file.write_text(to_toml(grouped))
    assert load_config(file).config == grouped
