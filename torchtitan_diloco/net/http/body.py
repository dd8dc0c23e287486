"""HTTP bodies: messages are read completely or rejected, and payloads travel as checksummed chunks."""

import asyncio
import gzip
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Protocol

import msgspec
import torch
import xxhash
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from torchtitan_diloco.net.errors import RequestError, parse_natural
from torchtitan_diloco.net.http.client import CHECKSUM
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.sharded import read_bytes

CHUNK_LIMIT = 16 << 20  # payload bytes per request
PIECE = 256 << 10  # bytes that are handed to a connection at once
GZIP_FROM = 1000  # bytes
BODY_THREADS = "diloco.body_threads"


class BodyThreads(Protocol):
    """An ASGI extension that moves a large body in a thread.

    A method returns False if it has done nothing, and the body must take the usual way. Both raise ClientDisconnect.
    """

    async def receive_body(self, nbytes: int, consume: Callable[[bytes | memoryview], None]) -> bool:
        """Pass the request's body, none of which has been read, to ``consume`` in pieces."""

    async def send_body(self, body: memoryview) -> bool:
        """Send the response's body, after its headers."""


def body_threads(scope: Scope) -> BodyThreads | None:
    threads: BodyThreads | None = scope.get("extensions", {}).get(BODY_THREADS)
    return threads


def length_of(request: Request, limit: int) -> int:
    """Return the declared body length without reading the body. Raises RequestError."""
    length = parse_natural(request.headers.get("content-length", ""), "the length of the body")
    if length > limit:
        raise RequestError("malformed", f"request body must be at most {limit} bytes, not {length}")
    return length


async def body_of(request: Request, limit: int) -> bytes:
    """Read the whole body. Raises RequestError if it is invalid or truncated."""
    length, body = length_of(request, limit), bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > length:
            break
    if len(body) != length:
        raise RequestError("malformed", f"request body is {len(body)} bytes, but Content-Length is {length}")
    return bytes(body)


async def take_chunk(request: Request, where: Callable[[], Upload]) -> Upload:
    """Stream a chunk into place, mark it received once complete and verified, and return its buffer. Raises RequestError."""
    offset, size = query(request, "offset"), length_of(request, CHUNK_LIMIT)
    # A stalled connection must not keep the buffer of an island that has left in memory.
    target, threads, at = weakref.ref(where()), body_threads(request.scope), offset

    def put(piece: bytes | memoryview) -> None:
        nonlocal at
        at += len(piece)
        if at <= offset + size and (upload := target()):
            upload.put(at - len(piece), piece)

    try:
        where().check(offset, size)
        if not (threads and await threads.receive_body(size, put)):
            async for piece in request.stream():
                put(piece)
                if at > offset + size:
                    break
        if at != offset + size:
            raise RequestError(
                "malformed", f"request body is {at - offset} bytes, but Content-Length is {size}"
            )
        # Checksum the buffer itself: another connection may have written a corrupt copy of this chunk meanwhile.
        upload = where()
        with upload.frozen(offset, at):
            checksum = await asyncio.to_thread(upload.checksum, offset, at)
        if where() is not target():
            raise RequestError("gone", "the upload has been restarted")
        if checksum != request.headers.get(CHECKSUM):
            raise RequestError("malformed", f"the chunk at {offset} does not match its checksum")
        upload.add(offset, at)
    except ValueError as error:
        raise RequestError("malformed", str(error)) from None
    return upload


def chunk_of(request: Request, data: torch.Tensor) -> Response:
    """The bytes ``offset`` to ``offset + size``, with their checksum. Raises RequestError."""
    offset, size = query(request, "offset"), query(request, "size")
    if not 0 < size <= CHUNK_LIMIT or offset + size > data.numel():
        raise RequestError(
            "malformed", f"range of {size} bytes at offset {offset} of {data.numel()} is empty or too large"
        )
    chunk = read_bytes(data, offset, offset + size)
    headers = {CHECKSUM: xxhash.xxh3_64_hexdigest(chunk), "content-length": str(size)}
    return _ChunkResponse(chunk, headers)


class _ChunkResponse(StreamingResponse):
    """Sends a chunk without a copy: in a thread if the server has them, and otherwise in pieces."""

    def __init__(self, chunk: memoryview, headers: dict[str, str]) -> None:
        super().__init__(in_pieces(chunk), media_type="application/octet-stream", headers=headers)
        self._chunk = chunk

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (threads := body_threads(scope)) is None:
            return await super().__call__(scope, receive, send)
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        with suppress(ClientDisconnect):
            if not await threads.send_body(self._chunk):
                async for piece in self.body_iterator:
                    await send({"type": "http.response.body", "body": piece, "more_body": True})
            await send({"type": "http.response.body", "body": b""})


async def in_pieces(chunk: memoryview) -> AsyncIterator[memoryview]:
    """Yield the data in pieces, to copy no more at a time than the connection accepts."""
    for start in range(0, len(chunk), PIECE):
        yield chunk[start : start + PIECE]


def shared_json(request: Request, data: Any) -> Response:
    """Respond with data that many islands receive, such as a slot's record. It is compressed once for all of them."""
    body = msgspec.json.encode(data)
    if len(body) < GZIP_FROM or "gzip" not in request.headers.get("accept-encoding", ""):
        return Response(body, media_type="application/json")
    return Response(_compressed(body), media_type="application/json", headers={"content-encoding": "gzip"})


@lru_cache(maxsize=4)
def _compressed(body: bytes) -> bytes:
    return gzip.compress(body, compresslevel=6)


def query(request: Request, name: str) -> int:
    """Parse a query parameter as a natural number. Raises RequestError."""
    return parse_natural(request.query_params.get(name, ""), name)
