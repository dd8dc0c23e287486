"""The dashboard and the report of a run that has had several jobs."""

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.dashboard import dashboard

REASONS = [
    "SIGUSR1",
    "the job ends at 2026-08-20 12:00:00 (Slurm), and 90 s are reserved for saving",
    "the hub is down",
]


@pytest.fixture
def run(tmp_path):
    log = EventLog(islands=1).start().join().train(1).event("validation", loss=9.0)
    for reason in REASONS:
        log.train(10).event("validation", loss=3.0).event("drain", reason=reason)
        step = log.step
        log.start(100).join(step)
    log.train(10).write(tmp_path)
    return RunFolder(tmp_path, now=lambda: log.t).read()


def panels(page):
    return {panel["title"]: panel for panel in page["panels"]}


def test_the_held_out_curve_is_unbroken_and_begins_after_step_1(run):
    (curve,) = panels(dashboard(run))["Held-out loss"]["data"]
    assert curve["y"] == [3.0, 3.0, 3.0]


def test_there_is_no_panel_for_a_consensus_that_is_not_measured(run):
    assert "Consensus" not in panels(dashboard(run))


def test_walltime_stops_are_listed_apart_from_the_faults(run):
    report = Comparison([run])
    tables = panels(report.page())
    assert [row[-1] for row in tables["Stops"]["rows"]] == REASONS[:2]
    assert [row[-1] for row in tables["Faults"]["rows"]] == REASONS[2:]
    assert all(reason in report.csv_files()["-faults"] for reason in REASONS)
