"""The interface of outer optimizers, and the plain averages that take their place for buffers and after an outage."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

import torch

from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.buffers import Edges
from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.history.amendments import LR, MIN_LR_FACTOR, MOMENTUM, SCHEDULE, Amendment, at
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER
from torchtitan_diloco.outer.optim.schedule import HeaviestDelta, Schedule

ROUNDING = 2.0**-18
"""Bounds the relative rounding error of a weighted float32 mean of up to 63 equal values."""


@dataclass(frozen=True, slots=True)
class OuterOptimizer(ABC):
    """Hyperparameters and update rule. The state tensors belong to ``FragmentState``.

    Attributes:
        lr_factors: Multiples of ``lr``, by tensor name. Other tensors use ``lr``.
        lr_ranges: The same for one flat buffer, as consecutive (start, stop, factor); see ``on``.
        buffer_edges: After ``on``, the fragment's averaged buffers, which ``update`` never gets.
        done: The share of the run before the slot; see ``at``.
    """

    lr: float
    momentum: float = 0.0
    nesterov: bool = False
    schedule: Schedule = field(default_factory=Schedule)
    lr_factors: Mapping[str, float] = field(default_factory=dict, kw_only=True, hash=False, repr=False)
    lr_ranges: tuple[tuple[int, int, float], ...] = field(default=(), kw_only=True, repr=False)
    buffer_edges: Edges = field(default=(), kw_only=True, repr=False)
    done: float = field(default=0.0, kw_only=True, compare=False, repr=False)

    def at(self, slot: int, amendments: Iterable[Amendment] = (), tokens: int = 0) -> Self:
        """Return the optimizer of a slot, with the schedule and the amendments applied.

        ``tokens`` are those that the slot's fragment has merged before. Other fragments' results may not be known yet.
        """
        budget = AgreedBudget.of(each for each in amendments if each.slot <= slot).tokens
        spent = tokens / budget if budget else None
        # Until its budget takes effect, a new run is at its start, and one that had none still follows its steps.
        if self.schedule.clock.budget and not budget and tokens <= 1:
            spent = 0.0
        now = partial(at, amendments, slot=slot)
        schedule = Schedule(
            now(SCHEDULE, self.schedule.shape),
            now(MIN_LR_FACTOR, self.schedule.least),
            self.schedule.clock.amended(amendments),
        )
        return replace(
            self,
            lr=now(LR, self.lr) * schedule.factor(slot, spent),
            momentum=now(MOMENTUM, self.momentum),
            schedule=schedule,
            done=schedule.done(slot, spent),
        )

    def adapted(self, heaviest: HeaviestDelta | None) -> Self:
        """Return the optimizer for the deltas that a slot has merged."""
        return self

    def on(self, fragment: Fragment) -> Self:
        """Return the optimizer of a fragment's flat buffer."""
        optimizer = replace(self, buffer_edges=fragment.buffer_edges)
        if not self.lr_factors:
            return optimizer
        ranges = [(p.offset, p.slice.stop, self.lr_factors.get(p.spec.name, 1.0)) for p in fragment.pieces]
        return replace(optimizer, lr_factors={}, lr_ranges=tuple(ranges))

    def by_rate(self, start: int, stop: int) -> Iterator[tuple[slice, Self]]:
        """Split values ``start : stop`` of the buffer into slices of that range, each with the optimizer of its rate."""
        if not self.lr_ranges:
            yield slice(0, stop - start), self
        for first, end, factor in self.lr_ranges:
            if first < stop and start < end:
                here = slice(max(first, start) - start, min(end, stop) - start)
                yield here, replace(self, lr=self.lr * factor, lr_ranges=())

    @property
    @abstractmethod
    def state_names(self) -> tuple[str, ...]:
        """Names of the state tensors, each the size of the anchor."""

    @property
    def whole_tensors(self) -> tuple[Piece, ...]:
        """After ``on``, the fragment's tensors if a step must not split them into tiles or among gateways."""
        return ()

    @property
    def keeps_momentum(self) -> bool:
        return MOMENTUM_BUFFER in self.state_names

    @abstractmethod
    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        """Take step number ``count`` (from 1) on 1-D tensors of equal length, with the same bits on every CPU.

        Writes the new anchor to ``delta`` and the new state to ``new``. ``anchor`` and ``old``, which is empty at the first
        step, stay unchanged because a heal may be reading them.
        """

    def measured_update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        count: int,
    ) -> StepNorms:
        """Run ``update`` on one tile and return its norms. Several threads call this at once, with different tiles."""
        norms, scratch = StepNorms(), buffer_pool.empty(delta.numel(), delta.dtype)
        norms.add_delta(delta)
        self.update(anchor, delta, old, new, scratch, count)
        norms.add_update(anchor, delta, scratch)
        return norms


@dataclass(frozen=True, slots=True)
class CarriedStep(OuterOptimizer):
    """Moves the anchor to the mean of the islands' weights after an outage, and leaves the optimizer's state as it is.

    An outer optimizer extrapolates, which suits the delta of one sync interval. In many intervals, the islands have gone
    all the way themselves. A longer step would overshoot, and the momentum would repeat it in the following slots.
    The optimizer's state is ``kept``, because its momentum holds earlier progress that the anchor has yet to make.
    """

    lr: float = 1.0
    kept: tuple[str, ...] = field(default=(), kw_only=True)

    @classmethod
    def replacing(cls, optimizer: OuterOptimizer) -> Self:
        return cls(kept=optimizer.state_names, buffer_edges=optimizer.buffer_edges)

    @property
    def state_names(self) -> tuple[str, ...]:
        return self.kept

    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        torch.sub(anchor, delta, out=delta)
        for name, state in new.items():
            if name in old:
                state.copy_(old[name])
            else:
                state.zero_()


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
