"""The worker service: receive, merge, store and serve tensors as the coordinator directs.

Islands access /parts and /log with their hub tokens. The other routes are the coordinator's and require the worker secret,
with which it also transfers the chunks of spool islands.
All requests are idempotent. A worker serves only the coordinator incarnation with the highest epoch, and discards the state
of earlier ones.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.backend import replay_result
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.http.auth import ISLANDS, Access
from torchtitan_diloco.hub.http.routes import MESSAGE_LIMIT, STATUS, member_of, serve_chunk
from torchtitan_diloco.hub.storage.result_log import ResultFiles
from torchtitan_diloco.hub.storage.tensor_files import TensorFiles
from torchtitan_diloco.net.errors import RequestError, decoded, parse_message
from torchtitan_diloco.net.http.body import body_of, take_chunk
from torchtitan_diloco.net.http.client import EPOCH, ISLAND, RUN, as_header
from torchtitan_diloco.net.http.server import peer_of, problem, rejection
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE, Release
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.tokens import digest as hashed
from torchtitan_diloco.outer.description import amendments_of
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.outer.kernels.jit import want_outer_step
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.registry import OUTER, installed
from torchtitan_diloco.outer.state import FragmentState, OuterStep, OuterStepResult
from torchtitan_diloco.store.folder import HubPaths

logger = logging.getLogger(__name__)

COORDINATOR = "coordinator"
START = "x-diloco-start"
"""Header that identifies a coordinator incarnation by epoch and nonce."""
FENCED = 412
ANSWER_S = 10.0  # long-poll timeout, after which the coordinator repeats the request
REMEMBERED = 64  # results retained for repeated requests

Handler = Callable[[Request], Awaitable[Response]]


@dataclass(slots=True)
class Arrival:
    """An incoming upload. ``kind`` is "payload" (only ever merged), "anchor" or "momentum"."""

    upload: Upload
    kind: str
    member: Member


@dataclass(slots=True)
class WorkerState:
    """A worker's state for one coordinator incarnation. ``tensors`` holds those that islands may read, by key."""

    start: str
    tensors: dict[str, torch.Tensor] = field(default_factory=dict)
    residuals: dict[str, torch.Tensor] = field(default_factory=dict)
    arrivals: dict[str, Arrival] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    read: set[str] = field(default_factory=set)
    serial: int = 0
    work: dict[str, asyncio.Task[dict[str, Any]]] = field(default_factory=dict)
    lost: set[str] = field(default_factory=set)  # logged results that could not be read

    @property
    def epoch(self) -> int:
        return epoch_of(self.start)

    def drop(self, keys: list[str]) -> None:
        for key in keys:
            for held in (self.tensors, self.residuals, self.arrivals, self.digests):
                held.pop(key, None)

    def hold(self, made: str, advance: OuterStepResult) -> dict[str, Any]:
        """Keep an outer step's tensors under keys that begin with ``made``, and describe the step."""
        tensors = {"anchor": advance.anchor, "momentum": advance.momentum, **advance.extra}
        self.tensors |= {f"{made}.{name}": tensor for name, tensor in tensors.items() if tensor is not None}
        return {
            "digest": advance.digest, "merged": advance.merged, "finite": advance.finite,
            "momentum": advance.momentum is not None, "extra": list(advance.extra),
        }  # fmt: skip

    def finish(self, key: str, known_digest: str = "") -> None:
        """Make a complete upload readable, unless it is a payload."""
        arrival = self.arrivals[key]
        if arrival.kind != "payload" and arrival.upload.complete:
            self.tensors[key] = values = arrival.upload.values()
            self.digests[key] = (known_digest or digest(values)) if arrival.kind == "anchor" else ""
            del self.arrivals[key]


class WorkerService:
    """The ASGI application. Merges and file I/O each run in their own thread."""

    def __init__(self, run_id: str, folder: Path, secret: str, access: Access) -> None:
        """Store tensors in ``folder``. ``secret`` authenticates the coordinator, ``access`` the islands. Raises OSError."""
        self._run_id, self._access, self._parts = run_id, access, TensorFiles(folder)
        self._coordinator = Access({COORDINATOR: hashed(secret)})
        self._results = ResultFiles(HubPaths(folder.parent).results)
        self._held = WorkerState("")
        self._merging = ThreadPoolExecutor(1, thread_name_prefix="merge")
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="disk")
        self._settings: Mapping[str, Any] = {}
        self._spec: RunSpec | None = None
        self._merger: Merger | None = None
        self._one_merge = (
            asyncio.Lock()
        )  # a restarted hub may request a merge while its predecessor's is still running
        routes: list[tuple[str, str, Handler, Callable[[Request], None]]] = [
            ("PUT", "/parts/{key}", self._put, self._from_island),
            ("GET", "/parts/{key}", self._get, self._from_island),
            ("GET", "/log/{parent}/{nbytes:int}/{key}", self._logged_result, self._from_island),
            ("POST", "/worker/begin", self._begin, self._with_secret),
            ("POST", "/worker/sync", self._sync, self._from_coordinator),
            ("POST", "/worker/do", self._do, self._from_coordinator),
        ]
        self.app = Starlette(
            routes=[Route(path, partial(self._answer, call, may), methods=[how]) for how, path, call, may in routes]
        )  # fmt: skip

    # ---- every request ---------------------------------------------------------------------------------------------

    async def _answer(self, call: Handler, may: Callable[[Request], None], request: Request) -> Response:
        try:
            may(request)
            response = await call(request)
        except Superseded as error:
            response = problem(str(error), "refused", FENCED)
        except Unready as error:
            response = problem(str(error), "unready", 503)
        except RequestError as error:
            response = rejection(error, STATUS[error.kind])
        except ClientDisconnect:
            response = problem("the request was cut off", "malformed", 400)
        response.headers[EPOCH] = str(max(0, self._held.epoch))
        return response

    def _from_island(self, request: Request) -> None:
        headers = request.headers
        if START in headers:
            self._from_coordinator(request)
            return
        self._access.check(ISLANDS, headers.get(ISLAND), headers.get("authorization"), peer_of(request))
        self._require_run(request)
        if not self._held.start:
            raise Unready("this worker waits for its coordinator")

    def _with_secret(self, request: Request) -> None:
        only = frozenset({COORDINATOR})
        self._coordinator.check(only, None, request.headers.get("authorization"), peer_of(request))
        self._require_run(request)

    def _from_coordinator(self, request: Request) -> None:
        self._with_secret(request)
        start = request.headers.get(START, "")
        if start != self._held.start:
            if epoch_of(start) <= self._held.epoch:
                raise Superseded(f"a newer hub, epoch {self._held.epoch}, has claimed this worker")
            raise RequestError("stranger", "this worker was restarted, or serves an earlier hub incarnation")

    def _require_run(self, request: Request) -> None:
        if request.headers.get(RUN) != as_header(self._run_id):
            raise RequestError("other_run", f"this worker belongs to run {self._run_id}")

    # ---- islands ---------------------------------------------------------------------------------------------------

    async def _put(self, request: Request) -> Response:
        key, member, held = request.path_params["key"], member_of(request), self._held

        def where() -> Upload:
            arrival = held.arrivals.get(key)
            if arrival is None or arrival.member != member or held is not self._held:
                raise RequestError("gone", f"no upload from island {member.island} is open under {key}")
            return arrival.upload

        await take_chunk(request, where)
        if (arrival := held.arrivals.get(key)) and arrival.kind == "anchor" and arrival.upload.complete:
            known = await asyncio.to_thread(digest, arrival.upload.values())
            if key in held.arrivals:
                held.finish(key, known)
        elif arrival:
            held.finish(key)
        return JSONResponse({})

    async def _get(self, request: Request) -> Response:
        key = request.path_params["key"]
        member_of(request)
        tensor = self._held.tensors.get(key)
        if tensor is None:
            raise RequestError("gone", f"{key} is no longer held")
        self._held.read.add(key)
        return await serve_chunk(request, tensor.view(torch.uint8))

    async def _logged_result(self, request: Request) -> Response:
        """Serve a result from memory while it is held under ``key``, and from its file afterwards."""
        parent, nbytes, key = (request.path_params[name] for name in ("parent", "nbytes", "key"))
        member_of(request)
        if (payload := self._held.tensors.get(key)) is None:
            try:
                payload = await asyncio.to_thread(self._results.read, parent, nbytes)
            except (OSError, ValueError, OverflowError):
                self._held.lost.add(parent)
                raise RequestError("gone", "the result is no longer in the hub's log") from None
        return await serve_chunk(request, payload.view(torch.uint8))

    # ---- the coordinator -------------------------------------------------------------------------------------------

    async def _begin(self, request: Request) -> Response:
        release = decoded(await body_of(request, MESSAGE_LIMIT), Release, "request to begin")
        if error := release.mismatch(here="the worker", there="the hub"):
            raise RequestError("refused", str(error))  # a hub of any release shows the reason of this kind
        start = request.headers.get(START, "")
        if start != self._held.start:
            if epoch_of(start) <= self._held.epoch:
                raise Superseded(f"a newer hub, epoch {self._held.epoch}, has claimed this worker")
            self._held = WorkerState(start)
            logger.info("serving hub epoch %d", self._held.epoch)
        return JSONResponse(THIS_RELEASE.to_json() | {"plugins": sorted(installed(OUTER))})

    async def _sync(self, request: Request) -> Response:
        """Register the open ``uploads``, report their progress, and free the keys in ``drop``."""
        data, held = parse_message(await body_of(request, MESSAGE_LIMIT)), self._held
        progress: dict[str, dict[str, Any]] = {}
        if data["serial"] < held.serial:  # a late duplicate, whose uploads may already be freed
            return JSONResponse({"uploads": {}, "read": [], "lost": []})
        held.serial = data["serial"]
        for key, nbytes, kind, island, incarnation in data["uploads"]:
            refused = ""
            if key not in held.arrivals and key not in held.tensors:
                try:
                    held.arrivals[key] = Arrival(Upload(nbytes), kind, Member(island, incarnation))
                except RequestError as error:
                    refused = str(error)
            missing = held.arrivals[key].upload.missing() if key in held.arrivals else []
            if not missing and kind == "anchor" and key in held.arrivals:
                missing = [(nbytes - 1, nbytes)]  # it is complete only once ``_put`` has its digest
            missing = [(0, nbytes)] if refused else missing
            progress[key] = {"missing": missing, "digest": held.digests.get(key, ""), "refused": refused}
        held.drop(data["drop"])
        read, held.read = held.read, set()
        lost, held.lost = held.lost, set()
        return JSONResponse({"uploads": progress, "read": sorted(read), "lost": sorted(lost)})

    async def _do(self, request: Request) -> Response:
        """Run a slow operation. A repeated request with the same id waits for the same task."""
        data, held = parse_message(await body_of(request, MESSAGE_LIMIT)), self._held
        work = held.work.get(data["work"])
        if work is None:
            work = held.work[data["work"]] = asyncio.create_task(self._work(held, data))
            finished = [name for name, task in held.work.items() if task.done()]
            for name in finished[: len(held.work) - REMEMBERED]:
                del held.work[name]
        await asyncio.wait({work}, timeout=ANSWER_S)
        return JSONResponse(work.result() if work.done() else {"wait": True})

    async def _work(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        calls = {
            "merge": self._merge, "replay": self._replay, "load": self._load, "write": self._write,
            "write_result": self._write_result, "offload": self._offload, "pin": self._pin,
        }  # fmt: skip
        cleanups = {
            "keep": self._parts.keep, "remove": self._parts.remove, "keep_pinned": self._parts.keep_pinned,
            "keep_results": self._results.keep, "remove_results": self._results.remove,
        }  # fmt: skip
        op = data["op"]
        try:
            if op in calls:
                return await calls[op](held, data)
            await self._on_disk(cleanups[op], data["files"])
        except OSError as error:
            return {"disk": str(error)}
        except ValueError as error:
            return {"damaged": str(error)}
        except UserError as error:  # from a plug-in
            return {"mistake": str(error)}
        except Exception as error:
            logger.exception("%s has failed", op)
            return {"broken": repr(error)}
        return {}

    async def _merge(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        """Run the hub's ``MergeJob`` on held tensors and store the results under new keys."""
        async with self._one_merge:
            return await self._merge_alone(held, data)

    def _outer_step(self, held: WorkerState, data: Mapping[str, Any]) -> tuple[Merger, OuterStep]:
        """Return the run's merger, and the outer step of the described slot and fragment."""
        if data["terms"] != self._settings or self._spec is None or self._merger is None:
            self._spec = RunSpec.from_json(data["terms"])
            want_outer_step(self._spec.sizes)
            self._merger, self._settings = self._spec.merger(), data["terms"]
        merger, state, fragment, slot = self._merger, self._spec.blank(), data["fragment"], data["slot"]
        momentum = held.tensors[data["momentum"]] if data["momentum"] else None
        amendments = amendments_of(data)  # those of all fragments
        extra = {name: held.tensors[key] for name, key in data["extra"].items()}
        state.states[fragment] = FragmentState(
            held.tensors[data["anchor"]],
            momentum,
            data["version"],
            "",
            tokens=data["tokens"],
            amendments=amendments,
            extra=extra,
        )
        return merger, state.outer_step(fragment, slot)

    async def _merge_alone(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        (merger, step), fragment, slot = self._outer_step(held, data), data["fragment"], data["slot"]
        merger.restore({name: held.residuals[key] for name, key in data["residuals"].items()})
        # Stop accepting chunks: the merged delta may reuse these buffers.
        contributions = [
            Contribution(island, steps, tokens, held.arrivals.pop(key).upload.data, True, *options)
            for island, steps, tokens, key, *options in data["contributions"]
        ]
        job = MergeJob(slot, fragment, contributions, merger, step)
        del contributions
        await asyncio.get_running_loop().run_in_executor(self._merging, job.run)
        merger.settle(fragment, slot, committed=True)
        advance, payload, made = job.advance, job.payload, data["made"]
        assert advance is not None and payload is not None
        held.tensors[f"{made}.payload"] = payload
        residuals = merger.kept(fragment)
        merger.reset(fragment)
        held.residuals |= {f"{made}.{name}": kept for name, kept in residuals.items()}
        return held.hold(made, advance) | {
            "weights": list(job.weights), "nbytes": payload.nbytes,
            "residuals": {name: kept.numel() for name, kept in residuals.items()},
        }  # fmt: skip

    async def _replay(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        held.drop(data["drop"])
        payload = await self._on_disk(self._results.read, data["parent"], data["nbytes"])
        async with self._one_merge:
            merger, step = self._outer_step(held, data)
            work = data["weights"], data["discounts"], data["is_carried"]
            advance = await asyncio.to_thread(replay_result, merger, data["fragment"], payload, step, *work)
        return held.hold(data["made"], advance)

    async def _load(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        name, key = data["name"], data["key"]
        tensor = await self._on_disk(self._parts.read, name, data["entry"])
        known = await asyncio.to_thread(digest, tensor) if name.startswith("anchor.") else ""
        (held.residuals if name.startswith("residual.") else held.tensors)[key] = tensor
        return {"numel": tensor.numel(), "digest": known}

    async def _write(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        key = data["key"]
        tensor = held.residuals[key] if key in held.residuals else held.tensors[key]
        return {"entry": await self._on_disk(self._parts.write, data["file"], data["name"], tensor)}

    async def _write_result(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        await self._on_disk(self._results.write, data["parent"], held.tensors[data["key"]])
        return {}

    async def _offload(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        held.tensors[data["key"]] = await self._on_disk(self._parts.offload, held.tensors[data["key"]])
        return {}

    async def _pin(self, held: WorkerState, data: Mapping[str, Any]) -> dict[str, Any]:
        # Not on the disk thread: hashing reads the whole file, and results must be logged meanwhile.
        size, known = await asyncio.to_thread(
            self._parts.pin, data["file"], data["milestone"], data["target"]
        )
        return {"bytes": size, "hash": known}

    async def _on_disk[T](self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._disk, call, *arguments)


class Superseded(Exception):
    """The request comes from a coordinator that has been replaced."""


class Unready(Exception):
    """No coordinator has connected yet."""


def epoch_of(start: str) -> int:
    """Parse the epoch from a ``START`` header; -1 if missing or invalid."""
    number = start.partition(" ")[0]
    return int(number) if number.isascii() and number.isdigit() and len(number) < 16 else -1
