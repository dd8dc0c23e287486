"""Muon updates the layers' matrices, resumes exactly, and does not depend on FSDP's sharding."""

import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import Shard, distribute_tensor
from torchtitan.trainer import Trainer

from tests.helpers import evaluated, tiny
from tests.helpers.world import facts, run_cases
from torchtitan_diloco.config.schema.run import ModelConfig, OptimizerConfig, RunConfig
from torchtitan_diloco.titan.translate import trainer_config

MUON = [
    "--optimizer.name=Muon",
    "--optimizer.lr=0.01",
    "--model.dim=32",
    "--model.n_heads=4",
    "--model.ffn_dim=49",
]


def test_embeddings_output_and_norms_stay_with_adamw() -> None:
    run = RunConfig(model=ModelConfig(n_layers=1), optimizer=OptimizerConfig(name="Muon"))
    config = trainer_config(Trainer.Config, run)
    optimizers = config.optimizer.build(model_parts=[config.model_spec.model.build()])
    assert {
        type(o): {name.split(".")[-2] for name in o.param_groups[0]["param_names"]} for o in optimizers
    } == {
        torch.optim.Muon: {"wqkv", "wo", "w1", "w2", "w3"},
        torch.optim.AdamW: {"tok_embeddings", "lm_head", "norm", "attention_norm", "ffn_norm"},
    }


def test_a_resumed_run_ends_with_the_same_weights(tmp_path: Path) -> None:
    run = evaluated.write_run(tmp_path / "run", semi_sync='method = "diloco", sync_every = 4')
    with tiny.single_rank():
        whole = evaluated.train(run=str(run), overrides=MUON)
    shutil.rmtree(run / "island-0/checkpoint/step-7")
    with tiny.single_rank():
        resumed = evaluated.train(run=str(run), overrides=MUON)
    assert (resumed["weights"], resumed["logged"]) == (whole["weights"], whole["logged"][4:])


def sharding_errors() -> list[float]:
    """Return the relative difference between the sharded and the unsharded update, for a tall and a wide matrix."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    mesh, errors = dist.init_device_mesh("cpu", (2,)), []
    for gradient in (torch.randn(49, 32), torch.randn(31, 64)):
        gradients = gradient, distribute_tensor(gradient, mesh, [Shard(0)])
        whole, sharded = map(torch.zeros_like, gradients)
        whole.grad, sharded.grad = gradients
        torch.optim.Muon([whole, sharded]).step()
        errors.append(float((sharded.full_tensor() - whole).norm() / whole.norm()))
    return errors


@pytest.mark.slow
def test_two_ranks(tmp_path: Path) -> None:
    layouts = {
        "fsdp": [],
        "ddp": ["--parallelism.data_parallel_replicate_degree=2"],
        "pipeline": ["--parallelism.pipeline_parallel_degree=2", "--validation.enable=false"],
    }
    cases = {"update": {"size": 2, "call": "tests.unit.titan.test_muon:sharding_errors"}}
    for name, options in layouts.items():
        run = str(evaluated.write_run(tmp_path / name, layers=2))
        cases[name] = {
            "size": 2,
            "call": "tests.helpers.evaluated:train",
            "run": run,
            "overrides": MUON + options,
        }
    run_cases(tmp_path, cases, 120)
    assert max(facts(tmp_path, "update")[0]) < 0.05  # the iteration runs in bfloat16
    for name in layouts:
        logged = facts(tmp_path, name)[-1]["logged"]
        assert logged[-1][0] < logged[0][0] - 0.5
