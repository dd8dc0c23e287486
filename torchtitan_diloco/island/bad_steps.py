"""Skip an inner step whose loss or gradient norm is far above the recent ones, as OLMo-core's ``SkipStepOptimizer`` does."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer

from torchtitan_diloco.island.replica import Replica

WINDOW, SIGMAS = 128, 6.0
MIN_STEPS = WINDOW // 2
"""Finite values that the window must hold before a finite step can be skipped."""


class StepSkipper:
    """Decides on the device. Fused optimizers skip through GradScaler's ``found_inf``; the others wait for the decision."""

    def __init__(self, replica: Replica, device: torch.device) -> None:
        self._replica = replica
        self._window = torch.full((WINDOW, 2), torch.nan, device=device)
        self._steps = 0
        self._not_finite_since: int | None = None  # the first of the latest logged steps with such a loss
        self._is_bad, self._skipped = torch.zeros((), device=device), torch.zeros((), device=device)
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
        is_high = (count >= MIN_STEPS) & (values > mean + SIGMAS * deviation)
        self._is_bad.copy_((is_high | ~values.isfinite()).any())
        self._skipped += self._is_bad
        # Skipped values enter the window too, so that training continues after a lasting change of the data.
        self._window[self._steps % WINDOW] = values
        self._steps += 1
        self._replica.forget_routing(self._is_bad)

    @contextmanager
    def tolerating_logged_loss(self, step: int, is_logged: bool) -> Iterator[None]:
        """Suppress the error that TorchTitan raises, after the skipped update, when it logs a loss that is not finite.

        It passes once every logged loss has been so for ``WINDOW`` steps, since training has then stopped for good.
        """
        try:
            yield
        except RuntimeError as error:
            if not str(error).startswith("Loss is not finite"):
                raise
            self._not_finite_since = min(step, self._not_finite_since or step)
            if step - self._not_finite_since >= WINDOW:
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

    def _hide_parameters(self, optimizer: Optimizer, *_: Any) -> None:
        """Dropping the gradients instead would free buffers that a CUDA graph writes to."""
        for group in optimizer.param_groups if self._is_bad else ():
            self._hidden.append((group, group["params"]))
            group["params"] = []

    def _restore_parameters(self, *_: Any) -> None:
        while self._hidden:
            group, parameters = self._hidden.pop()
            group["params"] = parameters
