"""Keep the buffers of a CUDA graph valid, whatever an island does between two passes.

A replay runs no Python. It reads and writes the addresses of its capture, so these must stay in use:

- Parameters and buffers. Syncs, heals, resets and validation write to them in place.
- Gradients. FSDP's reset drops them since torch 2.15, and so does allocating optimizer state. They are attached again here.
- Inputs. Each replay overwrites the captured batch, which the guard may have kept. The graph gets a copy here.

The optimizer step is not captured, so its state and learning rate may be replaced.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.titan.api import Trainer


class GraphSafeTrainer(Trainer):
    """TorchTitan's trainer, whose gradients may be dropped and whose batches may be kept between passes."""

    _gradients: Sequence[tuple[torch.Tensor, torch.Tensor]] = ()
    """Each parameter with the gradient that a replay adds to."""
    has_captured_whole_step = False
    """Whether a graph holds all passes of a step, so that their number cannot change."""

    def forward_backward_step(self, **batch: Any) -> torch.Tensor:
        training = self.config.training
        if training.disable_cuda_graphs:
            return super().forward_backward_step(**batch)
        for parameter, gradient in self._gradients:
            if parameter.grad is not gradient:
                parameter.grad = gradient.zero_()
        loss = super().forward_backward_step(**tree_map_only(torch.Tensor, torch.clone, batch))
        # Since 0.4, TorchTitan by default captures all passes of a step together, and attaches their gradients itself.
        if getattr(training, "cuda_graph_per_microbatch_group", True):
            parameters = model_parameters(self.model_parts)
            self._gradients = [(p, p.grad) for p in parameters if p.grad is not None]
        else:
            self.has_captured_whole_step = True
        return loss
