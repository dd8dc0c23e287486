"""The traffic of FSDP between the nodes of one island, which bounds its step time from below.

Each accumulated pass all-gathers the parameters twice, or once without resharding, and reduce-scatters the gradients.
Each of n nodes receives (n - 1) / n of those bytes, and HSDP adds its all-reduce. Activations are left out.
"""

from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.util.versions import V04
from torchtitan_diloco.workflows.plan.gpu_memory import DTYPE_BYTES

FABRIC = "network inside an island"
"""The name of this bottleneck."""
LESS_TRAFFIC = 'raise training.local_batch_size or set parallelism.fsdp_reshard_after_forward = "never", if GPU memory allows'


def fsdp_bytes(job: Job, parameters: int, passes: float) -> float:
    """Return the bytes that a node receives from other nodes in a step of ``passes`` accumulated gradients.

    It is assumed that each byte enters a node once, and reaches the node's other GPUs over their own links.
    """
    training, degrees = job.config.training, job.config.parallelism
    stages = degrees.pipeline_parallel_degree
    # If tensor or expert parallelism spans several nodes, each of them needs only its part of the parameters.
    spanned = max(1, max(degrees.tensor_parallel_degree, degrees.expert_parallel_degree) / job.ranks)
    needed = parameters / stages / spanned
    nodes = max(1, job.nodes / stages / spanned)  # that need the same parameters
    shards = max(1, nodes / degrees.data_parallel_replicate_degree)
    replicas = nodes / shards

    all_gathers = 1 if degrees.keeps_unsharded else 2
    gathered = all_gathers * needed * DTYPE_BYTES[training.mixed_precision_param]
    gradients = needed * DTYPE_BYTES[training.mixed_precision_reduce]
    among_shards = (gathered + gradients) * (1 - 1 / shards)
    among_replicas = 2 * gradients / shards * (1 - 1 / replicas)
    all_reduces = 1 if V04 else passes  # TorchTitan 0.4 waits for the last pass
    return passes * among_shards + all_reduces * among_replicas
