"""Alerts fire on their causes, clear with them, stay silent in healthy runs, and reach every view."""

import json
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from harness.event_logs import EventLog, loss_at
from tests.helpers.tiers import slow
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.island.lifecycle.failures import DiskWatch
from torchtitan_diloco.observe.summary import folder
from torchtitan_diloco.observe.summary.folder import RunFolder, save_hub_report
from torchtitan_diloco.observe.summary.model import HubReport
from torchtitan_diloco.observe.views.alerts import find_alerts, has_diverged
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import metrics_of, run_status
from torchtitan_diloco.semi_sync.methods.decoupled.uplink import RECOVERED, Uplink
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.workflows.run.display import AlertFeed

RUN, HOUR = Path("run"), 3600


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def started(island=0, islands=1, **fields):
    return EventLog(island, islands).start(**{"method": "diloco", "sync_every": 10} | fields).join()


def read(*logs, after_s=0.0):
    """Read the run some time after the latest event."""
    for log in logs:
        log.write(RUN)
    return RunFolder(RUN, now=lambda: max(log.t for log in logs) + after_s).read()


def active(*logs, after_s=0.0):
    return [(a.kind, a.island) for a in find_alerts(read(*logs, after_s=after_s)) if a.active]


def validate(log, *losses, **fields):
    for loss in losses:
        log.train(1).event("validation", loss=loss, **fields)
    return log


@pytest.mark.ci
@pytest.mark.parametrize("noise", [0.02, 0.08])
@pytest.mark.parametrize("seed", [0, *slow(1, 2, 3)])
def test_noisy_losses_of_a_healthy_run_raise_nothing(seed, noise):
    draw, log = random.Random(seed).gauss, started()
    follow = RunFolder(log.write(RUN).parents[1], now=lambda: log.t)
    for step in range(300):
        log.train(1, loss=loss_at(step) + draw(0, 5 * noise)).event(
            "validation", loss=loss_at(step) + draw(0, noise)
        )
        log.write(RUN)
        assert find_alerts(follow.read()) == [], step


@pytest.mark.parametrize(
    ("rise", "kind"),
    [([2.9], "held_out"), ([2.6, 2.61, 2.62], "held_out"), ([9.0], "diverged"), ([None], "diverged")],
)
def test_a_held_out_loss_that_rises_is_an_alert_until_it_falls(rise, kind):
    log = validate(started(), *(2.5 + 50 / step**2 for step in range(5, 600)), *rise[:-1])
    assert active(log) == []
    assert active(validate(log, rise[-1])) == [(kind, None)]
    assert active(validate(log, 2.51)) == []


def test_a_return_to_an_earlier_step_clears_the_alert_although_a_queued_island_knows_no_better():
    logs = [validate(started(i, 2), 4.0, 3.0, 3.9) for i in range(2)]
    assert active(*logs) == [("held_out", None)]
    logs[1].event("drain")
    logs[0].start(10).event("rewind", step=2, generation=1, to=2).join(2).train(1)
    assert active(*logs) == []


def test_islands_that_take_turns_share_one_held_out_curve():
    first = validate(started(0, 2), 5.0, 3.0, 4.0).event("drain")
    second = EventLog(1, 2, first.t).start(method="diloco").join(3)
    assert active(first, validate(second, 4.3)) == [("held_out", None)]
    validate(second, 2.9).event("drain")
    assert active(first.start(60).join(3), second) == [], "its own last validation is out of date"


def test_waiting_through_an_outage_does_not_raise_the_limit_for_a_merge():
    log = started(sync_every=200).train(40).train(1, seconds=183.0).event("drain")
    assert [alert.kind for alert in find_alerts(read(log, after_s=HOUR))] == ["no_merge"]


def test_a_dropped_delta_is_forgotten_once_late_ones_are_merged():
    trace = Trace(RUN / "island-0", 0, "a")
    (uplink := Uplink(trace, "the spool")).dropped()
    for _ in range(RECOVERED):
        assert [alert.kind for alert in find_alerts(RunFolder(RUN).read())] == ["link"]
        uplink.merged_late()
    assert find_alerts(RunFolder(RUN).read()) == []
    trace.close()


def test_other_validation_data_is_not_a_rise():
    log = validate(started(), 4.0, 3.0, tokens=64, checksum=1)
    assert active(validate(log, 3.9, 3.8, tokens=64, checksum=2)) == []


def test_a_run_that_diverges_from_the_start_is_no_success():
    log = validate(started(), 7.6, 84.0).event("end")
    assert active(log, after_s=24 * HOUR) == [("diverged", None)] and has_diverged(read(log))


def test_a_diverged_model_has_recovered_only_near_its_best_loss():
    log = validate(started(), 8.0, 5.6, 9.4)
    assert active(log) == [("held_out", None)]
    assert active(validate(log, 16.0, 9.4)) == [("diverged", None)] and has_diverged(read(log))
    assert active(validate(log, 7.0, 9.4)) == [("held_out", None)]


@pytest.mark.parametrize(
    "losses, diverged",
    [((6.3, 1e6, 7.62), True), ((6.3, 7.0), True), ((5.3, 1e6, 5.4), False), ((6.3, 6.6), False)],
)
def test_a_model_that_ends_far_above_its_best_loss_has_diverged(losses, diverged):
    assert has_diverged(read(validate(started(), 8.0, *losses).event("end"))) == diverged


@pytest.mark.parametrize("losses, diverged", [((1e6, 7.62), True), ((1e6, 5.0), False), ((7.9, 7.62), False)])
def test_a_model_that_explodes_before_it_learns_and_then_collapses_has_diverged(losses, diverged):
    log = validate(started().train(1, loss=8.1), *losses).event("end")
    assert has_diverged(read(log)) == diverged


def test_a_run_whose_training_was_all_rejected_is_no_success():
    log = started().train(10).event("account", counts={"trained": 100, "lost": {"rejected": 100}})
    assert not has_diverged(read(log)) and has_diverged(read(log.event("end")))


def test_a_rollback_clears_a_divergence_also_far_above_the_best_loss():
    logs = [validate(started(i, 2), 8.0, 7.5, 5.6, 16.0) for i in range(2)]
    assert active(*logs) == [("diverged", None)]
    logs[1].event("drain")
    logs[0].start(10).event("rewind", step=1, generation=1, to=1).join(1)
    assert active(validate(logs[0], 7.5), logs[1]) == []


def test_the_training_loss_tells_a_bad_island_from_a_bad_model():
    good, bad = (started(i, 2).train(40) for i in range(2))
    assert active(good, bad.train(2, loss=30.0)) == [], "a short spike"
    assert active(good, bad.train(1, loss=None)) == [("diverged", 1)] and not has_diverged(read(good, bad))
    assert active(good.train(3, loss=30.0), bad) == [("diverged", None)] and has_diverged(read(good, bad))
    assert active(good.train(1), bad.train(1)) == []


def test_one_site_sees_that_another_was_rejected():
    log = started(0, 2).train(20).slot(1, [0], rejected=[1])
    assert active(log) == active(log.train(70)) == [("outlier", 1)]
    assert active(log.train(10)) == []


def test_lost_work_is_an_alert_while_it_goes_on():
    def count(steps, lost):
        for step in steps:
            log.event("account", counts={"steps": step, "trained": 100 * step, "lost": {"stale": lost(step)}})
        return [(alert.kind, alert.active) for alert in find_alerts(read(log))]

    log = started().train(10)
    assert count(range(100, 1000, 100), lambda step: 5 * step) == [("lost_work", True)]
    assert count(range(1000, 3100, 100), lambda step: 4500) == [("lost_work", False)]
    assert count(range(4000, 200_001, 1000), lambda step: 4500) == []
    assert count([200_900], lambda step: 94_500) == [("lost_work", True)], "under 1% of the whole run"


def test_no_recent_merge():
    logs = [started(i, 2).train(20).event("drain") for i in range(2)]
    assert active(*logs, after_s=600) == []
    (alert,) = find_alerts(read(*logs, after_s=5 * HOUR))
    assert "no merge for 5.0 h: no island is running" in alert.message and not alert.active
    assert active(logs[0].start(5 * HOUR), logs[1]) == [], "it has left the queue"
    logs[0].start(HOUR).join(20).train(9)
    assert active(*logs) == [("no_merge", None)]
    assert active(logs[0].train(1), logs[1]) == []
    assert active(logs[0].event("end"), logs[1], after_s=100 * HOUR) == [], "it has finished"


@pytest.mark.parametrize("fields", [{"sync_every": 5000}, {"transport": "spool"}, {"method": "none"}])
def test_rare_merges_are_not_overdue(fields):
    log = started(**fields).train(5)
    assert active(log.event("waiting", HOUR, since=log.t)) == []


def test_an_amended_interval_is_not_overdue():
    log = started().train(15).event("amend", changes={"semi_sync.sync_every": [10, 5000]})
    assert active(log.event("waiting", HOUR, since=log.t)) == []


def test_a_queued_site_cannot_tell_whether_the_others_merge_but_their_hub_can():
    def remarks():
        return [alert.message for alert in find_alerts(read(log, after_s=5 * HOUR)) if not alert.active]

    log = started(0, 2).train(20).event("drain")
    assert "cannot see whether the others merge" in remarks()[0]
    (RUN / "syncer").mkdir()
    save_hub_report(RUN / "syncer", HubReport(log.t + 5 * HOUR, merge_age_s=60))
    assert remarks() == []
    save_hub_report(RUN / "syncer", HubReport(log.t + 5 * HOUR, merge_age_s=4 * HOUR))
    assert "no merge for 4.0 h: no island is running" in remarks()[0]


def test_different_inner_optimizers_of_running_islands():
    logs = [
        started(i, 2, optimizer={"optimizer.lr": lr, "optimizer.name": "AdamW"}) for i, lr in enumerate("13")
    ]
    (alert,) = find_alerts(read(*logs))
    assert alert.active and alert.message.endswith("differ: optimizer.lr is 1 on island 0, 3 on island 1")
    assert active(logs[0], logs[1].event("drain")) == []
    assert find_alerts(read(logs[0], logs[1].start(optimizer={"optimizer.lr": "1"}))) == []


def test_of_an_island_that_never_returns_only_its_failure_remains():
    bad = started(1, 2).event("alert", kind="disk", message="full").event("error", kind="config", message="x")
    good = started(0, 2)
    assert active(good.train(10), bad) == [("failed", 1), ("disk", 1)]
    assert active(good.start(100 * HOUR).join(10).train(10), bad) == [("failed", 1)]


def test_a_refused_checkpoint_is_an_alert_until_one_is_saved():
    log = started().train(5).event("error", kind="checkpoint", message="step 5 is not saved")
    assert active(log) == [("checkpoint", 0)]
    assert active(log.train(5).event("checkpoint")) == []
    assert run_status(read(log, after_s=HOUR))["islands"][0]["reason"] is None, (
        "it is not why the island is silent"
    )


def test_a_site_shows_that_its_island_trains_unmerged_until_its_work_is_merged():
    def seen():
        (row,) = run_status(read(log))["islands"]
        return row["state"], round(row["lost_s"].get("unmerged", 0)), active(log)

    log = started().train(10)
    log.sync_every = 10**6
    log.train(100).event("unmerged", seconds=100.0, limit_s=100.0, action="reconnect").train(50)
    assert seen() == ("unmerged", 150, [("unmerged", 0)])
    (timeline,) = [panel for panel in dashboard(read(log))["panels"] if panel["title"] == "Timeline"]
    assert max(next(bars for bars in timeline["data"] if bars["name"] == "training")["x"]) < 13
    log.event("unmerged", seconds=150.0, limit_s=100.0, action="restart").event("drain")
    assert seen() == ("stopped", 150, [("unmerged", 0)])
    log.start(60, method="diloco", sync_every=10).join(160).train(11)
    assert seen() == ("unmerged", 160, [("unmerged", 0)])
    log.slot(0, round=1).train(5)
    assert seen() == ("training", 160, [])


@pytest.mark.parametrize("limit", ["disk", "quota"])
def test_little_disk_space(limit, monkeypatch):
    left = {"disk": 1e12, "quota": 1e12}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=left["disk"]))
    trace, saved = Trace(RUN / "island-0", 0, "a"), RUN / "island-0/checkpoint/step-1"
    saved.mkdir(parents=True)
    write_marker(saved, CommitMarker(step=1, number=1, files={"model": (10**10, "")}, states=()))
    watch = DiskWatch(trace, saved.parent, lambda path: [left["quota"]])
    for left[limit], expected in ((13e9, []), (11e9, ["disk"]), (1e9, ["disk"]), (13e9, [])):
        watch.check()
        trace.event("join")
        assert [alert.kind for alert in find_alerts(RunFolder(RUN).read())] == expected
    trace.close()


def test_every_view_shows_an_alert(capsys, monkeypatch):
    log, told = validate(started(), 4.0, 3.0), []
    monkeypatch.setattr(folder.IslandLog, "quiet_s", lambda self, now: 0.5)
    feed = AlertFeed(RUN, told.append, iter(range(0, 1000, 10)).__next__)

    def status(*flags):
        log.write(RUN)
        feed.refresh()
        return dispatch(["status", str(RUN), *flags]), capsys.readouterr().out

    assert status("--check") == status("--check", "--ignore", "of_a_plugin") == (0, "")
    validate(log, 3.9)
    line = "alert [held_out]: the held-out loss has risen from 3.000 at step 2 to 3.900 at step 3"
    assert status("--check") == (1, f"run: {line}\n")
    assert status("--check", "--ignore", "held_out", "disk") == (0, "")
    assert (status("--check", "--ignore", "typo")[0], status("--check", "--watch")[0]) == (1, 2)
    assert status()[0] == 0 and line in status()[1]
    assert [alert["kind"] for alert in json.loads(status("--json")[1])["alerts"]] == ["held_out"]
    assert dashboard(read(log))["warnings"] == [line]
    families = {one.name: one for one in text_string_to_metric_families(metrics_of(read(log)).decode())}
    assert {s.labels["kind"] for s in families["diloco_run_alerts"].samples if s.value} == {"held_out"}
    validate(log, 2.9)
    assert status("--check") == (0, "") and told == [line, "alert [held_out]: cleared"]


def test_the_delta_norm_of_all_fragments_is_plotted_with_its_outliers():
    log = started(fragments=2).train(10)
    log.slot(1, fragment=0, local_delta_norm=3.0).slot(1, fragment=1, local_delta_norm=4.0)
    log.event("outlier", fragment=0, norm=99.0).slot(1, fragment=0, local_delta_norm=99.0)
    (panel,) = [panel for panel in dashboard(read(log))["panels"] if panel["title"] == "Delta norm"]
    assert [[round(y) for y in trace["y"]] for trace in panel["data"]] == [[5, 99], [99]]


def test_status_combines_the_folders_of_several_sites(capsys):
    for island in range(2):
        started(island, 2).train(10 + island).event("end").write(Path(f"site{island}"))
    assert dispatch(["status", "site0", "site1", "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert ([row["step"] for row in status["islands"]], status["warnings"]) == ([10, 11], [])
    EventLog(0, t=5.0).start().write(Path("other"))
    assert dispatch(["status", "site0", "other"]) == 2 and "different runs" in capsys.readouterr().err


@pytest.mark.parametrize(
    "fields",
    [
        {"message": "any words", "absent_publisher": 1},
        {"message": "island 1, which runs milestones.command, was not in the run at step 5"},
    ],
    ids=["today", "0.9.0"],
)
def test_a_missing_command_outlasts_the_run_until_its_island_has_finished_too(fields):
    log = started(0).train(10).event("alert", kind="milestone_command", **fields)
    log.event("end", tokens=1)
    assert active(log) == [("milestone_command", 0)]
    assert not active(log, started(1).train(10).event("end", tokens=1))


def test_a_missing_command_counts_if_its_island_finished_before_the_run_was_extended():
    log = started(0).train(30).event("alert", kind="milestone_command", message="absent", absent_publisher=1)
    earlier = started(1).train(10).event("end", tokens=1)
    assert ("milestone_command", 0) in active(log.event("end", tokens=1), earlier)
