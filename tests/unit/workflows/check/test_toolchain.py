"""A missing Triton, C compiler or Python.h is named by preflight and by the trainer."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from harness.real_run import QUICKSTART
from tests.helpers import tiny
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.workflows.check.preflight.software import explain_failure, toolchain_probe


@pytest.mark.parametrize("missing", ["", "Triton is not", "C compiler", "Python.h"])
def test_each_missing_tool_is_a_row(missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sysconfig, "get_path", lambda *_: str(tmp_path))
    monkeypatch.setenv("CC", "no-such-cc" if missing == "C compiler" else sys.executable)
    for name in ("CPATH", "C_INCLUDE_PATH"):
        monkeypatch.delenv(name, raising=False)
    if missing != "Python.h":
        (tmp_path / "Python.h").touch()
    if missing == "Triton is not":
        monkeypatch.setitem(sys.modules, "triton", None)
    (row,) = toolchain_probe(gpus=True).look(0)
    assert row.outcome == ("fail" if missing else "ok") and missing in row.seen
    (on_cpu,) = toolchain_probe(gpus=False).look(0)
    assert (on_cpu.outcome == "fail") == (missing == "Triton is not")
    failed_build = subprocess.CalledProcessError(1, ["gcc", "-I/env/triton/backends/nvidia/include"])
    assert explain_failure(failed_build) == (f"{row.seen}; {row.remedy}" if missing else "")
    assert explain_failure(RuntimeError("out of memory")) == ""


@pytest.mark.slow
@pytest.mark.titan03  # 0.5 trains on a CPU without Triton
def test_a_trainer_without_triton_ends_its_chain_with_the_remedy(tmp_path: Path) -> None:
    program = "import sys; sys.modules['triton'] = None; from torchtitan_diloco import train; train.main()"
    arguments = [
        "--job.config_file",
        QUICKSTART,
        "--semi_sync.method",
        "none",
        "--semi_sync.num_islands",
        "1",
    ]
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=tmp_path, env=os.environ | tiny.rank_environment(0, 1, 9), capture_output=True, text=True, timeout=HANG_S,
        check=False,
    )  # fmt: skip
    assert done.returncode == 2 and "pip install triton" in done.stderr and "Traceback" not in done.stderr
    assert read_state(next(tmp_path.glob("outputs/*/island-0"))).state == "fatal"
