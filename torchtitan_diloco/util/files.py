"""Atomic and durable file writes that survive process and machine crashes."""

import errno
import fcntl
import logging
import mmap
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from io import FileIO
from pathlib import Path
from secrets import token_hex
from threading import Lock

logger = logging.getLogger(__name__)

DIRECT_BYTES = 8 << 20
"""Size of the writes that bypass the page cache."""


def sync(path: Path) -> None:
    """Flush a file's contents or a folder's entries to disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def lock_file(descriptor: int, *, wait: bool) -> bool:
    """Lock a file that is open for writing until it is closed. Return False if its file system has no locks.

    File systems refuse ``flock`` with many different errors. Some of them, such as Cray DVS, still have POSIX locks.
    Raises BlockingIOError if another process holds the lock and ``wait`` is false.
    """
    for lock, held in ((fcntl.flock, (errno.EAGAIN,)), (fcntl.lockf, (errno.EAGAIN, errno.EACCES))):
        try:
            lock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except OSError as error:
            if error.errno in held and not wait:
                raise BlockingIOError(errno.EAGAIN, "another process holds the lock") from None
        else:
            return True
    return False


class InPlaceFile:
    """A small file that is overwritten too often to be replaced atomically."""

    def __init__(self, path: Path) -> None:
        """Open or create the file, and keep its contents. Raises OSError."""
        self._file = FileIO(os.open(path, os.O_CREAT | os.O_WRONLY, 0o666), "w")

    def write(self, data: bytes, durable: bool = False) -> None:
        """Replace the contents, unless the file is closed. ``durable`` also flushes them to disk. Raises OSError."""
        if self._file.closed:
            return
        os.pwrite(self._file.fileno(), data, 0)
        self._file.truncate(len(data))
        if durable:
            os.fsync(self._file.fileno())

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()


class Lines:
    """Thread-safe, append-only file of lines. Only a kill during a write can leave a partial line.

    If the disk is full, lines are buffered and written before the next line.
    """

    def __init__(self, path: Path) -> None:
        """Open the file and terminate a truncated last line, which would corrupt the next one. Raises OSError."""
        self._path, self._lock, self._refused = path, Lock(), False
        self._kept = b"\n" if is_torn(path) else b""
        self._file: FileIO | None = open(path, "ab", buffering=0)  # noqa: SIM115 - closed by close()
        self.write("")

    def write(self, text: str) -> None:
        """Append ``text``, which must consist of complete lines."""
        with self._lock:
            self._kept += text.encode()
            try:
                while self._kept and self._file is not None:
                    self._kept = self._kept[self._file.write(self._kept) :]
                self._refused = False
            except OSError as error:
                if not self._refused:
                    logger.warning(
                        "%s cannot be written (%s); buffering its lines in memory", self._path, error.strerror
                    )
                self._refused = True

    def unwritten(self) -> tuple[int, bytes]:
        """Return the file's length and the buffered bytes that belong after it. Raises OSError."""
        with self._lock:
            return self._path.stat().st_size, self._kept

    def close(self) -> None:
        """Close the file. Idempotent."""
        self.write("")
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None

    @property
    def closed(self) -> bool:
        return self._file is None

    def __enter__(self) -> "Lines":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def is_torn(path: Path) -> bool:
    """Whether the last line was cut off. Raises OSError."""
    if not path.exists() or path.stat().st_size == 0:
        return False
    with open(path, "rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"


def write_whole(
    path: Path,
    pieces: Iterable[bytes | memoryview],
    final: Callable[[], Path] | None = None,
    direct: bool = False,
    mode: int = 0o666,
) -> None:
    """Replace a file atomically and flush it to disk. ``final`` gives another path, once the pieces are written.

    ``direct`` bypasses the page cache where the file system allows it. That saves most of the CPU time of a large file.
    The file has ``mode``, less the umask, from its first byte on.

    Raises OSError. The old file is then intact, unless only the flush of the folder failed.
    """
    # Use a random name: concurrent writers may be threads, or have the same pid on different machines.
    unfinished = path.with_name(f".{path.name}.{token_hex(8)}")
    try:
        with open(unfinished, "wb", opener=partial(os.open, mode=mode)) as file:
            for piece in _write_direct(file.fileno(), pieces) if direct else pieces:
                file.write(piece)
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(final() if final else path)
        sync(path.parent)
    except BaseException:  # also from the source of the pieces
        unfinished.unlink(missing_ok=True)
        raise


def _write_direct(descriptor: int, pieces: Iterable[bytes | memoryview]) -> list[bytes]:
    """Write as many whole ``DIRECT_BYTES`` as there are, and return the rest. Raises OSError."""
    usual = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    with suppress(OSError, AttributeError):  # the file system or the platform lacks O_DIRECT
        fcntl.fcntl(descriptor, fcntl.F_SETFL, usual | os.O_DIRECT)
    aligned, filled = memoryview(mmap.mmap(-1, DIRECT_BYTES, flags=mmap.MAP_PRIVATE)), 0
    for piece in (memoryview(each) for each in pieces):
        while count := min(len(piece), DIRECT_BYTES - filled):
            aligned[filled : filled + count] = piece[:count]
            piece, filled = piece[count:], (filled + count) % DIRECT_BYTES
            written = DIRECT_BYTES if filled else 0
            while written < DIRECT_BYTES:
                try:
                    written += os.write(descriptor, aligned[written:])
                except OSError as error:  # some file systems accept the flag, and then refuse the write
                    if error.errno != errno.EINVAL or fcntl.fcntl(descriptor, fcntl.F_GETFL) == usual:
                        raise
                    fcntl.fcntl(descriptor, fcntl.F_SETFL, usual)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, usual)
    return [bytes(aligned[:filled])]
