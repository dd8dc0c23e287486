"""What becomes of progress that the guard withholds, on virtual sites with scripted losses."""

import pytest

from benchmarks.harness.events import events
from benchmarks.harness.virtual_sites import virtual_network
from tests.helpers.counting_sites import TOKENS, Counting, Fleet

METHODS = ("diloco", "decoupled")


class Scripted(Counting):
    """Its loss is 3 as the anchors' is, but 6 in the ``high`` steps. Its learning rate jumps at step ``jump``."""

    def __init__(self, island, high=(), jump=0):
        super().__init__(island, 2)
        self.high, self.jump, self.steps, self.loss = high, jump, [], 3.0

    def train(self, step):
        self.loss = 6.0 if step in self.high else 3.0
        self.steps.append((self.loss, 1.0 if step < self.jump else 100.0))
        return super().train(step)

    def take(self):
        steps, self.steps = self.steps, []
        return steps

    def compare(self, steps):
        return [self.loss] * steps, [3.0] * steps


@pytest.fixture
def fleet_of(tmp_path):
    def make(method, learners, steps=20, **settings):
        settings |= {"sync_every": 8, "method": method, "fragments": 2, "overlap": 1}
        fleet = Fleet(network, tmp_path, (1.0,) * len(learners), steps, **settings)
        for site, learner in zip(fleet.sites, learners, strict=True):
            site.learner = learner
        return fleet

    with virtual_network() as network:
        yield make


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("high", [range(49, 53), range(45, 53)], ids=["short", "long"])
def test_islands_that_withhold_at_the_end_of_a_token_budget_finish(fleet_of, method, high):
    fleet = fleet_of(method, [Scripted(i, high) for i in range(2)], tokens=100 * TOKENS + 1)
    assert fleet.run(limit_s=500) == ["done"] * 2


def test_a_withholding_island_finishes_a_token_budget_after_its_peer_has_left(fleet_of):
    fleet = fleet_of("decoupled", [Scripted(0, range(45, 53)), Scripted(1)], tokens=100 * TOKENS + 1)
    stays, leaves = fleet.sites
    assert fleet.run(stays.run_job, lambda: leaves.run_job(47.5), limit_s=500) == ["done", "walltime"]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("stop_s", [19.5, 20.5, 21.5, 100.0])
def test_progress_that_awaits_a_verdict_is_not_lost(fleet_of, tmp_path, method, stop_s):
    fleet = fleet_of(method, [Scripted(0, jump=19), Scripted(1)], 48)
    first, second = fleet.sites
    ends = fleet.run(lambda: first.run_job(stop_s) == "done" or first.run_job() == "done", second.run_job)
    assert ends == [True, "done"] and events(tmp_path / "island-0", "outlier") == []
    assert not fleet.check_accounts()["rejected"]


@pytest.mark.parametrize("method", METHODS)
def test_the_warm_up_after_a_rejection_at_a_stop_is_left_to_the_next_job(fleet_of, method):
    fleet = fleet_of(method, [Scripted(0, range(29, 32), jump=29)], 48)
    (site,) = fleet.sites
    fleet.run(lambda: site.run_job(30.9))
    assert site.method.rewarm.state() == {"rewarm": [0, 20]}
    before = site.trained
    fleet.run(lambda: site.run_job(3.5))
    assert site.method.rewarm.state() == {"rewarm": [(site.trained - before) // TOKENS, 20]}
