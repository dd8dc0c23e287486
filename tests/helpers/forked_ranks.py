"""Run multi-rank test cases with a single startup cost: one process imports everything and forks each case's ranks.

Every case has fresh processes, since TorchTitan and DTensor keep the meshes of a process's first trainer. The process
that forks is run as: python -m tests.helpers.forked_ranks ORDER_FILE
"""

import faulthandler
import importlib
import json
import os
import subprocess
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from harness.ports import free_port
from tests.helpers.timeouts import HANG_S

REPO = Path(__file__).parents[2]


def run_cases(folder: Path, cases: Mapping[str, dict[str, Any]]) -> None:
    """Run each named case on ``case["size"]`` ranks: ``case["call"]`` ("module:function") with the other items.

    A case's ranks end after ``HANG_S``. Use ``facts`` to read the return values.
    """
    order = [{"name": name, "port": free_port(), **case} for name, case in cases.items()]
    (folder / "order.json").write_text(json.dumps(order))
    with open(folder / "cases.log", "wb") as log:
        command = [
            sys.executable,
            "-W",
            "ignore",
            "-m",
            "tests.helpers.forked_ranks",
            str(folder / "order.json"),
        ]
        subprocess.run(command, cwd=REPO, stdout=log, stderr=subprocess.STDOUT, check=True)


def facts(folder: Path, case: str) -> list[dict[str, Any]]:
    """Return the case's result on each rank. Fail the test if the case raised or did not finish."""
    outcomes = json.loads((folder / f"{case}.json").read_text())
    for rank, outcome in enumerate(outcomes):
        log = (folder / f"{case}.log").read_text(errors="replace")[-20_000:]
        assert "facts" in outcome, f"rank {rank}, case {case!r}: {outcome['raised']}\n{log}"
    return [outcome["facts"] for outcome in outcomes]


def start_rank(rank: int, case: dict[str, Any], log: int, result: Path) -> int:
    """Fork a child that runs the case as ``rank`` and writes its outcome to ``result``. Return its process id."""
    pid = os.fork()
    if pid:
        return pid
    os.dup2(log, 1)
    os.dup2(log, 2)
    # A rank that crashes or hangs leaves the stacks of its threads in the log.
    faulthandler.enable()
    faulthandler.dump_traceback_later(HANG_S, exit=True)
    from tests.helpers import tiny

    module, function = case["call"].split(":")
    arguments = {k: v for k, v in case.items() if k not in ("name", "size", "port", "call")}
    os.environ.update(tiny.rank_environment(rank, case["size"], case["port"]))
    try:
        outcome = {"facts": getattr(importlib.import_module(module), function)(**arguments)}
    except BaseException:  # noqa: BLE001 - reported to the test that reads this case
        outcome = {"raised": traceback.format_exc()}
    result.write_text(json.dumps(outcome))
    sys.stdout.flush()
    os._exit(0)  # skips cleanup of the parent's resources


def run_case(case: dict[str, Any], folder: Path) -> list[dict[str, Any]]:
    results = [folder / f"{case['name']}.rank-{rank}.json" for rank in range(case["size"])]
    for result in results:
        result.unlink(missing_ok=True)  # an earlier case of this name must not stand in for one that hangs
    with open(folder / f"{case['name']}.log", "wb") as log:
        ranks = [start_rank(rank, case, log.fileno(), result) for rank, result in enumerate(results)]
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in ranks]
    return [
        json.loads(result.read_text()) if result.exists() else {"raised": f"no result, and exit code {code}"}
        for result, code in zip(results, codes, strict=True)
    ]


def main() -> None:
    order_file = Path(sys.argv[1])
    order = json.loads(order_file.read_text())
    for case in order:
        importlib.import_module(case["call"].split(":")[0])  # import once, before the first fork
    for case in order:
        outcomes = run_case(case, order_file.parent)
        (order_file.parent / f"{case['name']}.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main()
