"""A decoupled hub that has lost its folder merges no delta twice, in whatever order the sites return."""

import pytest

from harness.deployment import STEP_S, VirtualDeployment
from harness.links import Https
from tests.helpers.leasing_sites import ELASTIC
from tests.helpers.liveness.search import Search, searching

LINKS = [(Https, 1.0), (Https, 0.1)]


@pytest.mark.sample(3)
@pytest.mark.parametrize("assignment", [ELASTIC, {}], ids=["elastic", "shards"])
@pytest.mark.parametrize("restarts", [False, True], ids=["one hub", "restarted"])
@pytest.mark.parametrize("absence", ["dead link", "walltime"])
@pytest.mark.parametrize("seed", [0, 1])
def test_a_site_that_has_restored_a_merged_delta_does_not_send_it_to_the_longer_history(
    tmp_path, seed, absence, restarts, assignment
):
    kind = type("Fixed", (Search,), {"assignments": [assignment]})
    with searching(VirtualDeployment, tmp_path, seed, "decoupled", 2, kind, links=LINKS) as search:
        hub = search.deployment
        early, late = search.sites
        search.require_merges(200 * STEP_S, merges=1)

        def lasting(end, steps):
            search.clock.run(steps * STEP_S)
            return end

        # Only the late site's checkpoint has the merges of the deltas that the early one has left at the hub.
        start_early = lasting(search.faults(early)["walltime"](), 30)
        start_late = lasting(search.faults(late)["walltime"](), 20)
        lasting(hub.lose_state(), 2)()
        joins = early.method.loop.token_account.joins
        start_early()
        search.clock.run(50 * STEP_S, lambda: early.running and early.method.loop.token_account.joins > joins)
        mend = search.faults(early)["dead link"]()
        resume = search.faults(early)[absence]()
        search.clock.run(20 * STEP_S)
        if restarts:
            lasting(hub.restart_hub(), 2)()
        lasting(start_late(), 30)
        mend()
        resume()
        search.require_merges(400 * STEP_S, merges=2)
        assert search.history.counts(hub.state()).max() == 1, "a sample was merged twice"
