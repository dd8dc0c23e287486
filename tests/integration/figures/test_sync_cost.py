"""The benchmark of one sync still fits the internals that it times."""

import math

import pytest

from benchmarks.sync_cost import sides
from benchmarks.sync_sides import Shape


def test_its_tensors_are_those_of_a_model_of_50_million_parameters():
    tensors = Shape().tensors()
    assert len(tensors) == 199
    assert sum(map(math.prod, tensors.values())) == pytest.approx(50e6, rel=1e-3)
    small = Shape(dim=8, hidden=16, layers=2, vocabulary=11)
    found = {name: tuple(p.shape) for name, p in small.model().named_parameters()}
    assert found == small.tensors()


def test_both_sides_send_the_whole_model_and_only_torchfts_quorum_is_deducted():
    with sides(["stock", "fp32"], Shape(layers=1)) as both:
        stock, ours = (side.turn() for side in both)
    assert stock.sent == ours.sent == 4 * both[0].numel
    assert 0 == ours.quorum < stock.quorum < stock.wall
