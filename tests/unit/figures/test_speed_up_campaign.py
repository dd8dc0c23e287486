"""The campaign with real processes: its calendars, its count of tokens, and its published tables."""

from functools import partial

import pytest

from benchmarks.speed_up.campaign import comparison, report
from benchmarks.speed_up.campaign.arms import (
    ALONE,
    ARMS,
    HUB,
    LIGHTHOUSE,
    PACE_S,
    SEARCH,
    SHARE,
    STEP_TOKENS,
    STEPS_PER_HOUR,
    STOCK,
    Campaign,
)
from benchmarks.speed_up.campaign.calendar import Calendar
from benchmarks.speed_up.comparison import SEEDS
from benchmarks.speed_up.report import settings_table
from benchmarks.speed_up.results import Results
from harness.releases import REPO
from tests.helpers.wan import needs_root

# Site 0 hands over to site 1. After a pause, site 2 runs alone, until site 1 returns.
RELAY = Calendar(([(1, 6)], [(4, 8), (13, 19)], [(9, 19)]), crashes=(99, 99, 16), server_crash=2.5)


@pytest.fixture
def relay(monkeypatch):
    monkeypatch.setattr(Calendar, "draw", lambda seed, hours: RELAY)
    return lambda arm: Campaign(arm, 19 * STEPS_PER_HOUR, 0, SEARCH.starts[0] | {SHARE: 1.0})


@pytest.mark.parametrize("seed", SEEDS)
def test_each_week_has_times_with_any_number_of_sites_and_crashes_during_jobs(seed):
    calendar = Calendar.draw(seed)
    assert {len(sites) for _, _, sites in calendar.periods()} == {0, 1, 2, 3}
    assert all(calendar.job_end(site, hour) for site, hour in enumerate(calendar.crashes))


def test_each_arm_plans_for_what_the_calendar_allows_it(relay):
    hours = {arm: relay(arm).possible_steps() / STEPS_PER_HOUR for arm in ARMS}
    assert hours[HUB] == pytest.approx(5 + 10 / 3.17 + 10 / 5.17)
    assert hours[LIGHTHOUSE] == pytest.approx(5 + 10 / 3.17 + 6 / 5.17)
    assert hours[STOCK] == 17
    assert hours[ALONE] == 5


@pytest.mark.ci
@pytest.mark.parametrize("site", range(3))
def test_a_site_trains_as_many_tokens_per_second_with_torchft_and_holds_up_nobody(relay, site):
    def speed(run):
        return run.island_settings(site)["training.local_batch_size"] / run.pace_s(site)

    assert speed(relay(STOCK)) == pytest.approx(speed(relay(HUB)))
    assert 0.96 * PACE_S < relay(STOCK).pace_s(site) <= PACE_S


def test_the_lone_site_has_the_outer_step_of_the_file_that_init_writes(relay):
    alone, hub = (relay(arm).config(0) for arm in (ALONE, HUB))
    assert alone.semi_sync.outer == hub.semi_sync.outer


def test_commits_after_the_checkpoint_of_a_restart_do_not_count():
    from benchmarks.speed_up.campaign.final_model import surviving

    history = [(20, "a"), (20, "a"), (40, "b"), (40, "b"), (60, "c"), (40, "d"), (60, "e"), (60, "e")]
    commits = [{"t": t, "step": step, "digest": digest} for t, (step, digest) in enumerate(history)]
    assert "".join(commit["digest"] for commit in surviving(reversed(commits))) == "aadee"


def test_the_docs_hold_the_tables_of_the_published_results():
    published = Results(comparison.RESULTS, {})
    tables = {
        "README.md": report.summary(published),
        "docs/measurements.md": report.by_week(published),
        "benchmarks/speed_up/README.md": settings_table(ARMS, partial(comparison.search, published)),
    }
    for page, table in tables.items():
        rows = list(table)
        assert len(rows) == 2 + len(ARMS)
        assert "\n".join(rows) in (REPO / page).read_text()


@needs_root
@pytest.mark.sweep
@pytest.mark.real_processes
@pytest.mark.usefixtures("in_corpus_folder")
@pytest.mark.parametrize("arm", [HUB, LIGHTHOUSE, STOCK], ids=lambda arm: arm.name)
def test_the_model_passes_from_site_to_site_and_only_torchft_needs_a_person(relay, arm):
    from benchmarks.speed_up.campaign import scheduler

    outcome = scheduler.train(relay(arm))
    seconds = zip(outcome["trained_s"], arm.slowdowns, strict=True)
    trained = STEP_TOKENS * sum(own / slowdown for own, slowdown in seconds) / PACE_S
    assert 0.7 * trained < outcome["tokens"] <= trained
    assert outcome["loss"] < 5.0  # the initial model's is 6.7
    assert outcome["calls"].total() == (arm == STOCK)
