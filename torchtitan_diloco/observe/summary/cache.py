"""Store the summary of an event log, so that the next reader continues where it ends.

An island's job stores it beside the log. Every other reader stores it in the user's cache, because the run folder may be
read-only or another user's. A stored summary only saves time: one that is damaged, of another log or of another
release is ignored, and so is a failure to store one. Files are replaced atomically, so writers need no lock.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec
import xxhash

from torchtitan_diloco import __version__
from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.paths import cache_folder

EDGE_BYTES = 1 << 16
"""The bytes that are compared at each end of the summarized part of a log."""
_CHECKSUM_BYTES = 16
_SOURCES = (
    "observe/summary/*.py",
    "observe/*.py",
    "store/events.py",
    "config/traits.py",
    "util/durations.py",
)


class _Stored(msgspec.Struct):
    """A builder that has read the first ``length`` bytes of the log with this ``fingerprint``."""

    length: Annotated[int, msgspec.Meta(ge=0)]
    fingerprint: bytes
    builder: SummaryBuilder


def load_summary(path: Path, log: BinaryIO, empty: SummaryBuilder) -> tuple[SummaryBuilder, int]:
    """Return the stored builder that has read the most of the open ``log``, and its bytes; else ``empty`` and 0."""
    found = [(empty, 0)]
    with suppress(OSError):
        _code()  # now, because the files may be updated before a job stores its first summary
    for beside_log in (True, False):
        with suppress(OSError, ValueError, RuntimeError):
            content = _place(path, empty, beside_log).read_bytes()
            body = content[_CHECKSUM_BYTES:]
            if content[:_CHECKSUM_BYTES] == xxhash.xxh3_128_digest(body):
                stored = msgspec.msgpack.decode(body, type=_Stored)
                is_there = stored.length <= os.fstat(log.fileno()).st_size
                if is_there and stored.fingerprint == _fingerprint(log, empty, stored.length):
                    found.append((stored.builder, stored.length))
    return max(found, key=lambda each: each[1])


def store_summary(path: Path, log: BinaryIO, builder: SummaryBuilder, length: int, beside_log: bool) -> None:
    """Store a builder that has read ``length`` bytes of the open ``log``."""
    with suppress(OSError, OverflowError, RuntimeError):  # MessagePack's integers have 64 bits
        body = msgspec.msgpack.encode(_Stored(length, _fingerprint(log, builder, length), builder))
        place = _place(path, builder, beside_log)
        if not beside_log:
            place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(place, [xxhash.xxh3_128_digest(body), body])


def _place(path: Path, builder: SummaryBuilder, beside_log: bool) -> Path:
    """Raises RuntimeError if the user has no home folder."""
    if beside_log:
        return path.with_name(IslandPaths.summary)
    name = xxhash.xxh3_128_hexdigest(os.fsencode(path.resolve()))
    return cache_folder() / "summaries" / f"{name}-{builder.points}"


def _fingerprint(log: BinaryIO, builder: SummaryBuilder, length: int) -> bytes:
    """Identify the first ``length`` bytes of a log, and the way in which they are summarized. Raises OSError.

    A log is only appended to. A copy or an edited log has another inode, and one that was cut has other bytes at the end.
    """
    descriptor = log.fileno()
    inode = os.fstat(descriptor).st_ino
    state = xxhash.xxh3_128(f"{_code()} {builder.island} {builder.points} {inode}".encode())
    edge = min(length, EDGE_BYTES)
    for offset in (0, length - edge):
        state.update(os.pread(descriptor, edge, offset))
    return state.digest()


@cache
def _code() -> str:
    """Identify the code that builds summaries. Two checkouts of one version can differ in it."""
    package = Path(__file__).parents[2]
    files = sorted(file for pattern in _SOURCES for file in package.glob(pattern))
    sources = b"".join(file.read_bytes() for file in files)
    return f"{__version__} {xxhash.xxh3_128_hexdigest(sources)}"
