"""A truncated line does not corrupt the next one: the next writer terminates it first."""

import errno
import json
import os
from pathlib import Path

import pytest

from torchtitan_diloco.data.auditing.ledger import Ledger, read_ledger
from torchtitan_diloco.observe.reading import EventTail, read_state
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import Lines

TORN = '{"t": 1796098886.86537'


def test_the_next_start_s_first_event_is_not_lost_with_a_torn_one(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text(TORN)
    trace = Trace(tmp_path, 0, "b")
    trace.event("start")
    trace.close()
    first, second = (tmp_path / "events.jsonl").read_text().splitlines()
    assert first == TORN and json.loads(second)["event"] == "start"
    tail = EventTail(tmp_path / "events.jsonl")
    assert [event["event"] for event in tail.read()] == ["start"] and tail.torn == 1


def test_nor_is_the_next_entry_of_a_ledger(tmp_path: Path) -> None:
    (tmp_path / IslandPaths.ledger).write_text(TORN)
    ledger = Ledger(tmp_path, 0)
    ledger.head("lineage", 1, 2, {})
    ledger.close()
    entries, broken = read_ledger(tmp_path / IslandPaths.ledger)
    assert [entry["kind"] for entry in entries] == ["head"] and broken == 1


@pytest.mark.parametrize("before, after", [("", "b\n"), ("a\n", "a\nb\n"), ("a", "a\nb\n"), ("é", "é\nb\n")])
def test_only_a_torn_line_is_ended(tmp_path: Path, before: str, after: str) -> None:
    path = tmp_path / "lines"
    path.write_bytes(before.encode())
    with Lines(path) as file:
        file.write("b\n")
    assert path.read_bytes() == after.encode()


def test_a_state_that_the_disk_refuses_is_written_with_the_next_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trace = Trace(tmp_path, 0, "a")
    trace.state("running")

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        trace.state("resume", "SIGTERM")
        state = read_state(tmp_path)
        assert state is not None and state.state == "running"
        assert sorted(path.name for path in tmp_path.iterdir()) == ["events.jsonl", "state.json"]
    trace.event("checkpoint")
    state = read_state(tmp_path)
    assert state is not None and (state.state, state.reason) == ("resume", "SIGTERM")
