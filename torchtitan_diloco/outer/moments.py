"""The schedule on which slots carry the inner optimizer's moments (DES-LOC, arXiv 2505.22549).

Outside the inner optimizer, moments are bias-corrected, and the second moment is represented by its square root.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

EXP_AVG, EXP_AVG_SQ = MOMENTS = ("exp_avg", "exp_avg_sq")


@dataclass(frozen=True, slots=True)
class MomentSchedule:
    """Selects the moments of each slot.

    Attributes:
        periods: Rounds between two averages, for each moment that is averaged.
        fisher: For each fragment, whether a merge rule needs the second moment in every slot.
    """

    periods: Mapping[str, int] = field(default_factory=dict)
    fisher: tuple[bool, ...] = (False,)

    def averaged(self, slot: int) -> tuple[str, ...]:
        """Return the moments in the slot's result."""
        rounds = slot // len(self.fisher) + 1
        return tuple(name for name, period in self.periods.items() if rounds % period == 0)

    def sent(self, fragment: int, slot: int) -> tuple[str, ...]:
        """Return the moments in an island's payload."""
        averaged = self.averaged(slot)
        return (*averaged, EXP_AVG_SQ) if self.fisher[fragment] and EXP_AVG_SQ not in averaged else averaged
