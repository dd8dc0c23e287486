"""The CPU cores that a node of an island needs, and those that its job has got."""

import os
from contextlib import suppress

GATEWAY_CORES = 4
"""A gateway gains little from more threads, which share the memory bus and the interpreter."""
MORE_CORES = (
    "set cpus_per_task in the site's profile to the cores of a node, or give sbatch and srun --cpus-per-task"
)


def needed_cores(ranks: int, has_gpus: bool) -> int:
    """Return the cores for a node with that many ranks. Beside GPUs, the gateway works while each rank launches kernels."""
    return ranks + GATEWAY_CORES * has_gpus


def node_cores() -> int:
    """Return the cores of this node that the job may use. A launcher may have bound this process to a part of them."""
    cores = os.sched_getaffinity(0)
    if "TORCHELASTIC_RUN_ID" in os.environ:
        with suppress(OSError):  # torchrun has ended
            cores |= os.sched_getaffinity(os.getppid())
    return len(cores)


def core_shortage(ranks: int, has_gpus: bool) -> str:
    """Describe this node's lack of cores; "" if it has enough."""
    cores = node_cores()
    needed = needed_cores(ranks, has_gpus)
    if cores >= needed:
        return ""
    users = f"{ranks} rank{'s' * (ranks > 1)}{' and a gateway' * has_gpus}"
    return f"the job has {cores} of the {needed} CPU cores for {users} on {os.uname().nodename}"
