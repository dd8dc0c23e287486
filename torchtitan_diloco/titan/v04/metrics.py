"""TorchTitan 0.4's metrics, for a step counter that can jump."""

import math
from dataclasses import dataclass
from typing import Any

from torchtitan_diloco.titan.v04.differences import Metrics


class MetricsProcessor(Metrics):
    """Starts a new window after each log, and stops training at a non-finite loss as 0.3 does (see `optim.Optim`)."""

    @dataclass(kw_only=True, slots=True)
    class Config(Metrics.Config):
        """TorchTitan's own fields."""

    step_last_log: int | None

    @property
    def parallel_dims(self) -> Any:
        return self.parallelism_context

    def log(self, step: int, global_avg_loss: float, *arguments: Any, **named: Any) -> None:
        if not math.isfinite(global_avg_loss):
            raise RuntimeError(f"Loss is not finite ({global_avg_loss}) at step {step}")
        self.step_last_log = min(self.step_last_log or 0, step - 1)  # a heal may repeat a step
        super().log(step, global_avg_loss, *arguments, **named)
        self.reset()

    def log_validation(self, *arguments: Any, **named: Any) -> None:
        super().log_validation(*arguments, **named)
        self.reset()
