"""Compare an island's predicted host memory with that of its nodes."""

import math
import os

import psutil

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import LESS_MEMORY, Bytes, job_memory, node_memory


def slurm_number(name: str) -> int:
    """Return the number in the variable SLURM_``name``, or 0."""
    value = os.environ.get(f"SLURM_{name}", "")
    return int(value) if value.isdecimal() else 0


def node_memory_probe(config: RunConfig, nodes: int, ranks: int) -> Probe:
    # --mem=0 allocates the whole node.
    mebibytes = (
        slurm_number("MEM_PER_NODE")
        or slurm_number("MEM_PER_CPU") * slurm_number("CPUS_ON_NODE")
        or slurm_number("MEM_PER_GPU") * slurm_number("GPUS_ON_NODE")
        or math.inf
    )
    free = min(psutil.virtual_memory().available, mebibytes * 2**20)
    needed = node_memory(config, parameter_count(config), nodes, ranks, gpus=slurm_number("GPUS_ON_NODE") > 0)
    return _probe(os.uname().nodename, free, "free", needed)


def site_memory_probes(job: Job) -> list[Probe]:
    """Build the probe for a login node, if the profile gives the size of a compute node."""
    if not job.site.memory_gb:
        return []
    needed = job_memory(job, parameter_count(job.config))
    return [_probe(job.profile.name, job.site.memory_gb * 1e9, "per node", needed)]


def _probe(place: str, available: float, label: str, needed: Bytes) -> Probe:
    def look(until: float) -> list[Row]:
        total = sum(needed.values())
        seen = f"{size(available)} {label}, and the island takes up to {size(total)} on its first node"
        return [probe.row("ok" if total <= available else "warn", seen)]

    probe = Probe("memory", "here", place, f"{LESS_MEMORY}, or ask for more memory", look)
    return probe
