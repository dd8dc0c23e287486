"""An island whose work is not merged reconnects, restarts and gives up, and its hub raises an alert. Slow ones do not."""

import json
from functools import partial

import pytest

from harness.deployment import STEP_S, VirtualDeployment
from harness.links import Https, Spool
from tests.helpers.liveness.search import searching
from torchtitan_diloco.exchange.hub_client.spool import STAGING, SpoolLink
from torchtitan_diloco.hub.watches import Watches
from torchtitan_diloco.observe.reading import NEVER_MERGED, UNMERGED
from torchtitan_diloco.observe.summary.watch import judge

TIMEOUT_S = 120.0
METHODS = pytest.mark.parametrize("method", ["decoupled", "diloco"])
WAYS = pytest.mark.parametrize("way", [(Https, 0.1), (Spool, 4.0)], ids=["https", "spool"])


@pytest.fixture
def run_of(tmp_path):
    def run(method, *links, timeout_s=TIMEOUT_S, slowdown=1, **more):
        options = {"unmerged_timeout_s": timeout_s, "links": links, "slowdown": slowdown}
        return searching(VirtualDeployment, tmp_path, 3, method, len(links), **options, **more)

    return run


def actions(search, island=0):
    lines = (search.folder / f"island-{island}/events.jsonl").read_text().splitlines()
    return [event["action"] for event in map(json.loads, lines) if event["event"] == "unmerged"]


def alerts_within(search, seconds):
    """Run on, and return the time after which the hub first has an alert for each island."""
    watches, began, found = Watches(search.deployment.hub, None, {}, 0.0), search.clock.now, {}
    while search.clock.now < began + seconds:
        watches.look({}, (), {})
        found = {i: search.clock.now - began for i, watch in watches.current.items() if judge(watch)} | found
        search.clock.run(10.0)
    return found


@pytest.mark.sample(1)
@METHODS
@WAYS
def test_a_cut_off_island_keeps_its_job_until_the_offline_timeout_and_loses_no_work(run_of, method, way):
    with run_of(method, way, offline_timeout_s=3 * TIMEOUT_S) as search:
        (site,) = search.sites
        search.require_merges(200)
        heal = site.link.begin("outages")
        search.clock.run(2.5 * TIMEOUT_S)
        heal()
        search.require_merges(300)
        assert not search.stops and "restart" not in actions(search)
        heal = site.link.begin("outages")
        search.clock.run(3.5 * TIMEOUT_S)
        assert search.stops == {NEVER_MERGED: 1} and "island.offline_timeout_s" in search.reasons[0][1]
        heal()
        search.require_merges(300)
        search.require_sound_history()
        if method == "decoupled":  # "diloco" overwrites the fragment whose result it has missed
            assert site.method.loop.token_account.counts().lost == {}


@pytest.mark.sample(2)
@METHODS
@WAYS
def test_an_island_that_a_responding_hub_does_not_merge_restarts_and_then_gives_up(run_of, method, way):
    with run_of(method, way) as search:
        search.require_merges(200)
        search.deployment.hub.policy.advance = lambda: None
        search.clock.run(10 * TIMEOUT_S, lambda: search.stops[NEVER_MERGED])
        assert search.stops == {UNMERGED: 1, NEVER_MERGED: 1}
        assert actions(search)[0] == "reconnect" and actions(search).count("restart") == 2


@METHODS
def test_an_outage_does_not_stretch_the_limits(run_of, method):
    with run_of(method, (Https, 0.1)) as search:
        search.require_merges(200)
        thaw = search.deployment.freeze_hub()
        search.clock.run(0.8 * TIMEOUT_S)
        thaw()
        search.require_merges(200, merges=2)
        search.deployment.hub.policy.advance = lambda: None
        search.clock.run(1.2 * TIMEOUT_S)
        assert search.stops == {UNMERGED: 1}


@pytest.mark.parametrize(("offline_timeout_s", "gives_up"), [(None, True), (7200.0, False)])
def test_a_job_that_begins_in_an_outage_waits_for_the_offline_timeout_of_its_file(
    run_of, offline_timeout_s, gives_up
):
    with run_of("decoupled", (Https, 0.1), slowdown=25, offline_timeout_s=offline_timeout_s) as search:
        search.require_merges(5000)
        search.faults(search.sites[0])["walltime"]()()
        start_hub = search.deployment.crash_hub()
        search.clock.run(6000)
        start_hub()
        search.require_merges(5000)
        assert any("patience_s" in reason for _, reason in search.reasons) == gives_up


@pytest.mark.sample(1)
@METHODS
@pytest.mark.parametrize("timeout_s", [0.0, TIMEOUT_S])
def test_reconnecting_repeats_the_requests_that_a_hub_has_ignored(run_of, method, timeout_s):
    with run_of(method, (Spool, 4.0), timeout_s=timeout_s) as search:
        search.require_merges(200)
        (reader,) = search.deployment._readers
        handle, ignored, until = reader._handle, set(), search.clock.now + 30

        async def wedged(sender, message):
            if search.clock.now < until:
                ignored.add(message.name)
            return message.name not in ignored and await handle(sender, message)

        reader._handle = wedged
        search.require_merges(800)
        assert actions(search) == ["reconnect", "merged"] and not search.stops


@pytest.mark.sample(2)
@METHODS
@pytest.mark.parametrize("way", [(Https, 200.0), (Spool, 200.0)], ids=["https", "spool"])
def test_a_link_that_takes_many_intervals_is_no_fault(run_of, method, way):
    with run_of(method, way, timeout_s=600.0, slowdown=5) as search:
        assert way[1] == 5 * search.interval_s
        assert alerts_within(search, 2500) == {}
        assert search.history.merges and actions(search) == [] and not search.stops


@pytest.mark.sample(1)
@METHODS
@WAYS
def test_a_long_first_compilation_and_long_saves_are_no_fault(run_of, method, way):
    with run_of(method, way, slowdown=5) as search:
        (site,) = search.sites
        search.clock.at(200, partial(setattr, site, "step_s", site.step_s))
        site.step_s = 550.0
        site._save = lambda learner, seconds=0.0: search.clock.sleep(400.0)
        assert alerts_within(search, 2000) == {}
        assert search.history.merges and actions(search) == [] and not search.stops


@pytest.mark.sample(1)
@WAYS
def test_a_wait_for_another_island_is_no_fault_while_the_hub_responds(run_of, way):
    with run_of("diloco", way, (Spool, 4.0), slowdown=5) as search:
        search.require_merges(1000)
        search.sites[1].link.begin("outages")
        search.clock.run(5 * TIMEOUT_S)
        assert actions(search) == []
        search.sites[0].link.begin("outages")
        search.clock.run(8 * TIMEOUT_S)
        assert actions(search)[:1] == ["reconnect"]


def test_a_long_download_through_a_spool_is_no_fault(run_of):
    with run_of("decoupled", (Spool, 4.0)) as search:
        (site,) = search.sites
        search.require_merges(200)
        heal = site.link.begin("outages")  # the mirror is busy with one large response
        search.clock.run(3 * STEP_S)
        link: SpoolLink = site.method.loop.session.transport._connection.link
        name = f"log.0.job1.{link._requests['log'].sequence}.{64 * '0'}.bin.partial"
        (site.link.site / STAGING).mkdir()
        for size in range(1, 100):
            (site.link.site / STAGING / name).write_bytes(bytes(size))
            search.clock.run(TIMEOUT_S / 20)
        heal()
        search.require_merges(200)
        assert actions(search) == [] and not search.stops


@pytest.mark.sample(1)
@METHODS
@WAYS
@pytest.mark.parametrize("fault", ["dead link", "crash"])
def test_a_fault_that_lasts_raises_an_alert_within_ten_minutes(run_of, method, way, fault):
    with run_of(method, (Https, 0.1), way, timeout_s=0.0, slowdown=5) as search:
        search.clock.at(800, search.faults(search.sites[1])[fault])
        found = alerts_within(search, 800 + 620)
        assert found.keys() == {1} and 800 < found[1] <= 800 + 600
