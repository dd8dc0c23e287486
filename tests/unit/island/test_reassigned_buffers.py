"""A sync reads and writes the tensor that a buffer is now, and not the one that it was when the job began."""

import pytest
import torch
from torch import nn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.fragments import whole_model


@pytest.fixture
def island():
    model = nn.Sequential(nn.Module())
    model[0].register_buffer("power", torch.ones(2))
    parameters = IslandParameters([model], IslandGroup())
    return model[0], parameters, whole_model([*parameters.specs.values()])[0]


def test_sends_loads_and_rebases_follow_each_assignment(island):
    module, parameters, fragment = island
    module.power = module.power * 2
    sent = parameters.stage(fragment)
    assert sent.flat().tolist() == parameters.snapshot(fragment).tolist() == [2, 2]
    module.power = module.power + 1
    parameters.rebase(fragment, sent, parameters.distribute(fragment, torch.full((2,), 10.0)))
    assert module.power.tolist() == [11, 11]
    module.power = module.power + 1
    parameters.scatter(fragment, torch.zeros(2))
    assert module.power.tolist() == [0, 0]


@pytest.mark.parametrize("value", [None, torch.ones(3)])
def test_a_buffer_that_changes_its_shape_is_named(island, value):
    module, parameters, fragment = island
    module.power = value
    with pytest.raises(UserError, match=r"buffer 0\.power .* persistent=False"):
        parameters.stage(fragment)
