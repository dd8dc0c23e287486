"""Check and describe the installed versions of TorchTitan, PyTorch and TorchFT, without importing them."""

import importlib.metadata
import importlib.util
import json
import platform
import re
import subprocess
import sys
from collections.abc import Collection
from itertools import product
from pathlib import Path

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import Finding, UserError

INSTALL_03 = 'pip install "torchtitan==0.3.*"'
INSTALL_04 = 'pip install "torchtitan==0.4.*" "torch==2.16.*"'
INSTALL_05 = 'pip install "torchtitan==0.5.*" "torch==2.16.*"'
CONSTRAINTS = Path(__file__).parents[1] / "assets" / "constraints.txt"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"

MINIMUM_TORCH: dict[tuple[int, ...], tuple[int, ...]] = {(0, 3): (2, 14), (0, 4): (2, 15), (0, 5): (2, 16)}
"""By supported TorchTitan series. TorchTitan itself declares no requirement."""

OLDER_PAIR = {"torchtitan": "0.3", "torch": "2.14"}
"""The tested pair for CUDA 12 and ROCm 7.2, whose builds of PyTorch end with 2.14. That has no wheel for Python 3.15."""

TORCHFT_INTERFACES = ({"configure"}, {"get_reconfigure_handle", "reconfigure"})
"""The methods of ``torchft.process_group.ProcessGroup`` in each known interface.

Release 0.2.0 gives a process group its quorum through ``configure``. The nightly builds have ``reconfigure`` instead. Only
method ``sync`` uses either. The other methods need just the Lighthouse.
"""
INSTALL_TORCHFT = (
    'install TorchFT 0.2.0: `pip uninstall torchft-nightly; pip install --force-reinstall --no-deps "torchft==0.2.0"`, '
    "or build that version from source on aarch64, or for a Python after 3.13"
)

# Runs in its own process: a broken driver may crash it, and its context must not occupy a GPU afterwards.
_ASK_TORCH = """
import json, torch
found = {"cuda": torch.version.cuda, "rocm": torch.version.hip, "devices": "CPU"}
if torch.accelerator.is_available():
    found["devices"] = f"{torch.accelerator.device_count()} x {torch.get_device_module().get_device_name(0)}"
if torch.cuda.is_available() and torch.distributed.is_nccl_available():
    found["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))
print(json.dumps({name: value for name, value in found.items() if value}))
"""


def installed(package: str) -> str:
    """Return a package's version, or "" if it has no metadata."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def _series(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


TITAN_03 = _series(installed("torchtitan")) == (0, 3)
"""Whether TorchTitan 0.3 is installed. Code that neither this flag nor ``TITAN_04`` selects is for 0.5."""
TITAN_04 = _series(installed("torchtitan")) == (0, 4)
SERIES = "0.3" if TITAN_03 else "0.4" if TITAN_04 else "0.5"
INSTALL_TRANSFORMERS = 'pip install ".[transformers]"'


def pair_problem(torchtitan: str, torch: str, python: str = PYTHON) -> str:
    """Return one line with the remedy if these versions cannot work together, else "". Unknown versions pass."""
    if not (torchtitan and torch):
        return ""
    minimum = MINIMUM_TORCH.get(_series(torchtitan))
    if minimum is None:
        return Finding(f"TorchTitan {torchtitan} is not supported", f"run `{INSTALL_03}` or `{INSTALL_05}`")
    if _series(torch) >= minimum:
        return ""
    keep = f", or keep this torch with `{INSTALL_03}`" if _series(torch) >= MINIMUM_TORCH[0, 3] else ""
    is_older = _series(torchtitan) == _series(OLDER_PAIR["torchtitan"]) and _series(python) < (3, 15)
    wanted = (OLDER_PAIR if is_older else _tested_pair(python))["torch"]
    return Finding(
        f"TorchTitan {torchtitan} does not work with torch {torch}",
        f'run `pip install "torch=={wanted}.*"`{keep}',
    )


def _tested_pair(python: str) -> dict[str, str]:
    """Return the release series of "torch" and "torchtitan" that the constraints file gives a version of Python."""
    from packaging.requirements import Requirement  # every command imports this module, and few need that

    lines = CONSTRAINTS.read_text(encoding="utf-8").splitlines()
    constraints = [Requirement(line) for line in lines if line and not line.startswith("#")]
    return {
        each.name: str(each.specifier).strip("=.*")
        for each in constraints
        if each.name in ("torch", "torchtitan")
        and (each.marker is None or each.marker.evaluate({"python_version": python}))
    }


def untested_note(torchtitan: str, torch: str, python: str = PYTHON) -> str:
    """Return a note if these versions are not a tested pair, else "". Unknown versions pass."""
    pair = _tested_pair(python)
    tested = [(_series(each["torchtitan"]), _series(each["torch"])) for each in (pair, OLDER_PAIR)]
    if (_series(torchtitan), _series(torch)) in tested or not (torchtitan and torch):
        return ""
    return (
        f"TorchTitan {torchtitan} with torch {torch} is not the tested pair, "
        f"which is TorchTitan {pair['torchtitan']} with torch {pair['torch']}"
    )


def require_supported_pair() -> None:
    """Raise UserError if the installed TorchTitan and PyTorch cannot work together."""
    if problem := pair_problem(installed("torchtitan"), installed("torch")):
        raise UserError(problem)


def needs_03(setting: str, remedy: str) -> str:
    """Return the error message for a setting that only TorchTitan 0.3 supports."""
    return Finding(f"{setting}: not supported with TorchTitan {SERIES}", f"{remedy}, or run `{INSTALL_03}`")


def has_torchft() -> bool:
    return importlib.util.find_spec("torchft") is not None


def torchft_version() -> str | None:
    """Return the version that ``import torchft`` loads. The nightly builds are a distribution of another name."""
    spec = importlib.util.find_spec("torchft")
    beside = [str(Path(spec.origin).parents[1])] if spec and spec.origin else []
    # The metadata of an editable build is not beside its code.
    for path, name in product([beside, sys.path], ["torchft-nightly", "torchft"]):
        for found in importlib.metadata.distributions(name=name, path=path):
            return found.version
    return None


def torchft_interface_problem(methods: Collection[str]) -> Finding | None:
    """Return an error unless these methods of TorchFT's process group include a known interface."""
    if any(interface.issubset(methods) for interface in TORCHFT_INTERFACES):
        return None
    return unknown_torchft_interface(
        "its process group has neither `configure` nor `reconfigure` with handles"
    )


def unknown_torchft_interface(evidence: str) -> Finding:
    return Finding(
        f'semi_sync.method = "sync" does not know the interface of this TorchFT: {evidence}', INSTALL_TORCHFT
    )


def torchft_import_failure(setting: str, error: ImportError) -> UserError:
    """Explain why ``setting`` cannot import TorchFT. One of its dependencies may be the cause."""
    remedy = INSTALL_TORCHFT
    if (error.name or "").startswith("opentelemetry"):
        remedy = 'run `pip install "opentelemetry-sdk<1.46"`'
    return UserError(
        Finding(
            f"{setting} needs TorchFT, which cannot be imported ({error})",
            f"{remedy}; or change that setting",
        )
    )


def versions(timeout_s: float) -> dict[str, str]:
    """Describe the installation: its packages, platform and devices."""
    found = {
        "torchtitan_diloco": __version__,
        "python": platform.python_version(),
        "platform": platform.platform(),
    }
    for package in ("torch", "torchtitan"):
        found[package] = installed(package) or "not installed"
    found["torchft"] = torchft_version() or "not installed"
    try:
        asked = subprocess.run(
            [sys.executable, "-c", _ASK_TORCH], capture_output=True, timeout=timeout_s, check=True
        )
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        output = (error.stderr or b"torch did not answer").decode(errors="replace")
        reason = output.strip().rpartition("\n")[2]
        return found | {"devices": f"unknown ({reason})"}
    return found | dict(json.loads(asked.stdout.splitlines()[-1]))
