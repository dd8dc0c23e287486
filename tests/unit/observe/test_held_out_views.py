"""`status` and `report` show the held-out loss of each source, and warn about different samples."""

import json
from pathlib import Path

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli import dispatch


@pytest.mark.parametrize("checksum", [1, 2])
def test_status_and_report_show_each_source(checksum, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for island, value in enumerate((1, checksum)):
        sources = {"[web]": {"loss": 2.0 + island, "tokens": 5}, "code": {"loss": None, "tokens": 4}}
        log = EventLog(island).start().train(3)
        log.event("validation", loss=None, tokens=9, checksum=value, sources=sources).write(Path("run"))
    assert dispatch(["status", "run", "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert status["islands"][1]["held_out_sources"] == {"[web]": 3.0, "code": None}
    for command, figure in ((["status", "--details"], "3.0000"), (["report", "--csv", "out.csv"], "2.5000")):
        assert dispatch([*command, "run"]) == 0
        out = capsys.readouterr().out
        assert "[web]" in out and figure in out
        assert out.count("different samples") == checksum - 1
    assert '"run","[web]",3,2.5' in Path("out-sources.csv").read_text()
    assert "Held-out loss by source" in Path("report.html").read_text()
