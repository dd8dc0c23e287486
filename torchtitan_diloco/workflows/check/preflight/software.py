"""Check that the jobs' Python environment or image matches the site's CPUs and GPUs, and has Triton's toolchain."""

import errno
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding, causes
from torchtitan_diloco.net.reachability import needs_lighthouse
from torchtitan_diloco.slurm.sites.profiles import Profile
from torchtitan_diloco.slurm.sites.requirements import install_command, torch_index
from torchtitan_diloco.util.versions import PYTHON, pair_problem, torchft_interface_problem, untested_note
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row

INSPECT = """
import importlib.metadata, importlib.util, json, pathlib, platform, re, runpy
names = ("torch", "triton", "torchtitan", "torchft", "torchtitan_diloco")
there = {name: importlib.util.find_spec(name) for name in names}
torch = there["torch"] and there["torch"].submodule_search_locations[0]
said = runpy.run_path(torch + "/version.py") if torch else {}
groups = there["torchft"] and pathlib.Path(there["torchft"].origin or "").parent / "process_group.py"
source = groups.read_text("utf-8") if groups and groups.exists() else ""
print(json.dumps({
    "machine": platform.machine(),
    "python": ".".join(platform.python_version_tuple()[:2]),
    "missing": [name for name, found in there.items() if found is None],
    "torch": str(said.get("__version__", "")),
    "torchtitan": next((each.version for each in importlib.metadata.distributions(name="torchtitan")), ""),
    "torchft_methods": groups and re.findall(r"def (\\w*configure\\w*)[(]", source),
    "cuda": said.get("cuda"),
    "hip": said.get("hip"),
}))
"""
"""Script that reads PyTorch's build information from version.py, avoiding heavy imports."""
BUILD = "make the environment with `torchtitan-diloco build-env` (docs/guides/slurm.md#install-on-a-cluster)"

INSTALL_TRITON = "run `pip install triton`, or install a GPU build of PyTorch, which includes it"
_FROM_TRITON = re.compile(r"triton|C compiler|Python\.h", re.IGNORECASE)


def software_probes(config: RunConfig, profile: Profile) -> list[Probe]:
    if config.slurm.image:
        return [_image(config, profile)]
    python = config.slurm.python or sys.executable

    def look(until: float) -> list[Row]:
        try:
            return _judge(probe, inspect(python), config, profile)
        except OSError as error:
            if error.errno == errno.ENOEXEC:
                return [probe.row("warn", "not checked: built for a different CPU architecture", "")]
            return [probe.row("fail", f"cannot be started: {error.strerror}", "correct slurm.python")]
        except subprocess.CalledProcessError as error:
            return [probe.row("fail", (error.stderr.strip() or "it fails").splitlines()[-1], BUILD)]

    probe = Probe("Python", "here", python, BUILD, look)
    return [probe]


def inspect(python: str, container: Sequence[str] = (), timeout_s: float | None = None) -> dict[str, Any]:
    """Run `INSPECT` with this interpreter and parse its output. Raises OSError or SubprocessError."""
    command = [*container, python, "-c", INSPECT]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=timeout_s)
    return dict(json.loads(done.stdout))


def _judge(probe: Probe, found: dict[str, Any], config: RunConfig, profile: Profile) -> list[Row]:
    site = profile.site
    missing = list(found["missing"])
    if found["machine"] != site.arch:
        seen = f"it is for {found['machine']}, and the compute nodes of {profile.name} are {site.arch}"
        return [probe.row("fail", seen, f"{BUILD}, and name it as slurm.python or slurm.image")]
    if "torchft" in missing:
        missing.remove("torchft")
        if needs_lighthouse(config):
            missing.append("torchft")
    rows = []
    if missing:
        remedy = BUILD
        if missing == ["torchft"]:
            remedy = (
                'use transport.kind = "hub" or "spool", which do not need TorchFT, or build TorchFT 0.2.0 there '
                "(docs/guides/slurm.md#install-on-a-cluster)"
            )
        elif missing == ["triton"]:
            remedy = INSTALL_TRITON
        rows.append(probe.row("fail", f"it lacks {', '.join(missing)}", remedy))
    methods = found.get("torchft_methods")
    if (
        config.semi_sync.traits.per_step
        and methods is not None
        and (problem := torchft_interface_problem(methods))
    ):
        rows.append(probe.row_of("fail", problem))
    if found["torch"]:
        rows += _build_rows(probe, found, profile)
    rows = rows or [probe.row("ok", f"PyTorch {found['torch']} for {site.accelerator}, {site.arch}")]
    for row in version_rows(found, probe.place, has_gpus=site.accelerator != "none"):
        if row.outcome == "fail" and (index := torch_index(site)):  # plain pip would install CUDA 13
            row = replace(row, remedy=f"{BUILD}, with TORCH_INDEX_URL={index}")
        rows.append(row)
    return rows


def _build_rows(probe: Probe, found: dict[str, Any], profile: Profile) -> list[Row]:
    """Return a row if the site's GPUs or their driver cannot run this build of PyTorch."""
    site = profile.site
    index = torch_index(site)
    remedy = f"{BUILD}, with TORCH_INDEX_URL" + (
        f"={index}" if index else " set to PyTorch's index for these GPUs"
    )
    if not {"cuda": found["cuda"], "rocm": found["hip"], "none": True}[site.accelerator]:
        seen = f"PyTorch {found['torch']} is not built for {site.accelerator}, which the GPUs of {profile.name} need"
        return [probe.row("fail", seen, remedy)]
    if site.accelerator == "cuda" and driver_runs(site.driver_cuda, found["cuda"]) is False:
        # Only a warning, since the centre may have updated the driver. Each job checks the real one.
        seen = (
            f"PyTorch {found['torch']} is for CUDA {found['cuda']}, but the driver of {profile.name} is for CUDA "
            f"{site.driver_cuda}, so jobs could not use the GPUs"
        )
        return [
            probe.row("warn", seen, f"{remedy}; if the driver is newer, set driver_cuda in your own profile")
        ]
    return []


def driver_runs(supported: str, built_for: str) -> bool | None:
    """Return whether a driver runs a build, or None if a CUDA version is unknown. Only the major versions matter."""
    driver, build = (version.partition(".")[0] for version in (supported, built_for))
    return int(driver) >= int(build) if driver.isdecimal() and build.isdecimal() else None


def version_rows(found: dict[str, Any], place: str, has_gpus: bool) -> list[Row]:
    """Return a row unless the versions of "torchtitan" and "torch" in ``found`` are the tested pair."""
    versions = found.get("torchtitan", ""), found["torch"], found.get("python", PYTHON)
    if problem := pair_problem(*versions):
        finding = Finding.of(problem)
        return [Row("versions", "here", place, "fail", finding.message, finding.remedy)]
    if not (note := untested_note(*versions)):
        return []
    if not has_gpus:
        return [Row("versions", "here", place, "ok", note)]
    page = "docs/reference/upgrading.md#tested-versions"
    remedy = f"run `torchtitan-diloco selftest` first, or install the tested pair ({page})"
    return [Row("versions", "here", place, "warn", note, remedy)]


def _judge_image(probe: Probe, config: RunConfig, profile: Profile, until: float) -> list[Row]:
    """Check the software in an Apptainer image. Nothing fails, since a job's mounts and setup lines may add to it."""
    runtime = shutil.which("apptainer") or shutil.which("singularity") or "apptainer"
    container = [runtime, "exec", str(Path(config.slurm.image).expanduser().absolute())]
    try:
        found = inspect(config.slurm.python or "python", container, (until - time.monotonic()) / 2)
    except (OSError, subprocess.SubprocessError, ValueError):
        return [probe.row("ok", "found; its PyTorch is not checked, because its Python did not run here")]
    rows = _judge(probe, found, config, profile)
    return [replace(row, outcome="warn") if row.outcome == "fail" else row for row in rows]


def _image(config: RunConfig, profile: Profile) -> Probe:
    image, site = config.slurm.image, profile.site
    remedy = (
        "make it with `torchtitan-diloco build-env image` (docs/guides/slurm.md#install-on-a-cluster), "
        "or correct slurm.image"
    )
    if site.base_image:  # the default base lacks the site's network libraries
        remedy = f"make it in a checkout with `{install_command(site)}`, or correct slurm.image"

    def look(until: float) -> list[Row]:
        if site.container == "podman-hpc":
            return [probe.row("ok", "not checked: podman-hpc keeps images by name")]
        if "://" in image or (site.container == "pyxis" and not image.startswith(("/", "."))):
            seen = "each job fetches it" + (", from a network that jobs do not have" if site.offline else "")
            return [probe.row("fail" if site.offline else "warn", seen, "fetch it once, into a file")]
        there = any(place.exists() for place in _places(image, site.container))
        if there and site.container == "apptainer":
            return _judge_image(probe, config, profile, until)
        return [probe.row("ok" if there else "fail", "found" if there else "there is no such image")]

    probe = Probe("image", "here", image, remedy, look)
    return probe


def _places(image: str, container: str) -> list[Path]:
    """List candidate paths of an image. The Container Engine resolves bare names in its own search path."""
    if container != "edf" or "/" in image:
        return [Path(image).expanduser()]
    folders = [*filter(None, os.environ.get("EDF_PATH", "").split(":")), "~/.edf"]
    return [Path(folder).expanduser() / f"{image.removesuffix('.toml')}.toml" for folder in folders]


def toolchain_probe(gpus: bool) -> Probe:
    """Check a compute node for Triton, and for the C compiler and Python headers with which it builds GPU launchers."""

    def look(until: float) -> list[Row]:
        rows = [probe.row("fail", problem, remedy) for problem, remedy in _missing_tools(gpus)]
        return rows or [probe.row("ok", "installed, with a C compiler and Python.h" if gpus else "installed")]

    probe = Probe("Triton", "here", sys.executable, INSTALL_TRITON, look)
    return probe


def explain_failure(error: BaseException) -> str:
    """Return the message for a trainer's error that a missing tool explains, or ""."""
    texts = [str(cause) for cause in causes(error)]
    if not any(map(_FROM_TRITON.search, texts)):
        return ""
    is_import = isinstance(error, ImportError)
    return "\n".join(f"{problem}; {remedy}" for problem, remedy in _missing_tools(gpus=not is_import))


def _missing_tools(gpus: bool) -> list[tuple[str, str]]:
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


def _include_folders() -> list[Path]:
    """Return the folder that Triton passes to the compiler, and those that the environment adds."""
    scheme = sysconfig.get_default_scheme().replace("posix_local", "posix_prefix")  # Debian's has no headers
    added = (folder for name in ("CPATH", "C_INCLUDE_PATH") for folder in os.environ.get(name, "").split(":"))
    return [Path(sysconfig.get_path("include", scheme)), *map(Path, filter(None, added))]
