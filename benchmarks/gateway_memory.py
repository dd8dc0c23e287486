"""Measure blocked training time and outer-loop memory for one and four gateways.

    python -m benchmarks.gateway_memory

Each arm is one island of four FSDP ranks with a real hub on loopback: four fragments, fp4, and one slot per step. An inner
step is a sleep that is long enough to hide the exchange. The island then restarts from an old checkpoint and downloads the
whole state. ``gateway_ranks.py`` runs the ranks.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.workflows.plan.resources import gateway_memory, rank_memory

HERE = Path(__file__).resolve().parent


def modelled_bytes(parameters: int, gateways: int) -> float:
    config = RunConfig()
    sync, config.transport.kind, config.checkpoint.enable = config.semi_sync, "hub", False
    sync.sync_every, sync.fragments, sync.overlap, sync.codec.wire = 4, 4, 1, "fp4_e3m0"
    return sum((gateway_memory(config, parameters, gateways) | rank_memory(config, parameters, 4)).values())


def measure(millions: int, gateways: int, spool: Path | None = None) -> dict[str, Any]:
    """Run one arm. Times are the median over slots of the slowest rank; memory is that of the largest rank."""
    hub = HubServer(
        "127.0.0.1", 0, "run", Timeouts(60.0), None, log_size=0.0, spools=[spool] if spool else []
    )
    thread = hub.in_thread()
    try:
        with tempfile.TemporaryDirectory() as folder:
            command = [
                sys.executable,
                "-m",
                "benchmarks.gateway_ranks",
                spool or hub.url,
                str(millions),
                str(gateways),
            ]
            environment = os.environ | {"PYTHONPATH": str(HERE.parent), "OMP_NUM_THREADS": "1"}
            subprocess.run(command, cwd=folder, env=environment, check=True)
            trained, rejoined = (
                [json.loads(file.read_text()) for file in Path(folder).glob(f"{phase}-*.json")]
                for phase in ("train", "rejoin")
            )
    finally:
        hub.stop()
        thread.join()
    slowest = lambda key: round(statistics.median(map(max, *(rank[key] for rank in trained))), 4)
    return {
        "parameters": trained[0]["parameters"],
        "gateways": gateways,
        "blocked_s": slowest("blocked_s"),
        "two_copies_s": slowest("copies_s"),
        "steady_mb": round(max(rank["peak"] for rank in trained) / 1e6),
        "rejoin_mb": round(max(rank["peak"] for rank in rejoined) / 1e6),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--millions", type=int, nargs="+", default=[20, 200], help="model sizes")
    parser.add_argument("--gateways", type=int, nargs="+", default=[1, 4])
    parser.add_argument(
        "--spool", type=Path, help="exchange through this empty folder, whose delay the steps do not hide"
    )
    parser.add_argument("--results", type=Path, help="JSON file to write")
    arguments, rows = parser.parse_args(), []
    for millions in arguments.millions:
        for gateways in arguments.gateways:
            spool = arguments.spool and arguments.spool.resolve() / f"{millions}-{gateways}"
            row = measure(millions, gateways, spool)
            rows.append(row | {"modelled_mb": round(modelled_bytes(row["parameters"], gateways) / 1e6)})
            print(rows[-1], flush=True)
    if arguments.results:
        arguments.results.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
