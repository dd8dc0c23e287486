"""File system helpers: durable and atomic writes of files and folders, locks, and the look-up of paths.

What is written atomically survives process and machine crashes.
"""

import errno
import fcntl
import logging
import mmap
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from io import FileIO
from pathlib import Path
from secrets import token_hex
from threading import Lock

from torchtitan_diloco.util import write_behind

logger = logging.getLogger(__name__)

DIRECT_BYTES = 8 << 20
"""Size of the writes that bypass the page cache."""

_PREPARING = ".preparing-"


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
        """Replace the contents, unless the file is closed or the disk refuses. ``durable`` also flushes them to disk."""
        write_behind.write(partial(self._write, data, durable))

    def _write(self, data: bytes, durable: bool) -> None:
        if self._file.closed:
            return
        with suppress(OSError):  # the disk may be full; the next write retries
            os.pwrite(self._file.fileno(), data, 0)
            self._file.truncate(len(data))
            if durable:
                os.fsync(self._file.fileno())

    def close(self) -> None:
        """Close the file. Idempotent."""
        write_behind.write(self._file.close)


class Lines:
    """Thread-safe, append-only file of lines. Only a kill during a write can leave a partial line.

    If the disk is full, lines are buffered and written before the next line.
    """

    def __init__(self, path: Path) -> None:
        """Open the file and terminate a truncated last line, which would corrupt the next one. Raises OSError."""
        self._path = path
        self._lock = Lock()
        self._refused = False
        self._kept = b"\n" if _is_torn(path) else b""
        self._file: FileIO | None = open(path, "ab", buffering=0)  # noqa: SIM115 - closed by close()
        self.write("")

    def write(self, text: str) -> None:
        """Append ``text``, which must consist of complete lines."""
        write_behind.write(partial(self._append, text))

    def _append(self, text: str) -> None:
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
        write_behind.flush()
        self._append("")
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


def _is_torn(path: Path) -> bool:
    """Whether the last line was cut off. Raises OSError."""
    if not path.exists() or path.stat().st_size == 0:
        return False
    with open(path, "rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"


def mode_of_copy(source: Path, folder: Path) -> int:
    """Return the mode for a new file in ``folder`` that opens it to no more users than the mode of ``source`` does.

    The folders' own permissions are not compared. Its owner can edit it.
    If either path cannot be examined, nobody else can read it.
    """
    private = stat.S_IRUSR | stat.S_IWUSR
    try:
        original = source.stat()
        parent = folder.stat()
    except OSError:
        return private
    mode = original.st_mode & 0o666 | private
    group = parent.st_gid if parent.st_mode & stat.S_ISGID else os.getegid()
    if group != original.st_gid:  # the members of the copy's group were among the original's other users
        mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
    return mode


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
    write_behind.flush()  # a checkpoint, for one, must not get ahead of the ledger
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


@contextmanager
def exclusive(path: Path) -> Iterator[bool]:
    """Hold a lock beside `path`, so that one process at a time creates it. The kernel frees the lock if its holder dies.

    Yields False on a file system without locks: the caller then relies on the atomic rename alone.
    """
    lock = _lock_beside(path)
    while True:
        descriptor = os.open(lock, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o666)
        try:
            locked = _acquire(descriptor, path)
            # The last holder removes the file; a lock on a removed file protects nothing.
            current = _is_same_file(lock, descriptor)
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


def is_held(path: Path) -> bool:
    """Return whether `exclusive` would have to wait."""
    try:
        with open(_lock_beside(path), "r+b") as lock:
            lock_file(lock.fileno(), wait=False)
    except OSError as error:  # the file exists only while a process holds the lock, or after a kill
        return isinstance(error, BlockingIOError)
    return False


def _lock_beside(path: Path) -> Path:
    return path.parent / f".{path.name}.lock"


def _is_same_file(file: Path, descriptor: int) -> bool:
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


def cache_folder() -> Path:
    """Return the folder for the user's caches. Raises RuntimeError if the user has no home folder."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "torchtitan_diloco"


def config_folder() -> Path:
    """Return the folder of the user's site profiles and tokens."""
    return Path(os.path.expanduser(os.environ.get("XDG_CONFIG_HOME") or "~/.config"), "torchtitan-diloco")


def files_below(folder: Path) -> list[Path]:
    """List the files in a folder and its subfolders, sorted."""
    return sorted(path for path in folder.rglob("*") if path.is_file())


def nearest_there(path: Path) -> Path:
    """The path itself, or the closest folder above it that exists."""
    return next(place for place in (path.absolute(), *path.absolute().parents) if place.exists())


def is_pattern(given: str | Path) -> bool:
    """Return whether a path has wildcards, and is not the name of an existing file or folder."""
    return bool(re.search(r"[*?[]", str(given))) and not os.path.exists(given)


def with_ending(name: str, suffix: str) -> str:
    """Insert ``suffix`` before a file name's extension, as in "hub-anneal.log"."""
    stem, extension = os.path.splitext(name)
    return f"{stem}{suffix}{extension}"
