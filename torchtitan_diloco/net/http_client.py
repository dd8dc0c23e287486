"""Common headers and proxy routing for hub clients. Imports nothing slow."""

import string
from collections.abc import Mapping, Sequence
from ssl import SSLContext
from typing import Any
from urllib.parse import quote, urlsplit
from urllib.request import getproxies, proxy_bypass

import httpcore
import httpx

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.listening import is_loopback

RUN, ISLAND, INCARNATION = "x-diloco-run", "x-diloco-island", "x-diloco-incarnation"
EPOCH, CHECKSUM = "x-diloco-epoch", "x-diloco-xxh3"
KEPT_S = 60.0
"""Keep-alive time of idle connections. Reconnecting over a saturated link may take a second."""

READ = 120 << 10
"""Bytes taken from a connection at a time; from 128 KB on the C library would get fresh memory for each."""

# httpcore 1.0 takes 64 KB, each through five layers of Python: twice as much costs a third less.
httpcore.HTTP11Connection.READ_NUM_BYTES = READ


class AcyclicClient(httpx.Client):
    """A client whose responses are freed without the garbage collector, which TorchTitan disables.

    In httpx 0.28 a response and its stream refer to each other. That cycle holds both bodies and the request's extensions,
    which include the target buffer of a download.
    """

    def send(self, request: httpx.Request, *, stream: bool = False, **options: Any) -> httpx.Response:
        response = super().send(request, stream=True, **options)
        if not stream:
            try:
                response.read()
            finally:
                response.close()
                response.stream = httpx.ByteStream(b"")
        return response


def make_client(
    urls: Sequence[str],
    headers: Mapping[str, str],
    trusted: SSLContext,
    connections: int,
    timeout: httpx.Timeout,
    transport: httpx.BaseTransport | None = None,
) -> httpx.Client:
    """Create a client that uses the site's proxy (HTTPS_PROXY etc.), except for the local machine.

    ``transport`` defaults to httpx's own. Raises UserError if the environment names an unusable proxy.
    """
    limits = httpx.Limits(
        max_connections=connections, max_keepalive_connections=connections, keepalive_expiry=KEPT_S
    )
    direct = {f"all://{host}": None for host in map(host_of, urls) if is_loopback(host)}
    try:
        return AcyclicClient(
            headers=headers,
            verify=trusted,
            mounts=direct,
            limits=limits,
            timeout=timeout,
            transport=transport,
        )
    except (ValueError, ImportError, httpx.InvalidURL) as error:
        raise UserError(
            f"the environment names a proxy that cannot be used ({error}); correct HTTPS_PROXY, HTTP_PROXY and "
            "ALL_PROXY, or name the hub in NO_PROXY"
        ) from None


def route_to(url: str) -> str:
    """Format the address for display, with the proxy that the environment names for it."""
    parts, named = urlsplit(url), getproxies()
    host = parts.hostname or ""
    proxy = named.get(parts.scheme) or named.get("all")
    if not proxy or is_loopback(host) or proxy_bypass(host):
        return url
    return f"{url} (via the proxy at {proxy.rpartition('//')[2].rpartition('@')[2].rstrip('/')})"


def as_header(run_id: str) -> str:
    """Encode the ``RUN`` header value. Headers allow neither non-ASCII characters nor surrounding whitespace."""
    return quote(run_id, safe=string.punctuation.replace("%", ""))


def host_of(url: str) -> str:
    host = urlsplit(url).hostname or ""
    return f"[{host}]" if ":" in host else host
