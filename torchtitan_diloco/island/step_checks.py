"""Check an island's inner steps: stop the island if they do not train its model, and skip those that are outliers."""

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import torch
from torch.optim import Optimizer

from torchtitan_diloco.errors import NotLearning
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.tensors import model_parameters

logger = logging.getLogger(__name__)

MIN_STEPS = 8
"""Shorter sync intervals are taken together until they have this many steps."""
MIN_RATE = 1e-6
MIN_RATE_16_BIT = 2.5e-4
"""Below these learning rates, rounding may undo the updates of healthy 32-bit and 16-bit weights."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

SKIP_WINDOW = 128
SIGMAS = 6.0
"""A step is skipped if it lies this many standard deviations above the mean of the last ``SKIP_WINDOW`` steps."""
MIN_HISTORY = SKIP_WINDOW // 2
"""Finite values that the window must hold before a finite step can be skipped."""


class Finding(Enum):
    """What a step did on one rank."""

    ZERO_GRADIENTS = auto()
    UNCHANGED = auto()
    NO_FAULT = auto()


class LearningCheck:
    """Stops an island whose inner steps do not train its model, since their tokens would still count as merged.

    It inspects a job's first step and one step per sync interval, and only then waits for the device. If an inspected
    step has no effect, the next one is inspected too. The weights are compared around single steps because syncs also
    change them, and the gradients are inspected because weight decay and momentum do.
    """

    def __init__(self, replica: Replica, group: IslandGroup, sync_every: int, uses_graphs: bool) -> None:
        self._optimizers = replica.optimizers
        self._parameters = [p for p in model_parameters(replica.model_parts) if p.requires_grad]
        self._group = group
        self._interval = sync_every * math.ceil(MIN_STEPS / sync_every)
        self._uses_graphs = uses_graphs
        self._inspects_next = True
        self._inspected = 0  # the latest inspected step
        self._idle_steps = 0
        self._before: list[torch.Tensor] | None = None  # the checksums before an inspected step
        self._must_move = False

    @property
    def is_inspecting(self) -> bool:
        """Whether the current step is inspected. Equal on all ranks."""
        return self._before is not None

    def after_backward(self, step: int) -> None:
        """Raise NotLearning if the optimizer would find no gradient on this rank."""
        if self._parameters and all(parameter.grad is None for parameter in self._parameters):
            error = self._error(f"no parameter has a gradient in step {step}", "")
            if not self._group.is_gateway:  # only rank 0 reports errors, and it may have gradients
                logger.error("%s", error)
            raise error

    def before_step(self, step: int) -> None:
        self._before = None
        # A slow island may skip every multiple of the interval.
        if self._inspects_next or step // self._interval != self._inspected // self._interval:
            self._inspected = step
            self._before = self._checksums()
            self._must_move = self._has_effective_rate()

    def after_step(self, step: int, skipped: torch.Tensor | bool) -> None:
        """Raise NotLearning on all ranks after an interval of steps without effect. Call on all ranks.

        ``skipped`` says whether the update was left out on purpose.
        """
        if self._before is None:
            return
        finding = Finding.NO_FAULT if skipped else self._inspect(self._before)
        self._inspects_next = not self._group.any(finding is Finding.NO_FAULT)
        self._idle_steps = self._idle_steps + 1 if self._inspects_next else 0
        if self._idle_steps < self._interval:
            return
        steps = f"in the {self._idle_steps} steps up to step {step}"
        if self._group.any(finding is Finding.UNCHANGED):
            raise self._error(f"the optimizer changed no weight {steps}", "[optimizer], training.dtype, ")
        raise self._error(f"all gradients were zero {steps}", "training.max_norm, the data's labels, ")

    def _inspect(self, before: list[torch.Tensor]) -> Finding:
        norms = [local_part(p.grad).norm().float() for p in self._parameters if p.grad is not None]
        norm = float(torch.stack(norms).sum()) if norms else 1.0  # an optimizer may free its gradients
        if norm == 0 or not self._parameters:  # a whole pipeline stage may be frozen
            return Finding.ZERO_GRADIENTS
        if not (self._must_move and math.isfinite(norm)):  # the next sync resets weights that are not finite
            return Finding.NO_FAULT
        is_unchanged = torch.stack(before).equal(torch.stack(self._checksums()))
        return Finding.UNCHANGED if is_unchanged else Finding.NO_FAULT

    def _checksums(self) -> list[torch.Tensor]:
        """Sum the bits of each shard on its device. Unlike a norm, this shows the smallest change."""
        shards = (local_part(parameter.detach()) for parameter in self._parameters)
        bits = (shard.view(_INTEGERS[shard.element_size()]) for shard in shards)
        return [each.sum(dtype=each.dtype) for each in bits]  # a wider sum would copy the shard

    def _has_effective_rate(self) -> bool:
        return any(
            group["lr"] >= (MIN_RATE if parameter.element_size() > 2 else MIN_RATE_16_BIT)
            for optimizer in self._optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        )

    def _error(self, observed: str, suspects: str) -> NotLearning:
        remedy = f"check {suspects}model.freeze and any code of your own in job.base"
        if self._uses_graphs:
            remedy = f"set training.disable_cuda_graphs = true, or else {remedy}"
        return NotLearning(f"the model is not learning: {observed}; {remedy}")


class StepSkipper:
    """Skips a step whose loss or gradient norm is far above the recent ones, as OLMo-core's ``SkipStepOptimizer`` does.

    It decides on the device. Fused optimizers skip through GradScaler's ``found_inf``; the others wait for the decision.
    """

    def __init__(self, replica: Replica, device: torch.device) -> None:
        self._replica = replica
        self._window = torch.full((SKIP_WINDOW, 2), torch.nan, device=device)
        self._steps = 0
        self._not_finite_since: int | None = None  # the first of the latest logged steps with such a loss
        self._is_bad = torch.zeros((), device=device)
        self._skipped = torch.zeros((), device=device)
        self._hidden: list[tuple[dict[str, Any], list[torch.Tensor]]] = []
        for optimizer in replica.optimizers:
            # TorchTitan passes "fused" to a user's optimizer too, which need not know ``found_inf``.
            is_adam = isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW)
            if is_adam and all(group.get("fused") for group in optimizer.param_groups):
                optimizer.found_inf = self._is_bad  # type: ignore[attr-defined]
            else:
                optimizer.register_step_pre_hook(self._hide_parameters)
                optimizer.register_step_post_hook(self._restore_parameters)

    def judge(self, loss: torch.Tensor, gradient_norm: torch.Tensor) -> None:
        """Decide on the coming optimizer step, from scalars that are equal on all ranks. The norm is before clipping."""
        values = torch.stack([loss.float(), gradient_norm.float()])
        known = self._window.isfinite()
        count = known.sum(0)
        mean = self._window.where(known, 0.0).sum(0) / count
        deviation = ((self._window - mean).where(known, 0.0).square().sum(0) / (count - 1)).sqrt()
        is_high = (count >= MIN_HISTORY) & (values > mean + SIGMAS * deviation)
        self._is_bad.copy_((is_high | ~values.isfinite()).any())
        self._skipped += self._is_bad
        # Skipped values enter the window too, so that training continues after a lasting change of the data.
        self._window[self._steps % SKIP_WINDOW] = values
        self._steps += 1
        self._replica.forget_routing(self._is_bad)

    @contextmanager
    def tolerating_logged_loss(self, step: int, is_logged: bool) -> Iterator[None]:
        """Suppress the error that TorchTitan raises, after the skipped update, when it logs a loss that is not finite.

        It passes once every logged loss has been so for ``SKIP_WINDOW`` steps, since training has then stopped for good.
        """
        try:
            yield
        except RuntimeError as error:
            if not str(error).startswith("Loss is not finite"):
                raise
            self._not_finite_since = min(step, self._not_finite_since or step)
            if step - self._not_finite_since >= SKIP_WINDOW:
                raise
        else:
            if is_logged:
                self._not_finite_since = None

    @property
    def is_skipping(self) -> torch.Tensor:
        """A scalar on the device that is not zero from the decision to skip a step until ``end_step``."""
        return self._is_bad

    def end_step(self) -> None:
        self._is_bad.zero_()

    def take_count(self) -> int:
        """Return the number of steps skipped since the previous call. Waits for the device."""
        count = int(self._skipped)
        self._skipped.zero_()
        return count

    def _hide_parameters(self, optimizer: Optimizer, *_: object) -> None:
        """Dropping the gradients instead would free buffers that a CUDA graph writes to."""
        for group in optimizer.param_groups if self._is_bad else ():
            self._hidden.append((group, group["params"]))
            group["params"] = []

    def _restore_parameters(self, *_: object) -> None:
        while self._hidden:
            group, parameters = self._hidden.pop()
            group["params"] = parameters
