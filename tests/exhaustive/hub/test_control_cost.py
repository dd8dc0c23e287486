"""The hub's work for each island does not grow with the number of islands."""

import cProfile
import pstats

import pytest

from harness.control_traffic import measure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("method", "assignment"), [("diloco", "shards"), ("decoupled", "elastic")])
def test_function_calls_grow_linearly(method, assignment):
    def calls_per_island(islands):
        with cProfile.Profile() as profile:
            measure(method, islands, 1, assignment)
        return pstats.Stats(profile).total_calls / islands

    calls_per_island(2)  # fills the caches
    assert calls_per_island(24) < 1.1 * calls_per_island(6)
