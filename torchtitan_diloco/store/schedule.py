"""Evaluate the learning-rate schedule of a model record, without TorchTitan and to within one step."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Schedule:
    """TorchTitan's warm-up, stable and decay phases. Positions are in steps.

    Attributes:
        steps: ``training.steps``.
        budget: ``training.tokens``, whose merged share decides the position.
        least: The final rate as a share of the peak.
    """

    steps: int
    budget: int | None
    warmup: int
    decay_start: float
    end: int
    decay_type: str
    least: float

    @classmethod
    def of(cls, settings: Mapping[str, Any], budget: int | None = None) -> "Schedule | None":
        """Read a record's settings, given the run's amended ``budget``. Records from before 0.6.0 have no schedule."""
        if not (section := settings.get("lr_scheduler")):
            return None
        training = settings["training"]
        end = section.get("total_steps") or training["steps"]
        warmup = min(section["warmup_steps"], end)
        ratio = section.get("decay_ratio")
        return cls(
            steps=training["steps"],
            budget=budget or training.get("tokens"),
            warmup=warmup,
            decay_start=max(warmup, 0 if ratio is None else end * (1 - ratio)),
            end=end,
            decay_type=section.get("decay_type", "own"),
            least=section["min_lr_factor"],
        )

    def position(self, step: int, merged_tokens: int | None) -> float:
        return self.steps * merged_tokens / self.budget if self.budget and merged_tokens else step

    def decayed(self, position: float) -> float:
        """Return the share of the decay that lies before ``position``."""
        length = self.end - self.decay_start
        return min(1.0, max(0.0, position - self.decay_start) / length) if length > 0 else 0.0

    def rate(self, position: float) -> float:
        """Return the rate as a share of its peak."""
        if position < self.warmup:
            return (position + 1) / self.warmup
        share = self.decayed(position)
        shapes = {"sqrt": 1 - math.sqrt(share), "cosine": (1 + math.cos(math.pi * share)) / 2}
        return self.least + (1 - self.least) * shapes.get(self.decay_type, 1 - share)
