"""A fault of one island costs the others seconds. Over gloo, with the default [semi_sync], on a virtual clock."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest

from harness.events import events
from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.lighthouse import LIGHTHOUSE
from tests.helpers.liveness.paced import PacedCampaign
from tests.helpers.liveness.pauses import EVERY, PAUSE_S, REJOIN_S, SHAPES, StepTimes, plan_stage
from tests.helpers.liveness.search import with_defaults
from torchtitan_diloco.outer.outage import STUCK_S
from torchtitan_diloco.semi_sync import session, streaming_gateway


class DefaultCampaign(PacedCampaign):
    def configure(self, config):
        return with_defaults(config, "gloo", self.tokens)


@contextmanager
def training(
    folder,
    shape="README",
    tokens=3000,
    step_s=(1.0, 1.0, 1.0),
    into_interval_s=7.0,
    unmerged_timeout_s=0.0,
    stage_step=None,
):
    """Yield a campaign whose islands have merged, with their ``StepTimes`` as ``times``."""
    settings = {"sync_every": EVERY, **SHAPES[shape]}
    timing = {"first_island": None, "quorum_interval_s": 0.5}
    with campaign(folder, 0, len(step_s), tokens, kind=DefaultCampaign, shape=settings, **timing) as run:
        run.network.download_s = 0.2
        if stage_step:
            plan_stage(run.sites, stage_step)
        with (
            StepTimes(run.clock) as run.times,
            mock.patch.object(streaming_gateway, "POLL_S", 0.5),
            mock.patch.object(session, "POLL_S", 0.5),
        ):
            for site, seconds in zip(run.sites, step_s, strict=True):
                site.step_s, site.island.unmerged_timeout_s = seconds, unmerged_timeout_s
                run.start_job(site)
            run.clock.run(200, lambda: run.sites[0].step == 2 * EVERY)
            run.clock.run(into_interval_s)
            yield run


def rounds(run, site):
    return events(run.folder / f"island-{site.island.id}", "round")


def restart(run, site, after_s=10.0):
    run.clock.wait_for(lambda: not site.is_running)
    run.clock.sleep(after_s)
    run.start_job(site)


def cut(run, site, *, from_lighthouse):
    me = site.island.id
    others = [each.island.id for each in run.sites if each is not site]
    routes = [route for other in others for route in ((me, other), (other, me))]
    return run.network.cut(routes + [(me, LIGHTHOUSE)] * from_lighthouse)


def after(run, seconds, end):
    run.clock.at(run.clock.now + seconds, end)


def kill_with_lighthouse(run, site, down_s):
    run.kill(site)
    after(run, down_s, run.network.stop_lighthouse())
    run.clock.spawn(partial(restart, run, site, down_s + 5))


FAULTS = {
    "kill": lambda run, site: run.kill(site),
    "kill and restart": lambda run, site: (run.kill(site), run.clock.spawn(partial(restart, run, site))),
    "walltime": lambda run, site: (run.drain(site), run.clock.spawn(partial(restart, run, site))),
    "kill with the Lighthouse": partial(kill_with_lighthouse, down_s=4.0),
    "kill with the Lighthouse for long": partial(kill_with_lighthouse, down_s=40.0),
    "short freeze": lambda run, site: after(run, 6, run.freeze(site)),
    "long freeze": lambda run, site: after(run, 70, run.freeze(site)),
    "short hang": lambda run, site: run.hang(site, 25),
    "long hang": lambda run, site: run.hang(site, 110),
    "short cut": lambda run, site: after(run, 9, cut(run, site, from_lighthouse=True)),
    "long cut": lambda run, site: after(run, 70, cut(run, site, from_lighthouse=True)),
    "cut from peers": lambda run, site: after(run, 70, cut(run, site, from_lighthouse=False)),
}
IN_CI = {("streaming", None, 19.7), ("README", None, 19.7)}


def situations():
    for shape in SHAPES:
        for tokens in (3000, None):
            for at in (7.0, 19.7, 21.9):
                later = pytest.mark.slow if at == 7.0 else pytest.mark.release
                yield pytest.param(shape, tokens, at, marks=() if (shape, tokens, at) in IN_CI else later)


@pytest.mark.sample(1)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("shape, tokens, at", list(situations()))
def test_the_healthy_islands_pause_for_seconds_and_lose_nothing(tmp_path, fault, shape, tokens, at):
    with training(tmp_path, shape, tokens, into_interval_s=at) as run:
        *healthy, faulty = run.sites
        began = run.clock.now
        FAULTS[fault](run, faulty)
        run.clock.run(200)
        # This site returns in the backlog and lags by two steps. A blocking sync adds its usual 1.2 s to the wait for it.
        most_s = PAUSE_S + 0.2 * (fault == "kill with the Lighthouse for long")
        for site in healthy:
            assert run.times.longest_pause(site, began) <= most_s
            assert not site.method.loop.token_account.counts().lost
        for site in filter(lambda site: site.is_running, run.sites):
            assert run.merged_at[site.island.id] > run.clock.now - 1.5 * EVERY
            assert not any(flight.is_overdue for flight in site.method.loop.flights), "the backlog is gone"
        run.require_one_history()


@pytest.mark.parametrize("fault", ["long hang", pytest.param("long cut", marks=pytest.mark.slow)])
def test_they_pause_no_longer_at_the_threshold_of_a_stage(tmp_path, fault):
    with training(tmp_path, stage_step=3 * EVERY) as run:
        *healthy, faulty = run.sites
        began = run.clock.now
        FAULTS[fault](run, faulty)
        run.clock.run(170)
        for site in healthy:
            assert run.times.longest_pause(site, began) <= PAUSE_S
            assert site.method.lr_scale() == 0.5


@pytest.mark.parametrize("shape", SHAPES)
def test_nobody_waits_for_an_island_that_is_known_to_be_dead(tmp_path, shape):
    with training(tmp_path, shape, step_s=(1.0, 1.0)) as run:
        began = run.clock.now
        run.kill(run.sites[1])
        run.clock.run(100)
        assert run.times.longest_pause(run.sites[0], began) < STUCK_S


@pytest.mark.parametrize("fault", ["kill and restart", "walltime"])
def test_a_restarted_island_needs_no_timeout_to_join(tmp_path, fault):
    with training(tmp_path, step_s=(1.0, 1.0)) as run:
        site = run.sites[1]
        FAULTS[fault](run, site)
        run.clock.run(60)
        started = site.process.started
        assert site.jobs == 2 and run.times.first_after(site, started) - started <= REJOIN_S


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", SHAPES)
def test_a_hung_island_is_left_out_and_one_delta_per_fragment_carries_the_outage(tmp_path, shape):
    with training(tmp_path, shape, step_s=(1.0, 1.0)) as run:
        healthy, hung = run.sites
        run.hang(hung, 200)
        run.clock.run(3)
        before = len(rounds(run, healthy))
        run.clock.run(2 * EVERY + 25)
        assert run.merged_at[0] > run.clock.now - 25
        run.clock.run(100)
        merged = [each["tokens"] for each in rounds(run, healthy)[before:] if each["committed"]]
        assert min(merged) >= EVERY / 2, "no outer step is taken for a few inner steps"
        assert sum(tokens > 1.5 * EVERY for tokens in merged) <= SHAPES[shape]["fragments"] + 1
        run.clock.run(100)
        assert hung.jobs == 1 and run.merged_at[1] > run.clock.now - 1.5 * EVERY


@pytest.mark.slow
def test_an_island_that_always_hangs_exits_after_the_unmerged_timeout(tmp_path):
    with training(tmp_path, step_s=(1.0, 1.0), unmerged_timeout_s=300.0) as run:
        healthy, hung = run.sites
        save = hung._save
        hung._save = lambda learner, seconds=0.0: save(learner, seconds or 100.0)
        hung.save_every = 1
        run.clock.run(300)
        assert hung.is_running
        run.clock.run(400)
        assert healthy.is_running and "island.unmerged_timeout_s" in run.log[-1]


def test_an_outage_has_no_more_deltas_in_flight_than_usual(tmp_path):
    with training(tmp_path, "streaming", step_s=(1.0, 1.0)) as run:
        run.hang(run.sites[1], 35)
        for _ in range(100):
            run.clock.run(1)
            assert sum(not flight.is_empty for flight in run.sites[0].method.loop.flights) <= 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", SHAPES)
def test_without_a_budget_a_slow_island_is_no_fault_and_trains_every_step(tmp_path, shape):
    with training(tmp_path, shape, None, step_s=(1.0, 7.0)) as run:
        run.clock.run(600)
        assert all(site.step == site.trained > 4 * EVERY for site in run.sites)
        assert {each["tokens"] for each in rounds(run, run.sites[0])[4:]} == {2 * EVERY}


@pytest.mark.sample(1)
@pytest.mark.parametrize("wakes_after_s", [0.3, 2.0, 30.0])
def test_a_predecessor_that_wakes_does_not_displace_its_successor(tmp_path, wakes_after_s):
    with training(tmp_path, step_s=(1.0, 1.0)) as run:
        healthy, site = run.sites
        began = run.clock.now
        wake = run.abandon(site)
        run.clock.run(5)
        run.start_job(site)
        run.clock.run(wakes_after_s)
        wake()
        run.clock.run(100)
        assert site.is_running and site.jobs == 2
        assert min(run.merged_at.values()) > run.clock.now - 1.5 * EVERY
        assert run.times.longest_pause(healthy, began) <= PAUSE_S
        run.require_one_history()


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_empty_slots_do_not_hide_closed_payload_ports(tmp_path, shape):
    with training(tmp_path, shape, step_s=(1.0, 1.0), unmerged_timeout_s=200.0) as run:
        run.network.closed_ports[1] = 1
        run.clock.run(450)
        assert sum(site.is_running for site in run.sites) == 1
        assert "island.unmerged_timeout_s" in run.log[-1]
        assert max(run.merged_at.values()) > run.clock.now - 1.5 * EVERY


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", SHAPES)
def test_a_pause_that_all_islands_take_is_no_hang_of_the_last_to_end_it(tmp_path, shape):
    """They validate, save or compile at the same step."""
    with training(tmp_path, shape, step_s=(1.0, 1.0)) as run:
        for site, seconds in zip(run.sites, (100, 125), strict=True):
            run.hang(site, seconds)
        run.clock.run(180)
        loop = run.sites[1].method.loop
        assert loop.session.rejoins == 0 and not loop.token_account.counts().lost
        assert run.merged_at[1] > run.clock.now - 1.5 * EVERY
