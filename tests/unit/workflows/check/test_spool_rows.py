"""Preflight checks of a spool folder, and the deadline shared by probes."""

import os
import threading
import time
from pathlib import Path

import pytest

from tests.helpers.network_rows import network_rows
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.standalone.mirror import record_outage
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, look


def rows_of(folder: Path | str) -> dict[str, Row]:
    config = RunConfig()
    config.transport.kind, config.transport.dir, config.semi_sync.num_islands = "spool", str(folder), 2
    return {row.name: row for row in network_rows(config, config)}


def test_a_folder_that_can_be_written_is_left_as_it_was(tmp_path: Path) -> None:
    rows = rows_of(tmp_path / "spool")
    assert rows["spool"].outcome == "ok" and list((tmp_path / "spool").iterdir()) == []
    assert rows["spool: mirror"].outcome == "warn" and "no files received yet" in rows["spool: mirror"].seen
    assert "torchtitan-diloco mirror" in rows["spool: mirror"].remedy


def test_last_mirror_activity_is_reported(tmp_path: Path) -> None:
    down = tmp_path / "down" / "run"
    down.mkdir(parents=True)
    (down / "a.json").write_text("{}")
    assert rows_of(tmp_path)["spool: mirror"].outcome == "ok"
    long_ago = time.time() - 7200
    for path in (down / "a.json", down, down.parent):
        os.utime(path, (long_ago, long_ago))
    row = rows_of(tmp_path)["spool: mirror"]
    assert row.outcome == "warn" and row.seen.startswith("last activity 720")
    now = time.time()
    os.utime(down / "a.json", (now, now))
    assert rows_of(tmp_path)["spool: mirror"].outcome == "ok"


def test_the_outage_of_a_mirror_at_the_site_is_reported_with_its_cause(tmp_path: Path) -> None:
    (tmp_path / "down").mkdir()
    record_outage(tmp_path, "403 Forbidden")
    row = rows_of(tmp_path)["spool: mirror"]
    assert row.outcome == "warn" and row.seen.endswith("s: 403 Forbidden")
    record_outage(tmp_path, "")
    assert rows_of(tmp_path)["spool: mirror"].outcome == "ok"


def test_a_folder_that_cannot_be_fails_with_the_setting(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    row = rows_of(tmp_path / "file")["spool"]
    assert row.outcome == "fail" and "transport.dir" in row.remedy
    assert rows_of("")["spool"].seen == "transport.dir is empty"


def test_a_probe_that_hangs_or_refuses_is_a_row_and_holds_up_nobody() -> None:
    def refuse(until: float) -> list[Row]:
        raise UserError(Finding("transport.ca_file: it is no certificate", "give one"))

    released = threading.Event()
    hang = Probe("a", "out", "x", "open it", lambda until: released.wait() and [])
    refused = Probe("b", "out", "y", "its own", refuse)
    fine = Probe("c", "in", "z", "", lambda until: [Row("c", "in", "z", "ok", "fine")])
    began = time.monotonic()
    rows = look([hang, refused, fine], began + 1.0)
    released.set()
    assert [(r.name, r.outcome, r.seen, r.remedy) for r in rows] == [
        ("a", "fail", "no answer within 1 s", "open it"),
        ("b", "fail", "transport.ca_file: it is no certificate", "give one"),
        ("c", "ok", "fine", ""),
    ]


def test_a_defect_in_a_probe_is_no_row() -> None:
    def broken(until: float) -> list[Row]:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        look([Probe("a", "out", "x", "", broken)], time.monotonic() + HANG_S)
