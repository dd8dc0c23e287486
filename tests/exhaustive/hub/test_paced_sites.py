"""Islands of "diloco" keep pace through a hub. On a virtual clock."""

import math

import pytest

from harness.deployment import VirtualDeployment
from harness.events import events
from harness.simulation import RECIPE, Fault, Hardware, simulate
from tests.exhaustive.hub.test_liveness import FAULTS, FAULTS_S, recovery_s
from tests.helpers.liveness.search import searching
from tests.helpers.seeds import single_seeds


def test_all_sites_stay_busy_before_and_after_an_outage_of_the_hub(tmp_path):
    calendar = {island: [(0, math.inf)] for island in range(3)}
    outage = [Fault("hub crash", 0, 2000, 1500)]
    overrides = {"semi_sync.sync_every": 24, "semi_sync.fragments": 4}
    hardware = Hardware((10.0,), 40.0, step_s=(30.0, 10.0, 80.0))
    with simulate(
        tmp_path, calendar, outage, hardware, overrides, RECIPE.with_stem("14b_three_islands")
    ) as run:
        for begin, end in ((800, 2000), (3500, 6500)):
            run.run_until(begin)
            before = [site.trained for site in run.sites]
            run.run_until(end)
            busy = [
                (site.trained - before[i]) / run.possible_tokens(i, end - begin)
                for i, site in enumerate(run.sites)
            ]
            assert min(busy) > 0.9, (begin, busy)
        assert not any(site.method.loop.token_account.counts().lost for site in run.sites)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=9, sweep=300))
def test_no_sample_is_merged_twice_under_faults_over_http_and_spools(tmp_path, seed):
    with searching(VirtualDeployment, tmp_path, seed, method="diloco", islands=2) as search:
        search.config.keep_pace = True
        search.sites[1].step_s = 2.5 * search.sites[0].step_s
        search.inject(FAULTS, FAULTS_S)
        search.require_merges(recovery_s(search))
        search.require_sound_history()
        assert any(event["stride"] == 2.5 for event in events(tmp_path / "island-1", "round"))
