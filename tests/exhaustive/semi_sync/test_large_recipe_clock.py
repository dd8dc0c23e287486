"""The 14B recipes in the simulator."""

import math

import pytest

from harness.events import events
from harness.simulation import RECIPE, Fault, Hardware, simulate
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.outer.history.lineage import KEPT

HOUR_S = 3600.0

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("recipe", ["14b_decoupled", "14b_three_islands"])
def test_the_slowest_site_keeps_training_and_its_work_is_merged(recipe, tmp_path):
    calendar = {island: [(0, math.inf)] for island in range(3)}
    with simulate(tmp_path, calendar, hardware=Hardware((2.0,), 10.0), file=RECIPE.with_stem(recipe)) as run:
        run.run_until(HOUR_S, run.merged.__len__)
        # The first slots do not wait for a site that has yet to report a step time.
        run.clock.run(4 * run.plan.interval_s)
        began = run.clock.now
        run.clock.run(8 * run.plan.interval_s)
        slowest = max(run.sites, key=lambda site: site.step_s)
        merged, useful = run.tokens(slowest.island.id, began)
        share = useful / run.possible_tokens(slowest.island.id, run.clock.now - began)
        print(f"{run}: {share:.1%} of the slowest site's possible tokens are useful")
        assert share >= 0.95 and useful == merged and not slowest.method.loop.token_account.counts().lost


@pytest.mark.timeout(1200)
def test_queues_and_a_long_outage_cost_the_decoupled_recipe_only_the_work_of_the_outage(tmp_path):
    """Several limits count rounds, so a short sync interval reaches them sooner."""
    # The hours of Leonardo's, JUPITER's and LUMI's jobs. JUPITER runs alone from 6, and no site from 24.
    jobs = [[(0, 6), (25.5, 40)], [(0, 24), (26, 40)], [(0, 1), (25, 40)]]
    calendar = {i: [(begin * HOUR_S, end * HOUR_S) for begin, end in own] for i, own in enumerate(jobs)}
    # The outage ends just before `island.offline_timeout_s` would end the job.
    outage = Fault("dead link", 0, 2 * HOUR_S, 1.9 * HOUR_S)
    overrides = {"semi_sync.fragments": 2, "training.tokens": 26_000_000_000}
    with simulate(tmp_path, calendar, [outage], overrides=overrides) as run:
        assert KEPT * run.plan.interval_s < 22 * HOUR_S, "LUMI's state becomes too old to compare"
        run.run_until(40 * HOUR_S, lambda: len(run.endings) == 6)
    assert [reason for _, reason in run.endings] == 3 * ["walltime"] + 3 * ["done"]
    lost = [site.method.loop.token_account.counts().lost for site in run.sites]
    # The site's leases lapse during the outage, so its last steps before the heal may read another site's samples.
    assert lost[0].pop("stale") + lost[0].pop("duplicate", 0) < run.possible_tokens(
        0, outage.seconds + HOUR_S / 2
    )
    assert lost == [{}, {}, {}]
    assert [event for folder in tmp_path.iterdir() for event in events(folder, "error")] == []
    assert audit_run([tmp_path]).problems == []
