"""An httpx transport backed by urllib3, for payload transfers to and from the hub without a proxy.

httpcore 1.0, the default, copies received data through five layers of Python. Over TLS it uses 9.5 ms of CPU time per MB;
this transport uses 5 ms.
"""

import time
import urllib.request
from ssl import SSLContext

import httpx
import urllib3

from torchtitan_diloco.net.http_client import KEPT_S, READ

SENT = 64 << 10
"""Bytes per send. urllib3 (2.8) has no write timeout and applies the connect timeout to each send."""

ROOM, FILLED = "diloco.room", "diloco.filled"
"""httpx extensions: a request's target buffer for the response body, and the response's flag that it was filled."""


def is_direct() -> bool:
    """Whether the environment names no proxy at all."""
    return not {"http", "https", "all"} & urllib.request.getproxies().keys()


class DirectTransport(httpx.BaseTransport):
    """urllib3 transport. Do not share ``trusted``: with old OpenSSL, urllib3 modifies it to check host names itself."""

    def __init__(self, trusted: SSLContext, connections: int) -> None:
        self._pools = urllib3.PoolManager(maxsize=connections, ssl_context=trusted)
        self._used = time.monotonic()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        seconds, room = request.extensions["timeout"], request.extensions.get(ROOM)
        body = memoryview(request.read())
        idle_s, self._used = time.monotonic() - self._used, time.monotonic()
        if idle_s > KEPT_S:
            self._pools.clear()  # the hub or a middlebox may have dropped idle connections
        try:
            answer = self._pools.urlopen(
                request.method,
                str(request.url),
                body=[body[at : at + SENT] for at in range(0, len(body), SENT)] or None,
                headers=dict(request.headers),
                timeout=urllib3.Timeout(connect=seconds["connect"], read=seconds["read"]),
                retries=False,
                redirect=False,
                preload_content=False,
                decode_content=False,
            )
            headers = httpx.Headers(list(answer.headers.items()), encoding="latin-1")
            if room is None or answer.status != 200 or answer.headers.get("content-length") != str(len(room)):
                return httpx.Response(answer.status, headers=headers, content=answer.read())
            at = 0
            while at < len(room):
                piece = answer.read(READ)  # a body that is cut off raises
                room[at : at + len(piece)] = piece
                at += len(piece)
            return httpx.Response(answer.status, headers=headers, extensions={FILLED: True})
        except (urllib3.exceptions.HTTPError, OSError) as error:
            cause: BaseException = error
            while deeper := cause.__cause__ or cause.__context__:
                cause = deeper  # urllib3's own messages are not user-facing
            raise httpx.TransportError(str(cause) or type(cause).__name__) from error

    def close(self) -> None:
        self._pools.clear()
