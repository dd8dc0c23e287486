"""Atomic creation of a folder, by one process at a time."""

import logging
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchtitan_diloco.util.files import lock_file, sync

logger = logging.getLogger(__name__)
_PREPARING = ".preparing-"


@contextmanager
def exclusive(path: Path) -> Iterator[bool]:
    """Holds a lock beside `path`; waits while another process holds it, and is freed by the kernel if that one dies.

    Yields False on a file system without locks: the caller then relies on the atomic rename alone.
    """
    lock = path.parent / f".{path.name}.lock"
    while True:
        descriptor = os.open(lock, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o666)
        try:
            locked = _acquire(descriptor, path)
            # The last holder removes the file; a lock on a removed file protects nothing.
            current = _names(lock, descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        if current or not locked:
            break
        os.close(descriptor)
    try:
        yield locked
    finally:
        lock.unlink(missing_ok=True)
        os.close(descriptor)


def _names(file: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(os.stat(file), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _acquire(descriptor: int, path: Path) -> bool:
    try:
        locked = lock_file(descriptor, wait=False)
    except BlockingIOError:
        logger.info("waiting for another process that prepares %s", path)
        locked = lock_file(descriptor, wait=True)
    if not locked:
        logger.warning("the file system of %s has no locks: two processes may prepare it at once", path)
    return locked


@contextmanager
def appearing_folder(path: Path, *, clean: bool) -> Iterator[Path]:
    """Yield an empty hidden sibling of `path`, then flush it to disk and rename it to `path`.

    An exception removes the sibling. `clean` (only under the lock) also removes leftovers of killed processes. Raises
    OSError, in particular if `path` has meanwhile become a non-empty folder.
    """
    if clean:
        remove_leftovers(path)
    folder = path.parent / f".{path.name}{_PREPARING}{process_name()}"
    folder.mkdir()
    try:
        yield folder
        publish(folder, path)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def remove_leftovers(path: Path) -> None:
    """Remove what `appearing_folder` has left in killed processes. Call only under the lock."""
    for leftover in path.parent.iterdir():
        if leftover.name.startswith(f".{path.name}{_PREPARING}"):
            shutil.rmtree(leftover)


def publish(folder: Path, path: Path) -> None:
    """Flush a folder's files to disk, and rename it to `path`. Raises OSError."""
    for file in folder.iterdir():
        sync(file)
    sync(folder)
    os.rename(folder, path)
    sync(path.parent)


def process_name() -> str:
    return f"{os.uname().nodename}-{os.getpid()}"
