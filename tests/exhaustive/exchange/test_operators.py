"""A run over gloo survives its operator: one final model from the intended beginning, and every chain ends."""

from dataclasses import replace

import pytest

from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.operated import OperatedCampaign
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.exchange.gloo import start_rule, starter
from torchtitan_diloco.exchange.gloo.start_rule import Action
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.outer import lineage
from torchtitan_diloco.outer.lineage import tokens_of
from torchtitan_diloco.outer.origin import RANDOM, Origin
from torchtitan_diloco.semi_sync import entry_gateway

FAULTS = (2,)
REGRESSIONS = (
    1029,  # the last member is purged, and the other islands never run all at once
    2015,  # an island finishes a rolled-back run while it is cut off, and only its next job can mark that end
    3105,  # an island has sent later slots ahead when its history loses
)


def search(folder, seed, **settings):
    with campaign(folder, seed, tokens=160, kind=OperatedCampaign, **settings) as run:
        run.search(FAULTS)


@pytest.mark.parametrize("overtake", [False, True])
@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=30, sweep=300, pinned=REGRESSIONS))
def test_every_chain_ends_with_one_model_from_the_intended_beginning(tmp_path, seed, overtake):
    search(tmp_path, seed, overtake=overtake)


def ignore_the_weights(monkeypatch):
    monkeypatch.setattr(starter, "founder_of", lambda first, weights_at: first)
    monkeypatch.setattr(entry_gateway, "AWAITED", RANDOM)
    monkeypatch.setattr(lineage, "_beginning", lambda state: "")


def ignore_the_holders(monkeypatch):
    monkeypatch.setattr(start_rule, "holders_in", lambda marks: set())


def ignore_the_identity(monkeypatch):
    """An island that could start the run never asked for its end."""
    decide = start_rule.decide
    monkeypatch.setattr(Origin, "at", lambda origin, now, replaces=0: origin)
    monkeypatch.setattr(start_rule, "standing_end", lambda marks: next((m for m in marks if m.ended), None))

    def start_first(facts):
        decision = decide(replace(facts, marks=facts.marks and ()))
        return decide(replace(facts, existed_at_end=True)) if decision.action is Action.WAIT else decision

    monkeypatch.setattr(starter, "decide", start_first)


@pytest.mark.slow
@pytest.mark.parametrize(
    "disable, action, finding",
    [
        (ignore_the_weights, "warm start", "begins from the wrong weights"),
        (ignore_the_holders, "purge", "a second model begins"),
        (ignore_the_identity, "repeat", "an old end stops island"),
    ],
)
def test_the_search_finds_the_fault_that_each_rule_prevents(tmp_path, monkeypatch, disable, action, finding):
    disable(monkeypatch)
    for seed in range(100):
        try:
            search(tmp_path / str(seed), seed, overtake=False, actions=[action])
        except (AssertionError, RuntimeError) as error:
            if finding in str(error):
                return
    pytest.fail(f"no seed shows that {finding}")


@pytest.fixture
def run(tmp_path):
    """Island 1 is four times slower, and has left 40 tokens ahead of island 0."""
    shape = {"fragments": 2, "overlap": 2}
    with campaign(tmp_path, islands=2, tokens=3000, kind=OperatedCampaign, overtake=True, shape=shape) as run:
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
        counts = small.method.token_account.counts()
        assert counts.lost["fork"] == pytest.approx(lost, abs=run.config.sync_every)
        assert len(list(small.folder.glob("*/forks/*"))) == 1
        report = audit_run([small.folder])
        assert report.ok and report.epochs[0].consumed >= tokens(small)
    assert not [alert for alert in find_alerts(read_folders(small.folder)) if alert.active]
    entries, _ = read_ledger(small.folder / "island-1/ledger.jsonl")
    assert sum(entry["kind"] == "fork" for entry in entries) == 2


def test_a_finished_site_that_has_kept_its_folder_is_refused_by_the_repeated_run(tmp_path):
    with campaign(tmp_path, islands=2, tokens=160, kind=OperatedCampaign, overtake=False, actions=()) as run:
        first, kept = run.sites
        run.start_job(first, 1000)
        run.start_job(kept, 1000)
        run.run(1000, lambda: first.done and kept.done and not (first.is_running or kept.is_running))
        run.outdated = [kept]
        run.begin()
        run.run(5000, lambda: first.has_model)
        reason = run.start_job(kept, 1000)
        run.run(200)
        assert reason[0].startswith("refused: job.name: this island's checkpoints belong to an earlier run")
