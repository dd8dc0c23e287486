"""Run the CLI in a fresh process that must not load slow imports."""

import subprocess
import sys
from pathlib import Path

from tests.helpers.timeouts import HANG_S

CODE = """
import sys
from torchtitan_diloco.cli import dispatch
code = dispatch(["validate", {file!r}])
heavy = {{"torch", "numpy", "numba", "torchtitan", "torchft", "datasets"}} & set(sys.modules)
sys.exit(f"imported {{heavy}}" if heavy else code)
"""


def validate(file: Path, cpu_s: int = 2) -> "subprocess.CompletedProcess[str]":
    """Run ``validate FILE``. Fail if it imports torch or similar modules (listing them) or exceeds its CPU time limit.

    The command is interactive, and CPU time does not depend on the machine's load.
    """
    code = f"import resource; resource.setrlimit(resource.RLIMIT_CPU, ({cpu_s}, {cpu_s}))" + CODE.format(
        file=str(file)
    )
    return subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False
    )
