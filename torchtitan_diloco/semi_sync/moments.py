"""Gather and scatter the inner Adam optimizer's moments, which are sharded like their parameters."""

from collections.abc import Iterable, Sequence

import torch
from torch.optim import Optimizer

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.parameters import Held, IslandParameters, Shard
from torchtitan_diloco.outer.moments import EXP_AVG, EXP_AVG_SQ, MOMENTS
from torchtitan_diloco.titan.utils import init_optim_state


def require_adam(optimizers: Sequence[Optimizer]) -> None:
    """Raise UserError unless all optimizers keep Adam's moments."""
    if not optimizers or not all(
        isinstance(each, torch.optim.Adam | torch.optim.AdamW) for each in optimizers
    ):
        raise UserError(
            'optimizer.name: Fisher merging and [semi_sync.optimizer_state] need Adam\'s moments; use "Adam" or "AdamW"'
        )


def prepare_state(optimizers: Sequence[Optimizer], steps: int) -> None:
    """Allocate missing Adam state, and give unused state the step count of the moments that it will receive."""
    for optimizer in optimizers:
        if not optimizer.state:
            optimizer.zero_grad(set_to_none=True)
            init_optim_state(optimizer)  # counts as one step
        for state in optimizer.state.values():
            state["step"].masked_fill_(state["step"] <= 1, steps)


class IslandMoment(IslandParameters):
    """One moment of all parameters, in the representation of ``outer.moments``.

    Tensors without optimizer state, such as buffers, read as zero and ignore writes.
    """

    def __init__(self, parameters: IslandParameters, optimizers: Sequence[Optimizer], name: str) -> None:
        vars(self).update(vars(parameters))  # share the layout and the staging buffer
        self._name = name
        self._adam = {
            parameter: (optimizer.state[parameter], group["betas"])
            for optimizer in optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
            if optimizer.state.get(parameter)
        }

    def _moments(self, shard: Shard) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
        """Return a view of each of the shard's moments, with its bias correction."""
        adam = self._adam.get(self._local[shard.piece.spec.name].source)
        if adam is None:
            return {}
        state, betas = adam
        return {
            name: (self._view(shard, state[name]), 1 - beta ** state["step"].clamp(min=1))
            for name, beta in zip(MOMENTS, betas, strict=True)
        }

    def _held(self, shard: Shard) -> torch.Tensor:
        if not (moments := self._moments(shard)):
            return torch.zeros(shard.inside.shape)
        moment, correction = moments[self._name]
        corrected = moment.float() / correction
        return corrected.sqrt_() if self._name == EXP_AVG_SQ else corrected

    def _put(self, wanted: Iterable[Held], alpha: float) -> None:
        with self._staging.pushing():
            for shard, values in wanted:
                if not (moments := self._moments(shard)):
                    continue
                moment, correction = moments[self._name]
                moment.copy_(values.view_as(moment), non_blocking=True)
                (moment.square_() if self._name == EXP_AVG_SQ else moment).mul_(correction)
                # Keep v >= m^2. Otherwise an embedding row that only other islands have trained would move by m / eps.
                (m, m_correction), (v, v_correction) = moments[EXP_AVG], moments[EXP_AVG_SQ]
                v.clamp_(min=(m / m_correction).square_().mul_(v_correction))
