"""Fragments share few connections, and no two open slots ever use the same ones."""

import pytest

from tests.exhaustive.exchange.simulation import Simulation, complete, random_script
from torchtitan_diloco.exchange.peer import protocol


@pytest.fixture
def lanes(monkeypatch):
    """The lanes that transfers have used. Each transfer is checked against its island's other open slots."""
    used = set()
    count_headers = protocol.SlotProtocol._count_headers

    def checked(self, offer):
        effects = count_headers(self, offer)
        busy = [each.lane for each in self.offers.values() if each.participants is not None]
        assert len(busy) == len(set(busy))
        used.update(busy)
        return effects

    monkeypatch.setattr(protocol.SlotProtocol, "_count_headers", checked)
    return used


@pytest.mark.parametrize("fragments, overlap, most", [(1, 0, 1), (10, 0, 2), (10, 1, 3), (5, 1, 3)])
def test_two_slots_in_flight_need_at_most_three_lanes(lanes, fragments, overlap, most):
    complete(Simulation(2, 20, seed=0, fragments=fragments, overlap=overlap))
    assert 0 < len(lanes) <= most


@pytest.mark.parametrize("seed", range(8))
def test_open_slots_keep_apart_through_faults(lanes, seed):
    script = random_script(seed, faults=4)
    complete(Simulation(2 + seed % 2, 12, seed, script, fragments=4 + seed // 4, overlap=1 + seed % 3))
    assert len(lanes) > 1
