"""Utilization and host memory of gossip and DiLoCo on an emulated wide-area network. Linux, root only.

    python -m benchmarks.gossip_wan --results outputs/gossip_wan.json

Each island is a process with the real method and transport, behind its own uplink. Sleeping replaces the inner steps.
C is a round's compute time, A the time of a ring all-reduce, and L the time to send the model once.
"""

import argparse
import gc
import itertools
import multiprocessing
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

import psutil
import torch
import torchft.coordination  # noqa: F401 - imported once, before the islands fork
from torch import nn

from benchmarks.paired import machine, require_counts
from harness.emulated_wan import Wan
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
from torchtitan_diloco.observe.events import Trace, write_json
from torchtitan_diloco.outer.merge.slices import FEW
from torchtitan_diloco.semi_sync import SemiSync, Setup, make_method
from torchtitan_diloco.semi_sync.methods.gossip.turns import MIX2, STAGES

FORK = multiprocessing.get_context("fork")
CONGESTION = "reno"  # available in every kernel
LAYERS = 7
LIGHTHOUSE_PORT = 29510
TCP_PAYLOAD = 1448 / 1500  # share of a full packet
ARMS: dict[str, dict[str, Any] | None] = {
    "DiLoCo": None,
    "GlobalM1": {"mix2": "none"},
    "GlobalM1LocalM2": {},
    "GlobalM1LocalM2-subset": {"mix2_subset": ["layers.[0-2]"]},
    "LocalM1M2": {"mix1": "pair"},
}


@dataclass(frozen=True)
class Case:
    arm: str
    ratio: float
    fail_every: int
    islands: int
    rounds: int
    compute_s: float
    megabytes: float
    delay_ms: float

    @property
    def payload_s(self) -> float:
        return self.ratio * self.compute_s * self.islands / (2 * (self.islands - 1))

    @property
    def rate_mbit(self) -> float:
        return 8 * self.megabytes / self.payload_s / TCP_PAYLOAD if self.ratio else 0.0

    @property
    def formula(self) -> float:
        C, A, L = self.compute_s, self.ratio * self.compute_s, self.payload_s
        round_s = {
            "DiLoCo": C + A,
            "GlobalM1": max(C, A),
            "GlobalM1LocalM2": max(C, A) + L,
            "GlobalM1LocalM2-subset": max(C, A) + 3 / LAYERS * L,
            "LocalM1M2": max(C, L) + L,
        }
        return C / round_s[self.arm]


def inject_failures(case: Case, island: int) -> set[int]:
    """Break transfers half-way. A transfer is all that one island sends in one exchange.

    Return the set that collects this island's broken exchanges.
    """
    failed: set[int] = set()
    put, send, attempts = DirectMailbox.put, GlooDataPlane._send, itertools.count(-1)
    global_mix1 = GossipConfig(**ARMS[case.arm] or {}).mix1 == "global"

    def fails(exchange: int) -> bool:
        """The exchanges of the warm-up round have negative numbers."""
        if exchange >= 0 and (exchange * case.islands + island) % case.fail_every == case.fail_every // 2:
            failed.add(exchange)
        return exchange in failed

    def failing_put(mailbox: Any, peer: Any, turn: int, topic: str, data: bytes) -> None:
        round_, stage = divmod(turn, STAGES)
        kind, _, block = topic.partition(":")
        second_half = kind == "mean" if stage != MIX2 and global_mix1 else block >= f"layers.{LAYERS // 2}"
        if second_half and round_ <= case.rounds and fails(2 * (round_ - 1) + (stage == MIX2)):
            raise Unreachable("injected failure")
        put(mailbox, peer, turn, topic, data)

    def failing_send(plane: Any, groups: list[Any], me: Any, transfer: Any) -> Any:
        if transfer.stage == "merged" and fails(next(attempts)):
            groups[0].links.cut()
        return send(plane, groups, me, transfer)

    mock.patch.object(DirectMailbox, "put", failing_put).start()
    mock.patch.object(GlooDataPlane, "_send", failing_send).start()
    return failed


class RoundCounter(Trace):
    """Counts the rounds that were aborted, or completed without a partner."""

    aborted = degraded = 0

    def event(self, event: str, **fields: Any) -> None:
        if event == "round":
            self.aborted += not fields["committed"]
            self.degraded += bool(fields.get("missed"))


def method_of(case: Case, wan: Wan, island: int, model: nn.Module, trace: Trace) -> SemiSync:
    config, group = SemiSyncConfig(num_islands=case.islands, sync_every=1), IslandGroup()
    if (gossip := ARMS[case.arm]) is not None:
        config.method, config.gossip = "gossip", GossipConfig(js_probe_every=0, **gossip)
    network = (
        IslandConfig(id=island, advertise=wan.address(island)),
        LighthouseConfig(
            address=f"http://{wan.address(case.islands)}:{LIGHTHOUSE_PORT}",
            heartbeat_interval_s=5,
            heartbeat_timeout_s=60,
            quorum_interval_s=1,
        ),
        TransportConfig(),
    )
    setup = Setup(
        config=config,
        steps=case.rounds + 2,
        island=island,
        incarnation="a",
        started=time.time(),
        run_id="benchmark",
        group=group,
        parameters=IslandParameters([model], group),
        trace=trace,
        drain=DrainFlag(),
        make_transport=partial(make_transport, *network),
        make_mailbox=partial(open_mailbox, *network),
    )
    return make_method(setup)


def run_island(case: Case, wan: Wan, island: int, joined: Any, reports: Any) -> None:
    """Run one warm-up round and the timed rounds, queue the measurements, and serve the peers until killed."""
    wan.enter(island)
    gc.disable()  # as TorchTitan does
    size, failed = int(case.megabytes * 1e6), inject_failures(case, island) if case.fail_every else set()
    layers = nn.ModuleList(nn.ParameterList([torch.ones(size // 4 // LAYERS)]) for _ in range(LAYERS))
    before, trace = psutil.Process().memory_info().rss, RoundCounter(None, island, "a")
    method, ends = method_of(case, wan, island, nn.ModuleDict({"layers": layers}), trace), []
    step = method.join(0)
    joined.wait()
    while step <= case.rounds:
        time.sleep(case.compute_s if step else 0.0)
        step = method.after_inner_step(step + 1, 1)
        ends.append(time.monotonic())
    reports.put(
        {
            "utilization": (len(ends) - 1) * case.compute_s / (ends[-1] - ends[0]),
            "added_memory_mb": (1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 10**6,
            "failed_transfers": len(failed),
            "aborted_rounds": trace.aborted,
            "degraded_rounds": trace.degraded,
        }
    )
    signal.pause()


@contextmanager
def lighthouse(wan: Wan, site: int) -> Iterator[None]:
    with tempfile.TemporaryDirectory() as folder:
        ready, bind = Path(folder) / "port", f"{wan.address(site)}:{LIGHTHOUSE_PORT}"
        options = ["--bind", bind, "--port-file", str(ready), "--heartbeat-timeout-ms", "60000"]
        options += ["--join-timeout-ms", "5000"]  # a saturated uplink delays quorum requests
        command = wan.command(site, [sys.executable, "-m", "torchtitan_diloco", "lighthouse", *options])
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                while not ready.exists() and process.poll() is None:
                    time.sleep(0.1)
                yield
            finally:
                process.kill()


def run_islands(case: Case, wan: Wan) -> list[dict[str, float]]:
    # The links are unlimited until all islands have downloaded the initial model.
    joined = FORK.Barrier(case.islands, partial(wan.set, 1e6 * case.rate_mbit, case.delay_ms / 1000))
    reports = FORK.Queue()
    islands = [
        FORK.Process(target=run_island, args=(case, wan, i, joined, reports)) for i in range(case.islands)
    ]
    with ExitStack() as stack:
        for island in islands:
            island.start()
            stack.callback(island.join)
            stack.callback(island.kill)
        while reports.qsize() < len(islands):
            if not all(island.is_alive() for island in islands):
                raise RuntimeError(f"an island failed in {case}")
            time.sleep(0.1)
        return [reports.get() for _ in islands]


def measure(case: Case) -> dict[str, Any]:
    psutil.cpu_percent()
    wan = Wan(case.islands + 1, 0.0, case.delay_ms / 1000, CONGESTION, shared_uplink=True)
    with wan, lighthouse(wan, case.islands):
        reports = run_islands(case, wan)
    return asdict(case) | {
        "rate_mbit": round(case.rate_mbit, 2),
        "formula": round(case.formula, 3),
        "utilization": round(fmean(one["utilization"] for one in reports), 3),
        "failed_transfers": sum(one["failed_transfers"] for one in reports),
        **{
            key: max(one[key] for one in reports)
            for key in ("aborted_rounds", "degraded_rounds", "added_memory_mb")
        },
        "machine_cpu_percent": psutil.cpu_percent(),
    }


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--results", type=Path, help="JSON file to write")
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--ratios", nargs="+", type=float, default=[1.778, 0.889], help="A / C; 0 = no limit")
    parser.add_argument(
        "--fail-every", nargs="+", type=int, default=[0], help="transfers per failure; 0 = none"
    )
    parser.add_argument("--islands", type=int, default=6)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--compute-s", type=float, default=6.0, help="C")
    parser.add_argument("--megabytes", type=float, default=4.0, help="size of the model")
    parser.add_argument("--delay-ms", type=float, default=5.0, help="one-way delay")
    parser.add_argument("--jobs", type=int, default=1, help="cases to run at once, each on its own network")
    args = parser.parse_args()
    require_counts(parser, args, "rounds", "jobs", "compute_s", "megabytes")
    if args.islands <= FEW:
        parser.error(
            f"--islands must exceed {FEW}, or DiLoCo uses an all-gather and its formula does not apply"
        )
    return args


def main() -> None:
    args = parse()
    torch.set_num_threads(1)
    IslandParameters([nn.Linear(1, 1)], IslandGroup())  # triggers the lazy imports
    cases = [
        Case(arm, ratio, fail_every, args.islands, args.rounds, args.compute_s, args.megabytes, args.delay_ms)
        for ratio, arm, fail_every in itertools.product(args.ratios, args.arms, args.fail_every)
    ]
    results: dict[str, Any] = {"machine": machine(), "jobs": args.jobs, "runs": []}
    with ProcessPoolExecutor(args.jobs, FORK) as pool:
        for run in pool.map(measure, cases):
            print(" ".join(f"{key}={value}" for key, value in run.items()), flush=True)
            results["runs"].append(run)
            if args.results:
                args.results.parent.mkdir(parents=True, exist_ok=True)
                write_json(args.results, results)


if __name__ == "__main__":
    main()
