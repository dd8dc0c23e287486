"""On the Lighthouse's host, `status` shows the sites from their marks, and the other commands say where to go."""

import json
import time
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from harness.event_logs import EventLog
from harness.ports import free_port
from tests.helpers.marks import signed
from tests.helpers.optional_torchft import require_torchft
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.net.mark_ids import name_digest
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.store.events import Trace

RUN = """
training = {{ tokens = 9000 }}
semi_sync = {{ method = "diloco" }}
lighthouse = {{ address = "http://127.0.0.1:{port}" }}
islands = [{{ id = 0, site = "lumi" }}, {{ id = 1, site = "leonardo" }}, {{ id = 2, site = "lumi" }}]
"""
SCALE = "optimizer.lr_scale"
BEHIND = Mark(
    0, 5, standing=80, since=1.0, place="a:/x", amendments={"2": {SCALE: 0.1}}, tokens=40, has_left=True
)
AHEAD = Mark(1, 5, standing=140, since=2.0, place="b:/y", amendments={"1": {SCALE: 0.5}}, tokens=70)
HOUR = 3600


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(RUN.format(port=free_port()))

    def command(words, *marks, code=0):
        if marks:
            MarkKeeper(Path("outputs/run")).keep([signed(*marks)])
        assert dispatch(words.split()) == code
        return " ".join("".join(capsys.readouterr()).split())

    return command


def test_each_site_the_newest_model_and_the_latest_request_are_shown(command):
    said = command("status run.toml", BEHIND, replace(AHEAD, sent=60))
    for part in (
        "0 lumi stopped - 40 a:/x",
        "1 leonardo training 1970-01-01 00:01 70 b:/y",
        "2 lumi no mark yet",
        "The newest model is at island 1.",
        "The token budget is 9,000.",
        f"Amendment: {SCALE} = 0.5 Amendment: {SCALE} = 0.1 In effect, whatever the files say: {SCALE} = 0.1",
    ):
        assert part in said


def test_the_final_model_is_named_until_its_site_comes_back_empty(command):
    end = Mark(1, 5, standing=200, ended=3.0, amendments={"1": {"training.tokens": 100}})
    said = command("status run.toml", BEHIND, end)
    assert "The final model is at island 1. The token budget is 100." in said
    status = json.loads(command("status run.toml --json", BEHIND, end, Mark(1)))
    assert (status["is_finished"], status["holders"]) == (False, [0])
    assert status["islands"][1]["state"] == "without a model"


def test_a_mark_of_release_080_is_shown_too(command):
    Path("outputs/run").mkdir(parents=True)
    # Island 1, with a standing of 140.
    stored = f"mark_{name_digest('run')}_W1sxLDUsMCwxNDAsMCxbMF0sOTAwMCwyLjAsMC4wXV0=\n"
    Path("outputs/run/lighthouse.marks").write_text(stored)
    assert "The newest model is at island 1." in command("status run.toml")


def test_check_reports_a_site_without_data_until_the_run_has_finished(command):
    ended = Mark(0, 5, standing=80, since=1.0, has_no_data=True)
    assert "[no_data]: island 0: its data has ended" in command(
        "status run.toml --check", ended, AHEAD, code=1
    )
    assert command("status run.toml --check", ended, Mark(1, 5, standing=200, ended=3.0)) == ""


@pytest.mark.ci
@pytest.mark.parametrize(
    "left_for, hours, verdict",
    [
        (None, 1, "training"),
        (None, 3, "needs attention"),
        ("", 23, "waiting (no island is running)"),
        ("", 25, "needs attention"),
        ("pause", 500, "waiting (paused)"),
        ("failure", 0.1, "needs attention"),
    ],
)
def test_the_marks_are_judged_like_events(command, left_for, hours, verdict):
    last = replace(
        AHEAD, sent=time.time() - hours * HOUR, has_left=left_for is not None, left_for=left_for or ""
    )
    assert command("status run.toml", last).startswith(f"run: {verdict}")
    is_alarm = verdict == "needs attention"
    assert (
        "[site_gone]: island 1 (leonardo)" in command("status run.toml --check", code=is_alarm)
    ) == is_alarm


def test_a_site_may_wait_for_as_long_as_the_file_says(command):
    Path("run.toml").write_text(Path("run.toml").read_text() + f"alerts = {{ queue_s = {72 * HOUR} }}")
    assert command("status run.toml --check", replace(BEHIND, sent=time.time() - 70 * HOUR)) == ""


@pytest.mark.ci
def test_the_heartbeats_tell_a_killed_site_from_one_that_has_not_marked_for_long(command):
    require_torchft()
    from torchft.coordination import LighthouseClient, LighthouseServer

    server = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    try:
        port = server.address().rpartition(":")[2]
        Path("run.toml").write_text(RUN.format(port=port))
        LighthouseClient(f"http://127.0.0.1:{port}", timedelta(seconds=30)).heartbeat("island_1:job-1")
        marks = [replace(AHEAD, island=island, sent=time.time() - 72 * HOUR) for island in (0, 1)]
        said = command("status run.toml --check", *marks, code=1)
        assert "island 0 (lumi) has crashed" in said and "3.0 days" in said and "island 1" not in said
        # The host's own island has events, and the marks speak for the other one.
        EventLog(1, 3, time.time()).start(method="diloco").write(Path("outputs/run"))
        assert command("status run.toml --check", code=1) == said
    finally:
        server.shutdown()


@pytest.mark.ci
@pytest.mark.parametrize("tokens, verdict", [(9000, "finished, 100%"), (100, "needs attention (site_gone)")])
def test_the_hosts_own_site_needs_no_job_once_another_has_finished_the_run(command, tokens, verdict):
    log = EventLog(0, 3, time.time() - HOUR).start(method="diloco", jobs_left=0).join().train(10)
    log.event("drain", reason="SIGUSR1", is_planned=True).write(Path("outputs/run"))
    end = Mark(1, 5, standing=200, ended=3.0, sent=time.time(), tokens=tokens)
    assert command("status run.toml", BEHIND, end).startswith(f"run: {verdict}")
    command("status run.toml --check", code=tokens < 9000)


def test_a_lasting_view_follows_the_marks_of_the_other_sites(command, monkeypatch):
    log = EventLog(0, 3, time.time() - 60).start(method="diloco", jobs_left=2).join().train(10)
    log.event("drain", reason="SIGUSR1", is_planned=True).write(Path("outputs/run"))
    ends = [Mark(1, 6, standing=200, ended=3.0, sent=time.time(), tokens=9000)]

    def finish(_):
        MarkKeeper(Path("outputs/run")).keep([signed(ends.pop())])

    monkeypatch.setattr("torchtitan_diloco.cli.status.sleep", finish)
    monkeypatch.setattr("torchtitan_diloco.cli.lighthouse_status.POLL_S", 0.0)
    said = command("status run.toml --watch", replace(AHEAD, sent=time.time() - 72 * HOUR))
    assert said.startswith("run: needs attention (site_gone)") and "run: finished, 100%" in said


def test_a_lighthouse_that_does_not_answer_is_named_until_the_run_has_finished(command):
    assert "warning: no Lighthouse answers" in command("status run.toml", replace(AHEAD, sent=time.time()))
    assert "warning" not in command("status run.toml", Mark(1, 5, standing=200, ended=3.0))


def test_check_reports_a_failed_thread(command):
    assert command("status run.toml --check", AHEAD) == ""
    Path("outputs/run/lighthouse.alert").write_text("OSError")
    assert "the Lighthouse: OSError" in command("status run.toml --check", code=1)


@pytest.mark.parametrize(
    "words, remedy",
    [
        ("status run.toml --watch", "use them at a site"),
        ("amend run.toml --lr-scale 0.5", "run amend at any one site"),
        ("data audit outputs/run", "the ledgers are only at the sites"),
    ],
)
def test_a_command_that_needs_a_site_says_so(command, words, remedy):
    assert remedy in command(words, AHEAD, code=2)


def test_without_marks_or_a_lighthouse_both_places_are_named(command):
    assert "no Lighthouse answers at lighthouse.address" in command("status run.toml", code=2)


def test_a_drained_site_has_no_jobs_left(command):
    trace = Trace(Path("outputs/run/island-0"), 0, "job")
    trace.event("start", method="diloco", jobs_left=6)
    trace.close()
    for expected in (6, 0):
        assert json.loads(command("status run.toml --json"))["islands"][0]["jobs_left"] == expected
        Path("outputs/run/island-0/stop").write_text("drained by its user\n")


@pytest.mark.parametrize("raised", [20_000, 900])
def test_a_budget_that_a_file_has_raised_replaces_an_amended_one(command, raised):
    budgets = ((f"budget-{9000:016d}", 9000), ("1", 800), (f"budget-{raised:016d}", raised))
    marks = [
        Mark(
            i,
            5,
            standing=80 + i,
            since=1.0,
            amendments={"1": {"training.tokens": 800}},
            budgets=budgets[: 2 + i],
        )
        for i in (0, 1)
    ]
    said = command("status run.toml", *marks)
    assert f"The token budget is {raised:,}." in said and "In effect" not in said


def test_the_marks_follow_the_islands_that_have_trained_on_the_same_host(command):
    trace = Trace(Path("outputs/run/island-0"), 0, "job")
    trace.event("start", method="diloco")
    trace.close()
    assert "as its Lighthouse knows it" not in command("status run.toml")
    assert "The newest model is at island 1." in command("status run.toml", BEHIND, AHEAD)


def test_a_file_that_asks_for_more_than_the_final_model_is_pointed_out(command):
    said = command("status run.toml", Mark(1, 5, standing=200, ended=3.0, tokens=100))
    assert "The final model has only 100 tokens" in said


def test_validate_on_the_host_knows_the_amendments(command):
    Path("run.toml").write_text(
        Path("run.toml").read_text().replace("lumi", "cloud").replace("leonardo", "cloud")
    )
    amended = Mark(0, 5, standing=80, since=1.0, amendments={"1": {"semi_sync.sync_every": 20}})
    said = command("validate run.toml --job.base llama3.llama3_debugmodel --semi_sync.sync_every 30", amended)
    assert "semi_sync.sync_every: 30 has no effect, because the run has adopted 20" in said


def test_an_amendment_is_in_effect_only_until_a_later_stage_sets_its_setting(command):
    amendments = {"1": {SCALE: 0.5, "semi_sync.sync_every": 20, "in_stage": 10}}
    stages = {SCALE: 30, "semi_sync.sync_every": 10}
    said = command(
        "status run.toml", Mark(0, 5, standing=80, since=1.0, amendments=amendments, stages=stages)
    )
    assert "whatever the files say: semi_sync.sync_every = 20 One site" in said and "in_stage" not in said
