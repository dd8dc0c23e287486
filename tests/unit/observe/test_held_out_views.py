"""`status` and `report` show the held-out loss of each source, and warn about different samples."""

import csv
import json
from pathlib import Path

import msgspec
import pytest

from harness.event_logs import EventLog
from tests.helpers.languages import FORGOTTEN, NAMES, multilingual
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.rollback import describe
from torchtitan_diloco.net.hub_commands import RollbackHistory, RollbackTarget
from torchtitan_diloco.observe.summary.folder import joined_summary, read_folders, rolled_back
from torchtitan_diloco.observe.summary.model import IslandReport, Run, Sample, Series, Summary
from torchtitan_diloco.observe.views.sources import validations_of
from torchtitan_diloco.observe.views.status import run_status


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


def test_the_source_that_got_worse_comes_first_and_the_loss_keeps_its_weights(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    multilingual(EventLog().start().join()).write(Path("run"))
    status = run_status(read_folders(Path("run")))
    losses = [row["held_out_loss"] for row in status["sources"]]
    assert status["islands"][0]["held_out_loss"] == pytest.approx(sum(losses) / len(NAMES))
    assert (status["sources"][0]["source"], status["sources"][0]["share"]) == (FORGOTTEN, None)
    assert not {"held_out", "diverged"} & {alert["kind"] for alert in status["alerts"]}
    assert dispatch(["status", "run"]) == 0
    said = capsys.readouterr().out
    assert f"above its best on 1 of 150 sources: {FORGOTTEN} +119.833" in said
    assert len(said) < 1500
    assert dispatch(["report", "run", "--csv", "out.csv"]) == 0
    assert len(capsys.readouterr().out.splitlines()) < 30
    rows = list(csv.DictReader(Path("out-source-curves.csv").read_text().splitlines()))
    assert len(rows) == 6 * len(NAMES)
    assert [float(row["loss"]) for row in rows if row["source"] == NAMES[0]][:2] == [4.0, 3.5]


def test_the_curves_reach_the_hub_in_a_small_report_and_follow_a_rollback_and_a_purge(tmp_path):
    multilingual(EventLog().start().join(), validations=200).write(tmp_path)
    summary = read_folders(tmp_path).islands[0].summary
    sent = msgspec.json.encode(summary)
    assert len(sent) < 80_000

    def steps(summary: Summary) -> list[int]:
        return [each.step for each in validations_of(Run("run", {0: IslandReport(summary)}), {0: 0.0})]

    kept = steps(msgspec.json.decode(sent, type=Summary))
    assert len(kept) >= 13 and kept[-1] == 2000
    early = rolled_back(0, summary, 1000)
    assert steps(early) == [step for step in kept if step <= 1000]
    purged = Summary(origin=summary.origin + 10**6)
    assert steps(joined_summary([early, purged])) == steps(early)


def test_each_candidate_of_a_rollback_has_the_latest_loss_of_its_model():
    samples = [Sample(1.0, 10, 3.0, slot=0), Sample(2.0, 20, 2.5, slot=1), Sample(4.0, 40, None, slot=3)]
    run = Run("run", {0: IslandReport(Summary(origin=0.0, held_out=Series(samples)))})
    targets = [RollbackTarget(step, step // 10, 0, "milestone") for step in (0, 20, 30, 40)]
    lines = describe(RollbackHistory(targets, (), ""), run).splitlines()[1:]
    assert [" ".join(line.split()[3:-1]) for line in lines] == ["-", "2.5000", "2.5000 at 20", "not finite"]
