"""Check for Triton, and for the C compiler and Python headers with which it builds its GPU launchers."""

import importlib.util
import os
import re
import shutil
import sys
import sysconfig
from pathlib import Path

from torchtitan_diloco.errors import causes
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row

INSTALL_TRITON = "run `pip install triton`, or install a GPU build of PyTorch, which includes it"
_FROM_TRITON = re.compile(r"triton|C compiler|Python\.h", re.IGNORECASE)


def missing_tools(gpus: bool) -> list[tuple[str, str]]:
    """Return (problem, remedy) for each tool that this interpreter lacks. TorchTitan imports Triton even on a CPU."""
    found = []
    if importlib.util.find_spec("triton") is None:
        found.append((f"Triton is not installed for {sys.executable}", INSTALL_TRITON))
    if not gpus:
        return found
    compilers = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    if not any(map(shutil.which, compilers)):
        problem = f"Triton needs a C compiler, and {' or '.join(map(repr, compilers))} is not found"
        found.append((problem, "load a compiler module in slurm.setup, add gcc to the image, or set CC"))
    if not any((folder / "Python.h").exists() for folder in _include_folders()):
        problem = f"Triton needs Python.h, which is not in {_include_folders()[0]}"
        found.append((problem, "use a Python with its headers (python3-dev), such as a module's or conda's"))
    return found


def toolchain_probe(gpus: bool) -> Probe:
    """Build the probe for a compute node."""

    def look(until: float) -> list[Row]:
        rows = [probe.row("fail", problem, remedy) for problem, remedy in missing_tools(gpus)]
        return rows or [probe.row("ok", "installed, with a C compiler and Python.h" if gpus else "installed")]

    probe = Probe("Triton", "here", sys.executable, INSTALL_TRITON, look)
    return probe


def explain_failure(error: BaseException) -> str:
    """Return the message for a trainer's error that a missing tool explains, or ""."""
    texts = [str(cause) for cause in causes(error)]
    if not any(map(_FROM_TRITON.search, texts)):
        return ""
    is_import = isinstance(error, ImportError)
    return "\n".join(f"{problem}; {remedy}" for problem, remedy in missing_tools(gpus=not is_import))


def _include_folders() -> list[Path]:
    """Return the folder that Triton passes to the compiler, and those that the environment adds."""
    scheme = sysconfig.get_default_scheme().replace("posix_local", "posix_prefix")  # Debian's has no headers
    added = (folder for name in ("CPATH", "C_INCLUDE_PATH") for folder in os.environ.get(name, "").split(":"))
    return [Path(sysconfig.get_path("include", scheme)), *map(Path, filter(None, added))]
