"""The first line of `status` and of the dashboard, and the tables below it."""

import pytest

from harness.event_logs import EPOCH, EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.summary.model import HubReport
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.status import run_status

STEPS = {"method": "diloco", "sync_every": 10, "run_steps": 1000, "last_step": 1000}
JOB = {"deadline": EPOCH + 7200, "jobs_left": 3}


def trained(steps, island=0, **fields):
    """A step takes 1.2 s with its share of the exchanges."""
    return EventLog(island).start(**STEPS | fields).join().train(steps)


@pytest.fixture
def verdict(tmp_path):
    def read(*logs, after_s=1.0, at_hub=False):
        for log in logs:
            log.write(tmp_path)
        now = max(log.t for log in logs) + after_s
        run = RunFolder(tmp_path, now=lambda: now).read()
        run.hub = HubReport(now) if at_hub else None
        found = run_status(run)["verdict"]
        assert dashboard(run)["verdict"] == found
        return found["text"]

    return read


def test_the_time_left_includes_the_exchanges_but_no_outage(verdict):
    log = trained(15)
    log.t += 500
    assert verdict(log.train(76)) == "training, 9.1% of 1,000 steps, about 18.2 min left"


def test_an_island_with_its_own_sync_interval_shows_the_progress_of_the_run(verdict):
    assert verdict(trained(91, last_step=500)) == "training, 18.2% of 1,000 steps, about 8.2 min left"


def test_separate_models_end_with_the_slowest(verdict):
    logs = [
        EventLog(i, sync_every=10**6).start(**STEPS | {"method": "none"}).train(100 + 50 * i) for i in (0, 1)
    ]
    assert verdict(*logs) == "training, 10% of 1,000 steps, about 15.0 min left"


def test_a_site_counts_the_others_towards_a_token_budget(verdict):
    log = trained(25, run_steps=None, last_step=None).event("budget", tokens=2_000_000, merged=560_000)
    assert verdict(log) == "training, 28% of 2M tokens, about 2.0 h left"


@pytest.mark.parametrize("tokens", [False, True])
def test_an_island_that_has_yet_to_join_does_not_set_the_progress_back(verdict, tokens):
    logs = [trained(100), trained(500, island=1)]
    for log in logs:
        (log.event("budget", tokens=1000, merged=log.step) if tokens else log).event("drain")
    logs[0].start(600, **STEPS).event("waiting", 5, since=logs[0].t)
    assert verdict(*logs) == f"waiting (to join), 50% of 1,000 {'tokens' if tokens else 'steps'}"


def test_a_queued_site_does_not_speak_for_the_others(verdict):
    log = trained(100, **JOB).event("drain")
    assert verdict(log, after_s=9000) == "waiting (not running here), last seen at 10% of 1,000 steps"
    assert verdict(log, after_s=9000, at_hub=True) == "waiting (no island is running), 10% of 1,000 steps"
    assert verdict(log, after_s=90_000, at_hub=True) == "needs attention (site_gone), 10% of 1,000 steps"


def test_one_site_is_enough_to_train_and_an_alert_comes_first(verdict):
    log = trained(91)
    assert verdict(log, trained(20, island=1, **JOB).event("drain")).startswith("training, 9.1%")
    log.event("alert", kind="disk", message="full")
    assert verdict(log) == "needs attention (disk), 9.1% of 1,000 steps, about 18.2 min left"


def test_a_run_stays_finished_until_it_is_extended(verdict):
    first = trained(1000).event("end")
    late = trained(20, island=1).event("drain")
    assert verdict(first, late) == verdict(late.start(2000, **STEPS)) == "finished, 100% of 1,000 steps"
    late.event("drain").start(60, **STEPS | {"run_steps": 2000, "last_step": 2000})
    assert verdict(late) == "waiting (starting), 50% of 2,000 steps"


def test_a_run_that_ends_diverged_needs_attention(verdict):
    log = trained(1000).event("validation", loss=None).event("end")
    assert verdict(log) == "needs attention (diverged), finished, 100% of 1,000 steps"


def test_an_island_that_no_slot_merges_has_a_note_before_any_alert(tmp_path):
    log = trained(10).train(250, participants=[1])
    log.write(tmp_path)
    page = dashboard(RunFolder(tmp_path, now=lambda: log.t).read())
    assert page["panels"][0]["notes"] == ["island 0: none of the last 25 slots has merged its work"]


@pytest.mark.parametrize("command", ["status", "report"])
def test_a_large_run_with_long_names_has_one_table_of_80_columns(tmp_path, monkeypatch, capsys, command):
    monkeypatch.chdir(tmp_path)
    run = tmp_path / ("llama3-14b-" * 4)
    log = EventLog().start(site="leonardo-booster-" * 3, **JOB).join(120_000).train(20, tokens=4_000_000)
    log.event("checkpoint").event("validation", loss=2.0).event("drain", reason="why " * 99).write(run)
    assert dispatch([command, str(run)]) == 0
    out = capsys.readouterr().out
    (rule,) = (line for line in out.splitlines() if "─" in line)
    assert len(rule) <= 80 and "2.0008" in out
