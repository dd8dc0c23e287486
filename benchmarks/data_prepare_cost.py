"""Measure the CPU time of ``data prepare``, and the ``stat`` calls with which a job opens token files.

    python -m benchmarks.data_prepare_cost

Each ratio compares two whole commands with their children, in alternating order, and is the median of ``--pairs``.
The text is the bundled one in documents of equal length, with a different number in each.

- ``jsonl``: 20 MB of JSONL, against a program that encodes it in batches of ``tokenizers`` and writes the ids.
- ``files``: 12,000 files of 1,500 characters, against the same documents in one JSONL file. Their digests must agree.
- ``more_files``: the same text in 120,000 files, in one pair. Preparation is linear if a file costs no more than above.
- ``shards``: 2,000 gzipped JSONL files of unequal sizes in nested folders, against one gzipped file.
- ``stat``: the calls that name a Megatron file or its index, while 1 and 4 ranks train for one step. It needs strace.

Prints one JSON object.
"""

import argparse
import gzip
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
from collections.abc import Sequence
from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.paired import machine, order_of_turns, require_counts
from harness.file_calls import stats_per_token_file
from torchtitan_diloco import assets
from torchtitan_diloco.data.manifest import load_manifest

TOKENIZER = "bundled:bpe2048"
LIBRARY = """
import itertools, json, sys
import numpy as np
from tokenizers import Tokenizer

tokenizer = Tokenizer.from_file(sys.argv[1])
with open(sys.argv[2]) as lines, open("ids", "wb") as out:
    while batch := [json.loads(line)["text"] for line in itertools.islice(lines, 1000)]:
        for encoding in tokenizer.encode_batch_fast(batch):
            out.write(np.array(encoding.ids, np.uint16))
"""


class Cost(NamedTuple):
    cpu_s: float
    peak_mb: float
    """Of the largest process."""
    digest: str


def documents(count: int, length: int) -> list[str]:
    with gzip.open(assets.resolve("bundled:kjv"), "rt", encoding="utf-8") as file:
        text = file.read()
    starts = (number * length % (len(text) - length) for number in range(count))
    return [f"{number} {text[start : start + length]}" for number, start in enumerate(starts)]


def write_rows(path: Path, texts: Sequence[str]) -> None:
    rows = "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(rows, 1) if path.suffix == ".gz" else rows)


def preparation(*words: str) -> list[str]:
    options = ["--tokenizer", TOKENIZER, "--seq-len", "2048", "--output", "out/corpus"]
    return [sys.executable, "-m", "torchtitan_diloco", "data", "prepare", "--input", *words, *options]


def cost_of(command: Sequence[str]) -> Cost:
    shutil.rmtree("out", ignore_errors=True)
    environment = os.environ | {"XDG_CACHE_HOME": os.path.abspath("out/cache")}
    with open("log", "w") as log:
        child = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode:
        sys.exit(Path("log").read_text())
    digest = load_manifest("out/corpus").digest if os.path.exists("out/corpus") else ""
    return Cost(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1e3, digest)


def compare(ours: Sequence[str], other: Sequence[str], pairs: int, files: int = 0) -> dict[str, object]:
    turns = [{side: cost_of((ours, other)[side]) for side in order} for order in order_of_turns(pairs)]
    if len({cost.digest for turn in turns for cost in turn.values()} - {""}) != 1:
        sys.exit("the corpora differ")
    ratios = sorted(round(turn[0].cpu_s / turn[1].cpu_s, 2) for turn in turns)
    seconds = [statistics.median(turn[side].cpu_s for turn in turns) for side in (0, 1)]
    figures: dict[str, object] = {
        "ratio": round(statistics.median(ratios), 2),
        "ratios": ratios,
        "cpu_s": [round(each, 2) for each in seconds],
        "peak_mb": round(max(turn[0].peak_mb for turn in turns)),
    }
    if files:
        figures["microseconds_per_file"] = round((seconds[0] - seconds[1]) / files * 1e6)
    return figures


def jsonl(pairs: int) -> dict[str, object]:
    write_rows(Path("one.jsonl"), documents(13_000, 1500))
    library = [sys.executable, "-c", LIBRARY, str(assets.resolve(TOKENIZER) / "tokenizer.json"), "one.jsonl"]
    return compare(preparation("one.jsonl"), library, pairs)


def files(pairs: int, count: int = 12_000) -> dict[str, object]:
    texts = documents(count, 18_000_000 // count)
    write_rows(Path("one.jsonl"), texts)
    Path("folder").mkdir()
    for number, text in enumerate(texts):
        Path(f"folder/{number:06}.md").write_text(text, encoding="utf-8")
    return compare(preparation("folder", "--format", "file"), preparation("one.jsonl"), pairs, count)


def more_files(pairs: int) -> dict[str, object]:
    return files(1, 120_000)


def shards(pairs: int) -> dict[str, object]:
    texts = documents(20_000, 500)
    write_rows(Path("one.jsonl.gz"), texts)
    borders = [0, *sorted(random.Random(0).sample(range(1, len(texts)), 1999)), len(texts)]
    for number, (begin, end) in enumerate(pairwise(borders)):
        write_rows(Path(f"folder/{number // 200}/{number // 20:03}/{number:04}.jsonl.gz"), texts[begin:end])
    return compare(preparation("folder"), preparation("one.jsonl.gz"), pairs, 2000)


def stat(pairs: int) -> dict[str, object]:
    return {f"{ranks} rank(s)": stats_per_token_file(Path(str(ranks)).absolute(), ranks) for ranks in (1, 4)}


def main() -> None:
    arms = {arm.__name__: arm for arm in (jsonl, files, more_files, shards, stat)}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=arms, default=list(arms))
    options = parser.parse_args()
    require_counts(parser, options, "pairs")
    # The commands run in other folders, and must find this checkout.
    os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    figures: dict[str, object] = {"machine": machine()}
    for name in options.only:
        with TemporaryDirectory(prefix="data-prepare-") as folder, chdir(folder):
            figures[name] = arms[name](options.pairs)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
