"""The build of PyTorch that a site's GPUs need, and the command that installs it."""

import shlex

from torchtitan_diloco.slurm.sites.schema import Site

ROCM_INDEX = "https://download.pytorch.org/whl/rocm7.2"
CUDA_12_INDEX = "https://download.pytorch.org/whl/cu126"
IMAGE = "torchtitan-diloco.sif"


def torch_index(site: Site) -> str:
    """Return PyTorch's index for the site, or "" for the default build, which is for CUDA 13."""
    if site.accelerator == "rocm":
        return ROCM_INDEX
    return CUDA_12_INDEX if site.driver_cuda.partition(".")[0] == "12" else ""


def install_command(site: Site) -> str:
    """Return the shell command that builds the site's environment in a checkout."""
    build = "bash scripts/build_env.sh"
    if index := torch_index(site):
        build = f"TORCH_INDEX_URL={index} {build}"
    if site.network == "closed":
        return f"{build} wheels wheels"
    if site.base_image:
        steps = [f"{build} image {IMAGE} {shlex.quote(site.base_image)}"]
    else:
        steps = ["python3 -m venv .venv", "source .venv/bin/activate", f"{build} here"]
    return " && ".join([*site.build_setup, *steps])
