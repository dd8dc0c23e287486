"""Gossip keeps an averaged buffer within the values that the islands had."""

import json
from functools import partial

import pytest
import torch

from tests.helpers.gossip import H, Island, config_of, run_all
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.net.inbox import Inbox

SIZE = 64
ROUNDS = 8
CONSTANT = 0.1


def with_variance(config, averaged=("head",)):
    """The islands' heads act as a running variance, whose elements fall fast to very different sizes. One is constant."""
    make_mailbox = partial(MemoryMailbox, Inbox())
    islands = [
        Island(i, config, make_mailbox, ROUNDS * H, SIZE, averaged=averaged)
        for i in range(config.num_islands)
    ]

    def update(island, step):
        variance = torch.logspace(-9, 0, SIZE) * (1 + island.number) / step**4
        variance[0] = CONSTANT
        island.flat[SIZE:] = variance

    for island in islands:
        island.tokens = 3 + 4 * island.number
        island.flat[SIZE] = CONSTANT
        island.hooks = {step: partial(update, island, step) for step in range(1, ROUNDS * H + 1)}
    return islands


def heads(islands):
    return torch.stack([torch.from_numpy(values[SIZE:]) for one in islands for values in one.after.values()])


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("wire", ["fp32", "int4"])
@pytest.mark.parametrize(
    "mixes", [{}, {"mix2": "none"}, {"mix1": "pair"}, {"mix2": "global"}, {"mix2_subset": ["body"]}], ids=str
)
def test_a_variance_stays_positive_and_a_constant_stays_the_same(mixes, wire):
    config = config_of(4, **mixes)
    config.codec.wire = wire
    islands = run_all(with_variance(config))
    assert heads(islands).min() > 0
    before_the_final_average = torch.tensor([one.after[(ROUNDS - 1) * H][SIZE] for one in islands])
    assert (before_the_final_average == CONSTANT).all()
    assert all(one.flat.equal(islands[0].flat) for one in islands)


def test_a_pair_gets_the_mean_of_its_values():
    config = config_of(2)
    config.merge.weight = "equal"
    first, _ = run_all(with_variance(config))
    assert first.after[3 * H][-1] == pytest.approx(1.5 / (3 * H) ** 4, rel=1e-4)


def test_the_outer_step_takes_that_variance_below_zero():
    assert heads(run_all(with_variance(config_of(2), averaged=()))).min() < 0


@pytest.mark.parametrize("saved, resumed, rule", [((), ("head",), "outer_step"), (("head",), (), "average")])
def test_a_run_cannot_change_its_rule(saved, resumed, rule):
    (old,) = run_all(with_variance(config_of(1), saved), until=H)
    (new,) = with_variance(config_of(1), resumed)
    description, tensors = old.method.state()
    with pytest.raises(ValueError, match=f'island.buffers = "{rule}"'):
        new.method.restore(json.loads(json.dumps(description)), tensors)
