"""Measure the bytes that a job reads from disk to open a corpus and to load samples.

    python -m benchmarks.job_start --megabytes 400

Prepares a corpus of synthetic tokens, writes and verifies a Megatron corpus of the same size, and opens each twice with its
files and stamps evicted from the page cache. To measure another version, put it on PYTHONPATH. TMPDIR must be on a local
disk. Prints one JSON object per job.
"""

import argparse
import contextlib
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import psutil

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.megatron import HEADER, MAGIC
from torchtitan_diloco.data.preparing import prepare
from torchtitan_diloco.data.reading.samples import open_samples

TOKENIZER, SEQ_LEN, SAMPLES = "bundled:bpe2048", 4096, 16
DOCUMENT = np.arange(500, dtype=np.uint16)  # 1 kB


def prepared_corpus(folder: Path, megabytes: int) -> Path:
    """Run the real preparation, but without the minutes of tokenisation."""
    with patch.object(prepare, "_documents", lambda *_: [(0, [DOCUMENT] * 1000)] * megabytes):
        prepare.prepare(["bundled:kjv"], TOKENIZER, SEQ_LEN, folder / "corpus")
    return folder / "corpus"


def megatron_corpus(folder: Path, megabytes: int) -> Path:
    count, path = 1000 * megabytes, folder / "corpus.bin"
    np.tile(DOCUMENT, count).tofile(path)
    arrays = np.full(count, len(DOCUMENT), "<i4"), np.arange(count) * DOCUMENT.nbytes, np.arange(count + 1)
    path.with_suffix(".idx").write_bytes(b"".join([HEADER.pack(MAGIC, 1, 8, count, count + 1), *arrays]))
    with contextlib.redirect_stdout(sys.stderr):
        assert dispatch(["data", "verify", str(path)]) == 0
    return path


def evict(folder: Path) -> None:
    time.sleep(2)  # pages that are still being read ahead cannot be evicted
    for path in filter(Path.is_file, folder.rglob("*")):
        with open(path, "rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def megabytes_read() -> float:
    return psutil.Process().io_counters().read_bytes / 1e6


def job(path: Path) -> dict[str, float]:
    start = megabytes_read()
    samples = open_samples(SimpleNamespace(path=str(path), prepare_from=""), TOKENIZER, SEQ_LEN)
    opened = megabytes_read()
    samples.read(np.random.default_rng(0).integers(len(samples), size=SAMPLES))
    return {"open_mb": round(opened - start, 3), "samples_mb": round(megabytes_read() - opened, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=400)
    megabytes = parser.parse_args().megabytes
    for make in (prepared_corpus, megatron_corpus):
        with tempfile.TemporaryDirectory() as folder:
            os.environ["XDG_CACHE_HOME"] = f"{folder}/cache"
            path = make(Path(folder), megabytes)
            for number in (1, 2):
                evict(Path(folder))
                print(json.dumps({"corpus": make.__name__, "job": number, **job(path)}), flush=True)


if __name__ == "__main__":
    main()
