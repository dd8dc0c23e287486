"""The loss under pipeline parallelism, where TorchTitan reports -1 on every stage but the last."""

import torch
from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco.island.checkpoint_staging import local
from torchtitan_diloco.titan.api import ParallelDims


def last_stage_loss(loss: torch.Tensor, dims: ParallelDims, has_last_stage: bool) -> torch.Tensor:
    """The last stage's ``loss`` as a float32 scalar. All ranks of the pipeline must call it.

    A sum rather than a broadcast, because the schedule decides which rank holds the last stage.
    """
    own = local(loss).detach().float().reshape(())
    shared: torch.Tensor = dist_utils.dist_sum_tensor(
        own if has_last_stage else torch.zeros_like(own), dims.get_mesh("pp")
    )
    return shared
