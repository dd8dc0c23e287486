"""Atomic and durable file writes."""

import errno
import fcntl
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.util import files
from torchtitan_diloco.util.files import InPlaceFile, lock_file, write_whole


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


def test_an_in_place_file_changes_only_by_a_write_while_it_is_open(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"long contents")
    file = InPlaceFile(path)
    assert path.read_bytes() == b"long contents"
    file.write(b"short", durable=True)
    file.close()
    file.write(b"late")
    assert path.read_bytes() == b"short"


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_an_in_place_file_that_is_not_closed_releases_its_descriptor(tmp_path):
    def is_open():
        return any(os.path.realpath(link) == str(path) for link in Path("/proc/self/fd").iterdir())

    path = tmp_path.resolve() / "file"
    file = InPlaceFile(path)
    assert is_open()
    del file
    assert not is_open()


@pytest.mark.parametrize("refusal", [None, "flag", "write"])
@pytest.mark.parametrize("size", [0, 5, 8192, 3 * 8192 + 1])
def test_a_direct_write_is_whole_also_where_the_file_system_refuses_it(size, refusal, tmp_path, monkeypatch):
    real_fcntl, real_write, data = fcntl.fcntl, os.write, os.urandom(size)

    def control(descriptor, command, flags=0):
        if refusal == "flag" and flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "Invalid argument")
        return real_fcntl(descriptor, command, flags)

    def write(descriptor, piece):
        if refusal == "write" and real_fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT:
            raise OSError(errno.EINVAL, "Invalid argument")
        return real_write(descriptor, piece[:4096])

    monkeypatch.setattr(files, "DIRECT_BYTES", 8192)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "write", write)
    write_whole(tmp_path / "state", [data[:3], b"", data[3:20_000], data[20_000:]], direct=True)
    assert (tmp_path / "state").read_bytes() == data


@pytest.mark.parametrize("number", [524, errno.ENOSYS, errno.EACCES])
def test_without_flock_a_posix_lock_is_taken_or_none(number: int, tmp_path: Path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("fcntl.flock", refuse)
    rival = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    with open(tmp_path / "lock", "w") as file:
        assert lock_file(file.fileno(), wait=False)
        done = subprocess.run(
            [sys.executable, "-S", "-c", rival, file.name], capture_output=True, check=False
        )
        assert b"BlockingIOError" in done.stderr
        monkeypatch.setattr("fcntl.lockf", refuse)
        assert not lock_file(file.fileno(), wait=True)
