"""Keep the inner steps' losses and the latest batches for the guard."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco.island.device_clock import Readback
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.semi_sync.guard.loss import COMPARED_STEPS
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.cuda_graphs import GraphSafeTrainer

Batch = dict[str, Any]
"""The arguments of one call of ``Trainer.forward_backward_step``."""


def own_share(trainer: Trainer, loss: torch.Tensor) -> torch.Tensor:
    """Return this rank's term of the island's loss as a new float32 scalar. A CUDA graph would overwrite ``loss``."""
    value = local_part(loss.detach()).to(torch.float32, copy=True).reshape(())
    return value.zero_() if trainer.parallel_dims.pp_enabled and not trainer.pp_has_last_stage else value


def island_sum(trainer: Trainer, shares: torch.Tensor) -> torch.Tensor:
    """Sum results of ``own_share`` over the ranks, on the device. All ranks must call it."""
    for name in ("loss", "pp"):
        shares = dist_utils.dist_sum_tensor(shares, trainer.parallel_dims.get_optional_mesh(name))
    return shares


class StepLosses:
    """Implements ``semi_sync.base.Losses``. ``add`` does not wait for the device, nor ``take`` for the optimizer step.

    Args:
        global_model: Loads the global parameters for the duration of a context. It takes the ``reach``.
        heartbeat: Called around each pass of a comparison, so that no watchdog takes the comparison for a stall.
    """

    def __init__(
        self,
        trainer: Trainer,
        global_model: Callable[[float], AbstractContextManager[None]],
        heartbeat: Callable[[], None],
    ) -> None:
        self._trainer = trainer
        self._global_model = global_model
        self._heartbeat = heartbeat
        self._batches: deque[Sequence[Batch]] = deque(maxlen=COMPARED_STEPS)
        self._losses: list[Readback] = []
        self._rates: list[Any] = []

    def add(self, batches: Sequence[Batch], loss: torch.Tensor) -> None:
        """Record a step before its update. ``loss`` is the ``island_sum`` over its batches."""
        rate = self._trainer.optimizers.optimizers[0].param_groups[0]["lr"]
        self._rates.append(Readback(rate.clone()) if isinstance(rate, torch.Tensor) else rate)
        self._batches.append(batches)
        self._losses.append(Readback(loss))

    def take(self) -> list[tuple[float, float]]:
        losses, rates, self._losses, self._rates = self._losses, self._rates, [], []
        return list(zip(map(float, losses), map(float, rates), strict=True))

    def compare(self, steps: int) -> tuple[list[float], list[float]]:
        return self._evaluate(list(self._batches)[-steps:]), self.along_delta(steps, 0.0)

    def along_delta(self, steps: int, reach: float) -> list[float]:
        with self._global_model(reach):
            return self._evaluate(list(self._batches)[-steps:])

    def _evaluate(self, steps: Sequence[Sequence[Batch]]) -> list[float]:
        """Repeat the training passes, which suit every parallelism and need no new compilation or pipeline schedule."""
        trainer, shares = self._trainer, []
        with self._preserving_state():
            for step in steps:
                # As in training, no earlier gradients add to the peak memory, unless a CUDA graph writes to them.
                trainer.optimizers.zero_grad(set_to_none=trainer.config.training.disable_cuda_graphs)
                shares.append(torch.stack([self._pass(batch) for batch in step]).sum())
        losses: list[float] = island_sum(trainer, torch.stack(shares)).tolist()
        self._heartbeat()
        return losses

    def _pass(self, batch: Batch) -> torch.Tensor:
        self._heartbeat()
        return own_share(self._trainer, GraphSafeTrainer.forward_backward_step(self._trainer, **batch))

    @contextmanager
    def _preserving_state(self) -> Iterator[None]:
        """Undo what passes do to the token count, the routing statistics and the random numbers.

        The next step clears their gradients.
        """
        trainer, device = self._trainer, self._trainer.device
        modules = [module for part in trainer.model_parts for module in part.modules()]
        owned = [(module, dict(module._buffers)) for module in modules]  # a pass may assign new tensors
        buffers = [local_part(buffer) for part in trainer.model_parts for buffer in part.buffers()]
        saved, seen = [buffer.clone() for buffer in buffers], trainer.ntokens_seen
        with torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type):
            yield
        trainer.ntokens_seen = seen
        for module, tensors in owned:
            module._buffers.update(tensors)
        with torch.no_grad():
            for buffer, values in zip(buffers, saved, strict=True):
                buffer.copy_(values)
