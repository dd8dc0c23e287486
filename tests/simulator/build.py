"""Compile the simulator once per source and torch version."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sysconfig
from importlib import metadata
from pathlib import Path

REPO = Path(__file__).parents[2]
SOURCES = Path(__file__).parent / "csrc"
COMPILER = os.environ.get("CXX", "g++")
PYTHON_HEADERS = Path(sysconfig.get_path("include"))


def missing_tool() -> str:
    """Return why the simulator cannot be built here, or ""."""
    if shutil.which(COMPILER) is None:
        return f"the simulated accelerator needs a C++20 compiler ({COMPILER})"
    return (
        "" if (PYTHON_HEADERS / "Python.h").exists() else "the simulated accelerator needs Python's headers"
    )


def build() -> Path:
    """Return a folder that, on PYTHONPATH, makes ``import torch`` load the simulator as a device plug-in."""
    torch = Path(str(metadata.distribution("torch").locate_file("torch")))
    sources = [path.read_text() for path in sorted(SOURCES.iterdir())]
    key = hashlib.sha256(repr((torch, metadata.version("torch"), sources)).encode()).hexdigest()[:16]
    folder = REPO / ".simulator_cache" / key
    plugin, library = folder / "simulator-0.dist-info", folder / "_simulator.so"
    plugin.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            (folder / ".gitignore").write_text("*\n")
            (plugin / "METADATA").write_text("Name: simulator\nVersion: 0\n")
            (plugin / "entry_points.txt").write_text(
                "[torch.backends]\nsim = tests.simulator.device:register\n"
            )
            _compile(torch, folder / "unfinished")
            (folder / "unfinished").rename(library)
    return folder


def _compile(torch: Path, target: Path) -> None:
    headers = (torch / "include", torch / "include/torch/csrc/api/include", PYTHON_HEADERS)
    command = [
        *(COMPILER, "-std=c++20", "-shared", "-fPIC", "-DUSE_DISTRIBUTED"),
        *(f"-isystem{folder}" for folder in headers),
        *(SOURCES / "module.cpp", "-o", target),
        *(f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-lc10", "-ltorch_cpu", "-ltorch_python"),
    ]
    subprocess.run(command, check=True)


def environment(devices: int = 8) -> dict[str, str]:
    """Return the variables that give new processes this many simulated devices."""
    return {
        "PYTHONPATH": os.pathsep.join([str(build()), str(REPO)]),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(devices))),
        "TORCHDYNAMO_DISABLE": "1",
    }
