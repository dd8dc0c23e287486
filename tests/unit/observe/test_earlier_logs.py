"""The history of an island that has lost its folder precedes that of its new event log."""

import msgspec
import pytest
from msgspec.structs import astuple

from harness.event_logs import EPOCH, TOKENS, EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import (
    MOST_LOGS,
    Received,
    RunFolder,
    joined_summary,
    save_report,
)
from torchtitan_diloco.observe.summary.model import HubState, IslandReport, Run, Summary
from torchtitan_diloco.observe.views.tokens import accounts_of, run_account

JOB_S = 1000


def job(log, number, merged=None):
    """Add a job that trains 20 steps, validates and stops. Its account has its own tokens unless ``merged`` is given."""
    log.t = EPOCH + number * JOB_S
    log.start(deadline=log.t + JOB_S).join(20 * number).train(20).event("validation", loss=4.0 - number / 10)
    tokens = merged or 20 * TOKENS
    log.event("account", counts={"steps": tokens // TOKENS, "trained": tokens, "merged": tokens})
    return log.event("drain", reason="walltime")


@pytest.fixture
def report_of(tmp_path_factory):
    def report_of(log):
        run = tmp_path_factory.mktemp("site")
        log.write(run)
        return RunFolder(run).read().islands[0]

    return report_of


def received(*reports):
    latest = Received(EPOCH, reports[0])
    for report in reports[1:]:
        latest = msgspec.json.decode(msgspec.json.encode(latest.followed_by(EPOCH, report)), type=Received)
    return latest


def test_two_logs_give_the_summary_of_one_log_with_both_jobs(report_of):
    whole = report_of(job(job(EventLog(), 0), 1, merged=40 * TOKENS)).summary
    both = joined_summary([report_of(job(EventLog(), number)).summary for number in (0, 1)])
    for name in ("origin", "account", "landmarks", "deadline", "merge_t", "fault_count", "state"):
        assert getattr(both, name) == getattr(whole, name), name
    assert both.held_out.all() == whole.held_out.all() == both.latest_held_out
    points = [{(each.t, each.starts): astuple(each) for each in one.curve()} for one in (both, whole)]
    assert points[0].keys() == points[1].keys()
    assert all(points[0][key] == pytest.approx(values) for key, values in points[1].items())
    assert both.peaks == whole.peaks
    assert both.timeline.totals() == pytest.approx(whole.timeline.totals())
    assert [fault.t for fault in both.faults] == [fault.t for fault in whole.faults]


def test_an_account_that_outlived_its_log_counts_once(report_of):
    logs = [report_of(job(EventLog(), 0)), report_of(job(EventLog(), 1, merged=40 * TOKENS))]
    assert received(*logs).aged(EPOCH).summary.account.merged == 40 * TOKENS


def test_late_and_empty_reports_neither_lose_nor_repeat_a_log(report_of):
    first, second = (report_of(job(EventLog(), number)) for number in (0, 1))
    reports = [first, second, first, IslandReport(Summary(state="down")), second]
    for count in range(2, len(reports) + 1):
        summary = received(*reports[:count]).aged(EPOCH).summary
        assert summary.account.merged == summary.totals.tokens == 40 * TOKENS


def test_a_site_that_loses_its_disk_with_every_job_keeps_a_bounded_history(report_of):
    latest = received(*(report_of(job(EventLog(), number)) for number in range(10)))
    summary = latest.aged(EPOCH).summary
    assert len(latest.earlier) == MOST_LOGS
    assert summary.account.merged == 200 * TOKENS and len(summary.held_out.all()) == 10


@pytest.mark.parametrize("merged, lost", [(0, {"purge": 5}), (3, {"purge": 2}), (5, {}), (500, {})])
def test_the_pending_tokens_of_a_lost_log_are_not_lost_if_the_hub_has_merged_them(report_of, merged, lost):
    counts = {"steps": 20, "trained": 107, "merged": 100, "lost": {"crash": 2}}
    first = EventLog().start().join().train(20).event("account", counts=counts)
    latest = received(report_of(first), report_of(job(EventLog(), 1)))
    hub = HubState(EPOCH, merged_tokens=100 + 20 * TOKENS + merged)
    run = Run("run", {0: latest.aged(EPOCH)}, hub_state=hub)
    whole = run_account(run, accounts_of(run))
    assert (whole.pending, whole.lost) == (0, {"crash": 2} | lost)


def test_a_later_rollback_discards_the_steps_of_the_lost_log(report_of):
    later = job(EventLog(), 1)
    later.step = 10
    later.event("rewind", generation=1, to=10)
    summary = joined_summary([report_of(job(EventLog(), 0)).summary, report_of(later).summary])
    assert summary.totals.tokens == 10 * TOKENS and summary.held_out.all() == []


def test_totals_do_not_fall_before_the_hub_hears_of_the_new_log(tmp_path, report_of):
    job(EventLog(), 1).write(tmp_path / "run")
    (tmp_path / "run/syncer").mkdir()
    save_report(tmp_path / "run/syncer", 0, received(report_of(job(EventLog(), 0))))
    assert RunFolder(tmp_path / "run").read().islands[0].summary.account.merged == 40 * TOKENS


def test_the_hubs_folder_and_the_new_log_are_one_run(tmp_path, report_of):
    job(EventLog(), 1).write(tmp_path / "run")
    latest = received(report_of(job(EventLog(), 0)), report_of(job(EventLog(), 1)))
    for hub in (tmp_path / "hub", tmp_path / "run/syncer"):
        hub.mkdir()
        save_report(hub, 0, latest)
    assert RunFolder(tmp_path / "run").read().islands[0].summary.account.merged == 40 * TOKENS
    job(EventLog(), 1).write(tmp_path / "site")
    assert dispatch(["status", str(tmp_path / "hub"), str(tmp_path / "site")]) == 0


def test_a_lost_log_still_shows_that_the_deltas_of_a_queued_island_were_merged(report_of):
    witness = report_of(EventLog().start().join().train(20, participants=[0, 1])).summary
    alone = report_of(EventLog(t=EPOCH + JOB_S).start().join(20).train(10, participants=[0])).summary
    seen = joined_summary([witness, alone]).contributions
    assert seen[1] == witness.contributions[1]
    assert seen[0] == {0: (witness.contributions[0][0][1], alone.contributions[0][0][1])}
