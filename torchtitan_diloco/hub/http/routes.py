"""The hub's HTTP/1.1 routes: short, idempotent requests served by Starlette and uvicorn.

Request headers carry the run, island and incarnation; responses carry the hub's epoch. Payloads are sent as checksummed
chunks over any number of connections.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
import torch
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from torchtitan_diloco.errors import OtherRelease, Resumable, UserError
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.http.auth import ISLANDS, OPERATORS, READERS, SPOOL, Access, challenge_route
from torchtitan_diloco.hub.remote_tensor import RemoteUpload, digest_of, place_of
from torchtitan_diloco.hub.storage.store import Fenced
from torchtitan_diloco.net.errors import Kind, RequestError, parse_message, parse_natural
from torchtitan_diloco.net.http.body import body_of, chunk_of, query, shared_json, take_chunk
from torchtitan_diloco.net.http.client import EPOCH, INCARNATION, ISLAND, RUN, as_header
from torchtitan_diloco.net.http.server import peer_of, problem, rejection
from torchtitan_diloco.net.hub_messages import Hello
from torchtitan_diloco.net.hub_protocol import (
    THIS_RELEASE,
    Admit,
    Heartbeat,
    Leave,
    PollLog,
    PollRounds,
    Release,
)
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.net.inbox_routes import InboxRoutes
from torchtitan_diloco.net.protocol import UNNUMBERED
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.registry import MissingPlugin
from torchtitan_diloco.util.runtime import OnFailure, follow, report_only

logger = logging.getLogger(__name__)

STATUS: dict[Kind, int] = {
    "malformed": 400, "stranger": 401, "forbidden": 403, "refused": 409, "unseated": 409, "gone": 410, "busy": 429,
    "rolled_back": 409, "other_run": 409, "other_release": 409, "other_defaults": 409,
}  # fmt: skip
MESSAGE_LIMIT = 4 << 20  # bytes; a header names every stream that the island has read
LONGEST_POLL_S = 20.0  # proxies cut connections that are silent for longer
TICK_S = 0.25
SLOW_DISK_S = 5.0  # a merge that waits this long for the disk is reported
SHOWN_SLOTS = 10  # finalized slots in the status

# Enough threads that disk reads do not delay the other chunks.
_readers = ThreadPoolExecutor(32, thread_name_prefix="chunk")

Handler = Callable[[Request], Awaitable[Response]]


class Service:
    """The ASGI application. Hub methods run in the event loop; merges, tensor hashing and disk writes run in threads.

    The hub's state may be ahead of its journal, so a response that reveals it waits until the journal is synced.
    """

    def __init__(
        self, hub: Hub, run_id: str, stop: Callable[[BaseException], None], access: Access | None = None,
        relay: Inbox | None = None,
    ) -> None:  # fmt: skip
        """Build the routes. ``stop`` is called with any fatal error. ``relay`` holds a gossip run's messages."""
        self.hub = hub
        self._run_id = run_id
        self._stop = stop
        self.access = access or Access()
        self._merging = ThreadPoolExecutor(1, thread_name_prefix="merge")
        self._news = asyncio.Event()  # set once, and then replaced
        self._tasks: set[asyncio.Task[None]] = set()
        self._grace: asyncio.TimerHandle | None = None
        self._visible: object = None  # what the long polls were last woken for
        self._warned: deque[str] = deque(maxlen=64)
        self._is_write_backlog_full = False
        self.downloads = 0
        """Chunks of slots' results that are being sent."""
        self.beside: list[Callable[[], Coroutine[Any, Any, None]]] = []
        """Background tasks that run in the event loop for the service's lifetime. A failure raises an alert."""
        self.essential: list[Callable[[], Coroutine[Any, Any, None]]] = [self._tick]
        """Like ``beside``, for tasks that islands wait for. A failure stops the hub."""
        self.ending: Callable[[], bool] = lambda: False
        """Whether the server is shutting down, so that long polls return early."""
        self.status: Callable[[], dict[str, Any]] = partial(status_of, hub)
        """Builds the response to GET /status."""
        routes: list[tuple[str, str, Handler]] = [
            ("GET", "/terms", self._terms),
            ("POST", "/join", self._join),
            ("POST", "/admit", self._admit),
            ("POST", "/beat", self._beat),
            ("POST", "/leave", self._leave),
            ("POST", "/snapshot", self._snapshot),
            ("GET", "/state", self._state),
            ("GET", "/state/{key}/{name}", self._tensor),
            ("PUT", "/state/{name}", self._upload_state),
            ("POST", "/slots/{slot}/header", self._header),
            ("PUT", "/slots/{slot}/payload", self._upload),
            ("GET", "/slots/{slot}/outcome", self._outcome),
            ("GET", "/slots/{slot}/result", self._result),
            ("POST", "/slots/{slot}/withdraw", self._withdraw),
            ("POST", "/rounds", self._rounds),
            ("POST", "/log", self._log),
            ("GET", "/log/{key}", self._logged_result),
            *(InboxRoutes(relay, unwrap=self._relayed_status).routes() if relay else ()),
        ]
        others = [
            ("GET", "/status", self._status, READERS),
            ("POST", "/evict/{island:int}", self._evict, OPERATORS),
        ]
        self._immediate = {
            self._beat, self._status, self._upload, self._upload_state, self._tensor, self._result, self._logged_result,
        }  # fmt: skip
        self.app = Starlette(
            routes=[
                Route(path, partial(self._answer, handler, who), methods=[how])
                for how, path, handler, who in [*((*route, ISLANDS) for route in routes), *others]
            ]
            + [challenge_route(self.access, lambda: {EPOCH: str(hub.run.store.epoch)})],
            lifespan=self._lifespan,
            exception_handlers={HTTPException: self._no_endpoint},
        )

    @property
    def is_waiting_for_disk(self) -> bool:
        """Whether a merge waits for saves, or a committed slot for the journal."""
        return self._is_write_backlog_full or self.hub.run.store.writes.is_busy

    def add_route(self, method: str, path: str, handler: Handler, who: frozenset[str]) -> None:
        """Serve another route, with the same access control and error responses."""
        self.app.routes.append(Route(path, partial(self._answer, handler, who), methods=[method]))

    @contextlib.asynccontextmanager
    async def _lifespan(self, app: Starlette) -> AsyncIterator[None]:
        running = [self._spawn(call) for call in self.essential]
        running += [self._spawn(call, report_only) for call in self.beside]
        self.hub.run.store.writes.deferred = True
        yield
        self.hub.run.store.writes.deferred = False
        for task in running:
            task.cancel()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            await self.hub.run.backend.sync()
            for entry in (lost := self.hub.tick()):
                logger.warning("island %d is gone: %s", entry.member.island, entry.why)
            await (self._changed() if lost else self._advance())

    async def _answer(self, handler: Handler, who: frozenset[str], request: Request) -> Response:
        headers = request.headers
        peer = peer_of(request)
        try:
            self.access.check(who, headers.get(ISLAND), headers.get("authorization"), peer)
            if who is ISLANDS and headers.get(RUN) != as_header(self._run_id):
                raise RequestError("other_run", f"this hub serves run {self._run_id}")
            response = await handler(request)
            if handler not in self._immediate:
                await self.hub.run.store.writes.flushed()
        except RequestError as error:
            if error.kind in ("refused", "unseated", "other_run"):  # raised only after authentication
                self._warn_once(f"island {request.headers.get(ISLAND)} is refused: {error}")
            response = rejection(error, STATUS[error.kind])
        except asyncio.CancelledError:  # shutdown while waiting for a hung worker
            # A spool's requests run in its reader's task, which must end too.
            if peer == SPOOL or not self.ending():
                raise
            response = problem("the hub is shutting down", "broken", 503)
        except ClientDisconnect:
            response = problem("the request was cut off", "malformed", 400)
        except (Fenced, Resumable, UserError, OSError) as error:  # nothing can be made durable any more
            self._stop(error)
            response = problem(str(error), "broken", 503)
        response.headers[EPOCH] = str(self.hub.run.store.epoch)
        return response

    def _warn_once(self, words: str) -> None:
        """Log a warning once, since a rejected client may keep retrying."""
        if words not in self._warned:
            self._warned.append(words)
            logger.warning("%s", words)

    async def _no_endpoint(self, request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)
        reason = f"the hub has no {request.method} {request.url.path}"
        response = problem(reason, "malformed", error.status_code)
        response.headers[EPOCH] = str(self.hub.run.store.epoch)
        return response

    async def _parse[T](self, request: Request, parse: Callable[[dict[str, Any]], T], what: str) -> T:
        """Read and check the request's JSON body. Raises RequestError."""
        data = parse_message(await body_of(request, MESSAGE_LIMIT))
        try:
            return parse(data)
        except (MissingPlugin, OtherRelease) as error:
            raise RequestError("refused", str(error)) from None
        except (ValueError, KeyError, TypeError, ArithmeticError) as error:
            raise RequestError("malformed", f"invalid {what}: {error}") from None

    async def _changed(self) -> None:
        """Start any merge that is ready and wake the long polls."""
        self._visible = None
        await self._advance()

    async def _advance(self) -> None:
        """Like ``_changed``, for frequent events. Each island has several long polls, so only news of slots wake them."""
        job = self.hub.take_job()
        if job is not None:
            self._spawn(partial(self._merge, job))
        if self._grace is not None:
            self._grace.cancel()
        if (deadline := self.hub.policy.deadline()) is not None:
            delay = deadline - self.hub.now()
            self._grace = asyncio.get_running_loop().call_later(delay, self._spawn, self._advance)
        state = self.hub.run.state
        rounds = self.hub.rounds
        visible = state and state.slot, rounds and [each.slot for each in rounds.announced]
        if visible != self._visible:
            self._news.set()
            self._visible = visible
            self._news = asyncio.Event()

    def _spawn(
        self, call: Callable[[], Coroutine[Any, Any, None]], on_failure: OnFailure | None = None
    ) -> asyncio.Task[None]:
        """Start a task. By default, its failure stops the hub."""
        work = call()
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return follow(getattr(work, "__qualname__", "task"), task, on_failure=on_failure or self._stop)

    async def _merge(self, job: MergeJob) -> None:
        began = self.hub.now()
        while not self.hub.make_room():
            self._is_write_backlog_full = True
            if self.hub.now() - began > SLOW_DISK_S:
                self._warn_once(
                    "merges are waiting for the disk; raise hub.save_interval_s or hub.write_backlog_mb, or move "
                    "hub.dir to a faster disk"
                )
            await asyncio.sleep(TICK_S / 10)
        self._is_write_backlog_full = False
        await asyncio.get_running_loop().run_in_executor(self._merging, job.run)
        self.hub.done(job)
        self._spawn(self.hub.run.store.writes.flushed)  # stop on a failed write even if no island asks
        await self._changed()

    async def _long_poll[T](
        self, request: Request, look: Callable[[], T], is_news: Callable[[T], object]
    ) -> T:
        """Call ``look`` after every change, until its result is news or the request's wait has passed."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(query(request, "wait"), LONGEST_POLL_S)
        while not is_news(found := look()) and (left := deadline - loop.time()) > 0 and not self.ending():
            with contextlib.suppress(TimeoutError):  # look again even without news
                async with asyncio.timeout(min(left, 2 * TICK_S)):
                    await self._news.wait()
        return found

    async def _terms(self, request: Request) -> Response:
        protocol = query(request, "protocol") if "protocol" in request.query_params else UNNUMBERED
        release = Release(protocol, request.query_params.get("version", "")[:100])
        if error := release.mismatch(here="the hub", there=f"island {request.headers.get(ISLAND)}"):
            raise RequestError("other_release", str(error))
        run = self.hub.run
        if run.spec is None or run.state is None:
            return JSONResponse(THIS_RELEASE.to_json())
        requests = msgspec.to_builtins(run.requests.pending(run.amendments))
        reply = {"terms": run.spec.to_json(), "state": run.state.describe(), "requests": requests}
        return JSONResponse(THIS_RELEASE.to_json() | reply)

    def require_protocol(self, island: int, data: dict[str, Any]) -> None:
        """Raise RequestError unless an island's message has this hub's protocol number."""
        try:
            release = Release.from_json(data)
        except ValueError as error:
            raise RequestError("malformed", f"invalid release: {error}") from None
        if mismatch := release.mismatch(here="the hub", there=f"island {island}"):
            self._warn_once(f"island {island} is refused: {mismatch}")
            raise RequestError("other_release", str(mismatch))

    def _relayed_status(self, island: int, data: dict[str, Any]) -> Any:
        self.require_protocol(island, data)
        return data.get("status")

    def _hello(self, member: Member, data: dict[str, Any]) -> Hello:
        self.require_protocol(member.island, data)
        return Hello.from_json(member, self._run_id, data)

    async def _join(self, request: Request) -> Response:
        member = member_of(request)
        hello = await self._parse(request, partial(self._hello, member), "join request")
        spec = hello.spec
        await self._hash_uploads(member)
        before = self.hub.run.spec if self.hub.run.state else spec
        reply = self.hub.join(hello)
        if before and (changed := before.differences(spec)) and self.hub.run.spec == spec:
            logger.warning("resuming the run with island %d's settings; changed: %s", member.island, changed)
        if "missing" in reply and self.hub.run.backend.remote:
            await self.hub.run.backend.sync()
            reply = self.hub.join(hello)
            for name in reply.get("missing", ()):
                reply.setdefault("at", {})[name] = _require_memory(self.hub.bring(member, name)).place
        await self._changed()
        return JSONResponse(reply)

    async def _admit(self, request: Request) -> Response:
        admit = await self._parse(request, Admit.from_json, "admission request")
        member = member_of(request)
        known = self.hub.membership.members
        reply = self.hub.admit(member, admit.slot, admit.warming is True, admit.generation)
        if member.island not in known:
            logger.info("island %d takes part", member.island)
        await self._changed()
        return JSONResponse(reply)

    async def _beat(self, request: Request) -> Response:
        beat = await self._parse(request, Heartbeat.from_json, "heartbeat")
        entry = self.hub.membership[member_of(request)]
        was_training = bool(entry.step_s)
        reply = self.hub.beat(
            entry.member, beat.step, beat.slot, beat.idle_s, beat.step_s, beat.activity or None
        )
        if (rounds := self.hub.rounds) and (was_training != bool(entry.step_s) or rounds.is_ahead(entry)):
            await self._advance()
        return JSONResponse(reply)

    async def _leave(self, request: Request) -> Response:
        leave = await self._parse(request, Leave.from_json, "request to leave")
        self.hub.leave(member_of(request), str(leave.reason))
        await self._changed()
        return JSONResponse({})

    async def _status(self, request: Request) -> Response:
        return JSONResponse({"run": self._run_id} | self.status())

    async def _evict(self, request: Request) -> Response:
        island = request.path_params["island"]
        self.hub.evict(island)
        logger.warning("island %d is evicted", island)
        await self._changed()
        return JSONResponse({})

    async def _state(self, request: Request) -> Response:
        return self._offer_response(self.hub.offer_state(member_of(request)))

    async def _snapshot(self, request: Request) -> Response:
        poll = await self._parse(request, PollLog.from_json, "request for a snapshot")
        reply = self.hub.offer_early(member_of(request), str(poll.start))
        return self._offer_response(reply) if reply else JSONResponse({})

    def _offer_response(self, reply: dict[str, Any]) -> Response:
        """Add the locations of the tensors that workers hold."""
        places = {
            name: place_of(self.hub.handshake.snapshots.tensor(reply["key"], name))
            for name in reply["tensors"]
        }
        return JSONResponse(reply | {"at": {name: place for name, place in places.items() if place}})

    async def _tensor(self, request: Request) -> Response:
        member = member_of(request)
        tensor = self.hub.handshake.snapshots.tensor(request.path_params["key"], request.path_params["name"])
        return await self._serve_paced(request, member, here(tensor).view(torch.uint8))

    async def _serve_paced(self, request: Request, member: Member, data: torch.Tensor) -> Response:
        """Serve a chunk that counts towards the island's download rate."""
        chunk = await serve_chunk(request, data)
        self.hub.membership.transferred(member, "download", int(chunk.headers["content-length"]))
        return chunk

    async def _upload_state(self, request: Request) -> Response:
        await take_chunk(request, lambda: self.hub.bring(member_of(request), request.path_params["name"]))
        await self._hash_uploads(member_of(request))
        return JSONResponse({})

    async def _hash_uploads(self, member: Member) -> None:
        uploads = self.hub.handshake.uploads
        while anchors := uploads.unhashed(member):
            uploads.digests[anchors[0]] = await asyncio.to_thread(digest_of, anchors[0].values())

    async def _log(self, request: Request) -> Response:
        """Long-poll for the results after a state. "entries" is null if the island must download the state instead."""
        member = member_of(request)
        poll = await self._parse(request, PollLog.from_json, "poll")
        look = partial(self.hub.results, member, str(poll.start), str(poll.end))
        found = await self._long_poll(request, look, lambda entries: entries != [])
        entries = [
            {"record": entry.record.to_json(), "at": self.hub.run.log.place(entry)} for entry in found or ()
        ]
        return shared_json(request, {"entries": None if found is None else entries})

    async def _logged_result(self, request: Request) -> Response:
        member = member_of(request)
        payload = self.hub.run.log.payload(request.path_params["key"])
        return await self._serve_paced(request, member, here(payload))

    async def _rounds(self, request: Request) -> Response:
        """Long-poll until the announced slots differ from those that the island knows."""
        member = member_of(request)
        poll = await self._parse(request, PollRounds.from_json, "poll")
        self.hub.membership[member]  # raises for an unknown member
        if (rounds := self.hub.rounds) is None:
            raise RequestError("malformed", "the hub announces no slots with this run's method")
        await self._long_poll(request, lambda: [each.slot for each in rounds.announced] != poll.open, bool)
        return JSONResponse(rounds.announcement())

    async def _header(self, request: Request) -> Response:
        slot = _slot_of(request)
        header = await self._parse(request, Header.from_json, "slot header")
        if header.slot != slot:
            raise RequestError("malformed", f"invalid slot header: it belongs to slot {header.slot}")
        reply = self.hub.announce(member_of(request), header)
        if not reply.get("missing") or not self.hub.policy.schedules:
            await self._advance()
        return await self._slot_response(request, slot, reply)

    async def _upload(self, request: Request) -> Response:
        where = partial(self.hub.upload, member_of(request), _slot_of(request), query(request, "of"))
        upload = await take_chunk(request, where)
        self.hub.membership.transferred(member_of(request), "upload", int(request.headers["content-length"]))
        if upload.complete and self.hub.policy.arrived():
            await self._advance()
        return JSONResponse({})

    async def _outcome(self, request: Request) -> Response:
        """Long-poll until the slot is finalized, needs data from this island, or the poll times out."""
        member = member_of(request)
        slot = _slot_of(request)
        if self.hub.run.backend.remote:
            await self._poll_outcome(member, slot)
        outcome = partial(self.hub.outcome, member, slot)
        reply = await self._long_poll(request, outcome, lambda r: r["status"] != "open" or r["missing"])
        return await self._slot_response(request, slot, reply)

    async def _result(self, request: Request) -> Response:
        chunk = await serve_chunk(request, here(self.hub.payload(member_of(request), _slot_of(request))))
        return _CountedDownload(chunk, self)

    async def _withdraw(self, request: Request) -> Response:
        member = member_of(request)
        slot = _slot_of(request)
        reply = self.hub.withdraw(member, slot)
        await self._changed()
        return await self._slot_response(request, slot, reply)

    async def _poll_outcome(self, member: Member, slot: int) -> dict[str, Any]:
        """Return the slot's outcome after polling the worker for this island's upload. Raises RequestError."""
        reply = self.hub.outcome(member, slot)
        if reply["status"] == "open" and reply["missing"]:
            self.hub.upload(member, slot)  # registers the upload for the worker's next sync
            if await self.hub.run.backend.sync():
                await self._advance()
            reply = self.hub.outcome(member, slot)
        return reply

    async def _slot_response(self, request: Request, slot: int, reply: dict[str, Any]) -> Response:
        """Build the slot response, with the payload's or result's location if a worker holds it."""
        member = member_of(request)
        if self.hub.run.backend.remote and reply["status"] == "open" and reply["missing"]:
            reply = await self._poll_outcome(member, slot)
            if reply["status"] == "open" and reply["missing"]:
                reply["at"] = _require_memory(self.hub.upload(member, slot)).place
        if self.hub.run.backend.remote and reply["status"] == "committed" and slot in self.hub.run.payloads:
            reply["at"] = place_of(self.hub.run.payloads[slot])
        return shared_json(request, reply)


class _CountedDownload(Response):
    """A response that counts in ``Service.downloads`` while it is sent."""

    def __init__(self, response: Response, service: Service) -> None:
        self._response = response
        self._service = service
        self.status_code = response.status_code
        self.raw_headers = response.raw_headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._service.downloads += 1
        try:
            await self._response(scope, receive, send)
        finally:
            self._service.downloads -= 1


async def serve_chunk(request: Request, data: torch.Tensor) -> Response:
    """Run ``chunk_of`` in a thread: it hashes the chunk, which may first have to be read from disk."""
    return await asyncio.get_running_loop().run_in_executor(_readers, chunk_of, request, data)


def here(tensor: torch.Tensor) -> torch.Tensor:
    """Return a local tensor. Raises RequestError if a worker holds it."""
    if place_of(tensor):
        raise RequestError("gone", "a worker holds this tensor; request its location again")
    return tensor


def _require_memory(upload: Upload) -> Upload:
    """Return the upload. Raises RequestError if its worker lacks the memory."""
    if isinstance(upload, RemoteUpload) and upload.refused:
        raise RequestError("refused", upload.refused)
    return upload


def member_of(request: Request) -> Member:
    """Parse the requesting member from the headers. Raises RequestError."""
    island = request.headers.get(ISLAND, "")
    incarnation = request.headers.get(INCARNATION, "")
    if not 0 < len(incarnation) < 200:
        raise RequestError("malformed", f"the headers {ISLAND} and {INCARNATION} are required")
    return Member(parse_natural(island, f"the header {ISLAND}"), incarnation)


def _slot_of(request: Request) -> int:
    """Parse the slot number from the path. Raises RequestError."""
    return parse_natural(request.path_params["slot"], "the slot")


def status_of(hub: Hub) -> dict[str, Any]:
    """Return the hub's status as JSON data, with durations on its clock. It contains no tensors, settings or tokens."""
    state = hub.run.state
    now = hub.now()
    workers = hub.run.backend.describe()
    return ({"workers": workers} if workers else {}) | {
        "epoch": hub.run.store.epoch,
        "step": hub.handshake.step,
        "slot": state.slot if state else None,
        "islands": members_of(hub),
        "open": [
            {
                "slot": slot.slot,
                "fragment": slot.fragment,
                "began_s": round(now - slot.began, 1),
                "heard": sorted(slot.by_island()),
                "phase": "headers" if slot.participants is None else "merge" if slot.merging else "payloads",
            }
            for _, slot in sorted(hub.run.open.items())
        ]
        + _announced(hub),
        "last": [
            {
                "slot": record.slot,
                "status": record.status,
                "participants": list(record.participants),
                "tokens": record.tokens,
                "reason": record.reason,
            }
            | ({"empty": True} if record.empty else {})
            | ({"delta_norms": {str(i): norm for i, norm in record.norms.items()}} if record.norms else {})
            | ({"rejected": record.rejected} if record.rejected else {})
            for _, record in sorted(hub.run.records.items())[-SHOWN_SLOTS:]
        ],
        "fragments": [
            {"version": held.version, "digest": held.digest, "tokens": held.tokens, "lineage": held.lineage}
            for held in (state.states if state else ())
        ],
    }


def members_of(hub: Hub, relay: Inbox | None = None) -> list[dict[str, Any]]:
    """List the islands that have joined. Gossip's heartbeats carry no step, slot or timing."""
    now = hub.now()
    members: list[dict[str, Any]] = [
        {
            "island": entry.member.island,
            "incarnation": entry.member.incarnation.rstrip("+"),  # a process adds one whenever it rejoins
            "phase": entry.phase.value,
            "why": entry.why,
            "step": entry.step,
            "slot": entry.slot,
            "heard_s": round(now - entry.heard, 1),
            "idle_s": round(entry.idle_s, 1),
        }
        for entry in hub.membership.all()
    ]
    unknown = {"why": "", "step": 0, "slot": None, "heard_s": None, "idle_s": None}
    for island, status in sorted(relay.statuses().items()) if relay else ():
        members.append(
            {"island": island, "incarnation": status.incarnation, "phase": status.phase, **unknown}
        )
    return members


def _announced(hub: Hub) -> list[dict[str, Any]]:
    if (rounds := hub.rounds) is None:
        return []
    return [
        {
            "slot": each.slot,
            "fragment": hub.run.clock.fragment_of(each.slot),
            "began_s": round(hub.now() - each.began, 1),
            "heard": sorted(member.island for member in rounds.submissions(each.slot)),
            "phase": "quorum" if each.quorum_at is None else "grace",
        }
        for each in rounds.announced
    ]
