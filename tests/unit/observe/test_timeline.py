"""Queued time, crashes, rollbacks, stages and hub outages on the dashboard's timeline."""

import pytest

from harness.event_logs import EPOCH, TOKENS, EventLog
from tests.helpers.hub_requests import Clock, a_hub
from torchtitan_diloco.hub.health import HubHealth
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.summary.model import HubState
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.dashboard import RunCharts, dashboard
from torchtitan_diloco.observe.views.status import timeline_of

END = EPOCH + 1000


def read(folder, now):
    return RunFolder(folder, now=lambda: now).read()


def marked(run, name):
    (trace,) = (trace for trace in RunCharts(run).timeline()["data"] if trace["name"] == name)
    return {x: text for x, text in zip(trace["x"], trace["hovertext"], strict=True) if text}


@pytest.mark.parametrize("deadline, lost", [(END, {"crash": 63}), (END + 68, {"crash": 3, "stopped": 60})])
def test_a_crash_costs_only_the_time_in_its_own_job(tmp_path, deadline, lost):
    log = EventLog().start(deadline=END).join().train(5).event("error", 3).start(60, deadline=deadline)
    log.write(tmp_path)
    run = read(tmp_path, log.t + 1)
    assert run.islands[0].summary.timeline.totals() == lost
    assert marked(run, "crash") == {5: "crash at step 5"}


@pytest.mark.parametrize(
    "has_crashed, now, lost",
    [
        (True, 105, {"crash": 100}),
        (True, 905, {"stopped": 900}),
        (False, 905, {"unresponsive": 900}),
        (False, 3000, {"unresponsive": 995, "stopped": 2000}),
    ],
)
def test_an_absent_island_is_queued_once_its_job_has_ended(tmp_path, has_crashed, now, lost):
    log = EventLog().start(deadline=END).join().train(5)
    (log.event("error") if has_crashed else log).write(tmp_path)
    assert timeline_of(read(tmp_path, EPOCH + now).islands[0], now).totals() == lost


def test_the_wait_for_a_job_that_fails_before_its_start_is_queued_time(tmp_path):
    log = EventLog().start(deadline=END).join().train(5).event("drain")
    log.event("error", 100, kind="config").event("error", 2000, kind="config")
    log.start(50, deadline=END + 9000).write(tmp_path)
    assert read(tmp_path, log.t).islands[0].summary.timeline.totals() == {"stopped": 2150}


def test_a_rollback_is_marked_where_the_first_island_followed_it(tmp_path):
    for island, delay_s in enumerate((40, 1)):
        log = EventLog(island).start().join().train(20)
        log.event("rewind", delay_s, step=10, to=10, generation=1).write(tmp_path)
    assert marked(read(tmp_path, EPOCH + 70), "rollback") == {25: "rollback to step 10"}


def test_a_killed_a_stopped_and_a_frozen_hub_are_marked_whatever_its_clock(tmp_path):
    EventLog().start().join().train(90).write(tmp_path)
    clock = Clock()
    for clock.t, is_killed in ((10, True), (15, False), (22, True)):
        health = HubHealth(a_hub().run, tmp_path, "", clock)
        health.check(running=is_killed)
    clock.t = 80
    health.note_delay(0.5)
    health.note_delay(30)
    health.check()
    run = read(tmp_path, EPOCH + 110)
    run.hub_state = HubState(110)
    seconds = {10: 5, 15: 7, 22: 7, 50: 30, 80: 30}
    assert marked(run, "hub outage") == {x: f"hub outage of {s} s" for x, s in seconds.items()}


def stage_marks(page):
    charts = (panel for panel in page["panels"] if "layout" in panel)
    return {
        chart["title"]: [(shape["label"]["text"], shape["x0"]) for shape in chart["layout"].get("shapes", ())]
        for chart in charts
    }


def test_the_charts_mark_a_stage_where_it_began_until_a_rollback(tmp_path):
    second = {"number": 2, "at_tokens": 900, "weights": {"web": 1.0}, "step": 10}
    stages = [second, second | {"number": 3, "step": None}]
    log = EventLog().start().join().train(10).event("stages", stages=stages).train(20)
    log.write(tmp_path)
    EventLog(1, t=EPOCH + 20).start().join(20).event("stages", stages=stages).train(5).write(tmp_path)
    run = read(tmp_path, log.t)
    live = stage_marks(dashboard(run))
    report = stage_marks(Comparison([run]).page())
    assert live["Bandwidth"] == report["Training loss by wall time"] == [("stage 2", 12)]
    assert live["Training loss"] == report["Training loss by tokens"] == [("stage 2", 10 * TOKENS)]
    log.step = 5
    log.event("rewind", generation=1, to=5).write(tmp_path)
    assert not any(stage_marks(dashboard(read(tmp_path, log.t))).values())


def test_the_time_after_a_finished_run_is_no_outage_of_the_hub(tmp_path, monkeypatch):
    run = a_hub().run
    monkeypatch.setattr(type(run), "is_done", True)
    clock = Clock()
    HubHealth(run, tmp_path, "", clock).check(running=False)
    clock.t = 500
    assert HubHealth(run, tmp_path, "", clock).report().pauses == []
