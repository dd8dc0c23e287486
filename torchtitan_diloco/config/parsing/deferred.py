"""Deferred checks of v0.2 settings whose validity depends on other settings."""

from dataclasses import dataclass
from typing import Any

from torchtitan_diloco.config.parsing.layers import Where
from torchtitan_diloco.config.parsing.titan_02 import OLD_VALUES, RETIRED, SAME_AS
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig

_OVERLAP = "parallelism.pipeline_parallel_expert_parallel_overlap"
_CONVERTERS = "model.converters"


@dataclass(frozen=True, slots=True)
class Deferred:
    """A setting to check once the configuration is complete."""

    key: str
    value: Any
    where: Where | None
    mistake: str
    """Error message if the setting would take effect."""
    at: str
    """Key and location, for the note if the setting has no effect."""

    def problem(self, config: RunConfig, bad: set[str]) -> str:
        """Return the error message, or "". ``bad`` holds the keys already reported."""
        if self.key in SAME_AS:
            used = get(config, SAME_AS[self.key])
            return "" if type(self.value) is type(used) and self.value == used else f"{self.mistake} ({used})"
        if self.key == _OVERLAP:
            return self.mistake if config.parallelism.pipeline_parallel_degree > 1 else ""
        # An invalid converter list may have included this converter, so report both errors.
        used = _CONVERTERS in bad or _converter(self.key) in config.model.converters
        return self.mistake if used else ""

    def note(self) -> str:
        """Return the note for an accepted setting, or ""."""
        if self.key in SAME_AS:
            return ""
        if self.key == _OVERLAP:
            return f"{self.at} has no effect without pipeline parallelism"
        return f'{self.at} is not used: "{_converter(self.key)}" is not in {_CONVERTERS}'


def depends_on_others(key: str, value: Any) -> bool:
    """Whether the check of this v0.2 setting must be deferred."""
    if key.startswith("quantize."):
        return key in RETIRED or value in OLD_VALUES.get(key, ())
    return key in SAME_AS or key == _OVERLAP


def _converter(key: str) -> str:
    """``quantize.linear.mx`` of ``quantize.linear.mx.recipe_name``"""
    return key.rpartition(".")[0]
