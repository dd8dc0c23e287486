"""A hub that falls behind names the cause."""

import os
import time
from unittest.mock import Mock

import pytest

from harness.hub_islands import RUN, HubIsland
from tests.helpers.hub_requests import Clock, a_hub, a_run
from tests.helpers.timeouts import until
from torchtitan_diloco.hub import health, reports
from torchtitan_diloco.hub.core.membership import Flow, Timeouts
from torchtitan_diloco.hub.core.pacing import Pacing
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.health import Backlog
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe.views.alerts import find_alerts

SLOT_S = 20  # of training: two fragments and an interval of four steps
STEP_S = SLOT_S / 2


class Simulation:
    """The real coordinator and one island on a virtual clock. Slots take the given seconds."""

    def __init__(self, method, load=0.1, max_stretch=4.0, **settings):
        self.clock, self.is_decoupled = Clock(), method == "decoupled"
        self.hub = a_hub(self.clock, lease_s=1e6, hang_s=1e6, max_stretch=max_stretch)
        (self.island,) = a_run(
            self.hub, 1, **{"semi_sync.method": method, "semi_sync.num_islands": 1}, **settings
        )
        self.backlog = Backlog(self.hub, lambda: self.clock.t * load * len(os.sched_getaffinity(0)))
        self.began = self.clock.t

    def wait(self, seconds, disk=False, sending=False):
        for _ in range(seconds):
            self.clock.t += 1
            step = int((self.clock.t - self.began) / STEP_S) * self.is_decoupled
            self.hub.beat(self.island.member, step, self.island.state.slot, 0.0, STEP_S)
            if sending:
                self.hub.membership.transferred(self.island.member, "download", 0)
            self.hub.tick()
            self.backlog.sample(disk, sending)

    def run(self, idle=0, link=1, disk=0, cpu=1, download=0):
        until = self.clock.t + 2.2 * health.WINDOW_S
        while self.clock.t < until:
            self.wait(idle if self.is_decoupled else SLOT_S)
            while self.is_decoupled and not self.hub.rounds.announced:
                self.wait(1)
            slot = self.hub.rounds.announced[0].slot if self.is_decoupled else self.island.state.slot
            self.island.say(slot)
            self.wait(link)
            self.island.send(slot)
            job = self.hub.take_job()
            self.wait(disk, disk=True)
            self.wait(cpu)
            job.run()
            self.hub.done(job)
            self.wait(download, sending=True)
            self.island.take()
        return self.backlog.alert


@pytest.mark.sample(3)
@pytest.mark.ci
@pytest.mark.parametrize(
    ("method", "effect"), [("decoupled", "syncs are late or skipped"), ("diloco", "islands wait for it")]
)
@pytest.mark.parametrize("cause", ["CPU", "disk", "link"])
def test_the_alert_names_the_cause_and_ends_when_the_hub_keeps_up_again(cause, method, effect):
    simulation = Simulation(method)
    alert = simulation.run(**{cause.lower(): 3 * SLOT_S})
    assert alert.startswith(f"its {cause} does not keep up with the run, so {effect}")
    assert health.REMEDIES[cause] in alert
    assert simulation.run() == ""


@pytest.mark.parametrize("method", ["decoupled", "diloco"])
def test_a_busy_hub_that_keeps_up_raises_no_alert(method):
    assert Simulation(method).run(link=8, cpu=8) == ""


def test_pacing_does_not_hide_a_slow_hub():
    assert Simulation("decoupled").run(cpu=25, download=10).startswith("its CPU does not keep up")


def test_pacing_is_no_fault_of_a_hub_that_would_keep_up():
    assert Simulation("decoupled").run(cpu=15, download=25) == ""


def test_a_slow_hub_does_not_blame_a_site():
    simulation = Simulation("decoupled", max_stretch=1.2)
    assert simulation.run(cpu=35, download=1).startswith("its CPU does not keep up")
    assert simulation.backlog.slow_sites == ""


@pytest.mark.parametrize("missing", [1, 2])
def test_with_one_fragment_a_site_is_behind_only_if_it_lacks_more_than_the_newest_result(missing):
    clock = Clock()
    flow = Flow()
    site = Mock(step_s=STEP_S, lease_s=None, flows={"download": flow})
    hub = Mock(now=clock, timeouts=Timeouts(max_stretch=1.2))
    hub.run.spec.sizes = (100,)
    hub.run.clock = Mock(fragments=1, every=lambda _: 4, fragment_of=lambda _: 0)
    hub.membership.alive.return_value = hub.membership.all.return_value = [site]
    hub.membership.step_times.return_value = [site.step_s]
    pacing = Pacing(hub)
    for slot in range(20):
        for _ in range(10):  # a download moves steadily, unlike an island that is saving
            clock.t += 7
            flow.add(10, clock.t)
        pacing.committed(Mock(slot=slot, nbytes=100))
        site.slot = slot + 1 - missing
        pacing.passed("download", slot + 1, pacing.lagging(0))
    assert bool(pacing.alert()) == (missing > 1)


def test_downloads_count_where_islands_wait_for_them():
    assert Simulation("diloco").run(link=SLOT_S, download=SLOT_S).startswith("its link does not keep up")


def test_slots_that_wait_for_islands_are_not_the_hubs_fault():
    assert Simulation("decoupled").run(idle=5 * SLOT_S) == ""


def test_slow_uploads_on_saturated_cores_are_due_to_the_cpu():
    assert Simulation("decoupled", load=0.95).run(link=3 * SLOT_S).startswith("its CPU does not keep up")


def test_status_shows_the_alert_of_a_running_hub(monkeypatch):
    monkeypatch.setattr(reports, "SAMPLE_S", 0.01)
    monkeypatch.setattr(reports, "SAVE_S", 0.05)
    monkeypatch.setattr(health, "WINDOW_S", 0.5)
    monkeypatch.setattr(MergeJob, "run", lambda job, run=MergeJob.run: (time.sleep(0.3), run(job)))
    server = HubServer("127.0.0.1", 0, RUN, Timeouts(lease_s=60))
    thread, island = server.in_thread(), HubIsland(0, [server.url], islands=1)

    def alerts():
        island.run(island.state.slot + 1)
        return [
            alert.message for alert in find_alerts(RemoteRun(server.url).read()) if alert.kind == "hub_behind"
        ]

    try:
        island.join()
        until(lambda: any(text.startswith("the hub: its CPU does not keep up") for text in alerts()))
    finally:
        island.transport.leave("done")
        server.stop()
        thread.join()
