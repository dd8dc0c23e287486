"""Measure three costs of a step that could keep the GPUs of a large island waiting.

    python -m benchmarks.rank_scaling [flag] [calls] [reads]

Each is measured beside the simple way to do the same:

- ``flag``: the TCP writes in series for one flag on 32 ranks, beside gloo's all-reduce. A preloaded library, which needs a C
  compiler, delays every write. The time of a call is then divided by that delay. A busy machine can only raise the result.
- ``calls``: the CPU time of rank 0's background threads over the last gateway's, on 64 ranks with a gateway on every
  fourth. A sync here gathers a fragment of 16 small tensors, hashes it and distributes it. In the other arm, the tree of
  ranks is flat, so rank 0 calls every rank itself.
- ``reads``: the training thread's major page faults in a step of eight sequences of 4096 tokens, from a corpus that is not in
  the page cache. The other arm does not read ahead. ``--folder`` must be on a disk.
"""

import argparse
import contextlib
import ctypes
import gc
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from benchmarks.forked_island import NODE, BackgroundTime, on_ranks
from benchmarks.paired import machine
from harness.scale_inputs import SEQ_LEN, TOKENIZER, write_corpus
from torchtitan_diloco.config.schema.run import DataSource
from torchtitan_diloco.data.corpus import on_demand
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import ReadAhead, Walk
from torchtitan_diloco.island import rank_pool
from torchtitan_diloco.island.data_path import BackgroundDataPath, Gather, gathered
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.fragments import whole_model
from torchtitan_diloco.outer.sharded import Extent
from torchtitan_diloco.semi_sync.gateways.storage import hashed
from torchtitan_diloco.util.runtime import in_background

FLAG_RANKS = 32
CALL_RANKS = 64
SYNCS = 8
STEPS = 8
BATCHES = 8
DELAY_S = 0.05
LIBRARY = "slow_writes.so"
SLOW_WRITES = f"""
#include <sys/syscall.h>
#include <unistd.h>
int is_slow;
long writev(int descriptor, const void *buffers, int count) {{
    if (is_slow) usleep({round(1e6 * DELAY_S)});
    return syscall(SYS_writev, descriptor, buffers, count);
}}
"""


def writes_in_series(group: IslandGroup, agree: Callable[[], object]) -> float:
    is_slow = ctypes.c_int.in_dll(ctypes.CDLL(None), "is_slow")
    start = group.broadcast(time.monotonic() + 1.0)
    time.sleep(max(0.0, start - 0.5 - time.monotonic()))  # until the broadcast has ended on all ranks
    is_slow.value = 1
    time.sleep(max(0.0, start - time.monotonic()))
    agree()
    seconds = time.monotonic() - start
    is_slow.value = 0
    return max(group.all_gather(seconds)) / DELAY_S


def flag_on_rank() -> list[float]:
    dist.init_process_group("gloo")
    with mock.patch.dict(os.environ, MASTER_ADDR=""):  # heartbeats would only add load
        group = IslandGroup()
    arms = (lambda: group.any(flag=True), lambda: dist.all_reduce(torch.ones(1), dist.ReduceOp.MAX))
    return [min(writes_in_series(group, agree) for _ in range(2)) for agree in arms]


def flag(_: Path) -> str:
    if LIBRARY not in os.environ.get("LD_PRELOAD", ""):
        with tempfile.TemporaryDirectory() as folder:
            library = str(Path(folder, LIBRARY))
            compiler = ["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"]
            subprocess.run(compiler, input=SLOW_WRITES, text=True, check=True)
            command = [sys.executable, "-m", "benchmarks.rank_scaling", "flag"]
            output = subprocess.check_output(command, env=os.environ | {"LD_PRELOAD": library}, text=True)
        return output.splitlines()[-1]
    ours, ring = on_ranks(FLAG_RANKS, flag_on_rank)[0]
    return f"writes in series for one flag on {FLAG_RANKS} ranks: {ours:.0f}, and {ring:.0f} with gloo's all-reduce"


def calls_on_rank() -> list[float]:
    """Return the background CPU seconds per sync, with the tree and with a flat one."""
    dist.init_process_group("gloo")
    with mock.patch.dict(os.environ, MASTER_ADDR=""):
        group = IslandGroup()
    mesh = init_device_mesh("cpu", (group.size,))
    tensors = [
        distribute_tensor(torch.ones(256, 64), mesh, [Shard(0)], src_data_rank=None) for _ in range(16)
    ]
    parameters = IslandParameters([torch.nn.ParameterList(tensors)], group)
    (fragment,) = whole_model(list(parameters.specs.values()))
    each = fragment.numel // group.size
    parts = tuple(Extent(rank, rank * each, (rank + NODE) * each) for rank in range(0, group.size, NODE))
    background = BackgroundTime()
    path = BackgroundDataPath(parameters, [fragment], rank_pool.RankPool(), [parts])

    def exchange(gather: Gather) -> torch.Tensor:
        flat = gathered(gather)
        hashed(flat)
        path.prefetch(fragment, flat, wait=True)
        return flat

    def sync() -> float:
        began = background.seconds()
        gather = path.capture(fragment)
        path.load(fragment, in_background(exchange, gather).result() if group.is_gateway else None)
        return background.seconds() - began

    sync()  # builds the routes
    tree = statistics.median(sync() for _ in range(SYNCS))
    with mock.patch.object(rank_pool, "branches_of", lambda _, ranks: {rank: [rank] for rank in ranks}):
        return [tree, statistics.median(sync() for _ in range(SYNCS))]


def calls(_: Path) -> str:
    ranks = on_ranks(CALL_RANKS, calls_on_rank)
    tree, flat = (
        f"{first / other:.1f} ({1000 * first:.0f} and {1000 * other:.0f} ms)"
        for first, other in zip(ranks[0], ranks[-NODE], strict=True)
    )
    return f"rank 0's background CPU time over a gateway's on {CALL_RANKS} ranks: {tree}, and {flat} if flat"


def blocking_reads(*, reads_ahead: bool) -> float:
    """Return the mean of the steps after the first, for which nothing can be read ahead."""
    samples = open_samples(DataSource(path="corpus"), TOKENIZER, SEQ_LEN)
    on_demand.cache_clear()  # the kernel keeps mapped pages
    gc.collect()
    for path in Path("corpus").glob("*.arrow"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    walk = Walk([Source.cut(samples.digest, len(samples), shards=64, seed=0)], CALL_RANKS)
    reader = ReadAhead([samples], 0, 1)
    per_step = BATCHES if reads_ahead else sys.maxsize
    faults = []
    for _ in range(1 + STEPS):
        for _ in range(BATCHES):
            reader.next_batch(walk, per_step)
        faults.append(resource.getrusage(resource.RUSAGE_THREAD).ru_majflt)
        time.sleep(0.25)  # the GPUs compute
    return (faults[-1] - faults[0]) / STEPS


def reads(parent: Path) -> str:
    with tempfile.TemporaryDirectory(dir=parent) as folder, contextlib.chdir(folder):
        write_corpus(1)
        ahead, plain = (blocking_reads(reads_ahead=arm) for arm in (True, False))
    return f"blocking reads per step: {ahead:.1f}, and {plain:.1f} without reading ahead"


def main() -> None:
    parts = {part.__name__: part for part in (flag, calls, reads)}
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("parts", nargs="*", default=list(parts), help=f"any of {', '.join(parts)}")
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"), help="where to write the corpus")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"unknown parts: {', '.join(unknown)}")
    print(f"machine: {machine()}")
    for name in arguments.parts:
        print(parts[name](arguments.folder), flush=True)


if __name__ == "__main__":
    main()
