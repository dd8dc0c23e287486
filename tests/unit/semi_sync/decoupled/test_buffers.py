"""Late and partial merges keep an averaged buffer among the values that the islands had."""

from functools import partial
from unittest import mock

import pytest
import torch

from harness import sites
from harness.virtual_run import VirtualRun
from tests.helpers.decoupled import Toy, config_of
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.island.parameters import IslandParameters

STEPS = 60
FLOORS = (0.01, 0.02, 0.03)


def train(averaged, **settings):
    """Return each value of (statistic, step count) with which an island began a step, and the final ones.

    Each island pulls the statistic from 1 towards its own floor. A slot merges whichever delta has arrived.
    """
    toys = [Toy(i) for i in range(len(FLOORS))]
    for toy in toys:
        toy.model.register_buffer("statistic", torch.ones(()))
        toy.model.register_buffer("count", torch.zeros(()))
    seen = []

    def step(island, number):
        model = toys[island].model
        seen.append((model.statistic.item(), model.count.item()))
        model.statistic.lerp_(torch.tensor(FLOORS[island]), 0.3)
        model.count.add_(1)
        return toys[island].train(number)

    config = config_of(len(toys), {"quorum": 1}, **settings)
    replicas = [toy.replica for toy in toys]
    with mock.patch.object(sites, "IslandParameters", partial(IslandParameters, averaged=averaged)):
        VirtualRun(config, STEPS, replicas, step, lambda i: 1 + 0.3 * i, lambda h: 0.5 + 3 * h.island).run()
    return seen, [(toy.model.statistic.item(), toy.model.count.item()) for toy in toys]


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "settings",
    [{}, {"mix_alpha": 0.5}, {"codec": CodecConfig(wire="topk", error_feedback=True)}],
    ids=["plain", "mixed", "sparse"],
)
def test_a_statistic_stays_in_range_and_a_counter_keeps_counting(settings):
    seen, final = train(("statistic", "count"), **settings)
    assert all(min(FLOORS) <= statistic <= 1 for statistic, _ in seen)
    assert len(set(final)) == 1
    statistic, count = final[0]
    assert statistic <= max(FLOORS) * 1.01
    assert STEPS / 2 < count <= STEPS


@pytest.mark.ci
def test_the_outer_step_takes_the_same_statistic_below_zero():
    seen, _ = train(())
    assert min(statistic for statistic, _ in seen) < 0
