"""Work that the hub moves to threads keeps its guarantees."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from tests.helpers.timeouts import until
from torchtitan_diloco.hub.core.run import Offloader
from torchtitan_diloco.hub.storage.journal import WriteQueue
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultFiles, ResultLog
from torchtitan_diloco.hub.storage.store import Fenced
from torchtitan_diloco.hub.workers.pool import WorkerLost
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.util import runtime


def test_no_write_follows_a_failed_one(tmp_path: Path) -> None:
    queue = WriteQueue()
    queue.deferred = True
    for name in ("first", "missing/second", "third"):
        queue.submit((tmp_path / name).touch)
    with pytest.raises(FileNotFoundError):
        asyncio.run(queue.flushed())
    queue.close()
    assert [path.name for path in tmp_path.iterdir()] == ["first"]


def test_a_duplicate_cannot_change_a_chunk_that_is_being_verified() -> None:
    upload = Upload(6)
    upload.put(0, b"aaaaaa")
    with upload.frozen(2, 4):
        upload.put(1, b"bbbb")
    upload.put(3, b"c")
    assert upload.room(0, 6) == b"abacba"


def test_opening_the_log_removes_only_its_own_unfinished_files(tmp_path: Path) -> None:
    for name in (f"{32 * 'a'}.bin", f".{32 * 'b'}.bin.12ab", f"{32 * 'c'}.json", "losses.json"):
        (tmp_path / name).touch()
    ResultLog(tmp_path).open()
    assert [path.name for path in tmp_path.iterdir()] == ["losses.json"]


@pytest.mark.parametrize("error", [WorkerLost("gone"), Fenced("gone"), KeyError("gone")])
def test_only_a_defect_in_a_background_write_has_a_traceback(
    tmp_path: Path, caplog, monkeypatch, error
) -> None:
    monkeypatch.setattr(runtime, "failures", {})
    fail = Mock(side_effect=error)
    log = ResultLog(tmp_path)
    log.open(Mock(ResultFiles, write=fail, remove=fail))
    entry = LogEntry("parent", "child", SimpleNamespace(nbytes=1), torch.zeros(1))
    log.append(entry, SimpleNamespace(sizes=[1], fragments=[0]))
    until(lambda: len(caplog.records) == 1)
    log.clear()
    log.close()
    holder = Mock()
    Offloader(fail).start(holder)
    until(lambda: len(caplog.records) == 3)
    assert caplog.text.count("gone") >= 3
    assert [bool(record.exc_info) for record in caplog.records] == 3 * [isinstance(error, KeyError)]
