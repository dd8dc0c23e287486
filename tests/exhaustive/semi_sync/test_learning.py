"""An outage does not change what a run learns. On both paths, on a virtual clock.

`DILOCO_SEED=N DILOCO_SEEDS=M` runs the M seeds from N on, so a long search can be divided and resumed.
"""

from dataclasses import replace

import pytest

from tests.helpers.liveness.learning import OVERSHOOT, GlooPath, HubPath, Scenario, SitePlan, compare, learn
from tests.helpers.seeds import single_seeds

SMALL = SitePlan(1, 1.0)
LARGE = SitePlan(8, 1.0)
CASES = {
    "sites out of step": Scenario(
        1, (SMALL, SitePlan(2, 1.5)), begins_at=0.04, length=1.0, stage_at=0.8, pause_steps=9
    ),
    "a slow site without a budget": Scenario(2, (SMALL, SitePlan(8, 3.0)), has_budget=False, begins_at=0.2),
    "a stage": Scenario(3, (SMALL,), stage_at=0.6, begins_at=0.55, length=1.0),
    "a stage of decoupled": Scenario(
        3, (SMALL,), 2, 1, stage_at=0.6, begins_at=0.3, length=1.0, method="decoupled"
    ),
    "a site has left": Scenario(
        4, (SMALL, LARGE._replace(change="leaves")), change_at=0.6, stage_at=0.3, begins_at=0.6
    ),
    "sites have joined": Scenario(
        5, (SMALL, *3 * [SitePlan(2, 1.0, "joins")]), change_at=0.15, stage_at=0.3, begins_at=0.7, length=1.0
    ),
    "the end": Scenario(6, (SMALL, SMALL), 4, 3, stage_at=0.3, begins_at=0.7, length=1.0),
}
PATHS = {"hub": HubPath, "gloo": GlooPath}


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", CASES)
def test_an_outage_of_the_hub_changes_nothing_that_the_run_learns(tmp_path, case):
    assert compare(tmp_path, CASES[case], HubPath) == {}


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "seed, fragments, overlap",
    [(26, 2, 1), (50, 4, 3)],
    ids=["slow sites answer late", "some have a delta in flight"],
)
def test_decoupled_islands_carry_an_outage_in_one_slot(tmp_path, seed, fragments, overlap):
    scenario = replace(Scenario.draw(seed), method="decoupled", fragments=fragments, overlap=overlap)
    assert learn(tmp_path / "run", scenario, HubPath, is_disturbed=True).overshoot < OVERSHOOT


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=29, sweep=300))
def test_a_run_learns_the_same_with_and_without_a_fault(tmp_path, seed, path):
    scenario = Scenario.draw(seed)
    assert compare(tmp_path, scenario, PATHS[path]) == {}, scenario
