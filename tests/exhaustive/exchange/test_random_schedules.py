"""The slot protocol under seeded random fault schedules. DILOCO_SEEDS sets their number."""

from collections.abc import Callable
from functools import partial

import pytest

from tests.exhaustive.exchange.fault_schedules import Schedule, drawn, drawn_with_owners, run_drawn
from tests.exhaustive.exchange.simulation import (
    KINDS,
    between_owners,
    boundaries_between_owners,
    complete,
    single_fault,
)
from tests.helpers.seeds import run_seeds, seed_ranges


@pytest.mark.parametrize("seeds", seed_ranges(ci=4, slow=16, release=120, sweep=1000))
@pytest.mark.parametrize("draw, share", [(drawn, 1), (drawn_with_owners, 10)], ids=["few", "owners"])
def test_random_schedules_of_faults(draw: Callable[[int], Schedule], share: int, seeds: range) -> None:
    """Never two digests for one version, no inner step counted twice, progress after the last fault; see ``account``.

    Replay one with DILOCO_SEED=<seed> DILOCO_SEEDS=1. A failure comes with the smallest schedule that fails as well.
    share: one in so many of the schedules, since those of more islands take longer.
    """
    seeds = seeds[::share]
    replay = "DILOCO_SEED={seed} DILOCO_SEEDS=1"
    counts = run_seeds(partial(run_drawn, draw=draw), seeds, replay, seconds=120)
    assert counts["schedules"] == len(seeds)
    if len(seeds) > 100:  # enough schedules have a whole window after the last fault
        assert counts["afterwards"] > len(seeds) // 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_one_fault_at_every_boundary_between_owners(kind: str) -> None:
    """Headers, both stages of the bulk, and confirmations of a slot of five islands."""
    boundaries = boundaries_between_owners()
    stages = [boundary.stage for boundary in boundaries]
    assert stages.count("slices") == stages.count("merged") == 20 and stages.count(None) >= 40
    for boundary in boundaries:
        complete(between_owners(single_fault(boundary.number, kind)))
