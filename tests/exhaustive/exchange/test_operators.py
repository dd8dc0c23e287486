"""A run over gloo survives its operator: one final model from the intended beginning, and every chain ends."""

import os
import shutil
from dataclasses import replace

import pytest

from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.operated import OperatedCampaign
from tests.helpers.liveness.undoing import withdraw_only_loaded_requests
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.exchange.gloo import marker, peers, restart_files, start_rule, starter
from torchtitan_diloco.exchange.gloo.marker import place_of
from torchtitan_diloco.net.mark_status import standing_end
from torchtitan_diloco.observe.milestone_publishers import IslandPublisher
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history import in_effect, lineage
from torchtitan_diloco.outer.history.amendments import LR, LR_SCALE, TOKENS
from torchtitan_diloco.outer.history.in_effect import settings_in_effect
from torchtitan_diloco.outer.history.lineage import RANDOM, UNKNOWN_ORIGIN, Origin, tokens_of
from torchtitan_diloco.semi_sync import live_config, session
from torchtitan_diloco.semi_sync.entry import gateway
from torchtitan_diloco.store import amendment_requests as requests
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones

FAULTS = (2,)


class LosslessCampaign(OperatedCampaign):
    """Sends float32 deltas, and averages them without momentum."""

    stalls = 0

    def configure(self, config):
        return replace(config, apply="rebase")


def search(folder, seed, kind=OperatedCampaign, **settings):
    with campaign(folder, seed, tokens=160, kind=kind, **settings) as run:
        run.search(FAULTS)


@pytest.mark.parametrize("overtake", [False, True])
@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=28, sweep=300))
def test_every_chain_ends_with_one_model_from_the_intended_beginning(tmp_path, seed, overtake):
    search(tmp_path, seed, overtake=overtake)


@pytest.mark.parametrize("overtake", [False, True])
@pytest.mark.parametrize("seed", single_seeds(ci=0, slow=1, release=12, sweep=100))
def test_so_it_does_with_lossless_deltas(tmp_path, seed, overtake):
    search(tmp_path, seed, LosslessCampaign, overtake=overtake)


def ignore_the_weights(monkeypatch):
    monkeypatch.setattr(starter, "choose_initial_member", lambda first, weights_at: first)
    monkeypatch.setattr(gateway, "AWAITED", RANDOM)
    monkeypatch.setattr(lineage, "_beginning", lambda state: "")


def ignore_the_holders(monkeypatch):
    monkeypatch.setattr(start_rule, "holders_in", lambda marks: set())


def ignore_the_identity(monkeypatch):
    """Every run of a name believed the end of an earlier one."""
    monkeypatch.setattr(Origin, "at", lambda origin, now, replaces=0: origin)
    monkeypatch.setattr(start_rule, "standing_end", lambda marks: next((m for m in marks if m.ended), None))
    monkeypatch.setattr(start_rule, "has_taken_part", lambda marks, island: False)


def ignore_the_place(monkeypatch):
    monkeypatch.setattr(marker, "require_own_place", lambda *_, **__: None)


def guess_a_repetition(monkeypatch):
    def decide(facts):
        decision = start_rule.decide(facts)
        return (
            start_rule.decide(replace(facts, marks=()))
            if "holds the final model" in decision.why
            else decision
        )

    monkeypatch.setattr(starter, "decide", decide)


def let_an_old_run_fit_any(monkeypatch):
    monkeypatch.setattr(peers, "EARLIEST_ORIGIN", UNKNOWN_ORIGIN)
    monkeypatch.setattr(marker, "EARLIEST_ORIGIN", UNKNOWN_ORIGIN)


def overtake_without_a_budget(monkeypatch):
    """The end of a run also counted whatever its tokens."""

    def decide(facts):
        has_ended = standing_end(facts.marks or ()) and not facts.is_running
        me = facts.me._replace(standing=1) if has_ended else facts.me
        return start_rule.decide(replace(facts, me=me, may_overtake=True))

    monkeypatch.setattr(starter, "decide", decide)


def forget_the_amendments(monkeypatch):
    monkeypatch.setattr(starter, "ask_again", lambda *_: None)
    monkeypatch.setattr(session, "ask_again", lambda *_: None)


def ignore_the_order_of_requests(monkeypatch):
    """The older request returned with its site, because the overtaking one had never heard of it."""
    forget_the_amendments(monkeypatch)
    for module in (in_effect, live_config, requests):
        monkeypatch.setattr(module, "still_wanted", lambda name, request, agreed: request)
    monkeypatch.setattr(live_config, "repairs", lambda agreed: {})


def forget_a_purged_rollback(monkeypatch):
    monkeypatch.setattr(start_rule, "_after_missed_rollback", lambda facts, marks: None)


def keep_no_news(monkeypatch):
    """A site that found the run finished never learned of a rollback."""
    monkeypatch.setattr(marker, "store_news", lambda *_: None)
    monkeypatch.setattr(IslandPublisher, "lacks_final_model", lambda publisher: False)


def trust_the_initial_members(monkeypatch):
    watch = IslandMilestones._watch_publisher
    monkeypatch.setattr(
        IslandMilestones, "_watch_publisher", lambda self, step, saved: watch(self, step, saved | {"own": {}})
    )


@pytest.mark.release
@pytest.mark.parametrize(
    "disable, actions, finding",
    [
        (ignore_the_weights, ["warm start"], "begins from the wrong weights"),
        (ignore_the_holders, ["purge"], "a second model begins"),
        (ignore_the_identity, ["repeat"], "an old end stops island"),
        (ignore_the_place, ["use_wrong_id"], "a second model begins"),
        (guess_a_repetition, ["purge_finished"], "a second model begins"),
        (let_an_old_run_fit_any, ["legacy", "repeat"], "an earlier run's model"),
        (overtake_without_a_budget, ["no budget", "take_turns"], "shorter"),
        (forget_the_amendments, ["amend", "take_turns"], "the final history lacks the amendment"),
        (ignore_the_order_of_requests, ["amend", "take_turns"], "an older amendment has replaced"),
        (withdraw_only_loaded_requests, ["undo"], "has the undone amendments"),
        (forget_a_purged_rollback, ["undo", "purge"], "discarded sync"),
        (keep_no_news, ["undo"], "the discarded model of step"),
        (trust_the_initial_members, ["undo"], "raises no alert for the absent publisher"),
    ],
)
def test_the_search_finds_the_fault_that_each_rule_prevents(tmp_path, monkeypatch, disable, actions, finding):
    disable(monkeypatch)
    overtake = disable in (overtake_without_a_budget, forget_the_amendments, ignore_the_order_of_requests)
    for seed in range(200):
        try:
            search(tmp_path / str(seed), seed, overtake=overtake, actions=actions)
        except (AssertionError, RuntimeError) as error:
            if finding in str(error):
                return
    pytest.fail(f"no seed shows that {finding}")


@pytest.fixture
def run(tmp_path):
    """Island 1 is four times slower, and has left 40 tokens ahead of island 0."""
    shape = {"fragments": 2, "overlap": 2}
    settings = {"overtake": True, "shape": shape, "actions": ()}
    with campaign(tmp_path, islands=2, tokens=3000, kind=OperatedCampaign, **settings) as run:
        large, small = run.sites
        large.step_s, small.step_s = 1.0, 4.0
        run.start_job(large, 100)
        run.start_job(small, 260)
        run.run(320)
        yield run


def tokens(site):
    return tokens_of(site.saved_state) // 2


def test_a_site_overtakes_only_if_half_of_its_job_suffices(run):
    large, small = run.sites
    lead = tokens(small) - tokens(large)
    reason = run.start_job(large, 1.8 * lead)
    run.run(2 * lead + 30)
    assert "stopped while waiting" in reason[0] or "walltime" in reason[0]
    assert tokens(small) - tokens(large) == lead
    run.start_job(large, 2.5 * lead + 20)
    run.run(3 * lead + 40)
    assert tokens(large) > tokens(small)


@pytest.mark.slow
def test_the_overtaken_work_is_lost_without_an_alert_and_one_fork_is_kept(run):
    large, small = run.sites
    lost = 0
    for _ in range(2):
        lead = tokens(small) - tokens(large)
        run.start_job(large, 250)
        run.run(200)
        run.start_job(small, 250)
        run.run(320)
        lost += lead
        counts = small.method.loop.token_account.counts()
        assert counts.lost["fork"] == pytest.approx(lost, abs=run.config.sync_every)
        assert len(list(small.folder.glob("*/forks/*"))) == 1
        report = audit_run([small.folder])
        assert report.ok and report.epochs[0].consumed >= tokens(small)
    # By the real clock, the virtual run stopped decades ago.
    assert {alert.kind for alert in find_alerts(read_folders(small.folder)) if alert.active} <= {"site_gone"}
    entries, _ = read_ledger(small.folder / "island-1/ledger.jsonl")
    assert sum(entry["kind"] == "fork" for entry in entries) == 2


@pytest.mark.slow
def test_a_site_whose_overtakings_keep_losing_waits_until_its_user_resets_the_count(run):
    large, small = run.sites
    large.step_s = small.step_s = 1.0

    def trains(site, seconds):
        """Slurm promises the job far more time than it gets."""
        before = tokens(site)
        reason = run.start_job(site, 2000)
        run.run(seconds)
        run.drain(site)
        run.run(200, reason.__len__)
        return tokens(site) > before, reason[0]

    for _ in range(restart_files.MAX_LOST_OVERTAKINGS):
        assert trains(large, 40)[0] and trains(small, 50)[0] and tokens(small) > tokens(large)
    has_trained, reason = trains(large, 150)
    assert not has_trained and "has stopped overtaking" in reason
    assert trains(small, 50)[0], "the site that is ahead goes on"
    (large.folder / "island-0" / IslandPaths.overtakings).unlink()
    assert trains(large, 40)[0]


@pytest.mark.slow
def test_overtakings_that_win_are_not_counted(run):
    large, small = run.sites
    for _ in range(restart_files.MAX_LOST_OVERTAKINGS + 1):
        assert tokens(small) > tokens(large)
        reason = run.start_job(large, 250)
        run.run(200)
        run.start_job(small, 250)
        run.run(320)
        assert reason == ["walltime"]


@pytest.mark.slow
def test_an_amendment_survives_an_overtaking_and_an_older_one_does_not_return(run):
    large, small = run.sites
    run.start_job(small, 100)
    run.ask_for(small, {LR_SCALE: 0.5, LR: 0.9})
    run.run(150)
    run.start_job(large, 500)
    run.run(100)
    assert settings_in_effect({LR: 1.0}, large.method.outer.amendments)[LR] == 0.9
    run.ask_for(large, {LR_SCALE: 0.1})
    run.run(200)
    run.start_job(small, 150)
    run.run(300)
    for site in run.sites:
        assert settings_in_effect({}, agreed_in(site.saved_state))[LR_SCALE] == 0.1
    # By the real clock, the virtual run stopped decades ago.
    assert {alert.kind for alert in find_alerts(read_folders(small.folder)) if alert.active} <= {"site_gone"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("fragments, overlap", [(1, 0), (2, 2)])
def test_a_site_does_not_finish_during_an_outage_of_the_lighthouse(tmp_path, fragments, overlap):
    """With one fragment and no overlap, the slot that spends the budget is the last."""
    settings = {"overtake": True, "shape": {"fragments": fragments, "overlap": overlap}, "actions": ()}
    with campaign(tmp_path, islands=2, tokens=160, kind=OperatedCampaign, **settings) as run:
        first, second = run.sites
        first.step_s = second.step_s = 1.0
        run.start_job(second, 40)
        run.start_job(first, 1000)
        run.run(1000, lambda: first.trained + second.trained > 130)
        restart = run.network.stop_lighthouse()
        run.run(300)
        assert not (first.done or first.is_running)
        restart()
        for site in (second, first):
            run.start_job(site, 1000)
            run.run(1100)
        assert first.done or second.done
        assert len({str(site.saved_state["fragments"]) for site in run.sites if site.done}) == 1


def test_a_loser_that_only_hears_of_the_end_counts_its_fork_as_lost(run):
    large, small = run.sites
    lead = tokens(small) - tokens(large)
    run.ask_for(large, {TOKENS: tokens(small) + 50})
    run.start_job(large, 1000)
    run.run(1000, lambda: large.done and not large.is_running)
    for _ in range(2):
        reason = run.start_job(small, 100)
        run.run(100)
        assert "is not in the final model" in reason[0]
        account = read_folders(small.folder).summaries()[1].account
        assert account.lost["fork"] == pytest.approx(lead, abs=run.config.sync_every)
        assert account.trained == small.trained


@pytest.mark.sample(1)
@pytest.mark.parametrize("way", ["nothing", "an old copy", "its folder", "the file"])
def test_an_island_moves_only_with_its_folder_or_on_request(run, way):
    large, _ = run.sites
    run.start_job(large, 250)
    run.run(300)
    there = run.folder / "elsewhere"
    moved = replace(large, folder=there, process=None, jobs=100)
    if way in ("an old copy", "its folder"):
        shutil.copytree(large.folder, there)
    else:
        run.delete_folder(moved)
    if way == "an old copy":
        run.start_job(large, 100)
        run.run(150)
    if way == "the file":
        (there / "island-0").mkdir(parents=True)
        (there / "island-0/moved-here").touch()
    reason = run.start_job(moved, 60)
    run.run(100)
    is_refused = reason[0].startswith(
        f"refused: island.id: island 0 of this run has its model at {place_of(large.folder / 'island-0')}"
    )
    assert is_refused == (way in ("nothing", "an old copy")), reason


def test_a_request_to_repeat_at_a_second_site_does_not_replace_the_new_run(run):
    large, small = run.sites
    for site in run.sites:
        run.empty(site)
        run.ask_to_start_again(site)
    os.utime(small.folder / "island-1/resume-alone", (0, run.clock.now - 1))
    run.start_job(large, 100)
    run.run(150)
    reason = run.start_job(small, 150)
    run.run(200)
    assert large.has_model and "island 0, which holds" in reason[0] and not small.has_model


def test_a_finished_site_that_has_kept_its_folder_is_refused_by_the_repeated_run(tmp_path):
    with campaign(tmp_path, islands=2, tokens=160, kind=OperatedCampaign, overtake=False, actions=()) as run:
        first, kept = run.sites
        run.start_job(first, 1000)
        run.start_job(kept, 1000)
        run.run(1000, lambda: first.done and kept.done and not (first.is_running or kept.is_running))
        run.outdated = [kept]
        run.begin()
        run.ask_to_start_again(first)
        run.run(5000, lambda: first.has_model)
        reason = run.start_job(kept, 1000)
        run.run(200)
        assert reason[0].startswith("refused: job.name: this island's checkpoints belong to an earlier run")


def test_a_repeated_run_does_not_inherit_the_amendments_of_a_run_without_an_identity(tmp_path):
    with campaign(tmp_path, islands=2, tokens=160, kind=OperatedCampaign, overtake=False, actions=()) as run:
        run.is_legacy = True
        run.begin()
        first = run.sites[0]
        (first.folder / "island-0").mkdir(parents=True, exist_ok=True)
        run.ask_for(first, {LR_SCALE: 0.5})
        run.run(20_000, lambda: all(site.submitted is None for site in run.sites))
        assert settings_in_effect({}, agreed_in(first.saved_state))[LR_SCALE] == 0.5
        run.begin()
        run.ask_to_start_again(run.sites[min(first.weights_at, default=0)])
        run.run(20_000, lambda: all(site.submitted is None for site in run.sites))
        assert settings_in_effect({}, agreed_in(first.saved_state))[LR_SCALE] == 1
