"""Run the step function of a plug-in as an outer optimizer, with the same bits on every CPU and any number of threads.

The hub and every island repeat each outer step and compare digests, so that only the merged delta crosses the network,
and every island can heal the others. PyTorch's matrix products, sums, square roots and fused multiply-adds round
differently between machines. They are replaced by forms that use only exact or correctly rounded operations.

An operation without such a form, such as an SVD, runs on one thread and is logged. If its bits differ, the digests do
too, and the island downloads the state of the hub or a peer instead of forking the run.
"""

import logging
import math
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.kernels.tiles import pool_of
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import PLUGIN_STATE, OuterContext, OuterSettings, outer_optimizer
from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.registry import PluginError, build_options

logger = logging.getLogger(__name__)

Dims = int | Sequence[int] | None
NormOrder = float | str | None
_EXTREMES = ("max", "min", "amax", "amin")
_EXACT = {
    *_EXTREMES,
    *"""add sub rsub mul div rdiv rtruediv true_divide reciprocal neg abs sign sgn round floor ceil trunc clamp clamp_min
    clamp_max clip maximum minimum where masked_fill nan_to_num eq ne lt le gt ge and or invert logical_and logical_or
    logical_not isfinite isnan any all outer get getitem setitem len iter bool int float double half bfloat16 to type_as
    item tolist format repr size dim numel is_floating_point copy clone detach contiguous zero fill view view_as reshape
    reshape_as flatten unflatten squeeze unsqueeze t transpose permute movedim expand expand_as split chunk unbind cat
    stack diag diagonal tril triu tensor eye zeros ones full zeros_like ones_like full_like empty_like new_zeros new_ones
    """.split(),  # noqa: SIM905 - a list would take a line for each
}
"""Operations that only move or compare values, or that IEEE 754 rounds correctly."""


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
        name = settings.name
        entry = outer_optimizer(settings.name)
        try:
            build_options(entry.options, settings.options)
        except ValueError as error:
            raise PluginError(f'semi_sync.outer.options of "{name}": {error}') from error
        options = dict(settings.options)
        stored = entry.state(settings)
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
        anchor: Tensor,
        delta: Tensor,
        old: Mapping[str, Tensor],
        new: Mapping[str, Tensor],
        scratch: Tensor,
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


class Reproducible(TorchFunctionMode):
    """Replaces operations in the calling thread. A dispatch mode would also affect ``torch.compile`` in the others."""

    def __init__(self, optimizer: str, whole_tensors: bool) -> None:
        super().__init__()
        self._optimizer = optimizer
        self._whole_tensors = whole_tensors

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        written = {"__ipow__": "pow_"}.get(func.__name__, func.__name__)
        name = written.strip("_")
        if name in _NEEDS_WHOLE and not self._whole_tensors and not _compares_two(name, args):
            raise self._needs_whole(name)
        if name in _EXACT and "alpha" not in kwargs:
            return func(*args, **kwargs)
        if replacement := _ELEMENTWISE.get(name) or _REDUCING.get(name):
            try:
                result = replacement(*args, **{key: value for key, value in kwargs.items() if key != "out"})
            except (NotImplementedError, TypeError):  # arguments that the replacement does not take
                pass
            else:
                target = args[0] if written == f"{name}_" else kwargs.get("out")
                return result if target is None else target.copy_(result)
        returned = pool_of("outer-step", 1).submit(func, *args, **kwargs).result()
        is_smaller = 0 < _largest(returned) < _largest([*args, *kwargs.values()])
        is_reduced = is_smaller and not name.startswith("new")
        if is_reduced and not self._whole_tensors:
            raise self._needs_whole(name)
        _warn_once(self._optimizer, name)
        return returned

    def _needs_whole(self, operation: str) -> UserError:
        return UserError(
            f'semi_sync.outer.name: the outer optimizer "{self._optimizer}" calls {operation} on a slice of the '
            "parameters, which differs between islands; register it with whole_tensors=True"
        )


def _largest(value: object) -> int:
    """Return the number of values in the largest tensor among nested lists and tuples, or 0."""
    if isinstance(value, list | tuple):
        return max(map(_largest, value), default=0)
    return value.numel() if isinstance(value, Tensor) else 0


def _compares_two(name: str, args: Sequence[object]) -> bool:
    return name in ("max", "min") and len(args) == 2 and isinstance(args[1], Tensor)


@cache
def _warn_once(optimizer: str, operation: str) -> None:
    logger.warning(
        'the outer optimizer "%s" calls %s, whose result can differ between CPUs and PyTorch builds; an island that '
        "gets another result downloads the outer state again after each sync, which is slow",
        optimizer,
        operation,
    )


def matmul(a: Tensor, b: Tensor) -> Tensor:
    """Multiply matrices without any rounding in the sums, so that their order does not matter.

    Each row of ``a`` and column of ``b`` is scaled by a power of two and rounded to integers that are small enough for
    float64 to hold every partial sum. That keeps 19 bits of the largest entry at an inner dimension of up to 32,768.
    """
    if a.ndim == 1:
        return matmul(a.unsqueeze(0), b).squeeze(-2 if b.ndim > 1 else -1)
    if b.ndim == 1:
        return matmul(a, b.unsqueeze(-1)).squeeze(-1)
    if not (a.is_floating_point() and a.numel() and b.numel()):
        return a @ b
    bits = (53 - (a.shape[-1] - 1).bit_length()) // 2
    left, row_units = _integers(a, -1, bits)
    right, column_units = _integers(b, -2, bits)
    # Adding zero turns -0 into 0. The sign of a zero sum depends on the library.
    return (left @ right).add_(0.0).mul_(row_units).mul_(column_units).to(a.dtype)


def _integers(x: Tensor, dim: int, bits: int) -> tuple[Tensor, Tensor]:
    """Return float64 integers of at most ``bits`` bits, and the powers of two that scale them back to ``x``."""
    largest = torch.maximum(x.amax(dim, keepdim=True), -x.amin(dim, keepdim=True)).double()
    units = torch.from_numpy(np.ldexp(1.0, np.maximum(np.frexp(largest.numpy())[1] - bits, -1000)))
    return x.to(torch.float64, copy=True).div_(units).round_(), units


def _total(x: Tensor, dim: Dims, keepdim: bool, square: bool = False) -> Tensor:
    """Sum in float64, in a fixed order: add the second half of the values to the first, until one is left."""
    listed = [dim] if isinstance(dim, int) else dim or range(x.ndim)
    dims = sorted(range(x.ndim)[each] for each in listed)
    kept = [size for each, size in enumerate(x.shape) if each not in dims]
    count = math.prod(x.shape[each] for each in dims)
    values = (
        x.movedim(dims, list(range(len(kept), x.ndim))).reshape(*kept, count).to(torch.float64, copy=True)
    )
    if square:
        values.mul_(values)
    while count > 1:
        half = count // 2
        values[..., :half].add_(values[..., count - half : count])
        count -= half
    total = values[..., :count].sum(-1)  # of one value or none
    if keepdim:
        return total.reshape([1 if each in dims else size for each, size in enumerate(x.shape)])
    return total


def _sum(x: Tensor, dim: Dims = None, keepdim: bool = False) -> Tensor:
    return _total(x, dim, keepdim).to(x.dtype if x.is_floating_point() else torch.int64)


def _mean(x: Tensor, dim: Dims = None, keepdim: bool = False) -> Tensor:
    total = _total(x, dim, keepdim)
    return (total / (x.numel() // max(1, total.numel()))).to(x.dtype)


def _norm(
    x: Tensor, p: NormOrder = None, dim: Dims = None, keepdim: bool = False, dtype: torch.dtype | None = None
) -> Tensor:
    if p not in (None, 2, "fro"):
        raise NotImplementedError
    return _sqrt(_total(x, dim, keepdim, square=True)).to(dtype or x.dtype)


def _vector_norm(x: Tensor, ord: NormOrder = 2, dim: Dims = None, keepdim: bool = False) -> Tensor:
    return _norm(x, ord, dim, keepdim)


def _frobenius_norm(x: Tensor, ord: NormOrder = None, dim: Dims = None, keepdim: bool = False) -> Tensor:
    if ord == 2:  # of a matrix, that is the spectral norm
        raise NotImplementedError
    return _norm(x, ord, dim, keepdim)


def _sqrt(x: Tensor) -> Tensor:
    """NumPy's root is correctly rounded. PyTorch's comes from a vector library that does not promise that."""
    wide = x if x.dtype == torch.float64 else x.float()
    with np.errstate(invalid="ignore"):
        root = torch.from_numpy(np.asarray(np.sqrt(wide.numpy())))
    return root.to(x.dtype) if x.is_floating_point() else root


def _pow(x: Tensor | float, exponent: Tensor | float) -> Tensor:
    if not isinstance(x, Tensor) or isinstance(exponent, Tensor) or abs(exponent) not in (0.5, 1, 2, 3, 4):
        raise NotImplementedError
    power: Any = _sqrt(x) if abs(exponent) == 0.5 else math.prod([x] * int(abs(exponent)))
    result: Tensor = power if exponent > 0 else 1 / power
    return result


def _addmm(x: Tensor, a: Tensor, b: Tensor, *, beta: float = 1, alpha: float = 1) -> Tensor:
    return matmul(a, b) * alpha + (x * beta if beta else torch.zeros_like(x))


_ELEMENTWISE: dict[str, Callable[..., Tensor]] = {
    "add": lambda x, other, *, alpha: x + other * alpha,
    "sub": lambda x, other, *, alpha: x - other * alpha,
    "lerp": lambda x, end, weight: x + (end - x) * weight,
    "addcmul": lambda x, tensor1, tensor2, *, value=1: x + tensor1 * tensor2 * value,
    "addcdiv": lambda x, tensor1, tensor2, *, value=1: x + tensor1 / tensor2 * value,
    "sqrt": _sqrt,
    "rsqrt": lambda x: 1 / _sqrt(x),
    "square": lambda x: x * x,
    "pow": _pow,
}
_REDUCING: dict[str, Callable[..., Tensor]] = {
    **dict.fromkeys(("matmul", "mm", "bmm", "mv", "dot"), matmul),
    **dict.fromkeys(("addmm", "baddbmm"), _addmm),
    "sum": _sum,
    "mean": _mean,
    "norm": _norm,
    "linalg_vector_norm": _vector_norm,
    "linalg_norm": _frobenius_norm,
    "linalg_matrix_norm": lambda x, ord="fro", dim=(-2, -1), keepdim=False: _frobenius_norm(
        x, ord, dim, keepdim
    ),
}
_NEEDS_WHOLE = {
    *_REDUCING,
    *_EXTREMES,
    *(
        "sort",
        "argsort",
        "topk",
        "cumsum",
        "cumprod",
        "normalize",
        "softmax",
        "log_softmax",
        "layer_norm",
        "rms_norm",
    ),
}
"""Operations that mix the values of a tensor. Any other that reduces their number is recognized by its result."""
