"""A step that takes the weights back to before a sync stops the island, and no other step does."""

from functools import partial

import pytest
import torch
from torch import nn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.write_check import WriteCheck

INSPECTED = 8
"""The steps between two inspections."""


def train(optimizer_of, interval, *, keeps=(), outer_lr=0.7, overlap=0, dtype=torch.float32, skipped=()):
    """Train two islands on different targets with a warm-up, and return the steps in which the first reads its check.

    The first island keeps master copies of the parameters that ``keeps`` numbers. A result overwrites the weights.
    """
    torch.manual_seed(0)
    anchor = torch.randn(2, 32, 32) / 50
    models = [nn.ParameterList(each.to(dtype, copy=True) for each in anchor) for _ in range(2)]
    optimizers = [optimizer_of(model.parameters()) for model in models]
    schedules = [torch.optim.lr_scheduler.LinearLR(each, 0.05, total_iters=20) for each in optimizers]
    targets = torch.randn(2, *anchor.shape) + torch.randn(anchor.shape)
    masters = {number: anchor[number].clone() for number in keeps}
    replica = Replica(models[:1], optimizers[:1])
    check = WriteCheck(
        replica, IslandGroup(), lambda each: f"undone {[each is p for p in models[0]].index(True)}"
    )
    reads = []
    read = check._read
    check._read = lambda: reads.append(step) or read()
    for step in range(1, 81):
        check.before_step()
        for number, master in masters.items():
            models[0][number].data.copy_(master)
        for model, optimizer, schedule, target in zip(models, optimizers, schedules, targets, strict=True):
            for parameter, aim in zip(model, target, strict=True):
                parameter.grad = (
                    None if step in skipped else (parameter - aim + torch.randn_like(aim)).to(dtype)
                )
            optimizer.step()
            schedule.step()
        masters = {number: models[0][number].detach().clone() for number in keeps}
        try:
            check.after_step(has_waited=step == 1 or step % INSPECTED == 0)
        except UserError as error:
            raise UserError(f"{error} in step {step}") from None
        if step % interval == 0:
            mean = torch.stack([torch.stack([*model]) for model in models]).detach().float().mean(0)
            anchor = anchor.lerp(mean, outer_lr)
        if step >= interval and step % interval == overlap:
            for model in models:
                for parameter, values in zip(model, anchor, strict=True):
                    parameter.data.copy_(values)
                    replica.masters.follow(parameter)
    return reads


ADAM = partial(torch.optim.AdamW, lr=1e-2)
OPTIMIZERS = {"Adam": ADAM, "momentum": partial(torch.optim.SGD, lr=1e-3, momentum=0.95)}


@pytest.mark.sample(10)
@pytest.mark.ci
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("outer_lr", [0.05, 1.0])
@pytest.mark.parametrize("interval, overlap", [(1, 0), (2, 1), (8, 0), (8, 1), (8, 4)])
def test_a_healthy_step_passes_although_it_may_go_the_way_back(name, interval, overlap, outer_lr):
    assert train(OPTIMIZERS[name], interval, overlap=overlap, outer_lr=outer_lr, skipped=(7, 15, 16))


def test_the_check_waits_once_of_its_own_and_then_ends():
    assert train(ADAM, 20) == [21, 24, 32]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_one_parameter_that_returns_is_named_in_the_step_after_the_first_sync(dtype):
    with pytest.raises(UserError, match="undone 1 in step 21"):
        train(ADAM, 20, keeps=[1], dtype=dtype)


@pytest.mark.parametrize("interval", [1, 2])
def test_syncs_that_move_no_further_than_a_step_fail_once_the_copies_have_drifted(interval):
    with pytest.raises(UserError, match="undone 0"):
        train(ADAM, interval, keeps=[0])
