"""The hub's own state takes precedence over the islands' older reports."""

import pytest

from harness.event_logs import EPOCH, EventLog
from torchtitan_diloco.observe.summary.folder import RunFolder, save_hub_state
from torchtitan_diloco.observe.summary.model import HubState
from torchtitan_diloco.observe.views.status import headline, run_status

LATER = EPOCH + 1000


@pytest.fixture
def status(tmp_path):
    """Island 1 left at step 10, and island 0 at step 50, with 5,500 tokens merged and 500 pending."""
    for island, steps, own, merged in ((0, 50, 4500, 5500), (1, 10, 1000, 2000)):
        log = EventLog(island).start(method="diloco").join().train(steps)
        log.event("account", counts={"steps": steps, "trained": 100 * steps, "merged": own})
        log.event("budget", tokens=10_000, merged=merged).event("drain").write(tmp_path)
    (tmp_path / "syncer").mkdir()

    def read(at=LATER, report_delay_s=0.0, **fields):
        save_hub_state(tmp_path / "syncer", HubState(at, budget_tokens=10_000, **fields))
        run = RunFolder(tmp_path, now=lambda: LATER + 1).read()
        run.islands[0].delay_s = report_delay_s
        return run_status(run)

    return read


def tokens(status):
    return [status[key] for key in ("budget_merged", "tokens_merged", "tokens_pending", "tokens_lost")]


@pytest.mark.parametrize("merged", [3800, 4200])
def test_after_a_rollback_the_totals_are_not_those_of_an_island_that_left_early(status, merged):
    found = status(merged_tokens=merged, last_slot=2, rollbacks={1: 30}, retired=[1])
    assert tokens(found) == [merged, merged, 0, 6000 - merged]
    assert [row["state"] for row in found["islands"]] == ["stopped", "retired"]
    assert "0 of 1 islands running, 1 retired, slot 2," in headline(found)


def test_without_the_hubs_count_the_budget_after_a_rollback_is_unknown(status):
    assert status(rollbacks={1: 30})["budget_merged"] is None


def test_deltas_that_were_merged_after_their_island_stopped_count(status):
    assert tokens(status(merged_tokens=6000)) == [6000, 6000, 0, 0]


def test_the_merged_tokens_do_not_fall_when_the_hub_gets_ahead_of_the_reports(status):
    assert tokens(status(merged_tokens=6100, report_delay_s=20)) == [6100, 6000, 0, 0]


@pytest.mark.parametrize("report_delay_s", [0, 20])
def test_the_inherited_tokens_of_a_branch_count_only_towards_its_budget(status, report_delay_s):
    assert tokens(status(merged_tokens=9000, report_delay_s=report_delay_s)) == [9000, 5500, 500, 0]


def test_a_stored_state_that_is_older_than_the_events_is_not_used(status):
    assert tokens(status(EPOCH + 20, merged_tokens=2500)) == [5500, 5500, 500, 0]
