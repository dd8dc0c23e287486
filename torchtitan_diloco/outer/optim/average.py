"""The update of averaged buffers, which takes the place of the outer optimizer's (see ``outer.buffers``)."""

from collections.abc import Mapping
from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.norms import StepNorms
from torchtitan_diloco.outer.optim.base import OuterOptimizer

ROUNDING = 2.0**-18
"""Bounds the relative rounding error of a weighted float32 mean of up to 63 equal values."""


@dataclass(frozen=True, slots=True)
class Average(OuterOptimizer):
    """Takes the mean of the islands' values, which arrives in place of a merged delta, as the new anchor.

    An element keeps its anchor if the mean differs from it only by rounding, so that a constant table never drifts.
    """

    lr: float = 1.0

    @property
    def state_names(self) -> tuple[str, ...]:
        return ()

    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        # The mean of a mask that holds the lowest float can round to infinity.
        largest = torch.finfo(delta.dtype).max
        change = torch.clamp(delta, -largest, largest, out=scratch).sub_(anchor).abs_()
        torch.where(change <= anchor.abs() * ROUNDING, anchor, delta, out=delta)
        for state in new.values():  # the fragment's optimizer state has these elements too
            state.zero_()

    def measured_update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        count: int,
    ) -> StepNorms:
        change = OuterOptimizer.measured_update(self, anchor, delta, old, new, count).update_sq
        return StepNorms(delta_sq=change, update_sq=change)
