"""All gateways transfer their parts of a payload at once, and rank 0 follows their chunks."""

import os
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
import torch
import torch.distributed as dist
import xxhash

from tests.helpers.access import KEY
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client import spool
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.net import chunks
from torchtitan_diloco.net.http.client import CHALLENGE, CHECKSUM, EPOCH, PROOF, server_proof
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer import sharded
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.sharded import Extent, ShardedTensor, chunks_of, copy_bytes, read_bytes

GATEWAYS, STREAMS, CHUNK = 3, 2, 1000
PART = 4 * STREAMS * CHUNK
SIZE = GATEWAYS * PART
# As in an encoding, each gateway has a range in each of two sections.
EXTENTS = [
    Extent(rank, start := (half * GATEWAYS + rank) * PART // 2, start + PART // 2)
    for rank in range(GATEWAYS)
    for half in range(2)
]


class Hub(BaseHTTPRequestHandler):
    """Stores and serves one payload. It answers only when every stream of every gateway has a request under way."""

    protocol_version = "HTTP/1.1"
    stored = bytearray(SIZE)
    connections: set = set()
    together = threading.Barrier(GATEWAYS * STREAMS, timeout=HANG_S / 4)
    is_waiting = True
    broken_from = SIZE

    def do_GET(self):
        if challenge := self.headers.get(CHALLENGE):
            return self.answer(200, b"", {PROOF: server_proof(KEY.digest, challenge)})
        query = {name: int(value) for name, (value,) in parse_qs(urlsplit(self.path).query).items()}
        start = query["offset"]
        sent = self.rfile.read(int(self.headers.get("content-length", 0)))
        Hub.connections.add(self.client_address)
        if Hub.is_waiting:
            Hub.together.wait()
        Hub.stored[start : start + len(sent)] = sent
        body = bytes(Hub.stored[start : start + query.get("size", 0)])
        self.answer(
            503 if start >= Hub.broken_from else 200, body, {CHECKSUM: xxhash.xxh3_64_hexdigest(body)}
        )

    do_PUT = do_GET

    def answer(self, status, body, headers):
        self.send_response(status)
        for header in {EPOCH: "1", "content-length": str(len(body)), **headers}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


class CountingBucket(TokenBucket):
    reserved = 0

    def reserve(self, size):
        self.reserved += size
        return 0.0


def through_the_hub(link, pace, new_tensor, expected):
    payload = copy_bytes(new_tensor(), torch.frombuffer(bytearray(expected), dtype=torch.uint8))
    moved = []
    link.put("/payload", payload, [(0, SIZE)], moved.append)
    assert Hub.stored == expected and sum(moved) == pace.reserved == SIZE
    result = Upload(SIZE, new_tensor())
    link.get("/result", result, moved.append)
    assert read_bytes(result.data, 0, SIZE) == expected and result.complete
    assert len(Hub.connections) == GATEWAYS * STREAMS

    Hub.is_waiting = False
    Hub.broken_from = SIZE - CHUNK
    result = Upload(SIZE, new_tensor())
    with pytest.raises(chunks.Unreachable):
        link.get("/result", result, moved.append)
    assert result.missing() == [(SIZE - CHUNK, SIZE)]  # the other gateways have finished
    Hub.broken_from = SIZE
    link.get("/result", result, moved.append)
    assert read_bytes(result.data, 0, SIZE) == expected

    class Stop(Exception):
        """It cannot be pickled."""

    def stop(size):
        raise Stop

    result = Upload(SIZE, new_tensor())
    result.add(0, PART // 2)
    result.add(SIZE // 2, SIZE // 2 + PART // 2)  # rank 0 has no chunks left
    with pytest.raises(Stop):
        link.get("/result", result, stop)
    assert PART < result.arrived_bytes <= PART + (GATEWAYS - 1) * STREAMS * CHUNK


def through_a_file(new_tensor, expected, path):
    sharded.WINDOW = spool.WINDOW = 7 * CHUNK
    path.write_bytes(expected)
    tensor = new_tensor()
    spool.read_part(path, tensor)
    assert b"".join(chunks_of(tensor)) == expected


def transfers(folder):
    chunks.CHUNK = chunks.SMALLEST_CHUNK = CHUNK
    dist.init_process_group("gloo")
    pool = RankPool()
    try:
        if pool.rank == 0:
            expected = os.urandom(SIZE)
            new_tensor = lambda: ShardedTensor.empty(pool, EXTENTS, torch.uint8)
            ThreadingHTTPServer.request_queue_size = 64
            server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            config = TransportConfig(kind="hub", urls=[f"http://127.0.0.1:{server.server_port}"])
            pace = CountingBucket(1.0)
            with closing(HubLink(config, "run", Member(0, "a"), STREAMS, pace)) as link:
                through_the_hub(link, pace, new_tensor, expected)
            through_a_file(new_tensor, expected, Path(folder, "part"))
    finally:
        pool.barrier()
    return {"finished": True}


@pytest.mark.slow
def test_the_gateways_transfer_together_and_resume_and_stop_on_rank_0s_word(tmp_path):
    case = {"call": f"{__name__}:transfers", "size": GATEWAYS, "folder": str(tmp_path)}
    run_cases(tmp_path, {"transfers": case})
    assert facts(tmp_path, "transfers") == [{"finished": True}] * GATEWAYS
