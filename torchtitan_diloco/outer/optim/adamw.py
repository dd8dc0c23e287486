"""AdamW as the outer optimizer."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch

from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER, VARIANCE, OuterSettings
from torchtitan_diloco.outer.optim.schedule import Schedule


@dataclass(frozen=True, kw_only=True, slots=True)
class OuterAdamW(OuterOptimizer):
    """``torch.optim.AdamW`` on the anchor, with the merged delta as the gradient and ``momentum`` as beta1.

    Every island repeats the step and must get the same bits. It therefore uses separate NumPy operations, each correctly
    rounded under IEEE 754; torch's kernels vary with the CPU.
    """

    beta2: float
    eps: float
    weight_decay: float

    @classmethod
    def from_settings(cls, settings: OuterSettings, schedule: Schedule) -> Self:
        return cls(
            settings.lr,
            settings.momentum,
            schedule=schedule,
            beta2=settings.beta2,
            eps=settings.eps,
            weight_decay=settings.weight_decay,
        )

    @property
    def state_names(self) -> tuple[str, ...]:
        return MOMENTUM_BUFFER, VARIANCE

    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        g, m, v, temp = (t.numpy() for t in (delta, new[MOMENTUM_BUFFER], new[VARIANCE], scratch))
        with np.errstate(all="ignore"):  # the caller checks that the result is finite
            np.multiply(g, 1 - self.momentum, out=m)
            np.multiply(g, 1 - self.beta2, out=v)
            v *= g
            if old:
                m += np.multiply(old[MOMENTUM_BUFFER].numpy(), self.momentum, out=temp)
                v += np.multiply(old[VARIANCE].numpy(), self.beta2, out=temp)
            np.divide(v, _bias_correction(self.beta2, count), out=temp)
            np.sqrt(temp, out=temp)
            temp += self.eps
            np.divide(m, temp, out=temp)
            temp *= self.lr / _bias_correction(self.momentum, count)
            np.multiply(anchor.numpy(), 1 - self.lr * self.weight_decay, out=g)
            g -= temp


def _bias_correction(beta: float, count: int) -> float:
    """Return 1 - beta ** count by repeated squaring, because ``pow`` differs between math libraries."""
    power = 1.0
    for bit in f"{count:b}":
        power *= power * (beta if bit == "1" else 1.0)
    return 1 - power
