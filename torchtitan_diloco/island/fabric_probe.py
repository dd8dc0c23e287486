"""Run, verify and time the collectives that training and a sync send between an island's nodes.

``selftest`` starts this module under torchrun, with a result file and the profile's ``fabric_gbit`` (0 if unknown).
Rank 0 rewrites the file before each stage, so that a hang leaves the name of its stage behind.
"""

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.accelerator import require_allocated_gpus
from torchtitan_diloco.store.events import write_json
from torchtitan_diloco.util.interfaces import choose_interface
from torchtitan_diloco.util.process import die_with_parent

GPU_ELEMENTS = 1 << 27
"""About one layer of a large model, so that the bandwidth and not the latency decides the time."""
CPU_ELEMENTS = 1 << 21
GATHER_ELEMENTS = 1 << 24
"""A gateway's part of a large model's fragment is at least this large."""
REPEATS = 5


@dataclass(frozen=True)
class Collective:
    """One rank's part of a collective.

    Attributes:
        run: Fills ``output``. Takes the process group as ``group``.
        node_bytes: The fewest bytes that any algorithm must send from or to the first node.
        backend: That of the process group; None for the device's own.
    """

    run: Callable[..., object]
    output: torch.Tensor
    expected: torch.Tensor
    node_bytes: int
    backend: str | None = None


@dataclass(frozen=True)
class Collectives:
    """Builds the collectives of one ``rank``. A node has ``per_node`` ranks, and a rank has ``shard`` elements."""

    rank: int
    size: int
    per_node: int
    shard: int
    device: torch.device

    def _values(self, sender: int, count: int) -> torch.Tensor:
        """Return integers that depend on the sender and the position, and are exact in bfloat16."""
        positions = torch.arange(count, dtype=torch.int32, device=self.device)
        return ((positions + sender) % 251).bfloat16()

    def all_gather(self) -> Collective:
        """Gather bfloat16 shards, as FSDP does with parameters."""
        shards = [self._values(rank, self.shard) for rank in range(self.size)]
        expected = torch.cat(shards)
        output = torch.empty_like(expected)
        run = partial(dist.all_gather_single, output, shards[self.rank])
        return Collective(run, output, expected, (self.size - self.per_node) * shards[0].nbytes)

    def reduce_scatter(self) -> Collective:
        """Sum and shard float32 values, as FSDP does with gradients."""
        values = self._values(0, self.size * self.shard).float()
        expected = self.size * values.chunk(self.size)[self.rank] + sum(range(self.size))
        output = torch.empty_like(expected)
        run = partial(dist.reduce_scatter_single, output, values + self.rank)
        # The node sends a partial sum of every shard that another node holds.
        return Collective(run, output, expected, (self.size - self.per_node) * output.nbytes)

    def _parts(self, rank: int) -> list[int]:
        """Return how many elements ``rank`` sends to each rank, and receives from it."""
        return [(rank + peer) % 3 * self.shard for peer in range(self.size)]

    def all_to_all(self) -> Collective:
        """Exchange bfloat16 parts of which some are larger and some empty, as Muon does with matrices."""
        counts = self._parts(self.rank)
        sent = torch.cat([self._values(self.rank, count) for count in counts])
        expected = torch.cat([self._values(peer, count) for peer, count in enumerate(counts)])
        output = torch.empty_like(expected)
        run = partial(dist.all_to_all_single, output, sent, counts, counts)
        remote = sum(sum(self._parts(rank)[self.per_node :]) for rank in range(self.per_node))
        return Collective(run, output, expected, remote * output.itemsize)

    def gather(self) -> Collective:
        """Send a float32 shard from every rank to the first rank of each node, as a sync does over Gloo."""
        sent_counts = [self.shard * (peer % self.per_node == 0) for peer in range(self.size)]
        received_counts = [sent_counts[self.rank]] * self.size
        sent = torch.cat([self._values(self.rank, count) for count in sent_counts]).float()
        expected = torch.cat([self._values(peer, n) for peer, n in enumerate(received_counts)]).float()
        output = torch.empty_like(expected)
        run = partial(dist.all_to_all_single, output, sent, received_counts, sent_counts)
        remote = (self.size - self.per_node) * self.shard
        return Collective(run, output, expected, remote * output.itemsize, "gloo")


def measure_gbit(collective: Collective, control: dist.ProcessGroup) -> float:
    """Return the best rate per node. Raises RuntimeError if a value arrives wrong."""
    # Training has several communicators, and some wrong settings hang only those after the first.
    group = dist.new_group(backend=collective.backend)
    synchronize = torch.get_device_module(collective.output.device).synchronize
    seconds = torch.zeros(REPEATS)
    for repeat in range(REPEATS):
        collective.output.fill_(-1)
        synchronize()
        dist.barrier(control)
        began = time.perf_counter()
        collective.run(group=group)
        synchronize()
        seconds[repeat] = time.perf_counter() - began
        if not torch.equal(collective.output, collective.expected):
            raise RuntimeError(f"rank {dist.get_rank()} on {os.uname().nodename} received wrong values")
    dist.all_reduce(seconds, dist.ReduceOp.MAX, control)  # a collective lasts until its slowest rank is done
    return 8e-9 * collective.node_bytes / seconds.min().item()


def main(file: Path, profile_gbit: int) -> None:
    die_with_parent()
    try:
        require_allocated_gpus()
    except UserError as error:
        sys.exit(f"error: {error}")
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    elements = CPU_ELEMENTS
    if device.type != "cpu":
        torch.get_device_module(device).set_device(int(os.environ["LOCAL_RANK"]))
        elements = GPU_ELEMENTS
    backend = dist.get_default_backend_for_device(device)
    layout = f"{size} ranks on {size // per_node} nodes over {backend}"
    rates: dict[str, float] = {}
    found = {"layout": layout, "gbit": rates, "profile_gbit": profile_gbit, "interface": choose_interface()}

    def begin(stage: str) -> None:
        if rank == 0:
            write_json(file, {"stage": stage, **found})

    begin("connection of the ranks")
    dist.init_process_group(backend)
    control = dist.new_group(backend="gloo")
    assert isinstance(control, dist.ProcessGroup)
    collectives = Collectives(rank, size, per_node, elements // size, device)
    on_host = Collectives(rank, size, per_node, min(elements, GATHER_ELEMENTS) // size, torch.device("cpu"))
    stages = {
        "all-gather": collectives.all_gather,
        "reduce-scatter": collectives.reduce_scatter,
        "all-to-all": collectives.all_to_all,
        "gather over Gloo": on_host.gather,
    }
    for stage, build in stages.items():
        begin(stage)
        rates[stage] = measure_gbit(build(), control)
    begin("done")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
