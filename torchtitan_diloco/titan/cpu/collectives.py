"""The uneven all-to-all of expert parallelism, which gloo offers only on single tensors."""

from typing import Any

import torch
import torch.distributed as dist


class GlooCollectives:
    """``torch.distributed`` for TorchTitan's SPMD operators."""

    def __getattr__(self, name: str) -> Any:
        return getattr(dist, name)

    def all_to_all(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], group: Any = None) -> None:
        sent, sizes = torch.cat([part.flatten() for part in inputs]), [part.numel() for part in outputs]
        received = sent.new_empty(sum(sizes))
        dist.all_to_all_single(received, sent, sizes, [part.numel() for part in inputs], group=group)
        for output, values in zip(outputs, received.split(sizes), strict=True):
            output.copy_(values.view_as(output))
