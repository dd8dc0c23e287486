"""What an island remembers of its learning rate after a rejection. ``corrections`` acts on it."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class LrScales:
    """Two values of ``amend --lr-scale``, each 0 while it does not apply.

    Attributes:
        rejected: The scale at which the guard has rejected the island, until it passes again or gets a lower one.
        corrected: A lower scale that the island uses before the run does.
    """

    rejected: float = 0.0
    corrected: float = 0.0

    def state(self) -> dict[str, Any]:
        return {"lr_scales": (self.rejected, self.corrected)} if self.rejected or self.corrected else {}

    @classmethod
    def restored(cls, own: Mapping[str, Any]) -> "LrScales":
        return cls(*own.get("lr_scales", ()))
