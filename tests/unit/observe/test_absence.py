"""An island that is away is healthy or not, and every view says the same about it."""

import csv
import math
import os
import time
from pathlib import Path

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.observe.chain_record import record_chain
from torchtitan_diloco.observe.summary.folder import RunFolder, save_hub_report, save_hub_state
from torchtitan_diloco.observe.summary.model import HubReport, HubState
from torchtitan_diloco.observe.summary.watch import Facts, Watch
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import island_notes, metrics_of, run_status

RUN = Path("run")
FOLDER = RUN / "island-1"
MINUTE, HOUR, DAY = 60, 3600, 86400


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(ago_s, island=1, jobs_left=2, walltime_s=5 * HOUR, participants=None):
    """Return a job whose last step was ``ago_s`` ago. Without ``jobs_left``, it runs outside Slurm."""
    log = EventLog(island, t=time.time() - ago_s - 24)
    slurm = {} if jobs_left is None else {"jobs_left": jobs_left, "deadline": log.t + walltime_s}
    return log.start(method="diloco", sync_every=10, **slurm).join().train(20, participants, mfu=0.4)


def drained(log):
    return log.event("drain", reason="SIGUSR1", is_planned=True)


def peer():
    return job(0, island=0, participants=[0])


def judged(*logs):
    """Return the active alerts, after checking that all views agree with them."""
    for log in logs:
        log.write(RUN)
    run = RunFolder(RUN).read()
    status = run_status(run)
    alerts = [(alert["kind"], alert["island"]) for alert in status["alerts"]]
    assert (status["verdict"]["state"] == "needs attention") == bool(alerts)
    assert dispatch(["status", str(RUN), "--check"]) == bool(alerts)
    assert dashboard(run)["alerts"] == len(alerts)
    assert (
        f'diloco_run_state{{run="run",state="needs attention"}} {bool(alerts):.1f}'
        in metrics_of(run).decode()
    )
    assert len(alerts) <= sum(" island " in warning for warning in Comparison([run]).warnings())
    return alerts


def row(island=1):
    return run_status(RunFolder(RUN).read())["islands"][island]


def report():
    assert dispatch(["report", str(RUN), "--csv", "r.csv"]) == 0
    (summary,), faults = (
        list(csv.DictReader(Path(name).read_text().splitlines())) for name in ("r.csv", "r-faults.csv")
    )
    return summary, faults


GONE = [("site_gone", 1)]
CASES = {
    "queued": (lambda: drained(job(20 * HOUR)), []),
    "queued for too long": (lambda: drained(job(30 * HOUR)), GONE),
    "killed at its walltime": (lambda: job(20 * HOUR, walltime_s=30), []),
    "without a job": (lambda: drained(job(0, jobs_left=0)), GONE),
    "about to restart": (lambda: job(2 * MINUTE).event("error", kind="crash"), []),
    "crashed": (lambda: job(20 * MINUTE).event("error", kind="crash"), GONE),
    "killed": (lambda: job(20 * MINUTE), GONE),
    "killed days ago": (lambda: job(4 * DAY), GONE),
    "requeued after a wait": (
        lambda: job(HOUR, jobs_left=0).event("alert", kind="not_joined", message="no peer").event("drain"),
        [("not_joined", 1)],
    ),
    "failed days ago": (lambda: job(4 * DAY).event("error", kind="config"), [("failed", 1)]),
}


@pytest.mark.parametrize("is_peer_visible", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_an_absence_is_judged_alike_with_and_without_the_other_site(case, is_peer_visible):
    absent, expected = CASES[case]
    assert judged(absent(), *[peer()] * is_peer_visible) == expected
    assert (row()["tokens_per_s"], row()["mfu"]) == (None, None)


@pytest.mark.parametrize("case", CASES)
def test_no_absence_matters_once_the_run_has_finished(case):
    assert judged(CASES[case][0](), peer().event("end")) == []


@pytest.mark.parametrize("ago_s, expected", [(10, []), (2 * MINUTE, [("site_gone", 0), ("site_gone", 1)])])
def test_a_crash_of_all_islands_outside_slurm_is_an_alert_after_a_minute(ago_s, expected):
    assert judged(*(job(ago_s, i, jobs_left=None).event("error", kind="crash") for i in (0, 1))) == expected


def test_a_signal_outside_slurm_pauses_the_run_unless_another_island_goes_on():
    assert judged(drained(job(9 * DAY, jobs_left=None))) == []
    assert judged(peer()) == GONE


@pytest.mark.parametrize("command", ["drain", "cancel"])
def test_a_paused_site_is_healthy_and_its_queue_time_counts_from_its_submission(command):
    drained(job(9 * DAY, jobs_left=9)).write(RUN)
    if command == "drain":
        (FOLDER / "stop").touch()
    else:
        record_chain(FOLDER, pending=0, running=0)
    assert judged() == [] and (row()["jobs_left"], row()["is_paused"]) == (0, True)
    (FOLDER / "stop").unlink(missing_ok=True)
    record_chain(FOLDER, pending=4, running=0, limits=AlertsConfig(queue_s=3 * DAY))
    assert judged() == [] and (row()["jobs_left"], row()["is_paused"]) == (4, False)
    for days, count in ((2, 0), (4, 1)):
        later = RunFolder(RUN, now=lambda days=days: time.time() + days * DAY).read()
        assert len(run_status(later)["alerts"]) == count


def test_a_site_may_wait_for_its_first_job_as_for_any_other():
    FOLDER.mkdir(parents=True)
    record_chain(FOLDER, pending=4, running=0, limits=AlertsConfig(queue_s=3 * DAY))

    def alerts_after(days):
        status = run_status(RunFolder(RUN, now=lambda: time.time() + days * DAY).read())
        return [(alert["kind"], alert["island"]) for alert in status["alerts"]]

    assert judged() == [] and dispatch(["status", str(RUN)]) == dispatch(["report", str(RUN)]) == 0
    assert (alerts_after(2), alerts_after(4)) == ([], GONE)
    record_chain(FOLDER, pending=0, running=0)
    assert alerts_after(4) == []


@pytest.mark.parametrize("other", [None, "queued", "killed"])
def test_a_watch_ends_with_the_run_although_an_island_is_away(other, monkeypatch):
    monkeypatch.setattr("torchtitan_diloco.cli.status.sleep", lambda _: pytest.fail("it is still watching"))
    judged(peer().event("end"), *([CASES[other][0]()] if other else []))
    assert dispatch(["status", str(RUN), "--watch"]) == 0


def test_the_lighthouses_alert_shows_among_the_folders_of_several_sites(capsys):
    peer().write(Path("a/run"))
    job(0).write(Path("b/run"))
    Path("b/run/lighthouse.alert").write_text("OSError")
    assert dispatch(["status", "a/run", "b/run", "--check"]) == 1
    assert "the Lighthouse: OSError" in capsys.readouterr().out


def test_a_cancellation_does_not_excuse_a_later_job():
    log = drained(job(DAY))
    log.write(RUN)
    record_chain(FOLDER, pending=0, running=0)
    assert judged(log.start(HOUR, jobs_left=5).join(20).train(5)) == GONE and row()["jobs_left"] == 5


def test_a_failed_site_has_no_jobs_to_show_and_is_healthy_once_it_is_queued_again():
    log = job(HOUR, jobs_left=9).event("error", kind="config", message="rejected")
    assert judged(log) == [("failed", 1)] and row()["jobs_left"] is None
    (FOLDER / "stop").write_text("rejected")
    assert judged() == [("failed", 1)] and row()["jobs_left"] == 0
    (FOLDER / "stop").unlink()
    record_chain(FOLDER, pending=3, running=0)
    assert judged() == []
    assert judged(log.event("error", kind="config", message="a typo")) == [("failed", 1)]


@pytest.mark.parametrize("content", ["", "[]", '{"pending": "3"}', "\0"])
def test_a_damaged_record_of_the_chain_is_ignored(content):
    drained(job(HOUR)).write(RUN)
    (FOLDER / "chain.json").write_text(content)
    assert judged() == [] and row()["jobs_left"] == 2


def test_an_old_copy_of_a_log_is_no_death_while_the_others_merge_that_island():
    assert judged(job(3 * HOUR), job(0, island=0)) == []
    assert report()[1] == []


@pytest.mark.parametrize("ago_s, expected", [(12 * MINUTE, []), (2 * HOUR, GONE)])
def test_a_job_that_holds_its_lease_may_pause_but_not_hang(ago_s, expected):
    os.utime(job(ago_s).write(RUN), (0, time.time() - ago_s))
    (FOLDER / "lease.json").touch()
    assert judged(peer()) == expected


def test_the_folder_of_a_dead_hub_does_not_vouch_for_its_islands():
    then = time.time() - DAY
    (RUN / "syncer").mkdir(parents=True)
    save_hub_report(RUN / "syncer", HubReport(then))
    save_hub_state(RUN / "syncer", HubState(then, watches={1: Watch(0.0, Facts("training"))}))
    assert judged(job(DAY + 5)) == GONE


def test_an_island_whose_data_has_ended_has_not_failed(capsys):
    log = job(4 * DAY).event("account", counts={"steps": 20, "trained": 2000, "merged": 1500})
    log.event("alert", kind="no_data", message="no more data").event("drain", is_planned=False)
    assert judged(log.event("error", kind="config", message="no more data")) == [("no_data", 1)]
    assert row()["state"] == "out of data"
    assert judged(peer().train(10, [0]).event("end")) == []
    assert row()["tokens_lost_by_cause"] == {"no_data": 500} and report()[1] == []
    assert "data ended before its progress was merged" in capsys.readouterr().out


def test_an_absence_shows_its_present_length():
    job(0, jobs_left=None).event("error", kind="crash", message="no heartbeat").write(RUN)
    for hours in (3, 5):
        status = run_status(RunFolder(RUN, now=lambda hours=hours: time.time() + hours * HOUR).read())
        assert island_notes(status) == [f"island 1: no event for {hours}.0 h: no heartbeat"]


@pytest.mark.parametrize("has_restarted", [False, True])
def test_an_island_that_died_and_never_returned_is_a_fault(has_restarted, capsys):
    log = job(3 * DAY)
    if has_restarted:
        drained(log).start(60).join(20)
    judged(log, peer().event("end"))
    summary, faults = report()
    (crash,) = (fault for fault in faults if fault["kind"] == "crash")
    assert (summary["faults"], crash["island"], crash["step"], crash["recovery_s"]) == ("1", "1", "20", "")
    assert "island 1 died at step 20, and did not return" in capsys.readouterr().out


@pytest.mark.parametrize("last, shown", [(9.0, "9.0"), (math.nan, ""), (math.inf, "")])
def test_the_reports_training_loss_is_the_latest(last, shown):
    drained(job(DAY)).write(RUN)
    EventLog(0, t=time.time() - HOUR).start().join().train(1000).train(1, loss=last).write(RUN)
    assert report()[0]["training_loss"] == shown


def test_a_run_that_waits_for_a_correction_says_so_first_and_until_its_next_join():
    log = job(2 * HOUR, jobs_left=0).event("alert", kind="outlier", message="rejected")
    log.event("alert", kind="all_rejected", message="amend").event("drain", is_planned=False)
    assert judged(log)[0] == ("all_rejected", 1) and GONE[0] not in judged(log)
    assert ("all_rejected", 1) in judged(log.start(method="diloco", sync_every=10))
    assert ("all_rejected", 1) not in judged(log.join())
