"""A lone island under the default outer step, with a long sync interval, judged by its held-out loss."""

import pytest

from harness.guarded_runs import Case, Island, Learner, Result, run

pytestmark = pytest.mark.slow

STEPS, SYNC_EVERY = 3200, 200
RECIPE = {"method": "decoupled", "sync_every": SYNC_EVERY, "fragments": 4, "overlap": 9}


def test_neither_the_outer_loop_nor_an_outage_of_eight_intervals_harms_a_lone_island(tmp_path):
    case = Case((Island(),), RECIPE, STEPS)
    alone = Learner(case, 0, SYNC_EVERY)
    for step in range(1, STEPS + 1):
        alone.train(step)
    plain = Result({name: weight.detach() for name, weight in alone.weights.items()}, [], [], 0.0).loss
    steady = run(case, tmp_path / "steady").loss
    interrupted = run(
        Case((Island(outage=(800.0, 800.0 + 8 * SYNC_EVERY)),), RECIPE, STEPS), tmp_path / "cut"
    ).loss
    assert steady < 1.005 * plain
    # The outage is half of the run. Its delta is averaged, so that half gains nothing from the outer step.
    assert interrupted < plain
