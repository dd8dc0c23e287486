"""A fault of one island of "diloco" costs the others seconds. Through a hub, on a virtual clock."""

from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import pytest

from harness.deployment import VirtualDeployment
from harness.links import Https
from tests.helpers.leasing_sites import ELASTIC
from tests.helpers.liveness.pauses import EVERY, PAUSE_S, REJOIN_S, SHAPES, StepTimes, plan_stage
from tests.helpers.liveness.search import Search, searching, with_defaults


class Link(Https):
    heartbeat_s = 0.5


def deploy(stack, folder, rng):
    deployment = VirtualDeployment(stack, folder, rng, links=3 * [(Link, 0.1)])
    deployment.step_s, deployment.poll_s, deployment.lease_s = 1.0, 0.25, 60.0
    return deployment


@contextmanager
def training(folder, shape, tokens=3000, into_interval_s=7.0, stage_step=None):
    class DefaultSearch(Search):
        assignments = (ELASTIC,)

        def configure(self, config):
            return with_defaults(replace(config, sync_every=EVERY, **SHAPES[shape]), "hub", tokens)

    with (
        searching(deploy, folder, 0, "diloco", 3, kind=DefaultSearch) as search,
        StepTimes(search.clock) as times,
    ):
        for site in search.sites:
            site.step_s, site.tokens = 1.0, tokens
        if stage_step:
            plan_stage(search.sites, stage_step)
        search.clock.run(200, lambda: search.sites[0].step == 2 * EVERY)
        search.clock.run(into_interval_s)
        yield search, times


FAULTS = {
    "kill": (300, lambda search, site: search.faults(site)["crash"]()),
    "kill and restart": (10, lambda search, site: search.faults(site)["crash"]()),
    "walltime": (10, lambda search, site: search.faults(site)["walltime"]()),
    "short freeze": (6, Search.freeze),
    "long freeze": (70, Search.freeze),
    "short hang": (0, partial(Search.hang, seconds=25)),
    "long hang": (0, partial(Search.hang, seconds=110)),
    "short cut": (9, lambda search, site: site.link.begin("outages")),
    "long cut": (70, lambda search, site: site.link.begin("outages")),
}


def inject(search, site, fault):
    seconds, begin = FAULTS[fault]
    if end := begin(search, site):
        search.clock.at(search.clock.now + seconds, end)


@pytest.mark.sample(2)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    "shape, tokens, at",
    [
        ("README", 3000, 19.7),
        pytest.param("README", None, 7.0, marks=pytest.mark.slow),
        pytest.param("streaming", 3000, 21.9, marks=pytest.mark.slow),
        pytest.param("streaming", None, 7.0, marks=pytest.mark.slow),
    ],
)
def test_the_healthy_islands_pause_for_seconds_and_lose_nothing(tmp_path, fault, shape, tokens, at):
    with training(tmp_path, shape, tokens, at) as (search, times):
        *healthy, faulty = search.sites
        began = search.clock.now
        inject(search, faulty, fault)
        search.clock.run(170)
        for site in healthy:
            assert times.longest_pause(site, began) <= PAUSE_S
            assert not site.method.loop.token_account.counts().lost
        merged = {island for _, island in search.history.since(search.clock.now - 1.5 * EVERY)}
        assert merged == {site.island.id for site in search.sites if site.running}
        search.require_sound_history()


@pytest.mark.parametrize("fault", ["long hang", pytest.param("long cut", marks=pytest.mark.slow)])
def test_they_pause_no_longer_at_the_threshold_of_a_stage(tmp_path, fault):
    with training(tmp_path, "README", stage_step=3 * EVERY) as (search, times):
        *healthy, faulty = search.sites
        began = search.clock.now
        inject(search, faulty, fault)
        search.clock.run(170)
        for site in healthy:
            assert times.longest_pause(site, began) <= PAUSE_S
            assert site.method.lr_scale() == 0.5


def test_a_hung_island_is_left_out_after_the_heartbeat_timeout(tmp_path):
    with training(tmp_path, "README") as (search, _):
        search.hang(search.sites[2], 200)
        search.clock.run(5)
        began = search.clock.now
        search.clock.run(65)
        assert set(search.history.since(began)) == {(0, 0), (0, 1)}


@pytest.mark.parametrize("wakes_after_s", [0.3, 10.0])
def test_a_restarted_island_joins_at_once_and_its_predecessor_cannot_displace_it(tmp_path, wakes_after_s):
    with training(tmp_path, "README") as (search, times):
        site = search.sites[2]
        wake = search.abandon(site)
        search.clock.run(5, lambda: site.jobs == 2)
        started = search.clock.now
        search.clock.at(started + wakes_after_s, wake)
        search.clock.run(60)
        assert site.jobs == 2 and times.first_after(site, started) - started <= REJOIN_S
        assert search.history.since(search.clock.now - 1.5 * EVERY)[0, 2]
        search.require_sound_history()


def test_a_pause_that_all_islands_take_is_no_hang_of_the_last_to_end_it(tmp_path):
    with training(tmp_path, "README") as (search, _):
        for site, seconds in zip(search.sites, (100, 100, 125), strict=True):
            search.hang(site, seconds)
        search.clock.run(180)
        assert not search.sites[2].method.loop.token_account.counts().lost
