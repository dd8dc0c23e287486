"""Atomic and durable file writes."""

import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.durable import write_whole


def test_a_failed_rewrite_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_whole(tmp_path / "config.toml", [b"old"])

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        write_whole(tmp_path / "config.toml", [b"new"])
    assert [p.name for p in tmp_path.iterdir()] == ["config.toml"]
    assert (tmp_path / "config.toml").read_text() == "old"


def test_of_two_that_write_one_file_at_once_with_the_same_pid_each_writes_it_whole(tmp_path: Path) -> None:
    """As two containers may, on two machines that share a file system."""
    path, both, read = tmp_path / "lease.json", threading.Barrier(2), []

    def write(value: bytes) -> None:
        def pieces() -> Iterator[bytes]:
            both.wait(HANG_S)  # both files are open
            yield value
            both.wait(HANG_S)

        write_whole(path, pieces())
        read.append(path.read_bytes())

    writers = [threading.Thread(target=write, args=(value,)) for value in (b"first", b"the second")]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join(HANG_S)
    assert len(read) == 2 and set(read) <= {b"first", b"the second"}
    assert [p.name for p in tmp_path.iterdir()] == ["lease.json"]
