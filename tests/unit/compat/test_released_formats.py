"""The stored formats that came after 3be8548 read as they did, and runs that were stopped midway finish."""

import json
import zipfile
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

import pytest

from tests.helpers.divided_corpora import ensure_prepared
from tests.unit.compat import formats, scenario
from tests.unit.compat.interface import RELEASED, RELEASES, is_before_1_0, newest_is_quick, plain, recorded
from tests.unit.compat.test_released_runs import TRAINING_TOLERANCE, assert_contains
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.stamp import Stamp, open_corpus, verify_once

DECOUPLED = Path("outputs/decoupled")


@pytest.fixture(autouse=True, params=newest_is_quick(RELEASES[1:]))
def values(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in ("stored.zip", "formats.zip"):
        with zipfile.ZipFile(RELEASED / request.param / name) as archive:
            archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=":")
    return recorded(request.param, "values")


@pytest.mark.parametrize("name", formats.READERS)
def test_stored_files_read_as_they_did(name: str, values: Any) -> None:
    assert values[name]
    assert_contains(plain(formats.READERS[name]()), values[name])


def test_stamps_beside_a_corpus_still_spare_its_checks(values: Any, request: pytest.FixtureRequest) -> None:
    bos = "always" if is_before_1_0(request.node.callspec.params["values"]) else "auto"
    # Unpacking gave the files other inodes and times. Their sizes tell them apart.
    stats = {file.stat().st_size: file.stat() for file in (Path("text.txt"), *Path("corpus").iterdir())}
    for file in Path(".torchtitan_diloco").glob("*.json"):
        stamp = json.loads(file.read_text())
        stamp["key"][1] = [[stats[n].st_ino, n, stats[n].st_mtime_ns] for _, n, _ in stamp["key"][1]]
        file.write_text(json.dumps(stamp))
    with mock.patch.object(Stamp, "write") as checked_again:
        assert ensure_prepared("corpus", "text.txt", "tokenizer", 16, bos) == verify_once("corpus")
        assert len(open_corpus(Path("corpus"))) == values["corpus"]["sequences"]
    checked_again.assert_not_called()


@pytest.mark.parametrize("name", ["resume_sharded", pytest.param("resume_gossip", marks=pytest.mark.slow)])
def test_a_stored_run_resumes_with_the_same_losses(name: str, values: Any) -> None:
    assert_contains(plain(getattr(formats, name)()), values[name], TRAINING_TOLERANCE)


def test_a_checkpoint_without_adam_state_resumes() -> None:
    Path("outputs/nan/island-0/events.jsonl").unlink()  # its incarnation has the name of the new one
    with scenario.hub("nan") as url:
        result = scenario.train("tiny.toml", "nan", *formats.NAN, "--transport.urls", url)
    assert list(result["losses"]) == [5, 6, 7, 8] and result["slots"] == [[1, True]]


def assert_continued_to_the_end(island: int) -> None:
    def split(kind: str) -> list[list[dict[str, Any]]]:
        found = formats.events("decoupled", island, kind)
        return [[e for e in found if (e["incarnation"] == found[0]["incarnation"]) == old] for old in (1, 0)]

    before, after = split("inner")
    assert after[0]["step"] > formats.STOP
    # The last loss alone is no measure: outer momentum overshoots, by an amount that depends on when merges arrive.
    assert fmean(e["loss"] for e in after) < before[-1]["loss"]
    assert after[0]["loss"] < (before[0]["loss"] + before[-1]["loss"]) / 2, "it started from random weights"
    before, after = split("round")
    assert after[0]["round"] > before[-1]["round"]
    assert {e["fragment"] for e in after if e["committed"] and island in e["participants"]} == {0, 1}
    assert formats.events("decoupled", island, "end") and not formats.events("decoupled", island, "error")
    assert audit_run([DECOUPLED]).problems == []


@pytest.mark.ci
def test_one_island_finishes_a_stopped_decoupled_run(values: Any) -> None:
    run_id = formats.run_id("decoupled")
    (journal,) = DECOUPLED.glob("syncer/journal*")
    lines = map(json.loads, journal.read_text().splitlines())
    merged = {line.get("record", line).get("numbers", {}).get("0") for line in lines}
    with scenario.hub(run_id, DECOUPLED / "syncer", lease_s=5) as url:  # it waits so long for island 1
        scenario.train(DECOUPLED / "config.toml", run_id, "--transport.urls", url, "--island.id", "0")
    assert_continued_to_the_end(0)
    trained = sum(e["tokens"] for e in formats.events("decoupled", 0, "inner") if e["step"] > formats.STOP)
    rounds = [e for e in formats.events("decoupled", 0, "round") if e["incarnation"] == "in-process"]
    alone = [e for e in rounds if e["participants"] == [0]]
    # Since 0.3.0, a checkpoint keeps the progress that the hub had not merged.
    saved = values["outer_checkpoints"]["decoupled"][0]["own"].get("unmerged", ())
    for i in (0, 1):
        kept = sum(
            delta["tokens"] for delta in saved if delta["fragment"] == i and delta["number"] not in merged
        )
        assert sum(e["tokens"] for e in alone if e["fragment"] == i) == trained + kept


@pytest.mark.slow
def test_both_islands_finish_a_stopped_decoupled_run_with_one_model() -> None:
    assert formats.launch("decoupled") == 0
    for island in (0, 1):
        assert_continued_to_the_end(island)
    first, second = (
        {e["fragment"]: e["digest"] for e in formats.events("decoupled", i, "round") if e["committed"]}
        for i in (0, 1)
    )
    assert first == second
