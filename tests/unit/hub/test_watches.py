"""A real hub on a virtual clock notices an island that is gone or trains unmerged, and leaves slow ones alone."""

from copy import deepcopy

import msgspec
import pytest

from tests.helpers.hub_requests import Clock, Talker, a_hub, a_run, commit
from torchtitan_diloco.hub import watches as hub_watches
from torchtitan_diloco.hub.reports import _apply_membership
from torchtitan_diloco.hub.watches import Watches, waiting_bytes
from torchtitan_diloco.net.spool_files import Outbox, folders
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.observe.summary.folder import Received
from torchtitan_diloco.observe.summary.model import HubState, IslandReport, Summary
from torchtitan_diloco.observe.summary.watch import judge
from torchtitan_diloco.observe.views.states import state_of

TICK_S, MINUTE, HOUR = 20, 60, 3600
TARGET_S = 10 * MINUTE


class Site:
    """Island 0 of a run with two fragments, whose steps take ``TICK_S``. Its log and its reports are the real ones."""

    def __init__(self, sync_every=10, transport="hub", walltime_s=100 * HOUR, jobs_left=3):
        self.clock = Clock()
        self.hub = a_hub(self.clock, lease_s=10**9)
        self.talkers = a_run(self.hub, 1, **{"semi_sync.num_islands": 1})
        self.member = self.talkers[0].member
        if transport == "spool":
            self.hub.membership.use_spool(self.member, 10**9)
        self.builder, self.reports, self.retired, self.waiting = SummaryBuilder(0), {}, [], {}
        self.watches = Watches(self.hub, None, {}, 0.0)
        self.fields = {
            "incarnation": "a",
            "sync_every": sync_every,
            "transport": transport,
            "jobs_left": jobs_left,
        }
        self.event(records.Start, deadline=self.clock.t + walltime_s, **self.fields)
        self.step = 0

    def event(self, kind, **fields):
        self.builder.add([kind(t=self.clock.t, **fields)])

    def run(self, seconds, trains=True, report_s=TICK_S, merge_s=0, tick_s=TICK_S):
        """Let time pass, with a report and a merge of both fragments at these intervals. Return all alerts that were seen."""
        seen = set()
        for elapsed in range(tick_s, seconds + 1, tick_s):
            self.clock.t += tick_s
            if trains:
                self.step += 1
                self.event(records.Inner, step=self.step, loss=1.0, tokens=1, seconds=TICK_S)
            if report_s and elapsed % report_s == 0:
                summary = deepcopy(self.builder.summary)
                quiet_s = self.clock.t - self.builder.zero - summary.totals.t
                self.reports[0] = Received(self.clock.t, IslandReport(summary, quiet_s))
            for _ in range(2 if merge_s and elapsed % merge_s == 0 else 0):
                commit(self.hub, self.talkers, self.hub.run.state.slot)
                self.hub.handshake.snapshots.done(self.member)
            self.watches.look(self.reports, self.retired, self.waiting)
            seen |= self.alerts()
        return seen

    def alerts(self):
        return set(judge(self.watches.current[0]))

    def settled(self, cycle_s=200, report_s=TICK_S):
        assert self.run(3 * cycle_s, report_s=report_s, merge_s=cycle_s) == set()
        return self

    def silence(self, seconds):
        return self.run(seconds, trains=False, report_s=0, tick_s=MINUTE)

    def stop(self):
        self.event(records.Drain, step=self.step)
        return self.run(TICK_S, trains=False)

    def restart_hub(self, after_s):
        stored = msgspec.json.encode(HubState(0.0, watches=self.watches.current, cycles=self.watches.cycles))
        self.clock.t += after_s
        self.watches = Watches(
            self.hub, msgspec.json.decode(stored, type=HubState), self.reports, self.clock.t
        )


@pytest.mark.parametrize("transport", ["hub", "spool"])
@pytest.mark.parametrize("report_s, kind", [(TICK_S, "unmerged"), (0, "site_gone")])
def test_a_fault_raises_one_alert_within_ten_minutes_which_outlasts_a_restart(transport, report_s, kind):
    site = Site(transport=transport).settled()
    assert site.run(TARGET_S - TICK_S, report_s=report_s) == {kind}
    site.restart_hub(after_s=MINUTE)
    site.run(TICK_S, report_s=report_s)
    assert site.alerts() == {kind}
    assert site.run(200, merge_s=200) <= {kind} and site.alerts() == set()


def test_a_long_interval_raises_the_limit_to_less_than_three_of_them():
    site = Site(sync_every=50).settled(1000)
    assert site.run(2000) == set() and site.run(980) == {"unmerged"}


def test_the_time_without_a_hub_does_not_count():
    site = Site().settled()
    site.restart_hub(after_s=5 * HOUR)
    assert site.silence(2 * MINUTE) | site.run(200, merge_s=200) == set()


def test_a_spool_whose_round_trip_is_several_intervals_is_no_alert_until_it_stops():
    site = Site(transport="spool").settled(1200, report_s=600)
    assert site.run(2400, report_s=1200, merge_s=2400) == set()
    assert site.silence(HOUR) == {"site_gone"}


@pytest.mark.parametrize("pause", ["save", "compilation", "download", "slow peer"])
def test_a_long_pause_is_no_alert(pause):
    site, seconds = Site().settled(), 50 * MINUTE
    if pause == "compilation":
        site.stop()
        site.event(records.Start, **site.fields)
        site.event(records.Join, step=site.step)
    elif pause != "save":
        site.event(records.Waiting, since=site.clock.t, why="its state" if pause == "download" else "")
        seconds = 3 * HOUR
    assert (
        site.run(seconds, trains=False, report_s=MINUTE, tick_s=MINUTE) | site.run(200, merge_s=200) == set()
    )


def test_a_download_in_the_background_is_no_alert():
    site = Site().settled()
    site.hub.offer_state(site.member)
    assert site.run(HOUR) == set()
    site.hub.handshake.snapshots.done(site.member)
    assert site.run(TARGET_S) == {"unmerged"}


def test_reports_may_queue_behind_a_state_in_the_spool(tmp_path):
    site = Site(transport="spool").settled()
    results = sum(record.nbytes for record in list(site.hub.run.records.values())[-2:])
    Outbox(folders(tmp_path, "run")[1]).stream("state", site.member, 1, [bytes(16 * results)])
    site.waiting = waiting_bytes([tmp_path, tmp_path / "missing"], "run")
    assert site.silence(HOUR) == set()
    site.waiting = {}
    assert site.silence(10 * MINUTE) == set() and site.silence(HOUR) == {"site_gone"}


def test_a_site_that_was_drained_may_stay_away():
    site = Site(jobs_left=0).settled()
    site.builder.summary.is_chain_stopped = True
    assert site.stop() | site.run(48 * HOUR, trains=False, report_s=0, tick_s=HOUR) == set()


def test_a_start_up_that_hangs_is_an_alert():
    assert Site().run(62 * MINUTE, trains=False, report_s=MINUTE, tick_s=MINUTE) == {"site_gone"}


@pytest.mark.parametrize("how", ["drained", "unknown chain", "killed at its walltime"])
def test_a_queued_island_is_no_alert_for_a_day_and_a_retired_one_never(how):
    site = Site(walltime_s=620, jobs_left=None if how == "unknown chain" else 3).settled()
    if how != "killed at its walltime":
        site.stop()
    assert site.silence(23 * HOUR) == set() and site.silence(2 * HOUR) == {"site_gone"}
    site.retired = [0]
    assert site.silence(HOUR) == set()


def test_the_end_of_a_chain_is_an_alert_at_once_unless_the_island_is_done():
    site = Site(jobs_left=0).settled()
    assert site.stop() == {"site_gone"}
    site.event(records.End, step=site.step)
    assert site.run(TICK_S, trains=False) | site.silence(25 * HOUR) == set()


def test_an_island_that_gives_up_its_nodes_stays_an_alert_until_it_is_merged():
    site = Site(jobs_left=0).settled()
    site.event(records.Unmerged, seconds=300.0, action="restart")
    assert site.stop() == site.silence(HOUR) == {"unmerged"}
    site.event(records.Start, **site.fields)
    assert site.run(100) == {"unmerged"} and site.run(TICK_S, merge_s=TICK_S) == set()


@pytest.mark.parametrize(
    "quiet_s, state, reason", [(2.0, "unmerged", "an old save failed"), (100.0, "down", "no heartbeat")]
)
def test_an_island_that_trains_on_after_the_hub_has_dropped_it_is_not_down(quiet_s, state, reason):
    summary = Summary(incarnation="a", state="training", reason="an old save failed")
    report = IslandReport(summary, quiet_s, delay_s=20.0)
    member = {"incarnation": "a", "phase": "lost", "why": "no heartbeat", "step": 1, "heard_s": 100.0}
    _apply_membership(report, member)
    assert (state_of(report), report.summary.reason) == (state, reason)


def test_a_spool_site_is_alive_for_as_long_as_its_upload_of_the_state_may_take(monkeypatch):
    clock = Clock()
    hub = a_hub(clock)
    source = Talker(hub, 0)
    Talker(hub, 1).hello()
    nbytes = sum(stop for ranges in source.hello()["missing"].values() for _, stop in ranges)
    monkeypatch.setattr(hub_watches, "SLOWEST_SPOOL", nbytes / (3 * HOUR))
    hub.membership.use_spool(source.member, 24 * HOUR)
    watches = Watches(hub, HubState(0.0, cycles={0: 200.0}), {}, 0.0)
    for seconds, is_alive in ((0, True), (3 * HOUR, True), (HOUR, False)):
        clock.t += seconds
        watches.look({}, (), {})
        assert hub.membership.is_alive(hub.membership[source.member]) == is_alive
        assert ("site_gone" in judge(watches.current[0])) != is_alive


def test_a_job_whose_walltime_passed_without_a_hub_counts_as_queued():
    site = Site(walltime_s=4 * HOUR).settled()
    for after_s in (5 * HOUR, MINUTE):
        site.restart_hub(after_s)
        assert site.silence(HOUR) == set()
    assert site.silence(24 * HOUR) == {"site_gone"}


def test_a_restored_hub_does_not_claim_that_an_unheard_site_has_a_job():
    site = Site().settled()
    site.restart_hub(after_s=5 * HOUR)
    site.silence(HOUR)
    assert "may have ended while the hub was down" in judge(site.watches.current[0])["site_gone"]
    site.run(200, merge_s=200)
    site.silence(HOUR)
    assert "in the middle of a job" in judge(site.watches.current[0])["site_gone"]
