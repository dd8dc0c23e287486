"""Compile the stub once per source and torch version."""

import os
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import torch

from tests.helpers.device_plugins import PYTHON_HEADERS, REPO, build_once

SOURCES = Path(__file__).parent / "csrc"
COMPILER = os.environ.get("CC", "gcc")
LIBRARY = "libcuda.so.1"


def missing_tool() -> str:
    """Return why the stub cannot be used here, or ""."""
    if sys.platform != "linux" or not (torch.version.cuda or "").startswith("13."):
        return (
            f"the stub CUDA driver needs Linux and PyTorch's build for CUDA 13, not torch {torch.__version__}"
        )
    for package in ("nvidia-cuda-runtime", "triton"):
        if not any(metadata.distributions(name=package)):
            return f"the stub CUDA driver needs the headers of the package {package}"
    if shutil.which(COMPILER) is None:
        return f"the stub CUDA driver needs a C compiler ({COMPILER})"
    return "" if (PYTHON_HEADERS / "Python.h").exists() else "Triton needs Python's headers"


def build() -> Path:
    """Return the library's folder. On PYTHONPATH, it makes ``import torch`` install the substitutes."""
    return build_once(SOURCES, LIBRARY, _compile, on_import="tests.cuda_stub.substitutes:install")


def _compile(target: Path) -> None:
    # The structures must be those of PyTorch's runtime. Its headers include some that only Triton ships.
    headers = (
        metadata.distribution("nvidia-cuda-runtime").locate_file("nvidia/cu13/include"),
        metadata.distribution("triton").locate_file("triton/backends/nvidia/include"),
    )
    command = [
        *(COMPILER, "-std=gnu11", "-D_GNU_SOURCE", "-O1", "-Wall", "-shared", "-fPIC"),
        *(f"-isystem{folder}" for folder in headers),
        *(*sorted(SOURCES.glob("*.c")), "-o", target, f"-Wl,-soname,{LIBRARY}"),
    ]
    subprocess.run(command, check=True)


def environment(devices: int = 8, memory: float = 80e9, capability: int = 80) -> dict[str, str]:
    """Return the variables that give new processes stub GPUs.

    Args:
        memory: The bytes that a process can allocate on its device.
        capability: 80 for an A100, or 90 for an H100.
    """
    folder = build()
    return {
        "LD_PRELOAD": str(folder / LIBRARY),
        "TRITON_LIBCUDA_PATH": str(folder),
        "PYTHONPATH": os.pathsep.join([str(folder), str(REPO)]),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(devices))),
        "CUDA_STUB_MEMORY": str(int(memory)),
        "CUDA_STUB_CAPABILITY": str(capability),
        # The user's own caches must not keep the results of autotuning on the stub.
        "TORCHINDUCTOR_CACHE_DIR": str(folder / "inductor"),
        "TRITON_CACHE_DIR": str(folder / "triton"),
        "TORCHINDUCTOR_COMPILE_THREADS": "1",
    }
