"""The collectives of ``selftest`` follow the rules of a GPU. tests/slurm sends them between nodes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S

SMALL_PROBE = """
import sys
from pathlib import Path
from torchtitan_diloco.island import fabric_probe
fabric_probe.GPU_ELEMENTS = 1000
fabric_probe.main(Path(sys.argv[1]), 0)
"""


@pytest.mark.real_processes
def test_the_probe_uses_the_accelerator(simulator: dict[str, str], tmp_path: Path) -> None:
    script = tmp_path / "probe.py"
    script.write_text(SMALL_PROBE)
    file = tmp_path / "result.json"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command = [*torchrun, "--nproc-per-node=2", script, file]
    subprocess.run(command, env=os.environ | simulator, timeout=HANG_S, check=True)
    result = json.loads(file.read_text())
    assert result["stage"] == "done" and "simccl" in result["layout"]
