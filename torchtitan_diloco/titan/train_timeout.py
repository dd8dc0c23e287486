"""Applies ``comm.train_timeout_seconds`` after the first step of a process, whatever that step's number."""

from dataclasses import dataclass
from datetime import timedelta

from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco.titan.api import DIMS, ParallelDims


@dataclass(slots=True)
class TrainTimeout:
    """TorchTitan applies it at ``loaded_step + 1`` only, which an island skips when it heals or catches up."""

    seconds: float
    dims: ParallelDims
    loaded_step: int = 0
    warmed_up: bool = False
    """Whether this process has trained a step, and so is past compilation and lazy initialization."""
    applied: bool = False

    def between_steps(self, step: int) -> None:
        """Call on all ranks, after the checkpoint and the validation of ``step``."""
        if self.warmed_up and not self.applied:
            self.applied = True
            if step != self.loaded_step + 1:
                dist_utils.set_pg_timeouts(timeout=timedelta(seconds=self.seconds), **{DIMS: self.dims})
