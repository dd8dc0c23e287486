"""Costs that grow with the corpus or with the length of a run.

    python -m benchmarks.long_run_cost [--only open prepare hub status audit sites summary rejoin] [--output FILE]

Every figure is from one fresh process on generated input, with a warm page cache. Times are CPU seconds with imports, and
memory is the peak resident size. The 14B recipe has 108,000 slots.

- open: a verified prepared corpus of 11T four-byte tokens, up to its first batch. Its files are links to one of 1 GiB.
- prepare: the peak disk space of `data prepare` for 32 gzip files of 90 MB in all, sampled every 20 ms.
- hub: importing the hub and loading its folder after 360,000 slots, against 100. The model is tiny.
- status: `slurm status` against `status` after 36,000 slots.
- audit: the ledger of one of three sites with elastic data, which is away for a third of every 3,300 slots, after 360,000
  slots against 36,000.
- sites: the audit's memory for five sites' ledgers of 36,000 slots, against one. Both are counted above an audit of 10 slots.
- summary: a second `status` after 500,000 steps with a slot each, against 2,000. Also the CPU time in which a job
  summarizes that log for the hub, without imports: the first job to do so, and the next one.
- rejoin: a real `decoupled` island with 15M parameters stops, and another trains until the hub's result log no longer
  reaches back. The figures are the bytes that the first island's next job reads and writes, over its checkpoint's size:
  from the load to its first step, and from its last step to its exit. Sockets are not counted.

Needs 3 GB of temporary disk space.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from harness.events import events
from harness.ports import free_port
from harness.real_run import offline, write_config
from harness.releases import REPO
from torchtitan_diloco.store.commit_marker import complete_checkpoints

SLOTS = 36_000
FILES = 40_979  # of 11T tokens
REJOIN = (
    "--model.n_layers 8 --model.dim 384 --model.n_heads 8 --model.ffn_dim 1024 --training.steps 10000 "
    "--checkpoint.interval 10000 --lighthouse.heartbeat_timeout_s 60 --transport.kind hub --hub.result_log_size 0.01 "
    "--semi_sync.method decoupled --semi_sync.num_islands 1 --semi_sync.sync_every 4 --semi_sync.fragments 4 "
    "--semi_sync.overlap 1 --validation.enable false"
)


class Cost(NamedTuple):
    cpu_s: float
    mb: float


def call(folder: Path, function: str, *arguments: object) -> Cost:
    """Run a function of ``harness.scale_inputs`` in a new process, in ``folder``."""
    script = REPO / "harness/scale_inputs.py"
    environment = os.environ | {
        "PYTHONPATH": str(REPO),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "PATH": f"{folder}:{os.environ['PATH']}",
        "OMP_NUM_THREADS": "1",
    }
    command = [sys.executable, "-P", str(script), function, json.dumps(arguments)]
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    return Cost(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6)


def compared(cost: Cost, reference: Cost) -> dict[str, Any]:
    return cost._asdict() | {
        "time_ratio": cost.cpu_s / reference.cpu_s,
        "memory_ratio": cost.mb / reference.mb,
    }


def opening(folder: Path) -> dict[str, Any]:
    call(folder, "write_corpus", FILES)
    return call(folder, "read_corpus")._asdict()


def prepare(folder: Path) -> dict[str, Any]:
    call(folder, "write_texts", 32, 2_800_000)
    words = "data prepare --input in --tokenizer bundled:bpe2048 --seq-len 2048 --jobs 2 --output out/corpus"
    peak = 0
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(call, folder, "command", words)
        while not job.done():
            with suppress(FileNotFoundError):
                peak = max(peak, _bytes_in(folder / "out"))
            time.sleep(0.02)
    corpus = folder / "out/corpus"
    return {
        "cpu_s": job.result().cpu_s,
        "disk_ratio": peak / _bytes_in(corpus),
    }


def _bytes_in(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*"))


def hub(folder: Path) -> dict[str, Any]:
    call(folder, "write_hubs", {"young": 100, "old": 10 * SLOTS})
    return compared(call(folder, "start_hub", "old"), call(folder, "start_hub", "young"))


def status(folder: Path) -> dict[str, Any]:
    call(folder, "write_events", SLOTS)
    return compared(call(folder, "command", "slurm status run"), call(folder, "command", "status run"))


def audit(folder: Path) -> dict[str, Any]:
    call(folder, "write_ledger", "short", SLOTS)
    call(folder, "write_ledger", "long", 10 * SLOTS)
    return compared(call(folder, "command", "data audit long"), call(folder, "command", "data audit short"))


def sites(folder: Path) -> dict[str, Any]:
    call(folder, "write_ledger", "empty", 10)
    empty = call(folder, "command", "data audit empty")
    call(folder, "write_ledger", "run", SLOTS)
    one = call(folder, "command", "data audit run")
    for island in range(1, 5):
        call(folder, "write_ledger", "run", SLOTS, island)
    five = call(folder, "command", "data audit run")
    return five._asdict() | {"memory_ratio": (five.mb - empty.mb) / (one.mb - empty.mb)}


def summary(folder: Path) -> dict[str, Any]:
    first = {}
    second = {}
    for run, steps in (("young", 2000), ("old", 500_000)):
        call(folder, "write_long_log", run, steps)
        first[run] = call(folder, "command", f"status {run}")
        second[run] = call(folder, "command", f"status {run}")
    found = compared(second["old"], second["young"]) | {"first_cpu_s": first["old"].cpu_s}
    shutil.rmtree(folder / "cache")  # a job may not see the user's cache
    for job in ("first_job_s", "next_job_s"):
        call(folder, "summarize_as_job", "old")
        found[job] = float((folder / "job_s").read_text())
    return found


def rejoin(folder: Path) -> dict[str, Any]:
    call(
        folder,
        "command",
        "data prepare --input bundled:kjv --tokenizer bundled:bpe2048 --seq-len 64 --output corpus",
    )
    write_config(folder, folder / "corpus")
    address = f"127.0.0.1:{free_port()}"
    overrides = f"{REJOIN} --hub.bind {address} --transport.urls http://{address}".split()
    serve = [sys.executable, "-m", "torchtitan_diloco", "hub", "serve", "trial.toml", *overrides]
    with subprocess.Popen(serve, cwd=folder, env=offline(), stdout=subprocess.DEVNULL) as server:
        try:
            call(folder, "train_job", 0, 8, overrides)
            _, marker = complete_checkpoints(folder / "outputs/trial/island-0/checkpoint")[0]
            call(folder, "train_job", 1, 14, overrides)
            call(folder, "train_job", 0, 2, overrides)
        finally:
            server.terminate()
    traffic = json.loads((folder / "traffic.json").read_text())
    traffic["start"] = traffic["start_read"] + traffic["start_written"]
    traffic["downloaded"] = sum(heal["bytes"] for heal in events(folder / "outputs/trial/island-0", "heal"))
    return {f"{name}_ratio": nbytes / marker.nbytes for name, nbytes in traffic.items()}


CASES = {
    "open": opening,
    "prepare": prepare,
    "hub": hub,
    "status": status,
    "audit": audit,
    "sites": sites,
    "summary": summary,
    "rejoin": rejoin,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--output", type=Path, help="a JSON file for the results")
    options = parser.parse_args()
    rows = []
    for case in options.only:
        with tempfile.TemporaryDirectory() as folder:
            found = CASES[case](Path(folder))
        rows.append({"case": case} | {key: round(value, 2) for key, value in found.items()})
        print(json.dumps(rows[-1]), flush=True)
    if options.output:
        options.output.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
