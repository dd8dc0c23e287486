"""A run over gloo gets from its first job to one final model, whatever the queues and faults. On a virtual clock."""

import errno
from dataclasses import replace

import pytest

from tests.helpers.leasing_sites import early_repeats
from tests.helpers.liveness.campaign import Campaign, campaign
from tests.helpers.liveness.lighthouse import LIGHTHOUSE, SETTINGS
from tests.helpers.liveness.search import Marking
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.exchange.gloo import connection, restart_files
from torchtitan_diloco.exchange.gloo.rendezvous import Rendezvous
from torchtitan_diloco.exchange.gloo.starter import Starter
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.outer.history import lineage

FAULTS = (1, 2, 3)  # in each burst
PATIENCE_S = SETTINGS.patience_s


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=61, sweep=1000))
def test_every_campaign_ends_with_one_model(tmp_path, seed):
    with campaign(tmp_path, seed) as run:
        run.search(FAULTS)


@pytest.mark.release
@pytest.mark.parametrize(
    "owner, name, settings, finding",
    [
        (Starter, "is_restart", {}, "does not resume alone"),
        (Starter, "is_restart", {"found": "any", "first_island": None}, "has forked"),
        (connection, "must_yield", {}, "idles without a deadline"),
    ],
)
def test_the_search_finds_the_fault_that_each_rule_prevents(
    tmp_path, monkeypatch, owner, name, settings, finding
):
    monkeypatch.setattr(owner, name, lambda *_: {})
    for seed in range(150):
        try:
            with campaign(tmp_path / str(seed), seed, **settings) as run:
                run.search(FAULTS)
        except AssertionError as error:
            if finding in str(error):
                return
    pytest.fail(f"no seed {finding}")


class OneEpoch(Campaign):
    samples = 256

    def new_learner(self, island):
        return Marking(island, self.config.fragments, self.samples)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=8, sweep=100))
def test_queued_sites_hold_little_text_back_at_the_end_of_an_epoch(tmp_path, seed):
    with campaign(tmp_path, seed, islands=2, tokens=245, kind=OneEpoch) as run:
        run.search(faults=())
        merged = run.finished_sites()[0].learner.model[0].detach().numpy() > 1e-3
        assert early_repeats(merged, run.samples) <= 3 * run.config.sync_every  # the shortest term


@pytest.fixture
def run(tmp_path, request):
    """Islands that train together; two unless the test says otherwise."""
    with campaign(tmp_path, islands=getattr(request, "param", 2), tokens=3000) as run:
        for site in run.sites:
            site.save_every = 1000
            site.island = replace(site.island, unmerged_timeout_s=150.0)
            run.start_job(site)
        run.run(100)
        assert training(run) == run.sites
        yield run


def training(run, seconds=80):
    """Return the sites whose work is merged within this time."""
    run.contributors.clear()
    run.run(seconds)
    return [site for site in run.sites if site.island.id in run.contributors]


def stop(run, *sites, then_s=60, skew_s=0.0):
    run.drain(*sites, skew_s=skew_s)
    run.run(then_s)


def resumes_alone(run, site):
    """Start a job, and return whether it trains sooner than a wait for peers would end."""
    run.start_job(site)
    trains = training(run) == [site]
    stop(run, site)
    return trains


def alerts(run, later_s=0.0):
    seen = read_folders(run.folder)
    for report in seen.islands.values():
        report.quiet_s = later_s
    return {(each.kind, each.island): each.message for each in find_alerts(seen) if each.active}


def test_the_last_island_resumes_alone_and_a_stale_one_names_it_even_beside_a_new_site(run):
    last, stale = run.sites[1], run.sites[0]
    stop(run, stale)
    stop(run, last)
    run.network.stop_lighthouse()()
    ends = [run.start_job(site) for site in (stale, run.add_site())]
    run.run(PATIENCE_S + 40)
    assert all("for island 1, which last had the run's newest model" in reason for (reason,) in ends)
    assert "island-0/resume-alone" in alerts(run, later_s=5 * 86400)["not_joined", 0]
    assert resumes_alone(run, last)
    for site in run.sites:
        run.start_job(site)
    assert training(run, 150) == run.sites and ("not_joined", 0) not in alerts(run)


@pytest.mark.sample(1)
@pytest.mark.parametrize("run", [4], indirect=True)
@pytest.mark.parametrize("skew_s, has_lighthouse", [(0, True), (15, True), (0, False)])
def test_exactly_one_of_the_islands_that_stop_together_resumes_alone(run, skew_s, has_lighthouse):
    restart = bool if has_lighthouse else run.network.stop_lighthouse()
    stop(run, *run.sites, skew_s=skew_s)
    restart()
    assert sum(resumes_alone(run, site) for site in run.sites) == 1


def test_a_restart_includes_a_peer_with_the_same_state_although_the_quorum_is_late(run, monkeypatch):
    """The heartbeats of earlier jobs can delay a quorum. A slot without the peer would discard its unmerged steps."""
    stop(run, *run.sites)
    restart = Rendezvous._restart
    present = []

    def restart_with_late_quorum(rendezvous, state):
        lighthouse = run.network.lighthouse
        lighthouse.tick = lambda: None
        clock = run.network.clock
        clock.at(clock.now + 2 * SETTINGS.heartbeat_timeout_s, lambda: vars(lighthouse).pop("tick", None))
        joined = restart(rendezvous, state)
        present.append(joined.present)
        return joined

    monkeypatch.setattr(Rendezvous, "_restart", restart_with_late_quorum)
    for site in run.sites:
        run.start_job(site)
    assert training(run, 150) == run.sites
    assert present == [(0, 1)]


@pytest.mark.parametrize("run", [3], indirect=True)
def test_islands_that_are_killed_together_need_to_meet_only_in_pairs(run):
    run.kill(*run.sites)
    run.run(20)
    assert not resumes_alone(run, run.sites[0])
    for other, expected in ((1, []), (2, run.sites[::2])):
        run.start_job(run.sites[0])
        run.start_job(run.sites[other])
        assert training(run) == expected
        stop(run, *run.sites)


def test_the_last_island_saves_once_it_is_alone_and_so_resumes_after_a_kill(run):
    stop(run, run.sites[1])
    run.kill(run.sites[0])
    run.run(1)
    assert resumes_alone(run, run.sites[0])


@pytest.mark.parametrize("run", [3], indirect=True)
def test_a_resumed_island_saves_only_if_a_peer_has_left_with_more_than_its_checkpoint(run):
    stale, _, last = run.sites
    for site in run.sites:
        stop(run, site)
    for site in (last, stale):
        saved = site.checkpoint_step
        run.start_job(site)
        assert site in training(run)
        assert (site.checkpoint_step > saved) == (site is stale)


def test_a_last_island_that_is_killed_before_that_save_takes_the_newer_checkpoint_of_its_peer(run):
    last, peer = run.sites
    last.method.setup.request_checkpoint = lambda: None
    stop(run, peer)
    run.kill(last)
    run.run(1)
    end = run.start_job(last)
    run.run(PATIENCE_S + 40)
    assert "island 1, which left with a newer model" in end[0]
    assert resumes_alone(run, peer)  # the waiting job has marked that it has no checkpoint
    saved = peer.checkpoint_step
    run.start_job(last)
    run.start_job(peer)
    assert training(run) == run.sites and last.step > saved


def test_the_override_applies_once_and_the_site_that_returns_after_all_reports_the_fork(run):
    gone, stale = run.sites
    stop(run, stale)
    stop(run, gone)
    run.start_job(stale)
    run.run(30)
    (override := run.folder / "island-1" / "resume-alone").touch()
    run.clock.run(300)
    assert stale.step > gone.step and not override.exists()
    run.start_job(gone)
    run.clock.run(100)
    assert "island-0/forks" in alerts(run)["fork", 0] and abs(gone.step - stale.step) < 8


def test_a_long_wait_in_the_queue_is_no_fork(run, monkeypatch):
    monkeypatch.setattr(lineage, "KEPT", 3)
    run.drain(run.sites[1])
    run.clock.run(300)
    run.start_job(run.sites[1])
    run.clock.run(100)
    assert run.sites[1].step > 100 and not list(run.folder.glob("*/forks"))


def test_a_full_disk_stops_no_island_and_leaves_no_outdated_permission(run, monkeypatch):
    first, second = run.sites
    stop(run, second)
    write = restart_files.write_whole

    def refuse(path, pieces):
        if path.parent.name == "island-0":
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, pieces)

    monkeypatch.setattr(restart_files, "write_whole", refuse)
    run.start_job(second)
    assert training(run) == run.sites
    stop(run, first)
    stop(run, second)
    assert [resumes_alone(run, site) for site in run.sites] == [False, True]


def stall_the_disk(run, monkeypatch, seconds):
    """Delay island 0's writes in their last fsync, when a later job would already read the new file."""
    write = restart_files.write_whole
    until = run.clock.now + seconds

    def stall(path, pieces):
        write(path, pieces)
        if path.parent.name == "island-0":
            run.clock.sleep(max(0.0, until - run.clock.now))

    monkeypatch.setattr(restart_files, "write_whole", stall)


@pytest.mark.slow
@pytest.mark.parametrize("run", [4], indirect=True)
def test_an_island_trains_on_while_its_disk_stalls_and_announces_only_what_is_written(run, monkeypatch):
    primary = run.sites[0].method.loop.session.transport._connection.primary
    stall_the_disk(run, monkeypatch, 200)
    stop(run, run.sites[3])
    assert training(run) == run.sites[:3]
    assert primary.note().saved.members == {0, 1, 2, 3}
    run.run(70)
    assert primary.note().saved.members == {0, 1, 2}


def test_an_island_whose_removal_a_stalled_disk_hides_does_not_train(run, monkeypatch):
    last, removed = run.sites
    stall_the_disk(run, monkeypatch, 200)
    mend = run.network.cut([(1, LIGHTHOUSE)])
    run.run(40)
    mend()
    assert removed not in training(run, 40)
    run.kill(last)
    assert training(run, PATIENCE_S + 60) == []
    run.start_job(last)
    assert last in training(run, 150)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "run, routes, staying",
    [
        (2, [(0, 1), (1, 0)], [0]),
        (3, [(1, 0), (2, 0)], [1, 2]),
        (3, [(0, 1), (1, 0)], [0, 2]),
        (2, [(0, 1), (1, 0), (0, LIGHTHOUSE)], [1]),
    ],
    indirect=["run"],
)
def test_exactly_one_side_of_a_cut_trains_on_and_the_other_gives_up_its_nodes(run, routes, staying):
    run.network.cut(routes)
    run.run(60)
    staying = [run.sites[island] for island in staying]
    assert training(run) == staying
    run.run(PATIENCE_S)
    assert [site for site in run.sites if site.is_running] == staying


def test_an_island_that_was_cut_off_does_not_train_on_after_its_peer_has_left(run):
    mend = run.network.cut([(0, 1), (1, 0), (0, LIGHTHOUSE)])
    run.run(50)
    stop(run, run.sites[1], then_s=30)
    run.network.stop_lighthouse()()
    mend()
    assert training(run) == []


@pytest.mark.parametrize("run", [3], indirect=True)
def test_a_crash_during_an_outage_of_the_lighthouse_does_not_stop_the_other_islands(run):
    restart = run.network.stop_lighthouse()
    run.run(40)
    run.kill(run.sites[0])
    run.run(20)
    restart()
    run.run(30)
    assert training(run) == run.sites[1:]


def test_an_island_saves_if_its_walltime_and_its_wait_for_the_lighthouse_end_together(run):
    site = run.sites[0]
    run.clock.run(60, lambda: site.method.loop.flights)
    site.step_s = PATIENCE_S + 20
    run.network.stop_lighthouse()
    run.run(30)
    stop(run, site, then_s=200)
    assert site.checkpoint_step == site.step


@pytest.mark.parametrize("run", [3], indirect=True)
def test_a_stale_peer_does_not_replace_a_lost_membership_file(run):
    forgetful, last, stale = run.sites
    stop(run, last, stale)
    run.start_job(last)
    run.run(80)
    stop(run, forgetful)
    stop(run, last)
    (run.folder / "island-0/membership.json").unlink()
    for _ in range(2):
        run.start_job(stale)
        run.start_job(forgetful)
        assert training(run, PATIENCE_S + 40) == []
    for site in run.sites:
        run.start_job(site)
    assert training(run) == run.sites


def test_an_island_is_not_left_behind_while_its_download_advances(run):
    for site in run.sites:
        site.island = replace(site.island, unmerged_timeout_s=40.0)
    stop(run, run.sites[1])
    stop(run, run.sites[0])
    run.network.download_s = 50.0
    for site in run.sites:
        run.start_job(site)
    run.run(250)
    assert training(run) == run.sites


def test_an_island_that_hangs_with_a_heartbeat_is_left_behind(run):
    run.sites[0].step_s = 500.0
    run.clock.run(200)  # island.unmerged_timeout_s is longer than the wait after a cut
    assert training(run) == run.sites[1:]


@pytest.mark.slow
@pytest.mark.parametrize("run", [3], indirect=True)
def test_an_island_that_joins_with_closed_payload_ports_gives_up_its_nodes(run):
    faulty, *healthy = run.sites
    stop(run, faulty)
    run.network.closed_ports[0] = 1
    end = run.start_job(faulty)
    run.clock.run(400)  # a slot's three attempts take a little longer than the wait after a cut
    assert training(run) == healthy and "island.unmerged_timeout_s" in end[0]
