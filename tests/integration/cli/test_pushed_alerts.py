"""`run` pushes its alerts and its end, and keeps the webhook's URL out of its folder."""

import pytest

from tests.helpers.webhook import SECRET, webhook


@pytest.fixture
def hook(tmp_path):
    with webhook(tmp_path / "webhook") as server:
        yield server


def test_a_failed_island_is_reported_until_the_resumed_run_finishes(start_run, hook):
    options = ("--alerts.webhook_file", str(hook.file), "--max-restarts", "0")
    assert start_run(*options, crash={"1": 3}).end() == 1
    assert hook.events() == [("raised", "failed"), ("stopped", None)]
    assert "island 0 is done at step 10; island 1 has failed at step 3" in hook.bodies[1]["message"]
    run = start_run(*options)
    assert run.end() == 0
    assert hook.events()[2:] == [("cleared", "failed"), ("finished", None)]
    files = [file for file in run.folder.rglob("*") if file.is_file()]
    assert SECRET not in run.output and not any(SECRET.encode() in file.read_bytes() for file in files)


def test_a_failing_receiver_does_not_fail_the_run(start_run, hook):
    hook.status = 503
    run = start_run("--alerts.webhook_file", str(hook.file))
    assert run.end() == 0 and "the webhook answered HTTP 503" in run.output


def test_an_unusable_receiver_is_refused_before_the_run_starts(start_run, tmp_path):
    run = start_run("--alerts.webhook_file", str(tmp_path / "absent"))
    assert run.end() == 2 and "alerts.webhook_file" in run.output and not run.folder.exists()
