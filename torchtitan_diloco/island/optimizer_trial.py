"""Find out how an optimizer treats a write of its parameters, by trying it on stand-ins for the model.

Two optimizers of the same config get the same gradients, but begin with different weights. The second one's weights are
then written over the first one's, as in a sync. From there both must stay together, whatever their weight decay,
constraints or momentum. If the first returns towards its old weights, it would undo every sync.
"""

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from torchtitan_diloco.island.master_copies import MasterCopies, Place, find_masters
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.tensors import model_parameters

Build = Callable[[list[nn.Module]], Any]
"""Builds TorchTitan's container of optimizers for model parts."""

SIDE = 16
"""The longest side of a small stand-in's shard."""
SCALE = 0.125
"""The size of the weights, and of the difference between the two stand-ins."""
STEPS_BEFORE = 12
MOVE = SCALE / 8
"""The mean update that the steps before the write aim at. Nothing but a master copy keeps up with such weights."""
FIRST_RATE = 1e-2
MAX_RATE = 1e2
RATES_AFTER = (0.0,) * 23 + (1e-4,)
"""The rates after the write. Lookahead returns only every 5 to 20 steps, and some optimizers skip a rate of zero."""
MAX_UNDONE = 0.05
MIN_COSINE = 0.8
"""A difference counts as a return only if it points towards the old weights, which noise does not."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the trial has shown on one rank.

    Attributes:
        masters: The places of the master copies, with the numbers of their parameters in `model_parameters`.
        restoring: The numbers of the parameters that returned to their old values although those copies were moved.
    """

    masters: dict[Place, int]
    restoring: list[int]


def try_write(
    build: Build, model_parts: Sequence[nn.Module], *, is_small: bool, moves_masters: bool
) -> Outcome:
    """Run the trial, without touching the model. Call on all ranks, since an optimizer may communicate.

    Unless ``is_small``, the stand-ins have the model's shapes. Raises whatever the optimizer raises.
    """
    written = _StandIn(build, model_parts, is_small=is_small, is_shifted=True)
    control = _StandIn(build, model_parts, is_small=is_small, is_shifted=False)
    rate = FIRST_RATE
    found = []
    for left in reversed(range(STEPS_BEFORE)):
        before = control.values()
        written.step(rate)
        control.step(rate)
        # Optimizers differ by orders of magnitude in how far a rate takes them.
        move = float((control.values() - before).abs().mean())
        rate = min(MAX_RATE, rate * MOVE / max(move, MOVE / 10))
        if moves_masters and left < 2:
            found.append(find_masters(written.optimizers, written.parameters))
    # Lookahead's slow weights equal the parameters after some steps, but not after two in a row.
    masters = dict(found[0].items() & found[1].items()) if found else {}

    jumps = _differences(written, control)
    for old, new in zip(written.shards(), control.shards(), strict=True):
        old.copy_(new)
    MasterCopies(written.optimizers, written.parameters, masters).follow_all()

    for rate in RATES_AFTER:
        written.step(rate)
        control.step(rate)
    gaps = _differences(written, control)
    if not all(gap.isfinite().all() for gap in gaps):
        raise FloatingPointError("the weights are not finite")
    restoring = [number for number, gap in enumerate(gaps) if _has_returned(gap, jumps[number])]
    return Outcome(masters, restoring)


def _differences(one: "_StandIn", other: "_StandIn") -> list[torch.Tensor]:
    return [a.float() - b.float() for a, b in zip(one.shards(), other.shards(), strict=True)]


def _has_returned(gap: torch.Tensor, jump: torch.Tensor) -> bool:
    if gap.numel() < SIDE:  # too few values to tell a direction from noise
        return False
    along = (gap * jump).sum()
    is_large = along > MAX_UNDONE * jump.square().sum()
    return bool(is_large and along > MIN_COSINE * gap.norm() * jump.norm())


class _StandIn:
    """A copy of the model's modules with random parameters, and an optimizer for it. It has no forward pass."""

    def __init__(
        self, build: Build, model_parts: Sequence[nn.Module], *, is_small: bool, is_shifted: bool
    ) -> None:
        self._generator = torch.Generator().manual_seed(0)
        self._steps = 0
        originals = list(model_parameters(model_parts))
        replaced = {original: _blank_like(original, is_small) for original in originals}
        self.parameters = [replaced[original] for original in originals]
        for shard in self.shards():
            values = self._noise(shard)
            shift = self._noise(shard).sign()
            shard.copy_(SCALE * (values + shift if is_shifted else values))
        self.optimizers = build([_with_parameters(part, replaced) for part in model_parts])

    def shards(self) -> list[torch.Tensor]:
        return [local_part(parameter) for parameter in self.parameters]

    def values(self) -> torch.Tensor:
        """Return a copy of the first values of each trained parameter."""
        trained = (parameter for parameter in self.parameters if parameter.requires_grad)
        heads = [local_part(parameter).flatten()[:SIDE].float().cpu() for parameter in trained]
        return torch.cat([*heads, torch.zeros(1)])  # a rank may have none

    def step(self, rate: float) -> None:
        """Take a step on the same gradients as every other, since adaptive rates grow only on a steady slope."""
        self._generator.manual_seed(1)
        trained = [parameter for parameter in self.parameters if parameter.requires_grad]
        gradients = [torch.empty_like(parameter) for parameter in trained]
        for gradient in map(local_part, gradients):
            gradient.copy_(self._noise(gradient))
        self.optimizers.zero_grad()
        torch.autograd.backward(trained, gradients)  # an optimizer may collect its gradients in hooks
        for optimizer in self.optimizers.optimizers:
            for group in optimizer.param_groups:
                group.setdefault("initial_lr", FIRST_RATE)  # as a scheduler would
                is_tensor = isinstance(group.get("lr"), torch.Tensor)
                group["lr"] = torch.full_like(group["lr"], rate) if is_tensor else rate
        self._steps += 1
        torch.default_generator.manual_seed(self._steps)  # both stand-ins get the same noise on a CPU
        self.optimizers.step()

    def _noise(self, shard: torch.Tensor) -> torch.Tensor:
        return torch.randn(shard.shape, generator=self._generator)


def _blank_like(parameter: torch.Tensor, is_small: bool) -> nn.Parameter:
    """Return an uninitialized parameter with the same dimensions, dtype and placements."""
    if is_small:
        blank = local_part(parameter).new_empty([min(side, SIDE) for side in parameter.shape])
        if isinstance(parameter, DTensor):
            blank = DTensor.from_local(blank, parameter.device_mesh, parameter.placements)
    else:
        blank = torch.empty_like(parameter)
    result = nn.Parameter(blank, parameter.requires_grad)
    # A model may label its parameters for the optimizer.
    labels = {name: value for name, value in vars(parameter).items() if isinstance(value, int | float | str)}
    vars(result).update(labels)
    return result


def _with_parameters(module: nn.Module, replaced: dict[Any, nn.Parameter]) -> nn.Module:
    """Copy a tree of modules with other parameters. FSDP's classes refuse the usual ways to copy them."""
    twin = object.__new__(type(module))
    for name, value in vars(module).items():
        vars(twin)[name] = copy(value) if isinstance(value, dict) else value  # hooks stay on the copy
    for name, parameter in module._parameters.items():
        twin._parameters[name] = replaced.get(parameter)
    for name, child in module._modules.items():
        twin._modules[name] = None if child is None else _with_parameters(child, replaced)
    return twin
