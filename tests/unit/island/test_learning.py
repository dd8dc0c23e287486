"""An island that does not learn stops, and one that learns little does not."""

from collections.abc import Callable

import pytest
import torch
from torch import nn

from torchtitan_diloco.errors import NotLearning
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.step_checks import LearningCheck

H = 10
Fault = Callable[[int, torch.optim.Optimizer], object]


def train(fault: Fault = lambda *_: None, lr=1e-2, dtype=torch.float32, skipped=False) -> list[int]:
    """Train one row of an embedding beside a frozen and an unused layer. Return the inspected steps."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4)).to(
        dtype
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    check = LearningCheck(Replica([model], [optimizer]), IslandGroup(), H, uses_graphs=False)
    inspected = []
    for step in range(1, 4 * H + 1):
        check.before_step(step)
        model.zero_grad()
        model[:2](torch.tensor([3])).sum().backward()
        fault(step, optimizer)
        check.after_backward(step)
        optimizer.step()
        check.after_step(step, skipped)
        if check._before is not None:
            inspected.append(step)
        model[0].weight.data += 0.01  # a sync brings the progress of other islands
    return inspected


def no_update(step: int, optimizer: torch.optim.Optimizer) -> None:
    optimizer.step = lambda: None


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"lr": 0.0},
        {"lr": 1e-12},
        {"lr": 1e-5, "dtype": torch.bfloat16},
        {"dtype": torch.bfloat16},
        {"fault": no_update, "skipped": True},
        {"fault": lambda step, optimizer: optimizer.param_groups[0]["params"][0].grad.fill_(torch.nan)},
    ],
)
def test_without_a_fault_one_step_per_interval_is_inspected(options):
    assert train(**options) == [1, 10, 20, 30, 40]


def test_less_than_an_interval_of_zero_gradients_is_no_fault():
    inspected = train(lambda step, optimizer: step % H != 9 and optimizer.zero_grad(set_to_none=False))
    assert inspected == list(range(1, 41))


@pytest.mark.parametrize(
    "fault, message",
    [
        (
            lambda step, optimizer: step == 13 and optimizer.zero_grad(),
            "no parameter has a gradient in step 13",
        ),
        # Momentum and weight decay still move the weights.
        (
            lambda step, optimizer: step >= 13 and optimizer.zero_grad(set_to_none=False),
            "all gradients were zero in the 10 steps up to step 29",
        ),
        (no_update, "changed no weight in the 10 steps up to step 10"),
    ],
)
def test_each_fault_is_named(fault, message):
    with pytest.raises(NotLearning, match=message):
        train(fault)
