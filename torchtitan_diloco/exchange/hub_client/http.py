"""HTTP client for the hub: single messages, and payload chunks over several connections. Every request has a timeout."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol, get_args
from urllib.parse import urlsplit

import httpx
import torch
import xxhash

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import Unanswered, drop_tracebacks
from torchtitan_diloco.net.chunks import CHUNK_S, CONNECT_S, Chunks, Unreachable
from torchtitan_diloco.net.errors import Kind, RequestError
from torchtitan_diloco.net.http.client import (
    CHALLENGE,
    CHECKSUM,
    EPOCH,
    FILLED,
    INCARNATION,
    ISLAND,
    ROOM,
    RUN,
    ClientPool,
    DirectTransport,
    HubAuth,
    as_header,
    host_of,
    is_direct,
    make_client,
    route_to,
)
from torchtitan_diloco.net.http.hedging import LINES, Hedge
from torchtitan_diloco.net.http.tls import client_context, distrust
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.protocol import PROTOCOL
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.tokens import TokenFile
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import threading

STREAMS = 8  # default number of a gateway's payload connections in each direction
REQUEST_S = 10.0  # for a message
SERVERS = 32  # to which a client keeps a connection: the hub and its workers


class Link(Protocol):
    """Connection to the hub. Methods raise Unreachable, or RequestError with the hub's reason.

    A link may also have a method ``reset``, which ``HubTransport.reconnect`` calls.

    Several threads call a link at once. They repeat a failed call, which is safe because all requests are idempotent.
    """

    @property
    def url(self) -> str:
        """The hub's location, for display."""

    def ask(
        self, method: str, path: str, body: Any = None, *, wait_s: float = 0.0, **query: int
    ) -> dict[str, Any]:
        """Send a message, and return the hub's response as JSON data.

        Args:
            method: "GET" or "POST".
            path: One of the hub's routes, such as "/join".
            body: JSON data, or None.
            wait_s: How long the hub may hold a long poll. Add this to any timeout.
            **query: The route's query parameters.
        """

    def beat(self, body: Any) -> dict[str, Any]:
        """Send a heartbeat without queueing behind other requests. ``body`` and the response are JSON data."""

    def put(
        self, path: str, data: torch.Tensor, ranges: Iterable[tuple[int, int]], moved: Callable[[int], None], **query: int
    ) -> None:  # fmt: skip
        """Upload parts of a payload or of a state's tensor.

        Args:
            path: A route of the hub, or a worker's address that the hub has named.
            data: A flat uint8 tensor, which is sharded if the island has several gateways.
            ranges: The start and stop of each byte range that the hub lacks.
            moved: Call this with the size of each sent chunk. It may raise to end the transfer.
            **query: The route's query parameters.
        """

    def get(self, path: str, into: Upload, moved: Callable[[int], None]) -> None:
        """Download a result or a state's tensor.

        Args:
            path: As in ``put``.
            into: Fill its missing ranges and ``add`` each, so that an interrupted download resumes.
            moved: As in ``put``, for each received chunk.
        """

    def close(self) -> None:
        """Release the connections. Other threads may still have open requests."""


class HubLink:
    """``Link`` over HTTP.

    Rank 0 sends all messages, and every other gateway has a copy for its own chunks. ``_lock`` guards the choice of the
    address and the hub's epoch, which counts its starts. The epoch never falls, so a replaced hub is not believed.

    Args:
        config: Lists the addresses of one hub; the first that responds is used.
        streams: Number of each gateway's payload connections in each direction.
        pace: Upload rate limit.
    """

    def __init__(
        self, config: TransportConfig, run_id: str, member: Member, streams: int, pace: TokenBucket
    ) -> None:
        """Raises UserError where files that the settings name, or the environment's proxies, cannot be used."""
        self._arguments = config, run_id, member, streams
        self._urls = list(config.urls)
        self._at = 0
        self._pace = pace
        self._ca_file = config.ca_file
        self._epoch = 0
        self._lock = threading.Lock()
        headers = {RUN: as_header(run_id), ISLAND: str(member.island), INCARNATION: member.incarnation}
        self._token_file = TokenFile(config.token_file)
        auth = HubAuth(self._token_file, self._urls)
        trusted = client_context(config.ca_file)

        def client(connections: int, timeout_s: float, direct: bool = False) -> httpx.Client:
            timeout = httpx.Timeout(timeout_s, connect=CONNECT_S)
            transport = DirectTransport(trusted, 1) if direct else None
            return make_client(self._urls, headers, trusted, connections, timeout, transport, auth=auth)

        self._messages = ClientPool(partial(client, SERVERS, REQUEST_S))
        # Heartbeats have their own connections, or payloads on a congested link would get the island dropped.
        self._beats = [ClientPool(partial(client, 1, REQUEST_S)) for _ in range(LINES)]
        self._hedge = Hedge(self._beats)
        self._bulk = ClientPool(partial(client, SERVERS, CHUNK_S, direct=is_direct()))
        # A transfer occupies its streams until it ends, so shared ones would leave one direction of the link idle.
        self._uploads = Chunks(streams, "hub-upload")
        self._downloads = Chunks(streams, "hub-download")

    def __reduce__(self) -> tuple[Any, ...]:
        """Unpickle as another gateway's own link, which transfers its chunks."""
        return _gateway_link, (self._arguments, self._at, self._epoch)

    @property
    def url(self) -> str:
        return self._urls[self._at % len(self._urls)]

    def close(self) -> None:
        self._uploads.close()
        self._downloads.close()
        for client in (self._messages, self._bulk, *self._beats):
            client.close()

    def reset(self) -> None:
        """Replace all connections."""
        for client in (self._messages, self._bulk, *self._beats):
            client.reset()

    def ask(
        self, method: str, path: str, body: Any = None, *, wait_s: float = 0.0, **query: int
    ) -> dict[str, Any]:
        """Send a message and return the response, long-polling for ``wait_s``. Raises Unreachable or RequestError."""
        timeout = httpx.Timeout(REQUEST_S + wait_s)
        return self._ask(self._messages, method, path, params=query, json=body, timeout=timeout)

    def beat(self, body: Any) -> dict[str, Any]:
        """Send a heartbeat and return the response. Raises Unreachable or RequestError."""
        return self._hedge.ask(lambda client: self._ask(client, "POST", "/beat", json=body))

    def _ask(self, client: ClientPool, method: str, path: str, **arguments: Any) -> dict[str, Any]:
        response = self._send(client, method, path, **arguments)
        try:
            answer = response.json()
        except ValueError:
            raise Unreachable(f"{self.url}{path} does not answer with JSON") from None
        if not isinstance(answer, dict):
            raise Unreachable(f"{self.url}{path} does not answer with a JSON object")
        return answer

    def put(
        self, path: str, data: torch.Tensor, ranges: Iterable[tuple[int, int]], moved: Callable[[int], None], **query: int
    ) -> None:  # fmt: skip
        """Upload the byte ranges, reporting sent bytes to ``moved``. Raises Unreachable or RequestError."""
        self._uploads.send(data, ranges, partial(self._put_chunk, path, query), moved, self._pace)

    def _put_chunk(self, path: str, query: dict[str, int], start: int, chunk: memoryview) -> None:
        where = {"offset": start, **query}
        headers = {CHECKSUM: xxhash.xxh3_64_hexdigest(chunk)}
        self._send(self._bulk, "PUT", path, params=where, content=chunk.tobytes(), headers=headers)

    def get(self, path: str, into: Upload, moved: Callable[[int], None]) -> None:
        """Download the missing ranges, reporting received bytes to ``moved``.

        Raises Unreachable or RequestError; received ranges are kept.
        """
        self._downloads.fetch(path, into, partial(self._get_chunk, path), moved)

    def _get_chunk(self, path: str, start: int, room: memoryview) -> str | None:
        where = {"offset": start, "size": len(room)}
        response = self._send(self._bulk, "GET", path, params=where, extensions={ROOM: room})
        if FILLED not in response.extensions:
            if len(response.content) != len(room):
                raise Unreachable(f"received {len(response.content)} bytes of {path}, expected {len(room)}")
            room[:] = response.content
        return str(response.headers.get(CHECKSUM))

    def _send(self, client: ClientPool, method: str, path: str, **arguments: Any) -> httpx.Response:
        """Send a request to the current address, and to the others if another server has taken that one over."""
        first = self._at
        rejections: list[Problem] = []
        addresses = len(self._urls) if path.startswith("/") else 1  # a worker has only one
        for at in range(first, first + addresses):
            try:
                return self._send_to(at, client, method, path, **arguments)
            except Unreachable:
                if not rejections:
                    raise
            except RequestError as error:
                if not _may_be_another_server(rejection := Problem.of(error)):
                    raise
                rejections.append(rejection)
        # A trusted hub's reason says more than another server's certificate.
        raise min(rejections, key=lambda rejection: rejection.kind == "untrusted").as_error()

    def _send_to(
        self, at: int, client: ClientPool, method: str, path: str, **arguments: Any
    ) -> httpx.Response:
        url = self._urls[at % len(self._urls)]
        token = self._token_file.token
        if path.startswith(":"):  # of another process on the hub's machine
            url = f"{urlsplit(url).scheme}://{host_of(url)}"
        elif "://" in path:
            place = urlsplit(path)
            if url.startswith("https:") and place.scheme != "https":
                raise RequestError(
                    "refused", f"the hub refers to {path}, which would send the island's token unencrypted"
                )
            url = f"{place.scheme}://{place.netloc}"
            path = place.path
            at = -1  # not a configured hub address
        try:
            response = client.request(method, url + path, **arguments)
        except (httpx.TransportError, httpx.InvalidURL, RuntimeError) as error:
            drop_tracebacks(error)
            self._leave(at, client)
            if mistake := distrust(error, url, self._ca_file):
                if isinstance(mistake, Unanswered):  # a running hub follows `hub renew`
                    raise Unreachable(str(mistake)) from error
                raise RequestError("untrusted", str(mistake)) from error
            raise Unreachable(f"{route_to(url)}: {str(error) or type(error).__name__}") from error
        self._check_response(response, at, client, url, path, token)
        return response

    def _check_response(
        self, response: httpx.Response, at: int, client: ClientPool, url: str, path: str, token: str
    ) -> None:
        """Raise Unreachable or RequestError unless the hub's latest incarnation has accepted a request with ``token``."""
        epoch = response.headers.get(EPOCH, "")
        if not epoch.isdigit():
            self._leave(at, client)
            raise Unreachable(f"{url}{path} returned {response.status_code} and is not a hub")
        if response.status_code in (httpx.codes.FORBIDDEN, httpx.codes.TOO_MANY_REQUESTS):
            # The operator may have rotated the token. After several wrong ones, the hub throttles instead of refusing.
            self._token_file.reload()
            if self._token_file.token != token:
                raise Unreachable(f"{url} has refused the previous token; trying the new one")
        # Not the exception itself: in a local variable it would form a reference cycle that holds the chunk.
        refusal = None if response.is_success else self._parse_error(url + path, response)
        # The response to a refused challenge stands in for that to the request, and may be from any program.
        if refusal is not None and CHALLENGE in response.request.headers:
            refusal = refusal.without_proof()
            if refusal is None:
                self._leave(at, client)
                raise Unreachable(f"{url} returned {response.status_code} and is not a hub")
        if refusal is not None and (refusal.kind == "refused" or _may_be_another_server(refusal)):
            self._leave(at, client)
            # The response may be from another run's hub, whose incarnation numbers are not comparable.
            raise refusal.as_error()
        if int(epoch) < self._epoch:
            self._leave(at, client)
            raise Unreachable(
                f"{url} is an earlier incarnation of the hub, number {epoch}, not {self._epoch}"
            )
        with self._lock:
            self._epoch = max(self._epoch, int(epoch))
        if refusal is not None:
            raise refusal.as_error()

    @staticmethod
    def _parse_error(url: str, response: httpx.Response) -> Problem:
        """Parse the hub's error response. Raises Unreachable if the request is retryable."""
        try:
            problem = Problem.from_json(response.json())
        except ValueError:
            raise Unreachable(f"{url} answers {response.status_code}") from None
        if problem.kind == "busy" or problem.kind not in get_args(Kind):
            raise Unreachable(f"{url}: {problem.error}")
        return problem

    def _leave(self, at: int, client: ClientPool) -> None:
        """Fail over to the next address, once however many connections failed."""
        client.reset()  # only a new connection looks up the hub's name again
        with self._lock:
            if self._at == at:
                self._at += 1


def _may_be_another_server(refusal: Problem) -> bool:
    """Whether another of the configured addresses may lead to the run's hub."""
    return refusal.kind in ("untrusted", "forbidden", "other_run") or refusal.protocol != PROTOCOL


_links: dict[str, HubLink] = {}  # of a gateway other than rank 0
_linking = threading.Lock()


def _gateway_link(arguments: tuple[TransportConfig, str, Member, int], at: int, epoch: int) -> HubLink:
    with _linking:
        if (key := repr(arguments)) not in _links:
            _links[key] = HubLink(*arguments, TokenBucket(0))
            _links[key]._at = at
        link = _links[key]
        if epoch > link._epoch:  # rank 0 has found a restarted hub, perhaps at another address
            link._at = at
            link._epoch = epoch
    return link
