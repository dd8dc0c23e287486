"""Outer optimizers: how a merged delta moves the anchor.

Every operation is elementwise, a separate multiplication or addition in a fixed order, so that all islands get the same
bits on any CPU and with any number of threads (a fused multiply-add, or ``add_(x, alpha=...)``, would not).
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial

import torch

from torchtitan_diloco.outer.amendments import LR, MIN_LR_FACTOR, MOMENTUM, SCHEDULE, Amendment, at
from torchtitan_diloco.outer.kernels.jit import ready
from torchtitan_diloco.outer.optim.lr_schedule import Schedule


@lru_cache(maxsize=16)
def number(value: float, dtype: torch.dtype) -> torch.Tensor:
    """0-D. With a number of Python's, an operation on a piece would make such a tensor every time."""
    return torch.tensor(value, dtype=dtype)


@dataclass(frozen=True, slots=True)
class OuterSGD:
    """SGD with (Nesterov) momentum on the anchor (DiLoCo, arXiv 2311.08105, Algorithm 1; as torch.optim.SGD orders it).

    v' = mu v + delta;  u = mu v' + delta (Nesterov) or v';  theta' = theta - lr u

    ``lr=1, momentum=0`` is local SGD: theta' is then the weighted mean of the islands' parameters.
    """

    lr: float
    momentum: float = 0.0
    nesterov: bool = False
    schedule: Schedule = field(default_factory=Schedule)

    def at(self, slot: int, amendments: Iterable[Amendment] = ()) -> "OuterSGD":
        """What it is at a slot, with the lr of this slot, once the run has changed its settings like this."""
        now = partial(at, amendments, slot=slot)
        schedule = Schedule(
            now(SCHEDULE, self.schedule.shape),
            now(MIN_LR_FACTOR, self.schedule.least),
            self.schedule.clock.amended(amendments),
        )
        return replace(
            self,
            lr=now(LR, self.lr) * schedule.factor(slot),
            momentum=now(MOMENTUM, self.momentum),
            schedule=schedule,
        )

    @property
    def keeps_momentum(self) -> bool:
        return self.momentum != 0.0

    def step(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: torch.Tensor | None,
        momentum: torch.Tensor | None,
        scratch: torch.Tensor,
    ) -> None:
        """One outer step, of whole tensors or of a piece of them. All are 1-D, of the same length and dtype.

        anchor, old (the momentum; None at the first step, or where none is kept): left as they are, since a heal in progress
        may read them. delta: becomes the new anchor. momentum: becomes the new one; None where none is kept. scratch:
        overwritten.
        """
        loop = ready("step_sgd") if delta.dtype == torch.float32 else None
        if loop is not None and old is not None and momentum is not None:
            arrays = anchor.numpy(), delta.numpy(), old.numpy(), momentum.numpy()
            return loop(*arrays, self.momentum, self.lr, self.nesterov)
        if momentum is not None:
            decay = number(self.momentum, delta.dtype)
            if old is None:
                momentum.zero_()
            else:
                torch.mul(old, decay, out=momentum)
            momentum += delta
            if self.nesterov:
                torch.mul(momentum, decay, out=scratch)
                delta += scratch
            else:
                delta.copy_(momentum)
        delta *= number(self.lr, delta.dtype)
        torch.sub(anchor, delta, out=delta)
