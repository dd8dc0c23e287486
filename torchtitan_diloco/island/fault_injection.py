"""Step pacing and fault injection for benchmarks and chaos runs."""

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import torch
from torch.distributed.tensor import DTensor

from torchtitan_diloco.store.folder import IslandPaths


class StepInjector:
    """Paces one rank's inner steps and injects faults.

    ``pace_s`` is the minimum step time. ``folder`` is polled for `IslandPaths.inject`; None disables injection.
    """

    def __init__(self, pace_s: float, folder: Path | None) -> None:
        self._pace_s, self._folder = pace_s, folder

    def after_step(self, began: float, parameters: Iterable[torch.Tensor]) -> None:
        """Apply pacing and faults after a step that started at ``began`` (``time.monotonic``)."""
        if self._folder is not None and IslandPaths(self._folder).inject.exists():
            with suppress(OSError):  # it does not matter how many ranks apply the fault
                IslandPaths(self._folder).inject.unlink()
            poison(parameters)
        if (rest := began + self._pace_s - time.monotonic()) > 0:
            time.sleep(rest)


@torch.no_grad()
def poison(parameters: Iterable[torch.Tensor]) -> None:
    """Set the first local value of each parameter to NaN, so that the next loss is NaN for any batch."""
    for parameter in parameters:
        local = parameter.to_local() if isinstance(parameter, DTensor) else parameter
        if local.numel():
            local[(0,) * local.dim()] = float("nan")
