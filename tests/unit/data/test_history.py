"""The audit of slots that every island received only by healing."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.helpers.schedules import Feed, source
from torchtitan_diloco.data.auditing import history
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.semi_sync.data.assignment import DataAssignment

SOURCE = source("a", 100, shards=1)
STREAM = f"{SOURCE.name}/0"


def commit(
    ledger: Ledger, slot: int, parent: str, lineage: str, span: tuple[int, int], use: str = "consumed"
) -> None:
    samples = {"consumed": {}, "skipped": {}, use: {0: {STREAM: span}}}
    members = {0: {SOURCE.name: "0"}}
    ledger.commit(slot=slot, parent=parent, lineage=lineage, tokens_total=span[1], members=members, **samples)


@pytest.fixture
def ledger(tmp_path: Path) -> Iterator[Ledger]:
    """Island 0 after slot 0, in which it skipped two samples."""
    feed = Feed([SOURCE], 1, 0)
    with closing(Ledger(tmp_path / "island-0", 0, clock=lambda: 1.0)) as ledger:
        ledger.begin(feed.describe(), feed.holds())
        commit(ledger, 0, "", "a", (0, 2), "skipped")
        yield ledger


def test_a_heal_with_permanent_shards_leaves_no_gap(ledger: Ledger, tmp_path: Path) -> None:
    data = DataAssignment(Feed([SOURCE], 1, 0), ledger, IslandGroup(), 0, 1)
    data.catch_up(SimpleNamespace(lineage="b", slot=2, tokens_total=5, positions={STREAM: 5}))
    commit(ledger, 2, "b", "c", (5, 9))
    report = audit_run([tmp_path])
    assert report.ok and (report.epochs[0].consumed, report.epochs[0].lost) == (7, 2)
    assert "received slot 1 only by healing; the 3 samples" in report.notes[0]


def test_a_repeat_before_several_gaps_is_found(ledger: Ledger, tmp_path: Path) -> None:
    commit(ledger, 1, "a", "b", (2, 5))
    commit(ledger, 2, "b", "c", (4, 6))
    ledger.head("d", 5, 9, {STREAM: 9})
    ledger.head("e", 6, 12, {STREAM: 12})
    report = audit_run([tmp_path])
    assert not report.ok and (report.slot, report.epochs[0].repeated) == (5, 1)
    assert "slots 3 to 4" in report.notes[0] and "slot 5" in report.notes[1]


def test_an_island_that_left_before_the_gap_has_not_diverged(ledger: Ledger, tmp_path: Path) -> None:
    with closing(Ledger(tmp_path / "island-1", 1, clock=lambda: 0.0)) as other:
        commit(other, 0, "", "a", (0, 2), "skipped")
    ledger.head("b", 2, 5, {STREAM: 5})
    (note,) = audit_run([tmp_path]).notes
    assert "only by healing" in note


def test_an_abandoned_fork_does_not_precede_the_gap(ledger: Ledger, tmp_path: Path) -> None:
    commit(ledger, 1, "a", "fork", (2, 8))
    ledger.head("b", 3, 50, {STREAM: 5})
    commit(ledger, 3, "b", "c", (5, 9))
    report = audit_run([tmp_path])
    assert report.ok and "slots 1 to 2" in report.notes[0]


def test_a_missing_commit_without_a_heal_fails_the_audit(ledger: Ledger, tmp_path: Path) -> None:
    commit(ledger, 2, "b", "c", (5, 9))
    assert "no ledger records the commit before slot 2" in audit_run([tmp_path]).problems[0]


@pytest.mark.parametrize("slots", [100, 1000])
def test_linking_gaps_looks_at_each_commit_about_once(ledger, tmp_path, monkeypatch, slots) -> None:
    for slot in range(1, slots):
        if slot % 10 == 1:
            ledger.head(str(slot), slot + 1, slot + 2, {STREAM: slot + 2})
        else:
            commit(ledger, slot, str(slot - 1), str(slot), (slot + 1, slot + 2))
    seen = []
    ends = history._ends
    monkeypatch.setattr(history, "_ends", lambda link: seen.append(link) or ends(link))
    report = audit_run([tmp_path])
    assert report.ok and sum(row.consumed for row in report.epochs) == slots - 1
    assert len(seen) < 1.5 * slots
