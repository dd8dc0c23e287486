"""Compare the duration of one slot with TorchFT's stock ``DiLoCo``: two islands on loopback, identical tensors.

    python -m benchmarks.sync_cost                       # fp32 and int8 against stock: about 3 minutes, 10 GB

The model is Llama-like, with 50 million parameters in 199 tensors. There is one fragment and no overlap, so training
blocks during the slot. Our side is the production path (method, gloo transport and Lighthouse, from snapshot to scatter,
with all digests). The stock side is ``prepare_sync`` and ``perform_sync`` of ``torchft.local_sgd.DiLoCo`` under a
``Manager``; its quorum time is shown but not counted. Each island is a separate process with one torch thread.

To cancel drift in machine speed, the sides alternate slot by slot (A B B A B A A B ...). A slot's duration is that of the
slower island. The result is the median ratio of adjacent slots, with a 95 % bootstrap interval.
"""

import argparse
import contextlib
import multiprocessing
import os
import platform
import shlex
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from benchmarks.paired import interval, machine, order_of_turns, require_counts
from benchmarks.sync_sides import ISLANDS, Job, Shape, serve

WIRES = ("fp32", "bf16", "int8", "int4", "fp4_e3m0", "topk")
WARM_UP_SLOTS = 3  # allocates momentum and touches every buffer
MB = 1e6


class Slot(NamedTuple):
    """One slot: the slower island's wall time, and one island's CPU time, bytes sent and wait for a quorum."""

    wall: float
    cpu: float
    sent: int
    quorum: float


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--wire", default="fp32,int8", help="wire formats to compare with stock")
    parser.add_argument("--pairs", type=int, default=24, help="pairs of slots per wire format")
    parser.add_argument("--layers", type=int, default=Shape().layers, help="number of model layers")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "pairs", "layers")
    arguments.wire = arguments.wire.split(",")
    if unknown := [wire for wire in arguments.wire if wire not in WIRES]:
        parser.error(f"--wire {unknown[0]}: choose from {', '.join(WIRES)}")
    return arguments


class Side:
    """Two islands that exchange with each other."""

    def __init__(self, kind: str, shape: Shape, folder: str) -> None:
        from torchft.coordination import LighthouseServer

        self._lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=1000)
        address = f"http://127.0.0.1:{self._lighthouse.address().rsplit(':', 1)[1]}"
        context = multiprocessing.get_context("spawn")
        self._processes: list[BaseProcess] = []
        self._orders: list[Connection] = []
        for island in range(ISLANDS):
            here, there = context.Pipe()
            job = Job(kind, island, shape, f"{folder}/{kind}", address)
            process = context.Process(target=serve, args=(job, there), daemon=True)
            process.start()
            there.close()
            self._processes.append(process)
            self._orders.append(here)
        self.numel: int = self._collect()[0]
        for _ in range(WARM_UP_SLOTS):
            self.turn()

    def ask(self, order: str) -> list[Any]:
        """Send a request to both islands, which run it concurrently, and return their replies."""
        for orders in self._orders:
            orders.send(order)
        return self._collect()

    def _collect(self) -> list[Any]:
        return [orders.recv() for orders in self._orders]

    def turn(self) -> Slot:
        self.ask("train")
        walls, cpus, sent, quorums = zip(*self.ask("slot"), strict=True)
        return Slot(max(walls), statistics.mean(cpus), sent[0], statistics.mean(quorums))

    def peak(self) -> tuple[int, int]:
        """Return the larger peak in a slot, excluding parameters and numba, and the memory of numba, in bytes."""
        self.ask("forget peak")
        self.turn()
        above, compiler = max(self.ask("peak"))
        return above, compiler

    def close(self) -> None:
        """Stop the islands, immediately if one of them is unresponsive."""
        with contextlib.suppress(EOFError, OSError):
            self.ask("end")
        for process in self._processes:
            process.kill()
            process.join()
        self._lighthouse.shutdown()


@contextlib.contextmanager
def sides(kinds: Sequence[str], shape: Shape) -> Iterator[list[Side]]:
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        made = []
        for kind in kinds:
            made.append(Side(kind, shape, folder))
            stack.callback(made[-1].close)
        yield made


def compare(wire: str, arguments: argparse.Namespace, shape: Shape) -> None:
    """Print the comparison with stock for one wire format."""
    with sides(["stock", wire], shape) as (stock, ours):
        slots: tuple[list[Slot], list[Slot]] = ([], [])
        for turns in order_of_turns(arguments.pairs):
            for side in turns:
                slots[side].append((stock, ours)[side].turn())
        (stock_peak, _), (peak, compiler) = stock.peak(), ours.peak()
    quorums = [s.quorum for s in slots[0]]
    theirs = [s.wall - q for s, q in zip(slots[0], quorums, strict=True)]
    ratios = [b.wall / a for a, b in zip(theirs, slots[1], strict=True)]
    low, high = interval(ratios)
    sent = slots[1][0].sent
    print(f"\n== {wire}: {stock.numel / 1e6:.1f}M parameters, {sent / MB:.0f} MB sent by each island")
    print(
        f"stock: {statistics.median(theirs):.3f} s, and its quorum {1000 * statistics.median(quorums):.1f} ms"
    )
    print(f"ours:  {statistics.median(s.wall for s in slots[1]):.3f} s")
    print(
        f"ratio: {statistics.median(ratios):.3f}  (95 % interval {low:.3f} to {high:.3f}, {len(ratios)} pairs)"
    )
    used = [statistics.median(s.cpu for s in side) for side in slots]
    print(f"CPU seconds of one island: {used[1]:.3f}, stock {used[0]:.3f}")
    whole = 4 * stock.numel
    print(
        f"peak memory above the parameters: {peak / whole:.2f}x of them, stock {stock_peak / whole:.2f}x; "
        f"and {compiler / MB:.0f} MB for numba, however large the model is"
    )


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ.setdefault("RUST_LOG", "error")  # TorchFT reports every quorum
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    import torch

    shape = Shape(layers=arguments.layers)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.sync_cost', *argv])}")
    print(f"machine: {machine()}")
    print(f"torch {torch.__version__}, Python {platform.python_version()}, torchft {version('torchft')}")
    for wire in arguments.wire:
        compare(wire, arguments, shape)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
