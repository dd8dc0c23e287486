"""Plan a run's mixture: apply its stages to the weights, and keep each source within its epochs.

The job, ``validate``, ``plan`` and ``branch`` all call `plan_mixture`. Its sources go by their names in stages.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from torchtitan_diloco.outer.history.stages import Stage
from torchtitan_diloco.outer.history.weights import Weight, as_numbers, fractions


@dataclass(frozen=True, slots=True)
class Caps:
    """The most ``tokens`` that a run of ``budget`` tokens may read of each source. Any other source has no limit."""

    tokens: Mapping[str, float] = field(default_factory=dict)
    budget: int = 0

    def __bool__(self) -> bool:
        return bool(self.tokens and self.budget)


@dataclass(frozen=True, slots=True)
class Phase:
    """The part of a run from ``begin`` merged tokens to the next phase.

    Attributes:
        wanted: The weights that the user has asked for.
        weights: The numbers that the run reads by, which are those after the caps.
    """

    begin: int
    wanted: Mapping[str, Weight]
    weights: Mapping[str, float]

    @classmethod
    def uncapped(cls, begin: int, wanted: Mapping[str, Weight]) -> "Phase":
        return cls(begin, wanted, as_numbers(wanted))


@dataclass(frozen=True, slots=True)
class Progress:
    """A run's ``merged`` tokens, and the tokens that it has ``read`` of each source. Both include a branch's origin."""

    merged: int = 0
    read: Mapping[str, float] = field(default_factory=dict)

    def after(self, phases: Sequence[Phase], end: int) -> "Progress":
        """Return the progress at ``end`` merged tokens, if the run reads by the ``phases`` from here on."""
        read = dict(self.read)
        for phase, tokens in zip(phases, lengths(phases, end), strict=True):
            for name, fraction in fractions(phase.weights).items():
                read[name] = read.get(name, 0.0) + tokens * fraction
        return Progress(max(self.merged, end), read)


@dataclass(frozen=True, slots=True)
class PlannedMixture:
    """The ``phases`` of a whole run, which begins at ``start``."""

    start: Progress
    phases: Sequence[Phase]
    caps: Caps


def lengths(phases: Sequence[Phase], end: int) -> list[int]:
    """Return the tokens of each phase before ``end`` merged tokens."""
    bounds = [*(min(phase.begin, end) for phase in phases), end]
    return [last - first for first, last in pairwise(bounds)]


def plan_mixture(
    weights: Mapping[str, Weight], stages: Sequence[Stage], caps: Caps, progress: Progress
) -> list[Phase]:
    """Return the phase that begins with ``weights`` at the run's ``progress``, and one for each of the later ``stages``.

    If no source would pass its cap by the end of the budget, all weights stay as they are. Otherwise see `capping`.
    """
    phases = [Phase.uncapped(progress.merged, weights)]
    for stage in stages:
        before = phases[-1]
        phases.append(Phase.uncapped(max(stage.at_tokens, before.begin), stage.applied_to(before.wanted)))
    if not (caps and _passes_a_cap(phases, caps, progress)):
        return phases
    from torchtitan_diloco.outer.history.capping import within_caps  # slow: imports NumPy

    capped, is_feasible = within_caps(
        [phase.wanted for phase in phases], lengths(phases, caps.budget), caps.tokens, progress.read
    )
    phases = [Phase(phase.begin, phase.wanted, own) for phase, own in zip(phases, capped, strict=True)]
    # A job plans again at each stage that sets weights. That gives the same plan, unless this one is a compromise.
    following = next((number for number, stage in enumerate(stages, 1) if stage.weights), None)
    if is_feasible or following is None:
        return phases
    settled = phases[:following]
    reached = progress.after(settled, phases[following].begin)
    return settled + plan_mixture(phases[following].wanted, stages[following:], caps, reached)


def _passes_a_cap(phases: Sequence[Phase], caps: Caps, progress: Progress) -> bool:
    """A source that is beyond its cap already counts only if a phase gives it weight."""
    read = progress.after(phases, caps.budget).read
    names = {name for phase in phases for name, weight in phase.weights.items() if weight}
    return any(read[name] > caps.tokens.get(name, math.inf) for name in names)
