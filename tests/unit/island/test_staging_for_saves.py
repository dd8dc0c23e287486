"""An asynchronous save writes a snapshot that later training does not change."""

import shutil
from pathlib import Path

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

from tests.helpers import held_out_run, tiny
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.titan.checkpoint.kept_copy import KeptCopy


def test_each_save_has_the_values_of_its_moment_in_the_memory_of_the_last() -> None:
    with tiny.single_rank():
        torch.distributed.init_process_group("gloo")
        whole = torch.arange(12.0).reshape(4, 3)
        sharded = distribute_tensor(whole.clone(), init_device_mesh("cpu", (1,)), [Shard(0)])
        weight, rates = torch.nn.Parameter(torch.zeros(4, 3)), [0.1]
        state = {
            "weight": weight,
            "optimizer": {"moment": sharded, "rates": rates, "step": torch.tensor(1.0)},
        }
        stager = KeptCopy()
        kept = set()
        for save in (1, 2, 3):
            copy = stager.stage(state)
            moment, plain = copy["optimizer"]["moment"], copy["weight"]
            kept.add((local_shard(moment).data_ptr(), plain.data_ptr()))
            with torch.no_grad():  # training goes on
                weight += 1
                local_shard(sharded).mul_(2)
                rates[0] /= 2
                state["optimizer"]["step"] += 1  # type: ignore[index]
            assert torch.equal(plain, torch.full((4, 3), save - 1.0)) and not plain.requires_grad
            assert isinstance(moment, DTensor) and moment.placements == sharded.placements
            assert torch.equal(local_shard(moment), whole * 2 ** (save - 1))
            assert copy["optimizer"]["rates"] == [0.1 / 2 ** (save - 1)]
            assert copy["optimizer"]["step"] == save
        assert len(kept) == 1
        state["weight"] = torch.nn.Parameter(torch.ones(5))
        assert torch.equal(stager.stage(state)["weight"], torch.ones(5))
        stager.close()


def test_a_tied_weight_is_copied_once() -> None:
    weight = torch.arange(4.0).reshape(2, 2)
    copy = KeptCopy().stage({"embedding": weight.detach(), "head": weight.detach(), "transposed": weight.T})
    assert copy["embedding"] is copy["head"]
    assert torch.equal(copy["head"], weight) and torch.equal(copy["transposed"], weight.T)


def test_any_view_is_staged() -> None:
    with tiny.single_rank():
        torch.distributed.init_process_group("gloo")
        whole = torch.arange(12.0).reshape(4, 3)
        for base in (whole, distribute_tensor(whole, init_device_mesh("cpu", (1,)), [Replicate()])):
            views = [base[2:], base.T, base[:, 1], base[1].expand(2, 3), base[:0], base[3, 2]]
            staged = KeptCopy().stage({str(number): view for number, view in enumerate(views)})
            for copy, view in zip(staged.values(), views, strict=True):
                assert torch.equal(local_shard(copy), local_shard(view))


@pytest.mark.ci
def test_an_asynchronous_save_of_one_kv_head_resumes_exactly(tmp_path: Path) -> None:
    run = held_out_run.write_run(tmp_path / "run", semi_sync='method = "none"')
    options = ["--model.dim=32", "--model.n_heads=2", "--model.n_kv_heads=1", "--checkpoint.async_mode=async"]
    with tiny.single_rank():
        whole = held_out_run.train(run=str(run), overrides=options)
    shutil.rmtree(run / "island-0/checkpoint/step-7")
    with tiny.single_rank():
        resumed = held_out_run.train(run=str(run), overrides=options)
    assert (resumed["weights"], resumed["logged"]) == (whole["weights"], whole["logged"][4:])
