"""The hub's journal: its checksummed JSON lines, a reader that decodes only those it needs, and the order of its writes."""

import asyncio
import json
import logging
import os
from array import array
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from torchtitan_diloco.errors import UserError

logger = logging.getLogger(__name__)

CHECKSUM = "xxh3_128"
_ENDING = f', "{CHECKSUM}": "%b"}}'.encode()
_ENDING_BYTES = len(_ENDING % bytes(32))


def with_checksum(content: dict[str, Any]) -> bytes:
    """Serialize ``content``, which is not empty, as a JSON line that ends with its checksum."""
    body = json.dumps(content).encode()
    return body[:-1] + _ending(body)


def checked(line: bytes) -> bytes:
    """Return the JSON of the content of `with_checksum`. Raises ValueError if any byte differs."""
    body = line[:-_ENDING_BYTES] + b"}"
    if not line.endswith(_ending(body)):
        raise ValueError("it does not match its checksum")
    return body


def _ending(body: bytes) -> bytes:
    return _ENDING % xxhash.xxh3_128_hexdigest(body).encode()


class _Record(msgspec.Struct, gc=False):
    slot: int


class _Line(msgspec.Struct, gc=False):
    number: int
    record: _Record
    generation: int = 0


_DECODER = msgspec.json.Decoder(_Line)


class JournalIndex:
    """Checks every line of a journal, and keeps three numbers of each. ``count`` is the number of the next line.

    A truncated last line, which no island saw, is removed. Raises UserError for other damage, and OSError.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offsets = array("q")
        self._generations = array("q")
        self._slots = array("q")
        self.count = 0
        if not path.exists():
            return
        offset = 0
        with open(path, "rb", buffering=1 << 20) as file:
            for line in file:
                if not line.endswith(b"\n"):
                    logger.warning(
                        "%s: its last line was cut off, as when a hub is killed; it is removed", path
                    )
                    os.truncate(path, offset)
                    break
                self._add(line[:-1], offset)
                offset += len(line)

    def _add(self, line: bytes, offset: int) -> None:
        try:
            body = checked(line)
            try:
                found = _DECODER.decode(body)
            except msgspec.DecodeError:  # Python also writes NaN
                found = msgspec.convert(json.loads(body), _Line)
            # A hub that was fenced while it wrote has left a line that its successor has not counted.
            if found.number not in (self.count - 1, self.count):
                raise ValueError("lines before it are missing")
        except ValueError as error:
            raise UserError(
                f"{self._path} is damaged in line {len(self._offsets) + 1}: {error}; restore the folder from a copy, or "
                "move it away and start the hub without it: islands upload the run's state on joining"
            ) from None
        self.count = found.number + 1
        self._offsets.append(offset)
        self._generations.append(found.generation)
        self._slots.append(found.record.slot)

    def lines(self, generation: int, is_needed: Callable[[int], bool]) -> list[dict[str, Any]]:
        """Return the lines of a generation whose slots are needed, and its last line, in order. Raises OSError."""
        found: list[dict[str, Any]] = []
        with open(self._path, "rb") as file:
            for index in reversed(range(len(self._offsets))):
                if self._generations[index] == generation and (not found or is_needed(self._slots[index])):
                    file.seek(self._offsets[index])
                    found.append(json.loads(file.readline()))
        return found[::-1]


class WriteQueue:
    """Runs small durable writes in order: immediately, or off the event loop in a thread while ``deferred`` is set.

    A caller that defers must await ``flushed`` before revealing a change. After a deferred write fails, no later one runs.
    """

    def __init__(self) -> None:
        self.deferred = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="hub-journal")
        self._last: Future[None] | None = None

    def submit(self, write: Callable[[], None]) -> None:
        previous = self._last

        def run() -> None:
            if previous is not None:
                previous.result()
            write()

        if self.deferred:
            self._last = self._thread.submit(run)
        else:
            run()

    @property
    def is_busy(self) -> bool:
        return self._last is not None and not self._last.done()

    def wait(self) -> None:
        """Block until the submitted writes are durable. Raises the error of a failed one."""
        if self._last is not None:
            self._last.result()

    async def flushed(self) -> None:
        """Like ``wait``, for the event loop."""
        if self._last is None or self._last.done():
            self.wait()
        else:
            await asyncio.shield(asyncio.wrap_future(self._last))

    def close(self) -> None:
        self._thread.shutdown()
