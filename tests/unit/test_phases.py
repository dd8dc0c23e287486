"""The times of a sync's phases are counted once, for the gateway that has spent them."""

from contextlib import suppress
from itertools import count

import pytest
import torch

from torchtitan_diloco.util import phases
from torchtitan_diloco.util.phases import by_gateway, critical_path, take, timed
from torchtitan_diloco.util.runtime import in_background


@pytest.fixture(autouse=True)
def one_second_per_reading(monkeypatch):
    monkeypatch.setattr(phases, "clock", count().__next__)
    take(0)


def test_a_phase_leaves_out_those_within_it_and_counts_despite_an_error():
    with suppress(OSError), timed("wire"):
        for _ in range(2):
            with timed("relay"):
                pass
        raise OSError
    assert take(0) == {0: {"relay": 2, "wire": 3}}
    assert take(0) == {0: {}}


def test_the_path_has_the_slowest_gateway_of_each_phase_and_all_of_the_hash():
    with timed("hash"):
        pass
    phases.collect({4: {"hash": 2, "encode": 3}})
    phases.collect({4: {"encode": 4}, 8: {"encode": 5}})
    phase_s = by_gateway(take(0), [0, 4, 8])
    assert phase_s == {"encode": [0, 7, 5], "hash": [1, 2, 0]}
    assert critical_path(phase_s) == {"encode": 7, "hash": 3}


@pytest.mark.ci
def test_a_profiler_of_all_threads_shows_the_phases():
    all_threads = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with torch.autograd.profiler.profile(use_kineto=True, experimental_config=all_threads) as profile:
        in_background(timed("gather")(list), name="data-path").result()
    assert "diloco::gather" in [event.name for event in profile.function_events]
