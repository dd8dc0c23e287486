"""Time what a hub does for each parameter on this host: merging, transfers and writes. Each sample takes seconds."""

import math
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import httpx
import torch
import xxhash
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import OptimizerStateConfig
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.hub.http.bodies import server_of
from torchtitan_diloco.hub.http.routes import serve_chunk
from torchtitan_diloco.hub.setup.certificates import issue, new_authority
from torchtitan_diloco.net.chunks import CHUNK
from torchtitan_diloco.net.http.body import take_chunk
from torchtitan_diloco.net.http.client import CHECKSUM, DirectTransport, make_client
from torchtitan_diloco.net.http.server import ListeningSocket
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.net.outer_factory import build_merger, build_optimizer
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels import buffer_pool, jit
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.slots import EXP_AVG_SQ, SlotClock
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.files import DIRECT_BYTES, write_whole
from torchtitan_diloco.util.network import bind, url_of
from torchtitan_diloco.util.runtime import report_only, start_thread

MERGES, MERGES_S = 6, 3.0
"""Most merges that are timed, and the time after which no further one starts."""
STREAMS, CHUNKS = 4, 12
WRITE_BYTES, WRITE_S = 1 << 30, 4.0
HOST, TIMEOUT_S = "127.0.0.1", 20.0


class Timed(NamedTuple):
    """Seconds per value or byte: on all threads together, and on the clock."""

    cpu_s: float
    wall_s: float


def merge_threads() -> int:
    """Return the threads that a hub in this environment would merge with."""
    return torch.get_num_threads()


def time_merge(sync: SemiSyncConfig, rule: str, shape: tuple[int, int], count: int) -> Timed:
    """Time a slot of ``count`` matrices under one rule, with the run's codec, islands and outer optimizer.

    Raises ValueError for an invalid setting.
    """
    fragments = whole_model([TensorSpec(f"w{i}", shape, torch.float32) for i in range(count)])
    merge, numel = replace(sync.merge, method=rule, rules=[]), count * math.prod(shape)
    merger = build_merger(sync.codec, merge, OptimizerStateConfig(), fragments, "", 0, 1)
    jit.want_outer_step([numel])
    jit.warm_up()
    values, plan, payloads = buffer_pool.empty(numel), merger.make_plans()[0], []
    for _ in range(sync.num_islands):
        plan.encode(values.uniform_(-1, 1), encoded := buffer_pool.empty(plan.nbytes, torch.uint8), seed=0)
        payloads.append(merger.pack(0, 0, encoded, {EXP_AVG_SQ: values.abs_()}))
    state = OuterState.found(fragments, build_optimizer(sync.outer, SlotClock(1, MERGES + 2, 1)), [values])
    samples: list[Timed] = []
    # The first two merges allocate the momentum and the next version.
    while len(samples) < 3 or (len(samples) < MERGES + 2 and sum(t.wall_s for t in samples) < MERGES_S):
        slot, deltas = len(samples), [Contribution(i, 1, 1, payload) for i, payload in enumerate(payloads)]
        job = MergeJob(slot, 0, deltas, merger, state.outer_step(0, slot))
        cpu, wall = time.process_time(), time.perf_counter()
        job.run()
        samples.append(Timed(time.process_time() - cpu, time.perf_counter() - wall))
        assert job.advance is not None
        merger.settle(0, slot, committed=True)
        state.commit(slot, 0, job.advance, [], 1, {}, {})
    return Timed(*(statistics.median(times) / numel for times in zip(*samples[2:], strict=True)))


def time_transfers(is_encrypted: bool) -> float:
    """Return the hub's CPU seconds per byte of payload, from uploads and downloads over loopback. Raises OSError."""
    chunk = os.urandom(CHUNK)
    held, checksum = torch.frombuffer(bytearray(chunk), dtype=torch.uint8), xxhash.xxh3_64_hexdigest(chunk)

    async def answer(request: Request) -> Response:
        if request.method == "GET":
            return await serve_chunk(request, held)
        upload = Upload(CHUNK)
        await take_chunk(request, lambda: upload)
        return JSONResponse({})

    def transfer(client: httpx.Client) -> float:
        began, where = time.thread_time(), {"offset": 0, "size": CHUNK}
        try:
            with client:
                for method, body in CHUNKS * [("PUT", chunk), ("GET", None)]:
                    client.request(method, url, params=where, content=body).raise_for_status()
        except httpx.HTTPError as error:
            raise OSError(f"a transfer over loopback has failed: {error}") from error
        return time.thread_time() - began

    with tempfile.TemporaryDirectory() as folder, ListeningSocket(bind(HOST, 0, HOST)) as listening:
        url = url_of(HOST, listening.getsockname()[1], "https" if is_encrypted else "http")
        cert, ca, authority = Path(folder, "hub.pem"), Path(folder, "ca.pem"), new_authority()
        identity = issue(authority, [HOST], days=1)
        cert.write_bytes(identity.certificate_pem + identity.key_pem)
        ca.write_bytes(authority.certificate_pem)
        app = Starlette(routes=[Route("/", answer, methods=["GET", "PUT"])])
        server, trusted = server_of(app, str(cert) if is_encrypted else "", ""), client_context(str(ca))
        connections = [
            make_client(
                [url], {CHECKSUM: checksum}, trusted, 1, httpx.Timeout(TIMEOUT_S), DirectTransport(trusted, 1)
            )
            for _ in range(STREAMS + 1)
        ]
        thread = start_thread(
            "server", server.run, [listening], on_failure=report_only
        )  # its clients time out
        try:
            transfer(connections.pop())  # the server starts meanwhile
            began = time.process_time()
            with ThreadPoolExecutor(STREAMS) as clients:
                clients_s = sum(clients.map(transfer, connections))
            return (time.process_time() - began - clients_s) / (2 * STREAMS * CHUNKS * CHUNK)
        finally:
            server.should_exit = True
            thread.join(TIMEOUT_S)


def time_writes(folder: Path, nbytes: int = WRITE_BYTES) -> Timed:
    """Time a durable file in ``folder``, written as a save writes it, and remove it. Raises OSError."""
    piece, cpu, wall = os.urandom(DIRECT_BYTES), time.thread_time(), time.perf_counter()
    has_time = lambda i: i == 0 or time.perf_counter() - wall < WRITE_S
    with tempfile.TemporaryDirectory(prefix=".preflight-", dir=folder) as scratch:
        path = Path(scratch, "state")
        write_whole(path, (piece for i in range(math.ceil(nbytes / len(piece))) if has_time(i)), direct=True)
        written = path.stat().st_size
        return Timed((time.thread_time() - cpu) / written, (time.perf_counter() - wall) / written)
