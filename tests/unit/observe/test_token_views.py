"""Every view shows the same token account, and warns about a damaged result."""

import csv
import json
import zipfile
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from harness.event_logs import EventLog
from tests.unit.compat.interface import RELEASED
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import metrics_of, run_status

RUN = Path("outputs/tiny")
COUNTS = {"steps": 15, "trained": 1500, "merged": 1000, "lost": {"stale": 200}}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def status():
    return run_status(read_folders(RUN))


def tokens(row):
    return [int(row[f"tokens_{kind}"]) for kind in ("trained", "merged", "lost")]


def trained(island=0, islands=2, method="diloco"):
    return EventLog(island, islands).start(method=method).join().train(15, method=method)


def test_all_views_agree(capsys):
    def output(*command):
        assert dispatch([*command, str(RUN)]) == 0
        return capsys.readouterr().out

    with zipfile.ZipFile(RELEASED / "0724af7/stored.zip") as stored:
        stored.extract(f"{RUN}/island-0/ledger.jsonl")
    trained(islands=1).event("account", counts=COUNTS).write(RUN)
    assert "lost 13.3%" in output("status") and "lost 13.3%" in output("report", "--csv", "out.csv")
    assert "1,000 merged (66.6%), 300 pending, 200 lost (stale 200)" in output("data", "audit")
    (reported,) = csv.DictReader(Path("out.csv").read_text().splitlines())
    for row in (status(), status()["islands"][0], reported, json.loads(output("data", "audit", "--json"))):
        assert tokens(row) == [1500, 1000, 200]
    families = text_string_to_metric_families(metrics_of(read_folders(RUN)).decode())
    samples = {(s.name, s.labels.get("cause")): s.value for family in families for s in family.samples}
    assert samples["diloco_island_merged_tokens", None] == 1000
    assert [samples["diloco_island_lost_tokens", cause] for cause in ("stale", "crash")] == [200, 0]


def test_the_pending_tokens_of_a_stopped_island_are_merged_or_lost_by_the_end():
    trained(0).event("account", counts=COUNTS | {"sent": [[0, 1, 100]]}).event("drain").write(RUN)
    (other := trained(1)).write(RUN)
    assert tokens(status()) == [1500, 1000, 200]
    other.train(5).event("end").write(RUN)
    assert tokens(status()) == [1500, 1100, 400]
    assert status()["tokens_lost_by_cause"] == {"stale": 200, "run_ended": 200}


@pytest.mark.parametrize("method", ["none", "sync"])
def test_without_slots_only_repeated_steps_are_lost(method):
    trained(0, 1, method).start(60, method=method).join(10).train(10, method=method).write(RUN)
    assert tokens(status()) == [2500, 2000, 500]


@pytest.mark.parametrize("digests", ["aa", "ab"])
def test_different_final_models_are_a_warning(digests):
    for island, digest in enumerate(digests):
        trained(island, method="gossip").slot(1, round=1, digest=digest).event("end").write(RUN)
    assert any("different models" in text for text in status()["warnings"]) == (digests == "ab")


def test_an_alert_stays_until_it_is_cleared():
    log = trained(islands=1)
    log.event("alert", kind="alone", message="no hub").train(1).event("end").write(RUN)
    assert status()["warnings"] == ["island 0: no hub"]
    log.event("alert", kind="alone", message="").write(RUN)
    assert status()["warnings"] == []
