"""The node-hours of an island are those of its Slurm jobs."""

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.observe.summary.folder import RunFolder, joined_summary
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.completion import node_fields
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import run_status


def job(log, queue_s, nodes, step=0):
    """Start a job, which takes 30 s to start its trainer and 10 s to join. Return the fields of its events."""
    fields = {"nodes": nodes, "job_start": log.t + queue_s}
    log.start(queue_s + 30, **fields).join(step, after_s=10)
    return fields


def used(log, folder):
    """Return the node-seconds, and those that trained."""
    log.write(folder)
    (row,) = run_status(RunFolder(folder).read())["islands"]
    node_s = round(row["node_hours"] * 3600, 2)
    return node_s, round(node_s * row["node_hours_trained_share"], 2)


@pytest.fixture
def log():
    return EventLog(islands=1, sync_every=1000)


def test_the_queue_is_free_and_each_job_counts_with_its_own_nodes(log, tmp_path):
    first = job(log, 0, nodes=4)
    log.train(100).event("drain", reason="SIGUSR1").event("job", 5, **first)
    job(log, 5000, nodes=2, step=100)
    assert used(log.train(50), tmp_path) == (4 * 145 + 2 * 90, 4 * 100 + 2 * 50)


def test_a_restart_within_a_job_is_billed(log, tmp_path):
    fields = job(log, 0, nodes=2)
    log.train(100).start(60, **fields).join(100).train(10)
    assert used(log, tmp_path) == (2 * 210, 2 * 110)


def test_a_killed_job_counts_until_its_last_event_and_one_that_cannot_start_in_full(log, tmp_path):
    job(log, 0, nodes=2)
    log.train(100).event("error", 5000, kind="config", message="no").event(
        "job", 1, nodes=3, job_start=log.t - 19
    )
    assert used(log, tmp_path)[0] == 2 * 140 + 3 * 20


def test_a_site_that_has_lost_its_folder_keeps_its_hours(log, tmp_path):
    for name in "ab":
        job(log, 100, nodes=2)
        log.train(10).write(tmp_path / name)
    summary = joined_summary([RunFolder(tmp_path / name).read().summaries()[0] for name in "ab"])
    assert (summary.node_s, summary.trained_node_s) == pytest.approx((200, 40))


@pytest.mark.parametrize(
    "state, left_s, hours", [("training", 7200, 8), ("stopped", 7200, None), ("done", 0, 0)]
)
def test_the_hours_to_go_are_known_for_a_running_site(log, tmp_path, state, left_s, hours):
    job(log, 0, nodes=4)
    log.write(tmp_path)
    assert node_fields(RunFolder(tmp_path).read().summaries()[0], state, left_s)["node_hours_left"] == hours


@pytest.mark.parametrize("fields, is_shown", [({"nodes": 2}, True), ({}, False)])
def test_the_pages_have_the_table_only_under_slurm(log, tmp_path, fields, is_shown):
    log.start(**fields).join().train(10).write(tmp_path)
    run = RunFolder(tmp_path).read()
    for page in (dashboard(run), Comparison([run]).page()):
        assert ("Node-hours" in [panel["title"] for panel in page["panels"]]) == is_shown
    assert ("-node-hours" in Comparison([run]).csv_files()) == is_shown
