"""One rank's gradients and training state, for islands that are exact replicas of each other.

The islands have identical layouts, so rank r holds the same shards on each and no resharding is needed.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from torchtitan_diloco.island.master_copies import MasterCopies
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.tensors import model_parameters, model_tensors, modules_of_type
from torchtitan_diloco.titan.utils import init_optim_state

Average = Callable[[torch.Tensor], None]
"""Replaces a tensor by its mean over the islands."""


@dataclass(slots=True)
class Replica:
    """This rank's model parts and optimizers. ``backwards`` is the number of backward passes per inner step."""

    model_parts: Sequence[nn.Module]
    optimizers: Sequence[Optimizer]
    backwards: int = 1
    masters: MasterCopies = field(default_factory=MasterCopies)
    renew_state: Callable[[], None] | None = None
    """Restores the state that the optimizers had when they were built, if they had any."""

    # ---- gradients -------------------------------------------------------------------------------------------------

    def hook(self, average: Average) -> bool:
        """Make FSDP average each unit's gradients during the backward pass.

        Returns False without FSDP, if a module has parameter groups on several meshes (torch rejects the hook under expert
        parallelism), or if a step has several backward passes (each would send a full gradient).
        """
        units = modules_of_type(self.model_parts, FSDPModule)
        if self.backwards > 1 or not all(isinstance(part, FSDPModule) for part in self.model_parts):
            return False
        try:
            for unit in units:
                unit.set_all_reduce_hook(average)
        except ValueError:
            for unit in units:
                for group in unit._get_fsdp_state()._fsdp_param_groups:  # no public API removes the hook
                    group._all_reduce_hook = None
            return False
        return True

    def average_gradients(self, average: Average) -> None:
        """Average all gradients of this rank through one flat buffer for each dtype."""
        grads: dict[torch.dtype, list[torch.Tensor]] = {}
        for parameter in model_parameters(self.model_parts):
            if parameter.grad is not None:
                grads.setdefault(parameter.grad.dtype, []).append(local_part(parameter.grad))
        for dtype in sorted(grads, key=str):
            flat = torch.cat([grad.reshape(-1) for grad in grads[dtype]])
            average(flat)
            offset = 0
            for grad in grads[dtype]:
                grad.copy_(flat[offset : offset + grad.numel()].view(grad.shape))
                offset += grad.numel()

    def average_routing(self, average: Average) -> None:
        """Average the mixture-of-experts routing statistics, so that load balancing is identical on all islands."""
        for counts in self._routing():
            means = counts.float()
            average(means)
            counts.copy_(means)

    def forget_routing(self, when: torch.Tensor | None = None) -> None:
        """Discard the routing statistics of an aborted step, or only ``when`` a scalar on the device is not zero."""
        for counts in self._routing():
            if when is None:
                counts.zero_()
            else:
                counts.mul_(when == 0)

    def _routing(self) -> Iterator[torch.Tensor]:
        for part in self.model_parts:
            for name, buffer in part.named_buffers():
                if name.rpartition(".")[2] == "tokens_per_expert_E":
                    yield local_part(buffer)

    # ---- state -----------------------------------------------------------------------------------------------------

    @property
    def has_moments(self) -> bool:
        return any(optimizer.state for optimizer in self.optimizers)

    def tensors(self, *, moments: bool) -> list[torch.Tensor]:
        """Return this rank's shards of the parameters and trained buffers, in the same order on all islands.

        With ``moments``, also return those of the optimizer state, initializing it if needed. Drops the gradients.
        """
        found = [local_part(tensor) for _, tensor in model_tensors(self.model_parts)]
        for optimizer in self.optimizers if moments else ():
            optimizer.zero_grad(set_to_none=True)
            init_optim_state(optimizer)
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    state = optimizer.state.get(parameter, {})
                    found += [
                        local_part(state[k]) for k in sorted(state) if isinstance(state[k], torch.Tensor)
                    ]
        return found

    def drop_moments(self) -> None:
        for optimizer in self.optimizers:
            optimizer.state.clear()
        if self.renew_state:
            self.renew_state()

    def layout(self) -> list[tuple[str, tuple[int, ...], tuple[int, ...], str]]:
        """Return each tensor's name, global shape, local shape and dtype. Equal on compatible ranks."""
        return [
            (name, tuple(tensor.shape), tuple(local_part(tensor).shape), str(tensor.dtype))
            for name, tensor in model_tensors(self.model_parts)
        ]

    def digest(self) -> str:
        """SHA-256 of this rank's share of the parameters and trained buffers."""
        sha = hashlib.sha256()
        for _, tensor in model_tensors(self.model_parts):
            sha.update(_bytes_of(local_part(tensor)))
        return sha.hexdigest()

    def reshard(self) -> None:
        """Drop FSDP's unsharded copies and any state left by an evaluation. Call between steps.

        Without a backward pass, a chunked loss leaves the head's unit in its forward pass. The next step would then reduce
        the units in a different order than an island that did not evaluate.
        """
        for module in modules_of_type(self.model_parts, FSDPModule):
            if module._get_fsdp_state()._is_root:  # None until the first forward pass
                module.reset_iter_state()
            module.reshard()


def _bytes_of(tensor: torch.Tensor) -> memoryview:
    flat = tensor.to("cpu").contiguous().reshape(-1)
    return flat.view(torch.uint8).numpy().data if flat.numel() else memoryview(b"")


def combine(digests: Iterable[str]) -> str:
    """Combine the ranks' digests, in rank order, into the island's digest."""
    return hashlib.sha256("".join(digests).encode()).hexdigest()
