"""Adam's moments are gathered from, and scattered to, uneven FSDP shards."""

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.fragments import flatten
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.fragments import balanced
from torchtitan_diloco.outer.slots import MOMENTS
from torchtitan_diloco.semi_sync.moment_sync import IslandMoment, prepare_adam_state


def copy_to_a_new_optimizer():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Linear(5, 7), mesh=dist.init_device_mesh("cpu", (2,)))
    old, new = (torch.optim.AdamW(model.parameters()) for _ in range(2))
    parameters = IslandParameters([model], IslandGroup())
    model(torch.randn(3, 5)).square().sum().backward()
    gradients = {name: parameter.grad.full_tensor() for name, parameter in model.named_parameters()}
    for _ in range(3):  # with a constant gradient g, the corrected moments are g and g^2
        old.step()
    prepare_adam_state([new], 3)
    for fragment in balanced(list(parameters.specs.values()), 3):
        gradient = flatten(fragment, gradients)
        for name, expected in zip(MOMENTS, (gradient, gradient.abs()), strict=True):
            flat = IslandMoment(parameters, [old], name).snapshot(fragment)
            assert flat is None or torch.allclose(flat, expected, rtol=1e-4)
            IslandMoment(parameters, [new], name).scatter(fragment, flat)
    pairs = [(old.state[p][name], new.state[p][name]) for p in model.parameters() for name in MOMENTS]
    return {"equal": all(torch.allclose(a.to_local(), b.to_local(), rtol=1e-4) for a, b in pairs)}


def test_moments_survive_a_gather_and_scatter(tmp_path):
    run_cases(
        tmp_path,
        {"copy": {"size": 2, "call": "tests.integration.test_sharded_moments:copy_to_a_new_optimizer"}},
    )
    assert facts(tmp_path, "copy") == [{"equal": True}] * 2
