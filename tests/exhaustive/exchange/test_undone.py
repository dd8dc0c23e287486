"""What an operator undoes at one site stays undone at the others, whatever their queues do."""

import pytest

from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.operated import OperatedCampaign
from torchtitan_diloco.net.hub_commands import RollbackRequest
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.outer.history.in_effect import settings_in_effect
from torchtitan_diloco.store.folder import MILESTONES
from torchtitan_diloco.store.milestone_progress import progress_in
from torchtitan_diloco.store.rollbacks import milestone_snapshots, newest_request
from torchtitan_diloco.workflows.run.rollback import LocalRollback


@pytest.fixture
def run(tmp_path):
    """Both sites have trained together, with an amendment near the end, and are queued. Site 0 is the publisher."""
    settings = {"overtake": False, "shape": {"fragments": 2, "overlap": 2}, "actions": ()}
    with campaign(tmp_path, islands=2, tokens=400, kind=OperatedCampaign, **settings) as run:
        run.command_s = 1.0
        for site in run.sites:
            site.step_s, site.save_every = 1.0, 10
            run.start_job(site, 150)
        run.run(100)
        run.ask_for(run.sites[1], {LR_SCALE: 5.0})
        run.run(100)
        assert scale_at(run.sites[0]) == 5.0
        yield run


def scale_at(site):
    return settings_in_effect({}, agreed_in(site.saved_state))[LR_SCALE]


def job(run, site, seconds):
    reason = run.start_job(site, seconds)
    run.run(seconds + 200, reason.__len__)
    return reason[0]


def roll_back(run, site):
    """Return to the oldest milestone, and return its step."""
    step = milestone_snapshots(site.checkpoints / MILESTONES)[0].step
    LocalRollback(site.folder).roll_back(RollbackRequest(step))
    run.note_undo(newest_request(site.folder).outer, site)
    return step


def test_a_site_neither_waits_for_a_discarded_history_nor_adopts_its_amendment_again(run):
    site = run.sites[1]
    roll_back(run, site)
    assert job(run, site, 2000) == "done"
    assert scale_at(site) == 1.0
    run.require_undone(site.saved_state)


@pytest.mark.slow
def test_after_a_purge_the_queued_site_repeats_the_rollback_and_keeps_the_correction(run):
    queued, site = run.sites
    step = roll_back(run, site)
    run.clock.run(1.0)
    run.ask_for(site, {LR_SCALE: 0.5})
    job(run, site, 80)
    assert f"since the rollback to step {step}" in job(run, queued, 200)
    run.empty(site)
    job(run, site, 200)
    assert job(run, queued, 2000) == "done"
    assert scale_at(queued) == 0.5
    run.require_undone(queued.saved_state)


@pytest.mark.slow
def test_the_queued_publisher_publishes_nothing_after_the_final_model(run):
    publisher, site = run.sites
    step = roll_back(run, site)
    discarded = [one.step for one in run.published if one.step > step]
    assert job(run, site, 2000) == "done" and run.has_alert(site)
    run.publish(site)
    assert discarded and set(discarded) <= set(run.published[-1].discarded)
    assert not run.has_alert(site)

    assert "have finished the run" in job(run, publisher, 200)
    run.require_published_last(site.saved_state)
    assert max(target.step for target in LocalRollback(publisher.folder).history().targets) == step
    commands = publisher.island_publisher()
    assert not commands.waiting(progress_in(commands.folder))
    assert (
        f"step {', '.join(map(str, discarded))}, which a rollback has discarded" in commands.describe_lack()
    )


def test_a_command_at_a_queued_site_hears_of_the_rollback_without_a_job(run):
    queued, site = run.sites
    step = roll_back(run, site)
    job(run, site, 80)
    run.ask_lighthouse(queued)
    assert max(one.step for one in queued.island_publisher().usable()) == step
    assert max(target.step for target in LocalRollback(queued.folder).history().targets) == step
