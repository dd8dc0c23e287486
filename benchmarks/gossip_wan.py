"""Utilization and host memory of gossip and DiLoCo on rate-limited uplinks.

Each island is a process with the real method and transport, on loopback. ``transport.max_rate`` emulates its uplink, and
sleeping replaces the inner steps. C is a round's compute time, A the time of a ring all-reduce, L that of one payload.
"""

import argparse
import gc
import itertools
import multiprocessing
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
import torchft.coordination  # noqa: F401 - imported once, before the islands fork
from torch import nn

from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.config.schema.gossip import GossipConfig
from torchtitan_diloco.exchange import make_transport
from torchtitan_diloco.exchange.gloo.data_plane import GlooDataPlane
from torchtitan_diloco.exchange.gossip.connect import open_mailbox
from torchtitan_diloco.exchange.gossip.direct import DirectMailbox
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.semi_sync import Setup, make_method

ISLANDS, LAYERS = 4, 7
RING = 2 * (ISLANDS - 1) / ISLANDS  # A / L
ARMS: dict[str, tuple[dict[str, Any] | None, float, float]] = {
    # Gossip settings; overlapped and blocking payloads in the formula.
    "DiLoCo": (None, 0, RING),
    "GlobalM1": ({"mix2": "none"}, RING, 0),
    "GlobalM1LocalM2": ({}, RING, 1),
    "GlobalM1LocalM2-subset": ({"mix2_subset": ["layers.[0-2]"]}, RING, 3 / LAYERS),
    "LocalM1M2": ({"mix1": "pair"}, 1, 1),
}


@dataclass(frozen=True)
class Case:
    arm: str
    ratio: float
    failures: float
    rounds: int
    compute_s: float
    megabytes: float

    @property
    def payload_s(self) -> float:
        return self.ratio * self.compute_s / RING

    @property
    def formula(self) -> float:
        _, overlapped, blocking = ARMS[self.arm]
        return self.compute_s / (max(self.compute_s, overlapped * self.payload_s) + blocking * self.payload_s)


def inject_failures(case: Case, island: int) -> set[tuple[int, int]]:
    """Make transfers from this island to another fail half-way. Return the set in which they are recorded."""
    failed: set[tuple[int, int]] = set()
    put, send, attempts = DirectMailbox.put, GlooDataPlane._send, itertools.count()

    def fails(peer: int, exchange: int) -> bool:
        if peer != island and random.Random(f"{island}/{peer}/{exchange}").random() < case.failures:
            failed.add((peer, exchange))
        return (peer, exchange) in failed

    def failing_put(mailbox: Any, peer: Any, turn: int, topic: str, data: bytes) -> None:
        if topic.startswith(f"part:layers.{LAYERS // 2}") and fails(peer.island, turn):
            raise Unreachable("injected failure")
        put(mailbox, peer, turn, topic, data)

    def failing_send(plane: Any, groups: list[Any], *arguments: Any) -> Any:
        attempt = next(attempts)
        if any(fails(peer, attempt) for peer in range(ISLANDS)):
            threading.Timer((ISLANDS - 1) * case.payload_s / 2, groups[0].links.cut).start()
        return send(plane, groups, *arguments)

    mock.patch.object(DirectMailbox, "put", failing_put).start()
    mock.patch.object(GlooDataPlane, "_send", failing_send).start()
    return failed


def serialize_uplink() -> None:
    """Delay each message until its last byte has left, as a link does. The rate limiter alone allows bursts."""
    uplink, free_at = threading.Lock(), 0.0

    def take(bucket: TokenBucket, size: int) -> None:
        nonlocal free_at
        with uplink:
            done = free_at = max(free_at, time.monotonic()) + (size / bucket._rate if bucket._rate else 0.0)
        time.sleep(max(0.0, done - time.monotonic()))

    mock.patch.object(TokenBucket, "take", take).start()


def run_island(case: Case, address: str, island: int) -> tuple[float, float, int]:
    """Return the utilization after the first round, the peak memory added in model sizes, and the failed transfers."""
    size, gossip, failed = int(case.megabytes * 1e6), ARMS[case.arm][0], inject_failures(case, island)
    serialize_uplink()
    gc.disable()  # as TorchTitan does
    layers = nn.ModuleList(nn.ParameterList([torch.ones(size // 4 // LAYERS)]) for _ in range(LAYERS))
    config = SemiSyncConfig(num_islands=ISLANDS, sync_every=1)
    if gossip is not None:
        config.method, config.gossip = "gossip", GossipConfig(js_probe_every=0, **gossip)
    transport = TransportConfig(max_rate=8 * case.megabytes / case.payload_s if case.ratio else 0.0)
    network = IslandConfig(id=island), LighthouseConfig(address=address, heartbeat_timeout_s=60), transport
    group, before = IslandGroup(), psutil.Process().memory_info().rss
    parameters = IslandParameters([nn.ModuleDict({"layers": layers})], group)
    setup = Setup(
        config, case.rounds + 2, island, "a", time.time(), "benchmark", group, parameters, Trace(None, island, "a"),
        DrainFlag(), partial(make_transport, *network), make_mailbox=partial(open_mailbox, *network),
    )  # fmt: skip
    method, ends = make_method(setup), []
    step = method.join(0)
    while step <= case.rounds:
        time.sleep(case.compute_s)
        step = method.after_inner_step(step + 1, 1)
        ends.append(time.monotonic())
    peak, failures = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before, len(failed)
    time.sleep(case.compute_s)  # let the others finish their last round undisturbed
    method.leave("drain")
    return (len(ends) - 1) * case.compute_s / (ends[-1] - ends[0]), peak / size, failures


@contextmanager
def lighthouse() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        port = Path(folder) / "port"
        options = ["--bind", "127.0.0.1:0", "--port-file", str(port), "--heartbeat-timeout-ms", "60000"]
        command = [sys.executable, "-m", "torchtitan_diloco", "lighthouse", *options]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                while not port.exists() and process.poll() is None:
                    time.sleep(0.1)
                yield f"http://127.0.0.1:{int(port.read_text())}"
            finally:
                process.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--ratios", nargs="+", type=float, default=[1.778, 0.889], help="A / C; 0 = no limit")
    parser.add_argument("--failures", type=float, default=0.0, help="share of the transfers that fail")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--compute-s", type=float, default=4.0, help="C")
    parser.add_argument("--megabytes", type=float, default=4.0, help="size of the model")
    options = parser.parse_args()
    torch.set_num_threads(1)
    IslandParameters([nn.Linear(1, 1)], IslandGroup())  # triggers the lazy imports
    for arm, ratio in itertools.product(options.arms, options.ratios):
        case = Case(arm, ratio, options.failures, options.rounds, options.compute_s, options.megabytes)
        with lighthouse() as address, multiprocessing.get_context("fork").Pool(ISLANDS) as pool:
            busy, memory, failed = zip(
                *pool.map(partial(run_island, case, address), range(ISLANDS), 1), strict=True
            )
        print(
            f"{arm:24} A/C {ratio:.3f}  utilization {statistics.mean(busy):.1%}  formula {case.formula:.1%}  "
            f"failed transfers {sum(failed)}  peak memory {max(memory):.1f} x model",
            flush=True,
        )


if __name__ == "__main__":
    main()
