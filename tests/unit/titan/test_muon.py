"""Muon updates the layers' matrices, resumes exactly, and does not depend on the sharding."""

import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.debug import CommDebugMode
from torch.distributed.tensor.placement_types import _StridedShard
from torch.utils._python_dispatch import TorchDispatchMode

from harness.events import events
from tests.helpers import held_out_run, tiny
from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import ModelConfig, OptimizerConfig, RunConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.muon import Muon, create_stage_groups
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.translate import trainer_config
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.check import findings

MUON = [
    "--optimizer.name=Muon",
    "--optimizer.lr=0.01",
    "--model.dim=32",
    "--model.n_heads=4",
    "--model.ffn_dim=49",
]


class ProductTypes(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.types = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func in (torch.ops.aten.mm.default, torch.ops.aten.addmm.default):
            self.types.add(args[0].dtype)
        return func(*args, **(kwargs or {}))


def test_embeddings_output_and_norms_stay_with_adamw() -> None:
    run = RunConfig(model=ModelConfig(n_layers=1), optimizer=OptimizerConfig(name="Muon"))
    config = trainer_config(Trainer.Config, run)
    optimizers = config.optimizer.build(model_parts=[config.model_spec.model.build()])
    assert {
        next(kind for kind in (Muon, torch.optim.AdamW) if isinstance(o, kind)): {
            name.split(".")[-2] for name in o.param_groups[0]["param_names"]
        }
        for o in optimizers
    } == {
        Muon: {"wqkv", "wo", "w2", *(["w1", "w3"] if TITAN_03 else ["w13"])},
        torch.optim.AdamW: {"tok_embeddings", "lm_head", "norm", "attention_norm", "ffn_norm"},
    }


@pytest.mark.ci
def test_a_resumed_run_ends_with_the_same_weights(tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run", semi_sync='method = "diloco", sync_every = 4')
    with tiny.single_rank():
        whole = held_out_run.train(run=str(run), overrides=MUON)
    shutil.rmtree(run / "island-0/checkpoint/step-7")
    with tiny.single_rank():
        resumed = held_out_run.train(run=str(run), overrides=MUON)
    assert (resumed["weights"], resumed["logged"]) == (whole["weights"], whole["logged"][4:])


@pytest.mark.parametrize("shape", [(48, 80), (80, 48)])
def test_emulated_products_are_float32_and_give_nearly_the_same_update(shape):
    torch.manual_seed(0)
    gradient, updates, types = torch.randn(shape), [], []
    for emulate in (False, True):
        weight = torch.zeros(shape)
        weight.grad, optimizer = gradient, Muon([weight], lr=1.0)
        if emulate:
            optimizer.emulate_bfloat16()
        with ProductTypes() as products:
            optimizer.step()
        updates.append(weight)
        types.append(products.types)
    assert types == [{torch.bfloat16}, {torch.float32}]
    assert (updates[1] - updates[0]).norm() < 0.02 * updates[0].norm()


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize(("native", "emulate"), [(False, True), (False, False), (True, True)])
def test_products_are_emulated_only_on_request_and_without_instructions(
    tmp_path, monkeypatch, caplog, native, emulate
):
    monkeypatch.setattr("torchtitan_diloco.island.muon.cpu_has_bfloat16", lambda: native)
    run = held_out_run.write_run(tmp_path / "run")
    with tiny.single_rank(), mock.patch.object(Muon, "emulate_bfloat16") as emulated:
        held_out_run.train(
            run=str(run), overrides=[*MUON, f"--debug.emulate_bfloat16={str(emulate).lower()}"]
        )
    assert emulated.called == (emulate and not native)
    assert ("debug.emulate_bfloat16 = true" in caplog.text) == (not emulate)


SHARDINGS = [
    ((49, 32), [Replicate(), Shard(0)]),
    ((3, 16), [Shard(0), Shard(0)]),  # one rank holds nothing
    ((31, 64), [Shard(0), Shard(1)]),
    ((16, 8), [_StridedShard(0, split_factor=2), Shard(0)]),
    ((8, 8), [Replicate(), Replicate()]),
    ((4, 8, 6), [Shard(0), Shard(0)]),
    ((3, 7, 10), [Shard(1), Shard(0)]),
]


def compare_with_whole_matrices() -> dict[str, float]:
    """Take two steps with sharded tensors, and with PyTorch's Muon on each whole matrix."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    mesh = dist.init_device_mesh("cpu", (2, 2))

    def draw() -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        drawn = [(torch.randn(shape), placements) for shape, placements in SHARDINGS]
        shards = [distribute_tensor(t.clone(), mesh, p, src_data_rank=None) for t, p in drawn]
        return shards, [matrix for t, _ in drawn for matrix in t.view(-1, *t.shape[-2:])]

    sharded, whole = draw()
    ours, reference = Muon(sharded, lr=0.1), torch.optim.Muon(whole, lr=0.1)
    for _ in range(2):
        for tensors, gradients in zip((sharded, whole), draw(), strict=True):
            for tensor, gradient in zip(tensors, gradients, strict=True):
                tensor.grad = gradient
        reference.step()
        with CommDebugMode() as collectives:
            ours.step()
    difference = torch.cat([t.full_tensor().ravel() for t in sharded]) - torch.cat([t.ravel() for t in whole])
    return {"error": float(difference.abs().max()), "collectives": collectives.get_total_counts()}


@pytest.mark.slow
def test_sharded_updates_equal_those_of_whole_matrices(tmp_path: Path) -> None:
    run_cases(
        tmp_path, {"update": {"size": 4, "call": "tests.unit.titan.test_muon:compare_with_whole_matrices"}}
    )
    for rank in facts(tmp_path, "update"):
        assert rank["error"] < 1e-6
        assert 0 < rank["collectives"] <= 6  # eight of the twelve matrices span several ranks


@pytest.mark.slow
def test_every_layout_learns(tmp_path: Path) -> None:
    experts = ["--model.name=deepseek_v3"]
    layouts = {
        "ddp": (2, [*MUON, "--parallelism.data_parallel_replicate_degree=2"]),
        "pipeline": (4, [*MUON, "--parallelism.pipeline_parallel_degree=2"]),
        "tensor": (4, [*MUON, "--parallelism.tensor_parallel_degree=2", "--model.ffn_dim=48"]),
        "experts": (2, [*MUON[:2], *experts, "--debug.emulate_bfloat16=true"]),
    }
    cases = {
        name: {
            "size": size,
            "call": "tests.helpers.held_out_run:train",
            "run": str(held_out_run.write_run(tmp_path / name, layers=2)),
            "overrides": [*options, "--validation.enable=false"],
        }
        for name, (size, options) in layouts.items()
    }
    run_cases(tmp_path, cases)
    for name in layouts:
        logged = facts(tmp_path, name)[-1]["logged"]
        assert logged[-1][0] < logged[0][0] - 0.5, name


def step_with_matrices_in_one_stage() -> list[list[int]]:
    """Return the groups that this rank has helped to create."""
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "fsdp"))["fsdp"]
    island, optimizers = IslandGroup(), []
    if dist.get_rank() >= 2:
        weight = torch.nn.Parameter(distribute_tensor(torch.ones(4, 4), mesh, [Shard(0)]))
        weight.grad = torch.ones_like(weight)
        optimizers.append(Muon([weight]))
    with mock.patch.object(dist, "new_group", wraps=dist.new_group) as new_group:
        create_stage_groups(optimizers, island)
        for optimizer in optimizers:
            optimizer.step()
    dist.barrier()
    return [call.args[0] for call in new_group.call_args_list]


@pytest.mark.slow
def test_all_ranks_create_the_group_of_each_stage(tmp_path: Path) -> None:
    """PyTorch 2.16 splits NCCL groups from the default one, which hangs unless all ranks take part."""
    run_cases(tmp_path, {"stages": {"size": 4, "call": f"{__name__}:step_with_matrices_in_one_stage"}})
    assert facts(tmp_path, "stages") == [[[2, 3]]] * 4


def test_bfloat16_weights_decay_as_float32_weights_do():
    def final_norm(dtype, decay):
        torch.manual_seed(0)
        weight = torch.nn.Parameter((0.02 * torch.randn(32, 32)).to(dtype))
        optimizer = Muon([weight], lr=2e-3, weight_decay=decay)
        for _ in range(50):
            weight.grad = torch.randn(32, 32).to(dtype)
            optimizer.step()
        return float(weight.detach().float().norm())

    assert final_norm(torch.bfloat16, 0.5) == pytest.approx(final_norm(torch.float32, 0.5), rel=0.005)
    assert final_norm(torch.bfloat16, 0.5) < 0.96 * final_norm(torch.bfloat16, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("before, after", [("AdamW", "Muon"), ("Muon", "AdamW"), ("Muon", "Muon")])
def test_a_warm_start_announces_what_it_drops_and_starts_another_optimizer_fresh(tmp_path, before, after):
    run = held_out_run.write_run(tmp_path / "run", layers=2, semi_sync='method = "diloco", sync_every = 4')
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=[*MUON, f"--optimizer.name={before}"])
    branch = [
        *MUON,
        f"--optimizer.name={after}",
        "--job.name=branch",
        f"--checkpoint.initial_load_path={run}/island-0/checkpoint/step-4",
        "--checkpoint.initial_load_model_only=false",
    ]

    def said(*more):
        return "\n".join(
            one.line for one in findings.check(load_config(run / "config.toml", [*branch, *more]))
        )

    assert (f"{after} starts fresh" in said()) == (before != after)
    assert ("the weights and the optimizer's state and the step" in said()) == (before == after)
    assert "layers are loaded" not in said()
    assert "warning: checkpoint.initial_load_path: only the first 1 of 2 layers" in said("--model.n_layers=1")
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=branch)
    (start,) = events(tmp_path / "branch/island-0", "branch")
    assert ("starts fresh" in str(start["warnings"])) == (before != after)
    assert held_out_run.validations(tmp_path / "branch")[7] < held_out_run.validations(run)[4]
    assert "takes over" not in said()
