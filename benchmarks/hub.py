"""Measure the hub's overhead over a plain transfer: two islands upload a fragment and download the merged result.

    python -m benchmarks.hub                      # about 2 minutes, 3 GB
    python -m benchmarks.hub --workers 2          # the same with its parts spread over two worker processes

The model has 50 million float32 values in 4 fragments. The hub is a separate process with one torch thread and durable
state, as started by `torchtitan-diloco syncer`. The plain baseline transfers the same bytes over the same number of
connections, with the same Starlette, uvicorn and client, and computes only the checksums. The sides alternate (A B B A).
The ratio is plain time over hub time, so 1.0 means as fast as copying. The hub's peak memory above idle and each
process's CPU time are also reported.
"""

import argparse
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil
import torch

from benchmarks.paired import interval, machine, order_of_turns, require_counts
from harness.hub_islands import RUN, HubIsland, together
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.digest import link as link_of
from torchtitan_diloco.outer.quorum import Header, Member

REPO = Path(__file__).parents[1]

VALUES, FRAGMENTS, ISLANDS, STREAMS = 50_000_000, 4, 2, 8
TARGET = 0.6
MB = 1e6

PLAIN = """
import sys, torch
import uvicorn, xxhash
from starlette.applications import Starlette
from starlette.responses import Response, JSONResponse
from starlette.routing import Route
held = torch.zeros(int(sys.argv[1]), dtype=torch.uint8)
async def put(request):
    chunk = await request.body()
    offset = int(request.query_params["offset"])
    assert xxhash.xxh3_64_hexdigest(chunk) == request.headers["x-diloco-xxh3"]
    held.numpy().data[offset:offset + len(chunk)] = chunk
    return JSONResponse({}, headers={"x-diloco-epoch": "0"})
async def get(request):
    offset, size = int(request.query_params["offset"]), int(request.query_params["size"])
    chunk = held.numpy().data[offset:offset + size].tobytes()
    return Response(chunk, headers={"x-diloco-epoch": "0", "x-diloco-xxh3": xxhash.xxh3_64_hexdigest(chunk)})
app = Starlette(routes=[Route("/plain", put, methods=["PUT"]), Route("/plain", get)])
config = uvicorn.Config(app, port=0, log_level="warning", access_log=False)
server = uvicorn.Server(config)
sock = config.bind_socket()
print(sock.getsockname()[1], flush=True)
server.run(sockets=[sock])
"""

HUB = """
import sys
from pathlib import Path
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.workers.process import PoolConfig
server = HubServer(
    "127.0.0.1", 0, sys.argv[1], Timeouts(lease_s=60), Path(sys.argv[2]), pool=PoolConfig(int(sys.argv[3]))
)
print(server.port, flush=True)
server.run()
"""


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--pairs", type=int, default=16)
    parser.add_argument("--workers", type=int, default=0)
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "pairs")
    return arguments


def started(code: str, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Start a server and provide it together with its address."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    process = subprocess.Popen(
        [sys.executable, "-c", code, *arguments],
        cwd=REPO,
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
    )
    assert process.stdout is not None
    return process, f"http://127.0.0.1:{int(process.stdout.readline())}"


class Ours:
    """Runs consecutive slots. Islands do only the work needed to receive the encoded result."""

    def __init__(self, url: str) -> None:
        sizes = tuple([VALUES // FRAGMENTS] * FRAGMENTS)
        transport = TransportConfig(kind="hub", urls=[url], streams=STREAMS)
        self.islands = [
            HubIsland(i, [url], islands=ISLANDS, sizes=sizes, transport_config=transport, steps=100_000)
            for i in range(ISLANDS)
        ]
        together([island.join for island in self.islands], 300)
        self.payload = torch.randn(sizes[0]).view(torch.uint8)
        self.held = [
            [(s.version, s.digest, s.lineage, s.tokens) for s in island.state.states]
            for island in self.islands
        ]
        self.slot = 0

    def slot_of(self, island: int) -> None:
        link, slot = self.islands[island].transport._connection.link, self.slot
        assert link is not None
        fragment = slot % FRAGMENTS
        version, digest, lineage, tokens = self.held[island][fragment]
        header = Header(
            island, slot, fragment, version, digest, lineage, tokens, 4, 40, True, {f"a/{island}": slot + 1}, {},
            {"a": "0-9"}, False,
        )  # fmt: skip
        reply = link.ask("POST", f"/slots/{slot}/header", header.to_json())
        nothing = lambda size: None
        place = reply.get("at") or f"/slots/{slot}/payload"
        link.put(place, self.payload, reply["missing"], nothing, of=self.payload.numel())
        while reply["status"] == "open":
            reply = link.ask("GET", f"/slots/{slot}/outcome", wait_s=20, wait=20)
        assert reply["status"] == "committed", reply
        link.get(reply.pop("at", "") or f"/slots/{slot}/result", Upload(self.payload.numel()), nothing)
        record = SlotRecord.from_json(reply)
        digest = record.digest.split()[0]
        lineage = link_of(lineage, slot, fragment, digest, list(record.participants), record.members)
        self.held[island][fragment] = (version + 1, digest, lineage, tokens + record.tokens)
        self.islands[island].transport._session.published.slot = slot + 1

    def turn(self) -> None:
        together([lambda i=i: self.slot_of(i) for i in range(ISLANDS)], 300)  # type: ignore[misc]
        self.slot += 1


class Plain:
    def __init__(self, url: str, nbytes: int) -> None:
        config = TransportConfig(kind="hub", urls=[url])
        self.links = [HubLink(config, RUN, Member(i, "a"), STREAMS, TokenBucket(0)) for i in range(ISLANDS)]
        self.data = torch.zeros(nbytes, dtype=torch.uint8)

    def turn(self) -> None:
        nothing = lambda size: None

        def copy(i: int) -> None:
            self.links[i].put("/plain", self.data, [(0, self.data.numel())], nothing)
            self.links[i].get("/plain", Upload(self.data.numel()), nothing)

        together([lambda i=i: copy(i) for i in range(ISLANDS)], 300)  # type: ignore[misc]


def timed(turn: Callable[[], None]) -> float:
    began = time.perf_counter()
    turn()
    return time.perf_counter() - began


class Peak(threading.Thread):
    """Tracks a process's peak resident memory, sampled at 200 Hz, and its CPU time since ``count``."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self._process = psutil.Process(pid)
        self.idle = self.peak = self._process.memory_info().rss
        self.ended = threading.Event()
        self._counted = 0.0

    def count(self) -> None:
        self._counted = sum(self._process.cpu_times()[:2])

    @property
    def cpu_s(self) -> float:
        return sum(self._process.cpu_times()[:2]) - self._counted

    def run(self) -> None:
        while not self.ended.wait(0.005):
            self.peak = max(self.peak, self._process.memory_info().rss)


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    torch.set_num_threads(1)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.hub', *argv])}")
    print(f"machine: {machine()}")
    nbytes = 4 * (VALUES // FRAGMENTS)
    with tempfile.TemporaryDirectory() as folder:
        hub, hub_url = started(HUB, RUN, folder, str(arguments.workers))
        plain_server, plain_url = started(PLAIN, str(nbytes))
        try:
            peaks = [Peak(pid) for pid in (hub.pid, *(p.pid for p in psutil.Process(hub.pid).children()))]
            for peak in peaks:
                peak.start()
            ours, plain = Ours(hub_url), Plain(plain_url, nbytes)
            for _ in range(FRAGMENTS):
                ours.turn()  # warm-up: allocates momentum
            plain.turn()
            sides = [plain.turn, ours.turn]
            ratios, seconds = [], ([], [])  # type: ignore[var-annotated]
            for peak in peaks:
                peak.count()
            for first, second in order_of_turns(arguments.pairs):
                took = {side: timed(sides[side]) for side in (first, second)}
                ratios.append(took[0] / took[1])
                seconds[0].append(took[0])
                seconds[1].append(took[1])
            for peak in peaks:
                peak.ended.set()
            low, high = interval(ratios)
            moved = 2 * ISLANDS * nbytes / MB
            print(
                f"throughput of put + merge + get over a plain copy: {statistics.median(ratios):.2f} "
                f"(95 % {low:.2f} to {high:.2f}; target {TARGET})"
            )
            for name, took in zip(("plain", "ours"), seconds, strict=True):
                middle = statistics.median(took)
                print(f"  {name}: {middle:.3f} s for {moved:.0f} MB, {moved / middle:.0f} MB/s")
            for k, peak in enumerate(peaks):
                used, own = peak.peak - peak.idle, arguments.pairs * moved
                text = f"{'hub' if k == 0 else f'worker {k - 1}'}: {used / MB:.0f} MB over its idle process"
                if (k > 0) == (arguments.workers > 0):
                    own /= max(1, arguments.workers)
                    bound = 2 * 4 * VALUES / max(1, arguments.workers) + (ISLANDS + 2) * nbytes
                    text += f"; anchor + momentum + (islands + 2) fragments = {bound / MB:.0f} MB: "
                    text += "met" if used <= bound else "MISSED"
                    print(f"{text}; CPU {1e3 * peak.cpu_s / own:.2f} ms per MB that it moves")
                else:
                    print(f"{text}; CPU {1e3 * peak.cpu_s / arguments.pairs:.0f} ms per pair of turns")
        finally:
            for process in (hub, plain_server):
                process.kill()
                process.wait()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
