"""The environment of ``milestones.command``: the user's own, without the variables of the training job."""

import os
import shlex
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

OF_THE_TRAINER = (
    "RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "ROLE_NAME", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_", "TORCHTITAN_DILOCO_",
)  # fmt: skip
"""With variables that begin like these, lm-eval or our own commands would take themselves for a part of the island."""
OF_THE_JOB = (
    "SLURM", "SRUN_", "PMI_", "PMIX_", "OMPI_", "OMP_NUM_THREADS", "GLOO_SOCKET_IFNAME", "TRITON_CACHE_DIR",
    "TORCHINDUCTOR_CACHE_DIR", "MIOPEN_USER_DB_PATH", "MIOPEN_CUSTOM_CACHE_DIR", "DILOCO_JOB",
)  # fmt: skip
"""A job that the command submits would inherit these, and take the training job's resources for its own."""
OF_THE_LOGIN = ("SLURM_CONF", "SLURM_JWT", "SLURM_CLUSTERS", "SLURM_ACCOUNT", "SLURM_TIME_FORMAT")
"""The exceptions from ``OF_THE_JOB``. The job script's ``hand_over`` keeps the same ones."""
OF_THE_GPUS = ("ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK")
"""These and ``CUDA_VISIBLE_DEVICES`` stay in a job without a trainer, where they keep the command off other jobs' GPUs."""

_SBATCH = '#!/bin/sh\nunset CUDA_VISIBLE_DEVICES\nPATH={path}\nexec {sbatch} "$@"\n'


def login_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the user's login and setup lines have set, as far as their names tell."""
    dropped = (*OF_THE_TRAINER, *(OF_THE_JOB if "SLURM_JOB_ID" in variables else ()))
    return {
        name: text
        for name, text in variables.items()
        if name.startswith(OF_THE_LOGIN) or not name.startswith(dropped)
    }


@contextmanager
def without_gpus(variables: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yield an environment that hides this node's GPUs from a command, but not theirs from the jobs that it submits.

    sbatch passes its environment on, so a wrapper in front of it removes the variable again. Raises OSError.
    """
    hidden = {name: text for name, text in variables.items() if name not in OF_THE_GPUS}
    hidden["CUDA_VISIBLE_DEVICES"] = ""
    path = variables.get("PATH", os.defpath)
    if (sbatch := shutil.which("sbatch", path=path)) is None:
        yield hidden
        return
    with TemporaryDirectory(prefix="diloco-command-", ignore_cleanup_errors=True) as folder:
        wrapper = Path(folder, "sbatch")
        wrapper.write_bytes(os.fsencode(_SBATCH.format(path=shlex.quote(path), sbatch=shlex.quote(sbatch))))
        wrapper.chmod(0o700)
        yield hidden | {"PATH": f"{folder}{os.pathsep}{path}"}
