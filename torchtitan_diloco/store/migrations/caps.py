"""The caps of the runs that began with release 1.1.0, whose order of samples depends on that rule.

It lowers each stage's weights as if they held to the end of the budget, and the next stage builds on the lowered ones.
"""

import math
from collections.abc import Mapping, Sequence

from torchtitan_diloco.outer.history.mixing import Caps, Phase, Progress
from torchtitan_diloco.outer.history.stages import Stage
from torchtitan_diloco.outer.history.weights import Weight, as_numbers

Numbers = Mapping[str, float]


def plan_stage_by_stage(
    weights: Mapping[str, Weight], stages: Sequence[Stage], caps: Caps, progress: Progress
) -> list[Phase]:
    """Like ``plan_mixture``."""
    phases = [Phase(progress.merged, weights, _capped(as_numbers(weights), caps, progress))]
    latest = Phase.uncapped(progress.merged, weights)
    for stage in stages:
        progress = progress.after([latest], max(stage.at_tokens, latest.begin))
        wanted = stage.applied_to(latest.weights)
        numbers = as_numbers(wanted)
        latest = Phase(
            progress.merged, wanted, _capped(numbers, caps, progress) if stage.weights else numbers
        )
        phases.append(latest)
    return phases


def _capped(weights: Numbers, caps: Caps, progress: Progress) -> Numbers:
    total = sum(weights.values())
    left = caps.budget - progress.merged
    if not total or left <= 0:
        return weights
    limits = {name: caps.tokens.get(name, math.inf) for name, weight in weights.items() if weight}
    highest = {
        name: total * max(0.0, limit - progress.read.get(name, 0.0)) / left for name, limit in limits.items()
    }
    if all(weights[name] <= highest[name] for name in highest):
        return weights
    if sum(highest.values()) < total:
        size = sum(limits.values())
        return {name: total * limits.get(name, 0.0) / size for name in weights}
    order = sorted(highest, key=lambda name: (highest[name] / weights[name], name))
    found = dict(weights)
    for index, name in enumerate(order):
        waiting = math.fsum(weights[other] for other in order[index:])
        found[name] = max(0.0, min(highest[name], total * weights[name] / waiting))
        total -= found[name]
    return found
