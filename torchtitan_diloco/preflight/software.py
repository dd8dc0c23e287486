"""Check that the jobs' Python environment or image matches the site's CPUs and GPUs."""

import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.net.reachability import needs_lighthouse
from torchtitan_diloco.preflight.rows import Probe, Row
from torchtitan_diloco.preflight.toolchain import INSTALL_TRITON
from torchtitan_diloco.sites.load import Profile

INSPECT = """
import importlib.util, json, platform, runpy
names = ("torch", "triton", "torchtitan", "torchft", "torchtitan_diloco")
there = {name: importlib.util.find_spec(name) for name in names}
torch = there["torch"] and there["torch"].submodule_search_locations[0]
said = runpy.run_path(torch + "/version.py") if torch else {}
print(json.dumps({
    "machine": platform.machine(),
    "missing": [name for name, found in there.items() if found is None],
    "torch": str(said.get("__version__", "")),
    "cuda": said.get("cuda"),
    "hip": said.get("hip"),
}))
"""
"""Script that reads PyTorch's build information from version.py, avoiding heavy imports."""
BUILD = "make the environment with `torchtitan-diloco build-env` (docs/slurm.md#install-on-a-cluster)"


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


def inspect(python: str) -> dict[str, Any]:
    """Run `INSPECT` with this interpreter and parse its output. Raises OSError or CalledProcessError."""
    done = subprocess.run([python, "-c", INSPECT], capture_output=True, text=True, check=True)
    return dict(json.loads(done.stdout))


def _judge(probe: Probe, found: dict[str, Any], config: RunConfig, profile: Profile) -> list[Row]:
    site, missing = profile.site, list(found["missing"])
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
                'use transport.kind = "hub" or "spool", which do not need TorchFT, or build TorchFT there '
                "(docs/slurm.md#install-on-a-cluster)"
            )
        elif missing == ["triton"]:
            remedy = INSTALL_TRITON
        rows.append(probe.row("fail", f"it lacks {', '.join(missing)}", remedy))
    built = {"cuda": found["cuda"], "rocm": found["hip"], "none": True}[site.accelerator]
    if found["torch"] and not built:
        seen = f"PyTorch {found['torch']} is not built for {site.accelerator}, which the GPUs of {profile.name} need"
        rows.append(
            probe.row("fail", seen, f"{BUILD}, with TORCH_INDEX_URL set to PyTorch's index for these GPUs")
        )
    return rows or [probe.row("ok", f"PyTorch {found['torch']} for {site.accelerator}, {site.arch}")]


def _image(config: RunConfig, profile: Profile) -> Probe:
    image, site = config.slurm.image, profile.site
    remedy = "make it with `torchtitan-diloco build-env image` (docs/slurm.md#install-on-a-cluster), or correct slurm.image"

    def look(until: float) -> list[Row]:
        if site.container == "podman-hpc":
            return [probe.row("ok", "not checked: podman-hpc keeps images by name")]
        if "://" in image or (site.container == "pyxis" and not image.startswith(("/", "."))):
            seen = "each job fetches it" + (", from a network that jobs do not have" if site.offline else "")
            return [probe.row("fail" if site.offline else "warn", seen, "fetch it once, into a file")]
        there = any(place.exists() for place in _places(image, site.container))
        return [probe.row("ok" if there else "fail", "found" if there else "there is no such image")]

    probe = Probe("image", "here", image, remedy, look)
    return probe


def _places(image: str, container: str) -> list[Path]:
    """List candidate paths of an image. The Container Engine resolves bare names in its own search path."""
    if container != "edf" or "/" in image:
        return [Path(image).expanduser()]
    folders = [*filter(None, os.environ.get("EDF_PATH", "").split(":")), "~/.edf"]
    return [Path(folder).expanduser() / f"{image.removesuffix('.toml')}.toml" for folder in folders]
