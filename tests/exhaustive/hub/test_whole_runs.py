"""Healthy sites keep their jobs through the faults of others, and end with the hub's final model. On a virtual clock."""

from contextlib import contextmanager

import pytest

from harness import links
from harness.deployment import VirtualDeployment
from harness.links import Https, Spool
from tests.helpers.liveness.ending import TIMEOUTS, WholeRun, run_to_the_end
from tests.helpers.liveness.search import searching
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.hub import watches
from torchtitan_diloco.hub.core import run as hub_run
from torchtitan_diloco.hub.core.membership import Membership
from torchtitan_diloco.hub.core.rounds import QuorumRounds
from torchtitan_diloco.hub.storage.store import Snapshot
from torchtitan_diloco.semi_sync.guard.merge_watch import MergeWatch


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=39, sweep=1000))
def test_the_healthy_sites_finish_the_budget_with_the_final_model(tmp_path, seed):
    run_to_the_end(tmp_path, seed)


@contextmanager
def beside_a_spool_site(folder, method="decoupled", steps=60, **options):
    """Yield a run with a budget of ``steps`` per site, after its first merges."""
    options |= {"links": [(Https, 0.1), (Spool, 4.0)]}
    with searching(VirtualDeployment, folder, 3, method, 2, WholeRun, **options) as run:
        run.lost = run.sites[1]
        run.lost.step_s = run.sites[0].step_s
        run.interval_s = run.config.sync_every * run.lost.step_s
        run.set_budget(steps * run.lost.step_s)
        run.require_merges(60 * run.interval_s)
        yield run


def test_a_returning_site_is_merged_before_the_hub_knows_that_a_spool_site_is_dead(tmp_path):
    with beside_a_spool_site(tmp_path, steps=1000) as run:
        heal = run.sites[0].link.begin("outages")
        run.clock.run(3 * run.interval_s)
        run.faults(run.lost)["crash"]()
        run.clock.run(2 * run.interval_s)
        heal()
        began = run.clock.now
        run.clock.run(5 * run.interval_s)
        assert len(run.deployment.hub.membership.alive()) == 2 and run.history.since(began)[0, 0] >= 3


@pytest.mark.sample(1)
@pytest.mark.parametrize("method", ["decoupled", "diloco"])
def test_the_run_does_not_wait_an_hour_for_a_dead_spool_site(tmp_path, method):
    with beside_a_spool_site(tmp_path, method, slowdown=5, **TIMEOUTS) as run:
        run.faults(run.lost)["crash"]()
        run.require_end(2400)


def test_the_final_wait_for_another_site_is_no_fault(tmp_path):
    with beside_a_spool_site(tmp_path, unmerged_timeout_s=60.0) as run:
        run.faults(run.lost)["crash"]()
        run.require_end(1000)


def test_a_spool_site_restores_a_lost_hub_without_the_dead_site(tmp_path, monkeypatch):
    monkeypatch.setattr(links, "SPOOL_PATIENCE_S", 600.0)
    with beside_a_spool_site(tmp_path, slowdown=5, **TIMEOUTS) as run:
        run.lost = run.sites[0]
        run.faults(run.lost)["crash"]()
        run.sites[
            1
        ].method.loop.session.transport._session._overdue = False  # as if it had never waited for the other
        run.deployment.lose_state()()
        run.require_end(3000)


@contextmanager
def restored_from_a_spool_site(folder, link):
    """Yield a run whose hub has lost its state, and has just asked island 0 for it. Island 1 has the given link."""
    options = {"links": [(Spool, 35.0), link], "slowdown": 25, **TIMEOUTS}
    with searching(VirtualDeployment, folder, 3, "decoupled", 2, WholeRun, **options) as run:
        run.sites[1].step_s = run.sites[0].step_s
        run.set_budget(6000)
        run.require_merges(6000, merges=1)
        heal = run.sites[1].link.begin("outages")  # so that island 0 has the longer history
        run.clock.run(1000)
        for site in run.sites:
            site.method.loop.session.transport._session._overdue = (
                False  # as if it had never waited for the other
            )
        run.deployment.lose_state()()
        run.injected["lost hub state"] += 1
        heal()
        uploaders = lambda: run.deployment.hub and run.deployment.hub.handshake.uploads._coming
        run.clock.run(3000, uploaders)
        assert [member.island for member in uploaders()] == [0]
        yield run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "is_new_job"), [((Https, 2.0), True), ((Spool, 35.0), False)], ids=["new job", "spool island"]
)
def test_a_site_outlasts_the_wait_for_a_dead_sites_state(tmp_path, monkeypatch, link, is_new_job):
    monkeypatch.setattr(links, "SPOOL_PATIENCE_S", 1800.0)
    monkeypatch.setattr(
        watches, "SLOWEST_SPOOL", 64.0
    )  # the hub then waits for longer than offline_timeout_s
    with restored_from_a_spool_site(tmp_path, link) as run:
        run.lose(run.sites[0], run.clock.now)
        if is_new_job:
            run.faults(run.sites[1])["crash"]()()
        run.require_end(60000)


def test_a_spool_sites_upload_restores_the_hub_although_the_other_site_dies_meanwhile(tmp_path):
    with restored_from_a_spool_site(tmp_path, (Https, 2.0)) as run:
        run.lose(run.sites[1], run.clock.now)
        run.schedule("dead link", run.sites[0], run.clock.now, 600.0)
        run.clock.run(3000, run.deployment.state)
        assert run.deployment.state() is not None


def test_a_rejoining_island_sends_heartbeats_during_its_upload_of_the_state(tmp_path):
    with searching(VirtualDeployment, tmp_path, 3, "diloco", 1, WholeRun, links=[(Https, 0.1)]) as run:
        run.require_merges(100, merges=1)
        run.sites[0].step_s = 500.0  # so that a heartbeat is the first request to find the hub restarted
        run.clock.run(10)
        run.sites[0].link.transfer_s = 2 * run.deployment.lease_s
        run.deployment.lose_state()()
        run.clock.run(400)
        assert run.deployment.state() is not None


def test_a_first_job_that_has_reached_the_hub_outlasts_an_outage(tmp_path):
    options = {"links": [(Https, 200.0)], "slowdown": 25, **TIMEOUTS}
    with searching(VirtualDeployment, tmp_path, 3, "decoupled", 1, WholeRun, **options) as run:
        run.set_budget(1000)
        run.schedule("hub crash", run.sites[0], 100.0, 6000.0)  # during its upload of the initial state
        run.require_end(20000)


def take_every_member_for_alive(monkeypatch):
    is_stalled = lambda self, members: not any(e.step_s and e.progress == e.step for e in members)
    monkeypatch.setattr(Membership, "is_alive", lambda self, entry: True)
    monkeypatch.setattr(QuorumRounds, "_is_stalled", is_stalled)


def keep_no_final_milestone(monkeypatch):
    monkeypatch.setattr(hub_run, "Snapshot", lambda *fields, step, is_final: Snapshot(*fields, step=step))


def restart_in_an_outage(monkeypatch):
    book = MergeWatch._book

    def without_outages(self, *arguments, **options):
        book(self, *arguments, **options)
        self._outages_s = self._silent_s = 0.0

    monkeypatch.setattr(MergeWatch, "_book", without_outages)


@pytest.mark.release
@pytest.mark.parametrize(
    ("mutate", "finding"),
    [
        (take_every_member_for_alive, "has given up its job: nothing was merged"),
        (keep_no_final_milestone, "no milestone of the final model"),
        (restart_in_an_outage, "has given up its job: nothing was merged"),
    ],
)
def test_the_search_finds_a_missing_safeguard(tmp_path, monkeypatch, mutate, finding):
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match=finding):  # noqa: PT012 - any seed may find it
        for seed in range(100):
            run_to_the_end(tmp_path / str(seed), seed)
