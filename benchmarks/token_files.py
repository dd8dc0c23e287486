"""Measure how a source of many token files opens and reads, against the same tokens in one file.

    python -m benchmarks.token_files --files 2000

For each format, a new process that may hold 1,024 file descriptors verifies the source, and another opens it as a job does.
That one then reads the same random batches from both sources in turns. The files are in the page cache. Times are CPU
seconds unless they say otherwise. Prints one JSON object per format.
"""

import argparse
import json
import os
import resource
import statistics
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from benchmarks.paired import interval, machine, order_of_turns, require_counts
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.megatron import HEADER, MAGIC
from torchtitan_diloco.data.reading.samples import Samples, open_samples

TOKENIZER = "bundled:bpe2048"
EOS = 1
SEQ_LEN = 4096
BATCH = 16
BATCHES = 40  # in one turn
DOCUMENT = 500  # tokens
DESCRIPTORS = 1024


def write(path: Path, ids: np.ndarray) -> None:
    """Write the documents [count, DOCUMENT] in the format of the path's suffix."""
    path.parent.mkdir(exist_ok=True)
    ids.tofile(path)
    count, bounds = len(ids), np.arange(len(ids) + 1)
    if path.suffix == ".bin":
        arrays = np.full(count, DOCUMENT, "<i4"), bounds[:-1] * DOCUMENT * ids.itemsize, bounds
        path.with_suffix(".idx").write_bytes(b"".join([HEADER.pack(MAGIC, 1, 8, count, count + 1), *arrays]))
    elif path.suffix == ".ds":
        (bounds[1:] * DOCUMENT).tofile(f"{path}.index")


def measure_opening(folder: Path) -> tuple[Samples, dict[str, float]]:
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    wall, cpu = time.perf_counter(), time.process_time()
    samples = open_samples(DataSource(path=str(folder)), TOKENIZER, SEQ_LEN)
    return samples, {
        "cpu_s": round(time.process_time() - cpu, 2),
        "wall_s": round(time.perf_counter() - wall, 2),
        "process_mb": round(psutil.Process().memory_info().rss / 1e6),
    }


def first_job(folder: Path) -> dict[str, float]:
    return measure_opening(folder / "many")[1]


def seconds_to_read(samples: Samples, batches: np.ndarray) -> float:
    start = time.process_time()
    for ids in batches:
        samples.read(ids)
    return time.process_time() - start


def later_job(folder: Path, pairs: int) -> dict[str, Any]:
    many, opening = measure_opening(folder / "many")
    sides = measure_opening(folder / "one")[0], many
    rng, ratios = np.random.default_rng(0), []
    # A file is mapped when it is first read, so one pass over both sources is timed apart.
    every = np.array_split(rng.permutation(len(many)), max(1, len(many) // BATCH))
    first = [seconds_to_read(samples, every) for samples in sides]
    for turns in order_of_turns(pairs):
        batches = rng.integers(len(many), size=(BATCHES, BATCH))
        seconds = {side: seconds_to_read(sides[side], batches) for side in turns}
        ratios.append(seconds[0] / seconds[1])
    return {
        "open": opening,
        "speed_of_one_file": round(statistics.median(ratios), 3),
        "interval": [round(bound, 3) for bound in interval(ratios)],
        "speed_in_first_epoch": round(first[0] / first[1], 3),
        "samples_per_s": round(BATCHES * BATCH / seconds[1]),
    }


def in_new_process(function: Any, *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=2000)
    parser.add_argument("--documents", type=int, default=200, help="per file, of 1 kB each")
    parser.add_argument("--pairs", type=int, default=40)
    options = parser.parse_args()
    require_counts(parser, options, "files", "documents", "pairs")
    ids = np.random.default_rng(0).integers(2, 2048, (options.files, options.documents, DOCUMENT), np.uint16)
    ids[..., -1] = EOS
    for suffix in (".bin", ".ds", ".npy"):
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            os.environ["XDG_CACHE_HOME"] = str(folder / "cache")
            write(folder / "one" / f"all{suffix}", ids.reshape(-1, DOCUMENT))
            for number, part in enumerate(ids):
                write(folder / "many" / f"{number:05}{suffix}", part)
            result = {"format": suffix, "verify": in_new_process(first_job, folder)}
            result |= in_new_process(later_job, folder, options.pairs)
            print(json.dumps(result | {"machine": machine()}), flush=True)


if __name__ == "__main__":
    main()
