"""SGD as the outer optimizer.

Every operation is elementwise, a separate multiplication or addition in a fixed order, so that all islands get the same
bits on any CPU and with any number of threads (a fused multiply-add, or ``add_(x, alpha=...)``, would not).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Self

import torch

from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.kernels.jit import ready
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER, OuterSettings
from torchtitan_diloco.outer.optim.schedule import ADAPTIVE_SETTING, FADE, HeaviestDelta, Schedule


@lru_cache(maxsize=16)
def number(value: float, dtype: torch.dtype) -> torch.Tensor:
    """Return a 0-D tensor. A Python number would allocate one in every operation."""
    return torch.tensor(value, dtype=dtype)


@dataclass(frozen=True, slots=True)
class OuterSGD(OuterOptimizer):
    """SGD with (Nesterov) momentum on the anchor (DiLoCo, arXiv 2311.08105, Algorithm 1; as torch.optim.SGD orders it).

    v' = mu v + delta;  u = mu v' + delta (Nesterov) or v';  theta' = theta - lr u

    ``lr=1, momentum=0`` is local SGD: theta' is then the weighted mean of the islands' parameters.

    Attributes:
        adaptive: Whether each slot sets the rate, the momentum and the scale (see ``outer.optim.schedule``).
        fade_ratio: The last share of the run, over which the adaptive step's momentum falls to zero.
        scale: Multiplies the delta before the step.
    """

    adaptive: bool = field(default=False, kw_only=True, repr=False)
    fade_ratio: float = field(default=FADE, kw_only=True, repr=False)
    scale: float = field(default=1.0, kw_only=True, repr=False)

    @classmethod
    def from_settings(cls, settings: OuterSettings, schedule: Schedule) -> Self:
        return cls(
            settings.lr,
            settings.momentum,
            settings.nesterov,
            schedule,
            adaptive=settings.adaptive,
            fade_ratio=settings.fade_ratio,
        )

    def adapted(self, heaviest: HeaviestDelta | None) -> Self:
        """Raises ValueError if the step is adaptive and the transport has not described the slot's ``heaviest`` delta."""
        if not self.adaptive:
            return self
        if heaviest is None:
            raise ValueError(
                f"{ADAPTIVE_SETTING} needs a transport that passes on the weights with Merged.weighted"
            )
        return replace(self, **heaviest.adapt(self.lr, self.momentum, self.done, self.fade_ratio)._asdict())

    @property
    def state_names(self) -> tuple[str, ...]:
        return (MOMENTUM_BUFFER,) if self.momentum or self.adaptive else ()

    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        self.step(anchor, delta, old.get(MOMENTUM_BUFFER), new.get(MOMENTUM_BUFFER), scratch)

    def measured_update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        count: int,
    ) -> StepNorms:
        norms = None
        if self.scale != 1:  # here, so that the norm is that of the scaled delta
            delta *= number(self.scale, delta.dtype)
            return replace(self, scale=1.0).measured_update(anchor, delta, old, new, count)
        if type(self) is OuterSGD:  # a subclass may have another update
            norms = self._compiled_step(anchor, delta, old.get(MOMENTUM_BUFFER), new.get(MOMENTUM_BUFFER))
        return norms or OuterOptimizer.measured_update(self, anchor, delta, old, new, count)

    def _compiled_step(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: torch.Tensor | None,
        momentum: torch.Tensor | None,
    ) -> StepNorms | None:
        """Run ``numba_ops.step_sgd``, which fuses ``step`` and its norms. Return None if that kernel does not apply."""
        loop = ready("step_sgd") if delta.dtype == torch.float32 else None
        if loop is None or old is None or momentum is None:
            return None
        arrays = anchor.numpy(), delta.numpy(), old.numpy(), momentum.numpy()
        return StepNorms(*loop(*arrays, self.momentum, self.lr, self.nesterov))

    def step(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: torch.Tensor | None,
        momentum: torch.Tensor | None,
        scratch: torch.Tensor,
    ) -> None:
        """Run one outer step on whole tensors or tiles, all 1-D with the same length and dtype.

        Args:
            anchor: The current anchor. Not modified, because a concurrent heal may read it.
            delta: The merged delta; overwritten with the new anchor.
            old: The current momentum, also not modified. None at the first step or without momentum.
            momentum: Receives the new momentum. None without momentum.
            scratch: Overwritten.
        """
        if self.scale != 1:
            delta *= number(self.scale, delta.dtype)
        if self._compiled_step(anchor, delta, old, momentum):
            return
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
