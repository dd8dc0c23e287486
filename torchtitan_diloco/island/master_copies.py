"""Keep an optimizer's master copies in line with the parameters that the island writes.

Such an optimizer updates its own copy of a parameter and then overwrites the parameter with it, which would undo a sync.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import FunctionType, ModuleType
from typing import Any

import torch
from torch import nn

from torchtitan_diloco.island.staging import local_shard

MAX_DEPTH = 10
COMPARED_VALUES = 16
"""A tensor is matched with a parameter by this many of its first values."""


@dataclass(frozen=True, slots=True)
class _ParameterKey:
    """Stands for a dictionary's key that is the parameter of this number, or its ``id``."""

    number: int
    is_id: bool


Place = tuple[Hashable, ...]
"""The attributes, keys and indices that lead from the optimizers to a tensor. It fits any model of the same structure."""


class MasterCopies:
    """This rank's master copies. They are looked up at each write, since optimizers create and replace their state.

    Args:
        optimizers: The object from which the places are reached.
        parameters: The parameters that the places number.
        places: The result of `find_masters`, for these optimizers or for others of the same config.

    Attributes:
        writes: The number of writes so far, also of parameters without a copy.
    """

    def __init__(
        self,
        optimizers: Any = None,
        parameters: Sequence[torch.Tensor] = (),
        places: Mapping[Place, int] | None = None,
    ) -> None:
        self.writes = 0
        self._optimizers = optimizers
        self._parameters = parameters
        self._places: dict[torch.Tensor, list[Place]] = {}
        for place, number in (places or {}).items():
            self._places.setdefault(parameters[number], []).append(place)

    @torch.no_grad()
    def follow(
        self, parameter: torch.Tensor, part: Callable[[torch.Tensor], torch.Tensor] = local_shard
    ) -> None:
        """Give the copies of a parameter the values that were written to ``part(parameter)``, a view of its shard.

        A master value that still rounds to the parameter's stays. It holds updates too small for the parameter's dtype.
        """
        self.writes += 1
        for place in self._places.get(parameter, ()):
            found = self._look_up(place)
            if not isinstance(found, torch.Tensor):  # no step has created it yet
                continue
            master = part(local_shard(found).view_as(local_shard(parameter)))
            written = part(parameter).to(master.device)
            master.copy_(master.where(master.to(written.dtype) == written, written))

    def follow_all(self) -> None:
        for parameter in self._places:
            self.follow(parameter)

    @contextmanager
    def left_alone(self) -> Iterator[None]:
        """Ignore the writes within the context, which must restore the parameters."""
        places = self._places
        writes = self.writes
        self._places = {}
        try:
            yield
        finally:
            self._places = places
            self.writes = writes

    def _look_up(self, place: Place) -> Any:
        node = self._optimizers
        for key in place:
            if isinstance(key, _ParameterKey):
                parameter = self._parameters[key.number]
                key = id(parameter) if key.is_id else parameter
            node = _children(node).get(key)
        return node


@torch.no_grad()
def find_masters(optimizers: Any, parameters: Sequence[torch.Tensor]) -> dict[Place, int]:
    """Return the place of each tensor that has a parameter's values up to rounding, and that parameter's number.

    The parameters must hold random values, since a moment would pass for the copy of a bias that is zero.
    """
    shards = [local_shard(parameter) for parameter in parameters]
    storages = {shard.untyped_storage().data_ptr() for shard in shards}
    by_size = defaultdict(list)
    for number, shard in enumerate(shards):
        by_size[shard.numel()].append(number)
    heads = {size: torch.stack([_head(shards[n]) for n in numbers]) for size, numbers in by_size.items()}
    masters = {}
    for place, tensor in _tensors(optimizers, parameters):
        shard = local_shard(tensor)
        size = shard.numel()
        # A subclass, such as a quantized moment, has no storage to write to.
        if type(shard) not in (torch.Tensor, nn.Parameter) or not shard.is_floating_point():
            continue
        if not size or size not in heads or shard.untyped_storage().data_ptr() in storages:
            continue
        error, nearest = (heads[size] - _head(shard)).abs().amax(1).min(0)
        number = by_size[size][int(nearest)]
        # Stochastic rounding may choose the farther neighbour.
        if error <= torch.finfo(shards[number].dtype).eps * _head(shards[number]).abs().max():
            masters[place] = number
    return masters


def _head(shard: torch.Tensor) -> torch.Tensor:
    return shard.flatten()[:COMPARED_VALUES].float().cpu()


def _tensors(optimizers: Any, parameters: Sequence[torch.Tensor]) -> Iterator[tuple[Place, torch.Tensor]]:
    """Yield each tensor that can be reached from ``optimizers``, with its shortest place."""
    numbers = {id(parameter): number for number, parameter in enumerate(parameters)}
    seen = set()
    level: list[tuple[Place, Any]] = [((), optimizers)]
    for _ in range(MAX_DEPTH):
        below = []
        for place, node in level:
            if id(node) in seen:
                continue
            seen.add(id(node))
            if isinstance(node, torch.Tensor):
                yield place, node
            for key, child in _children(node).items():
                if id(key) in numbers:
                    key = _ParameterKey(numbers[id(key)], is_id=False)
                elif isinstance(key, int) and key in numbers:
                    key = _ParameterKey(numbers[key], is_id=True)
                elif not isinstance(key, str | int | tuple):  # another optimizer would not have this key
                    continue
                below.append(((*place, key), child))
        level = below


def _children(node: Any) -> Mapping[Any, Any]:
    if isinstance(node, Mapping):
        return node
    if isinstance(node, list | tuple):
        return dict(enumerate(node))
    if isinstance(node, nn.Module | type | ModuleType | FunctionType):
        return {}
    return getattr(node, "__dict__", {})
