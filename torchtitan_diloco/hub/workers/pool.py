"""The coordinator's side of the worker pool: fragment assignment by size, and a client for each worker.

The hub's state machine is the same with workers. Its tensors become handles (``remote_tensor``) and its merges become
requests. A worker's result stays invisible until the coordinator commits it.
"""

import asyncio
import logging
import secrets
import ssl
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import httpx
import torch
import xxhash

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.http.routes import STATUS
from torchtitan_diloco.hub.remote_tensor import (
    Handle,
    RemoteTensor,
    RemoteUpload,
    remote_tensor,
)
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultFiles, ResultLog
from torchtitan_diloco.hub.storage.store import Fenced
from torchtitan_diloco.hub.storage.tensor_files import TensorFiles, fragment_of
from torchtitan_diloco.hub.workers.service import FENCED, START
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import (
    CHECKSUM,
    INCARNATION,
    ISLAND,
    RUN,
    as_header,
    direct_async_client,
    direct_client,
)
from torchtitan_diloco.net.http.tls import distrust
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE, Problem, Release
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState, OuterStepResult
from torchtitan_diloco.util.process import Child

logger = logging.getLogger(__name__)

LOST_S = 30.0  # timeout for an unreachable worker; an exited process is lost immediately
REQUEST_S = 15.0  # longer than a worker's long poll
RETRY_S = 0.2
PING_S = 2.0


class WorkerLost(Resumable):
    """A worker died, restarted or is unreachable. Its tensors are lost, so the hub must restart."""


class Worker:
    """Client of one worker, used from the event loop (``sync``) and from threads (``do``)."""

    def __init__(
        self, url: str, place: str, run_id: str, secret: str, trusted: ssl.SSLContext | bool = True, ca: str = "",
        process: Child | None = None,
    ) -> None:  # fmt: skip
        """Create the client. ``place`` is the URL prefix for islands: a port on the hub's host, or a full address."""
        self.url, self.place, self._process, self._ca = url, place, process, ca
        self._trusted = trusted
        self._headers = {RUN: as_header(run_id), "authorization": f"Bearer {secret}"}
        self._thread_client = direct_client(verify=trusted, timeout=REQUEST_S)
        self._loop_client = direct_async_client(verify=trusted, timeout=REQUEST_S)
        self._lock = asyncio.Lock()
        self._dropped: deque[str] = deque()  # released keys, appended from any thread
        self._leaving: list[str] = []  # released keys that the worker has not acknowledged
        self._handles: WeakValueDictionary[str, Handle] = WeakValueDictionary()
        self._uploads: WeakValueDictionary[str, RemoteUpload] = WeakValueDictionary()
        self._syncs = 0
        self._last_reply = 0.0
        self._fault: WorkerLost | Fenced | None = None
        self.plugins: list[str] = []
        self.lost_results: set[str] = set()

    def holds(self, key: str) -> bool:
        return key in self._handles

    def released(self) -> list[str]:
        """Return, once, the keys that are no longer referenced."""
        return [self._dropped.popleft() for _ in range(len(self._dropped))]

    def handle(self, key: str = "") -> Handle:
        key = key or secrets.token_hex(16)
        handle = self._handles[key] = Handle(key, f"{self.place}/parts/{key}", self._dropped)
        return handle

    def upload(self, kind: str, nbytes: int, member: Member) -> RemoteUpload:
        handle = self.handle()
        upload = self._uploads[handle.key] = RemoteUpload(handle, nbytes, kind, member)
        return upload

    def begin(self, start: str) -> None:
        """Claim the worker for this hub incarnation. Raises WorkerLost, Fenced, or UserError for a mismatch."""
        self._headers[START] = start
        response = self._send("POST", "/worker/begin", {}, json=THIS_RELEASE.to_json())
        with suppress(ValueError):  # another server, which ``_checked`` reports
            release = Release.from_json(response.json())
            if error := release.mismatch(here="the hub", there=f"the worker {self.url}"):
                raise error
        self.plugins = self._checked(response)["plugins"]

    def do(self, op: str, **what: Any) -> dict[str, Any]:
        """Run an operation to completion. Raises WorkerLost, Fenced, or the worker's OSError, ValueError or UserError."""
        body = {"op": op, "work": secrets.token_hex(8), **what}
        while (reply := self._post("/worker/do", body)).get("wait"):
            pass
        if "disk" in reply:
            raise OSError(f"{self.url}: {reply['disk']}")
        if "damaged" in reply:
            raise ValueError(f"{self.url}: {reply['damaged']}")
        if "mistake" in reply:
            raise UserError(f"{self.url}: {reply['mistake']}")
        if "broken" in reply:
            raise self._lost(f"it has failed: {reply['broken']}")
        return reply

    def relay(
        self, method: str, place: str, member: Member, chunk: bytes | None = None, **query: int
    ) -> bytes:
        """Upload or download a chunk on behalf of an island. Raises RequestError, WorkerLost or Fenced."""
        headers = {ISLAND: str(member.island), INCARNATION: member.incarnation}
        if chunk is not None:
            headers[CHECKSUM] = xxhash.xxh3_64_hexdigest(chunk)
        response = self._send(method, place.removeprefix(self.place), headers, params=query, content=chunk)
        if response.status_code in (STATUS["gone"], STATUS["malformed"]):
            raise Problem.from_json(response.json()).as_error()
        if not response.is_success:
            self._checked(response)
        if chunk is None and xxhash.xxh3_64_hexdigest(response.content) != response.headers.get(CHECKSUM):
            raise RequestError("gone", f"a chunk from the worker {self.url} arrived damaged")
        return response.content

    async def sync(self) -> bool:
        """Send open uploads and released keys; return whether an upload progressed. Raises WorkerLost or Fenced."""
        async with self._lock:
            uploads = [upload for upload in list(self._uploads.values()) if not upload.complete]
            self._leaving += self.released()
            if not uploads and not self._leaving and time.monotonic() - self._last_reply < PING_S:
                return False
            listed = [
                (u.handle.key, u.nbytes, u.kind, u.member.island, u.member.incarnation) for u in uploads
            ]
            self._syncs += 1
            body = {"serial": self._syncs, "uploads": listed, "drop": self._leaving}
            reply = await self._post_in_loop("/worker/sync", body)
            self._last_reply = time.monotonic()
            self._leaving = []
            self.lost_results.update(reply["lost"])
            for key in reply["read"]:
                if handle := self._handles.get(key):
                    handle.read = self._last_reply
            news = [upload.update(reply["uploads"][upload.handle.key]) for upload in uploads]
            return any(news)

    def close(self) -> None:
        self._thread_client.close()
        if self._process is not None:
            self._process.stop(grace_s=0)
            self._process.wait()  # it frees its port only after its memory, which can take long

    # ---- requests --------------------------------------------------------------------------------------------------

    def _post(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        return self._checked(self._send("POST", path, {}, json=body))

    def _send(self, method: str, path: str, headers: dict[str, str], **content: Any) -> httpx.Response:
        since: float | None = None
        while True:
            try:
                return self._thread_client.request(
                    method, self.url + path, headers=self._headers | headers, **content
                )
            except httpx.TransportError as error:
                since = since or time.monotonic()
                self._raise_if_lost(error, since)
            time.sleep(RETRY_S)

    async def _post_in_loop(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        since: float | None = None
        while True:
            try:
                response = await self._loop_client.post(self.url + path, json=body, headers=self._headers)
                return self._checked(response)
            except httpx.TransportError as error:
                since = since or time.monotonic()
                self._raise_if_lost(error, since)
            await asyncio.sleep(RETRY_S)

    def _checked(self, response: httpx.Response) -> dict[str, Any]:
        if response.is_success:
            return dict(response.json())
        try:
            problem = Problem.from_json(response.json())
            kind, reason = problem.kind, str(problem.error)
        except ValueError:
            kind, reason = "", f"it answers {response.status_code}"
        if response.status_code == FENCED:
            self._fault = self._fault or Fenced(f"worker {self.url}: {reason}")
            raise self._fault
        if kind in ("forbidden", "other_run"):
            raise UserError(
                f"hub.worker_urls: the worker {self.url} refuses this hub ({reason}); give both the same job.name and "
                "hub.worker_secret"
            )
        raise self._lost(reason)

    def _raise_if_lost(self, error: httpx.TransportError, since: float) -> None:
        """Raise if retrying is futile. The timeout runs from ``since``, the first failure, as the hub may have stalled."""
        if self._fault is not None:
            raise self._fault
        if mistake := distrust(error, self.url, self._ca):
            if self._process is None or not isinstance(self._trusted, ssl.SSLContext):
                raise mistake
            with suppress(
                OSError
            ):  # a local worker is pinned to the hub's certificate, which may have been renewed
                self._trusted.load_verify_locations(self._ca)
        if self._process is not None and self._process.poll() is not None:
            raise self._lost(f"its process has ended with code {self._process.returncode}")
        if time.monotonic() - since > LOST_S:
            raise self._lost(f"not reached for {LOST_S:g} s: {str(error) or type(error).__name__}")

    def _lost(self, why: str) -> "WorkerLost | Fenced":
        first = "" if self._process else "make sure that it is running, then "
        self._fault = self._fault or WorkerLost(
            f"worker {self.url} is lost ({why}); {first}start the hub again; its state is kept"
        )
        return self._fault


class WorkerPool(MergeBackend):
    """Merge backend that distributes whole fragments over workers; see ``assign_fragments``."""

    remote = True

    def __init__(self, workers: Sequence[Worker]) -> None:
        self._workers = list(workers)
        self._spec: RunSpec | None = None
        self._owners: list[int] = []

    def begin(self, epoch: int) -> None:
        """Raises WorkerLost, Fenced, or UserError where a worker does not know the secret or serves another run."""
        start = f"{epoch} {secrets.token_hex(8)}"
        for worker in self._workers:
            worker.begin(start)
            logger.info("a worker of this hub is at %s", worker.url)

    def at(self, place: str) -> Worker:
        """Return the worker that serves a URL that is meant for islands."""
        return next(worker for worker in self._workers if place.startswith(f"{worker.place}/"))

    def of(self, fragment: int) -> Worker:
        return self._workers[self._owners[fragment]]

    def result_files(self) -> ResultFiles | None:
        return RemoteResultFiles(self)

    def of_slot(self, slot: int) -> Worker:
        return self.of(slot % len(self._owners))

    def holder(self, tensor: torch.Tensor) -> Worker:
        return next(worker for worker in self._workers if worker.holds(key_of(tensor)))

    def lost_results(self) -> set[str]:
        """Return, once, the logged results that workers have failed to read."""
        lost: set[str] = set()
        for worker in self._workers:
            lost |= worker.lost_results
            worker.lost_results = set()
        return lost

    def merger(self, spec: RunSpec) -> Merger:
        """Raises MissingPlugin if a worker lacks the run's outer optimizer."""
        for worker in self._workers:
            spec.require_plugin(worker.plugins, f"on the worker {worker.url}, and restart the hub")
        merger = spec.merger()
        self._spec, self._owners = spec, assign_fragments(spec.sizes, len(self._workers))
        return merger

    def upload(self, kind: str, fragment: int, nbytes: int, member: Member) -> Upload:
        return self.of(fragment).upload(kind, nbytes, member)

    def job(
        self, slot: int, fragment: int, contributions: list[Contribution], merger: Merger, state: OuterState
    ) -> MergeJob:
        assert self._spec is not None
        step = state.outer_step(fragment, slot)  # never called here: the worker runs its own
        return RemoteMergeJob(
            slot, fragment, contributions, merger, step, self.of(fragment), self._spec, state.copy()
        )

    def replay(self, log: ResultLog, entry: LogEntry, merger: Merger, state: OuterState) -> OuterStepResult:
        assert self._spec is not None
        record, worker = entry.record, self.of_slot(entry.record.slot)
        request = _step_request(self._spec, state, record.slot)
        request |= {"weights": record.weights, "discounts": record.discounts, "is_carried": record.is_carried}
        # ``sync`` is not running yet, so this request frees the versions that earlier ones have replaced.
        reply = worker.do(
            "replay", **request, parent=entry.parent, nbytes=record.nbytes, drop=worker.released()
        )
        return _step_result(worker, request["made"], self._spec.sizes[request["fragment"]], reply)

    async def sync(self) -> bool:
        return any(await asyncio.gather(*(worker.sync() for worker in self._workers)))

    def each(self, op: str, **what: Any) -> None:
        """Run an operation on every worker. Raises OSError, WorkerLost or Fenced."""
        for worker in self._workers:
            worker.do(op, **what)

    def describe(self) -> list[dict[str, Any]]:
        sizes = self._spec.sizes if self._spec else ()
        shares = [
            [i for i, owner in enumerate(self._owners) if owner == k] for k in range(len(self._workers))
        ]
        return [
            {"url": worker.url, "fragments": share, "values": sum(sizes[i] for i in share)}
            for worker, share in zip(self._workers, shares, strict=True)
        ]

    def close(self) -> None:
        for worker in self._workers:
            worker.close()


class RemoteMergeJob(MergeJob):
    """A ``MergeJob`` executed by the fragment's worker. ``run`` blocks until the worker finishes."""

    def __init__(
        self, slot: int, fragment: int, contributions: list[Contribution], merger: Merger, outer_step: Any,
        worker: Worker, spec: RunSpec, state: OuterState,
    ) -> None:  # fmt: skip
        super().__init__(slot, fragment, contributions, merger, outer_step)
        self.worker, self.spec, self.state = worker, spec, state

    def run(self) -> None:
        """Raises WorkerLost, Fenced, or a plug-in's UserError."""
        worker, fragment, slot = self.worker, self.fragment, self.slot
        request = _step_request(self.spec, self.state, slot)
        reply = worker.do(
            "merge",
            **request,
            residuals={name: key_of(kept) for name, kept in self.merger.kept(fragment).items()},
            contributions=[_describe(c) for c in self.contributions],
        )
        self.contributions = []
        result = partial(_made, worker, request["made"])
        self.payload = result("payload", int(reply["nbytes"]), torch.uint8)
        self.advance = _step_result(worker, request["made"], self.spec.sizes[fragment], reply)
        self.weights = tuple(float(weight) for weight in reply["weights"])
        self.merger.propose(
            fragment, slot, {name: result(name, int(size)) for name, size in reply["residuals"].items()}
        )


class RemoteTensorFiles(TensorFiles):
    """Tensor files that each fragment's worker stores in its own folder."""

    def __init__(self, pool: WorkerPool) -> None:
        self._pool = pool

    def of(self, spec: RunSpec) -> None:
        self._pool.merger(spec)

    def read(self, name: str, entry: Mapping[str, Any]) -> torch.Tensor:
        worker = self._pool.of(fragment_of(name))
        handle = worker.handle()
        reply = worker.do("load", name=name, entry=dict(entry), key=handle.key)
        return remote_tensor(handle, int(reply["numel"]), torch.float32, str(reply["digest"]))

    def write(self, file: str, name: str, tensor: torch.Tensor) -> dict[str, Any]:
        reply = self._pool.of(fragment_of(name)).do("write", file=file, name=name, key=key_of(tensor))
        return dict(reply["entry"])

    def offload(self, tensor: torch.Tensor) -> torch.Tensor:
        self._pool.holder(tensor).do("offload", key=key_of(tensor))
        return tensor

    def remove(self, files: Collection[str]) -> None:
        for file in files:
            # A file that cannot be removed stays until the hub restarts.
            with suppress(OSError):
                self._pool.of(fragment_of(file)).do("remove", files=[file])

    def keep(self, files: Collection[str]) -> None:
        self._pool.each("keep", files=sorted(files))

    def pin(self, file: str, milestone: str, target: str) -> tuple[int, str]:
        reply = self._pool.of(fragment_of(file)).do("pin", file=file, milestone=milestone, target=target)
        return int(reply["bytes"]), str(reply["hash"])

    def keep_pinned(self, names: Collection[str]) -> None:
        self._pool.each("keep_pinned", files=sorted(names))


class RemoteResultFiles(ResultFiles):
    """Result files that each fragment's worker stores and serves."""

    def __init__(self, pool: WorkerPool) -> None:
        self._pool = pool

    def place(self, parent: str, record: SlotRecord, payload: torch.Tensor | None) -> str:
        worker = self._pool.of_slot(record.slot)
        return f"{worker.place}/log/{parent}/{record.nbytes}/{'-' if payload is None else key_of(payload)}"

    def lost(self) -> set[str]:
        return self._pool.lost_results()

    def write(self, parent: str, payload: torch.Tensor) -> None:
        self._pool.holder(payload).do("write_result", parent=parent, key=key_of(payload))

    def read(self, parent: str, nbytes: int) -> torch.Tensor:
        raise FileNotFoundError("only a worker can read this result")

    def remove(self, parents: Collection[str]) -> None:
        self._pool.each("remove_results", files=sorted(parents))

    def keep(self, parents: Collection[str]) -> None:
        self._pool.each("keep_results", files=sorted(parents))


def _step_request(spec: RunSpec, state: OuterState, slot: int) -> dict[str, Any]:
    """Describe a slot's outer step for a worker, which stores the new tensors under the prefix "made"."""
    fragment = slot % len(state.states)
    held = state.states[fragment]
    return {
        "slot": slot,
        "fragment": fragment,
        "terms": spec.to_json(),
        "amendments": [amendment.to_json() for amendment in state.amendments],
        "made": secrets.token_hex(16),
        "anchor": key_of(held.anchor),
        "momentum": "" if held.momentum is None else key_of(held.momentum),
        "version": held.version,
        "tokens": held.tokens,
        "extra": {name: key_of(tensor) for name, tensor in held.extra.items()},
    }


def _step_result(worker: Worker, made: str, numel: int, reply: Mapping[str, Any]) -> OuterStepResult:
    digest = str(reply["digest"])
    anchor = _made(worker, made, "anchor", numel, digest=digest)
    momentum = _made(worker, made, "momentum", numel) if reply["momentum"] else None
    extra = {name: _made(worker, made, name, numel) for name in reply["extra"]}
    return OuterStepResult(anchor, momentum, digest, str(reply["merged"]), bool(reply["finite"]), extra)


def _made(
    worker: Worker, made: str, name: str, numel: int, dtype: torch.dtype = torch.float32, digest: str = ""
) -> RemoteTensor:
    return remote_tensor(worker.handle(f"{made}.{name}"), numel, dtype, digest)


def _describe(c: Contribution) -> list[Any]:
    """Describe a contribution for a worker."""
    return [c.island, c.steps, c.tokens, key_of(c.payload), c.factor, dict(c.moments), c.is_carried]


def key_of(tensor: torch.Tensor) -> str:
    assert isinstance(tensor, RemoteTensor)
    return tensor.handle.key


def assign_fragments(sizes: Sequence[int], count: int) -> list[int]:
    """Return each fragment's worker, assigning the largest fragment first to the least loaded worker."""
    owners, weight = [0] * len(sizes), [0] * count
    for i in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        owners[i] = min(range(count), key=lambda k: (weight[k], k))
        weight[owners[i]] += sizes[i]
    return owners
