"""A reader continues from a stored summary, and gets what it would get from the whole log."""

import ast
import functools
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.observe.summary import island_log, records
from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.observe.summary.folder import IslandLog, RunFolder
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.observe.summary.model import POINTS, Summary
from torchtitan_diloco.store.folder import IslandPaths


@pytest.fixture(autouse=True)
def decoded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Store even short summaries, in a new cache. Return the sizes of the blocks that readers decode."""
    sizes: list[int] = []
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(island_log, "STORE_BYTES", 1)
    monkeypatch.setattr(island_log, "decode", lambda block: sizes.append(len(block)) or records.decode(block))
    return sizes


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A log of more than two ``EDGE_BYTES``."""
    return EventLog().start().join().train(1000).write(tmp_path / "run")


def eventful() -> EventLog:
    log = EventLog(sync_every=2).start(nodes=2, overlap=1).join(after_s=3).train(24)
    log.slot(30.0, local_delta_norm=0.5, late_s=[[1, 20.0]]).event("validation", loss=3.0, tokens=9)
    log.event("checkpoint", 2, seconds=2).event("account", counts={"steps": 24, "sent": [[0, 1, 2.5]]})
    log.start(after_s=100, nodes=3).event("waiting", 9, since=log.t - 4, why="its state", **{"for": [1]})
    log.event("heal", 2, seconds=7, bytes=50, step=40).join(40).train(6).event("unmerged", seconds=5.0)
    log.event("rewind", generation=1, to=30, step=30).join(30).train(8).event("validation", loss=2.0)
    return log.event("end", tokens=500).event("job", 5, nodes=3)


def from_scratch(path: Path, points: int = POINTS) -> Summary:
    builder = SummaryBuilder(0, points)
    events, builder.summary.damaged_lines = records.decode(path.read_bytes())
    builder.add(events)
    return builder.summary


def read(path: Path, is_own: bool = False, points: int = POINTS) -> Summary:
    return IslandLog(path.parent, 0, points, is_own).update().summary


@pytest.mark.parametrize("is_own", [True, False])
def test_a_new_reader_after_each_event_reads_only_that_event(
    tmp_path: Path, decoded: list[int], is_own: bool
) -> None:
    path = eventful().write(tmp_path / "run")
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"")
    for line in (*lines[:5], b"{torn\n", *lines[5:]):
        with path.open("ab") as file:
            file.write(line)
        assert read(path, is_own, points=8) == from_scratch(path, points=8)
    assert sum(decoded) == path.stat().st_size


def test_a_running_job_keeps_the_summary_current_for_other_users(tmp_path: Path, decoded: list[int]) -> None:
    log = EventLog().start().join()
    job = IslandLog(log.write(tmp_path).parent, 0, is_own=True).update()
    path = log.train(20).write(tmp_path)
    job.update()
    assert RunFolder(tmp_path).read().islands[0].summary == from_scratch(path)
    assert sum(decoded) == path.stat().st_size
    assert not (tmp_path / "cache").exists()


def test_a_view_stores_nothing_in_the_run_folder_and_none_of_its_own_additions(tmp_path: Path) -> None:
    log = EventLog().start().join()
    path = log.write(tmp_path / "run")
    (tmp_path / "run/config.toml").write_text(
        '[semi_sync]\nnum_islands = 1\nmethod = "diloco"\n[[islands]]\nid = 0\nsite = "lumi"'
    )
    view = RunFolder(tmp_path / "run")
    assert view.read().islands[0].summary.site == "lumi"
    log.train(20).write(tmp_path / "run")
    view.read()
    assert read(path) == from_scratch(path)
    assert list(path.parent.iterdir()) == [path]


def cut(path: Path) -> None:
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-50]))


def cut_and_continued(path: Path) -> None:
    cut(path)
    EventLog(t=2e9).start().join().train(100).write(path.parents[1])


def purged(path: Path) -> None:
    path.unlink()
    EventLog(t=2e9).start().join().train(1100).write(path.parents[1])


def edited_in_the_middle(path: Path) -> None:
    edited = path.with_name("edited")
    edited.write_text(path.read_text().replace('"step": 500, "loss": 2', '"step": 500, "loss": 9'))
    edited.replace(path)


@pytest.mark.parametrize("is_own", [True, False])
@pytest.mark.parametrize("change", [cut, cut_and_continued, purged, edited_in_the_middle])
def test_the_summary_of_a_log_that_has_changed_is_ignored(
    path: Path, change: Callable[[Path], None], is_own: bool
) -> None:
    before = read(path, is_own)
    change(path)
    assert read(path, is_own) == from_scratch(path) != before


def test_a_copy_of_the_folder_goes_its_own_way(path: Path, tmp_path: Path) -> None:
    read(path, is_own=True)
    copy = shutil.copytree(path.parent, tmp_path / "copy/island-0") / path.name
    EventLog(t=2e9).start().join(990).train(30).write(tmp_path / "copy")
    assert read(copy) == from_scratch(copy) != read(path)


DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda content: b"",
    "cut": lambda content: content[:-1],
    "one value": lambda content: content.replace(b"training", b"draining"),
    "not a summary": lambda content: island_log.xxhash.xxh3_128_digest(b"\x01") + b"\x01",
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_summary_is_ignored_and_replaced(path: Path, decoded: list[int], damage: str) -> None:
    read(path, is_own=True)
    stored = path.with_name(IslandPaths.summary)
    stored.write_bytes(DAMAGE[damage](stored.read_bytes()))
    assert read(path, is_own=True) == read(path) == from_scratch(path)
    assert sum(decoded) == 2 * path.stat().st_size


def test_a_summary_of_other_code_or_another_resolution_is_ignored(
    path: Path, decoded: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    read(path, is_own=True)
    assert read(path, points=8) == from_scratch(path, points=8)
    monkeypatch.setattr(island_log, "_code", lambda: "another release")
    read(path)
    assert sum(decoded) == 3 * path.stat().st_size


@pytest.mark.parametrize("source", ["observe/summary/builder.py", "observe/token_counts.py"])
def test_a_job_that_outlives_an_update_of_its_code_stores_nothing_for_the_new_code(
    path: Path, tmp_path: Path, decoded: list[int], monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    folder = tmp_path / "package/observe/summary"
    folder.mkdir(parents=True)
    monkeypatch.setattr(island_log, "__file__", str(folder / "island_log.py"))
    identify = island_log._code.__wrapped__
    monkeypatch.setattr(island_log, "_code", functools.cache(identify))
    job = IslandLog(path.parent, 0, is_own=True)
    job.resume()
    (tmp_path / "package" / source).write_text("# updated")
    job.update()
    monkeypatch.setattr(island_log, "_code", identify)
    read(path)
    assert sum(decoded) == 2 * path.stat().st_size


def test_the_summary_that_covers_more_wins_over_the_one_written_last(
    tmp_path: Path, decoded: list[int]
) -> None:
    log = EventLog().start().join()
    path = log.write(tmp_path)
    read(path, is_own=True)
    older = path.with_name(IslandPaths.summary).read_bytes()
    read(log.train(20).write(tmp_path))
    path.with_name(IslandPaths.summary).write_bytes(older)
    assert read(path) == from_scratch(path)
    assert sum(decoded) == path.stat().st_size


@pytest.mark.parametrize("is_own", [True, False])
def test_readers_work_where_nothing_can_be_stored(path: Path, tmp_path: Path, is_own: bool) -> None:
    (tmp_path / "cache").touch()
    path.with_name(IslandPaths.summary).mkdir()
    assert read(path, is_own) == read(path, is_own) == from_scratch(path)


def test_events_that_a_full_disk_has_refused_are_not_stored(path: Path) -> None:
    job = IslandLog(path.parent, 0, is_own=True).update()
    refused = msgspec.json.encode({"t": 2e9, "event": "drain"}) + b"\n"
    job.add_unwritten(path.stat().st_size, refused)
    assert job.update().summary.state == "stopped"
    assert read(path) == from_scratch(path)


def test_a_job_learns_from_the_summary_that_it_has_followed_a_rollback(
    path: Path, decoded: list[int]
) -> None:
    (path.parents[1] / "rollbacks/1").mkdir(parents=True)
    assert has_pending_request(path.parent)
    with path.open("a") as file:
        print(json.dumps({"t": 2e9, "event": "rewind", "step": 10, "generation": 1}), file=file)
    assert not has_pending_request(path.parent)
    assert read(path) == from_scratch(path)
    assert sum(decoded) == path.stat().st_size


def test_the_fingerprint_covers_the_code_that_builds_summaries() -> None:
    package = Path(island_log.__file__).parents[2]
    matches = {pattern: set(package.glob(pattern)) for pattern in island_log._SOURCES}
    assert [pattern for pattern, files in matches.items() if not files] == []
    covered = set().union(*matches.values())
    # This gives only the defaults of reports, which no stored summary has.
    unrelated = {package / "config/schema/monitoring.py"}
    assert imported_files(package / "observe/summary/builder.py", package) - covered == unrelated


def imported_files(first: Path, package: Path) -> set[Path]:
    """Return the package's files that ``first`` imports, directly or through other files in observe/."""
    found = {first}
    unread = [first]
    while unread:
        for node in ast.walk(ast.parse(unread.pop().read_text())):
            if isinstance(node, ast.ImportFrom) and node.module:
                module = package.parent.joinpath(*node.module.split("."))
                candidates = [module, *(module / alias.name for alias in node.names)]
                new = {file for each in candidates if (file := each.with_suffix(".py")).is_file()} - found
                found |= new
                unread += [file for file in new if file.is_relative_to(package / "observe")]
    return found
