"""Run the step function of a plug-in as an outer optimizer."""

import logging
import traceback
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Self

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import PLUGIN_STATE, OuterContext, OuterSettings, outer_optimizer
from torchtitan_diloco.outer.optim.reproducible import Reproducible
from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.plugin_options import build_options
from torchtitan_diloco.outer.registry import PluginError

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class PluginOptimizer(OuterOptimizer):
    """Holds only plain values, because rank 0 pickles it for the other gateways.

    Attributes:
        stored: The names of the state tensors, with their prefix.
        pieces: With ``whole_tensors``, the tensors of the fragment; after ``by_rate``, the one to step.
    """

    name: str
    options: Mapping[str, Any] = field(hash=False)
    stored: tuple[str, ...]
    pieces: tuple[Piece, ...] = field(default=(), repr=False)

    @classmethod
    def from_settings(cls, settings: OuterSettings, schedule: Schedule) -> Self:
        name, entry = settings.name, outer_optimizer(settings.name)
        try:
            build_options(entry.options, settings.options)
        except ValueError as error:
            raise PluginError(f'semi_sync.outer.options of "{name}": {error}') from error
        options, stored = dict(settings.options), entry.state(settings)
        return cls(
            settings.lr, settings.momentum, schedule=schedule, name=name, options=options, stored=stored
        )

    @property
    def state_names(self) -> tuple[str, ...]:
        return self.stored

    @property
    def whole_tensors(self) -> tuple[Piece, ...]:
        return self.pieces

    def on(self, fragment: Fragment) -> Self:
        optimizer = OuterOptimizer.on(self, fragment)
        if not outer_optimizer(self.name).whole_tensors:
            return optimizer
        return replace(optimizer, pieces=tuple(piece for piece in fragment.pieces if piece.numel))

    def by_rate(self, start: int, stop: int) -> Iterator[tuple[slice, Self]]:
        if not self.pieces:
            yield from OuterOptimizer.by_rate(self, start, stop)
        factors = {(first, end): factor for first, end, factor in self.lr_ranges}
        for piece in self.pieces:
            first, end = piece.offset, piece.slice.stop
            if start <= first < stop:
                lr = self.lr * factors.get((first, end), 1.0)
                yield slice(first - start, end - start), replace(self, lr=lr, lr_ranges=(), pieces=(piece,))

    def update(
        self,
        anchor: torch.Tensor,
        delta: torch.Tensor,
        old: Mapping[str, torch.Tensor],
        new: Mapping[str, torch.Tensor],
        scratch: torch.Tensor,
        count: int,
    ) -> None:
        entry = outer_optimizer(self.name)
        name, shape = (self.pieces[0].spec.name, self.pieces[0].shape) if self.pieces else ("", delta.shape)
        context = OuterContext(
            self.lr, self.momentum, count, name, build_options(entry.options, self.options)
        )
        must_move = count == 1 and self.lr > 0 and bool(delta.any())
        gradient = scratch.copy_(delta).view(shape)
        weights = delta.copy_(anchor).view(shape)
        buffers = {
            key.removeprefix(PLUGIN_STATE): (each.copy_(old[key]) if key in old else each.zero_()).view(shape)
            for key, each in new.items()
        }
        state = {key: each.view(shape) for key, each in buffers.items()}
        assert entry.step is not None
        who = f'semi_sync.outer.name: the outer optimizer "{self.name}"'
        try:
            with torch.no_grad(), Reproducible(self.name, entry.whole_tensors):
                returned: object = entry.step(weights, gradient, state, context)
        except (UserError, MemoryError):
            raise
        except Exception as error:  # a restart would only repeat it
            raise UserError(f"{who} raised {error!r} at {_place_of(error)}; correct the plug-in") from error
        if returned is not None and returned is not weights:
            raise UserError(f"{who} returned a value; update the weights in place, as in weights -= update")
        if {key: each.shape for key, each in state.items()} != dict.fromkeys(buffers, weights.shape):
            raise UserError(
                f"{who} must keep the state {list(buffers)} in the shape of the weights, but left {list(state)}; "
                "list every state tensor in register_outer_optimizer(state=...)"
            )
        # An assignment to ``state[key]`` or to ``.data`` leaves the result in other memory, or in another buffer.
        results = [(delta.view(shape), weights), *((buffers[key], each) for key, each in state.items())]
        assigned = [(buffer, each.clone()) for buffer, each in results if not each.is_set_to(buffer)]
        for buffer, each in assigned:
            buffer.copy_(each)
        if must_move and torch.equal(delta, anchor):
            _warn_of_unchanged_weights(self.name)


@cache
def _warn_of_unchanged_weights(optimizer: str) -> None:
    logger.warning(
        'the first step of the outer optimizer "%s" left weights unchanged; unless that is intended, update them in '
        "place, as in weights -= update, and not with weights = weights - update",
        optimizer,
    )


def _place_of(error: Exception) -> str:
    """Return the last line that ran in the file of the step function."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames[1:] if frame.filename == frames[1].filename] or frames
    return f"{own[-1].filename}:{own[-1].lineno}"
