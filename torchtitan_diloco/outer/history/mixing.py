"""Resolve the weights of a run's stages: apply the ones that a stage lists, and keep each source within its epochs."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from torchtitan_diloco.outer.history.stages import Plan

Weights = Mapping[str, float]

SPARE_SHARE = 0.02
"""The part of a source's epochs that the plan leaves unused, because a run ends a little after its budget."""
SPARE_SAMPLES = 8
"""Likewise, because each island reads a source only within a few samples of its share in each stage."""


class Change(NamedTuple):
    """The ``weights`` that a run reads by from ``tokens`` merged tokens on."""

    tokens: int
    weights: Weights


def most_tokens(sequences: int, seq_len: int, epochs: float | None) -> float:
    """Return the tokens that a run may plan to read of a source with this many training ``sequences``."""
    if epochs is None or not sequences:
        return math.inf
    samples = epochs * sequences
    return seq_len * max(samples / 2, (1 - SPARE_SHARE) * samples - SPARE_SAMPLES)


@dataclass(frozen=True, slots=True)
class Caps:
    """The `most_tokens` of each source, for a run of ``budget`` tokens. Any other source has no limit."""

    tokens: Weights = field(default_factory=dict)
    budget: int = 0

    def apply(self, weights: Weights, begin: int = 0, earlier: Sequence[Change] = ()) -> dict[str, float]:
        """Lower the weights that would pass a cap if they held from ``begin`` to the end, and raise the others in proportion.

        The sum of the weights stays the same. With equal weights, this is UniMax (Chung et al. 2023, arXiv:2304.09151).
        If the sources cannot fill the budget, each gets a share by its size, so that all pass their caps alike.
        """
        total = sum(weights.values())
        if not (self.tokens and total and begin < self.budget):
            return dict(weights)
        used = _tokens_read(earlier, begin)
        limits = {name: self.tokens.get(name, math.inf) for name, weight in weights.items() if weight}
        highest = {
            name: total * max(0.0, limit - used.get(name, 0.0)) / (self.budget - begin)
            for name, limit in limits.items()
        }
        if all(weights[name] <= highest[name] for name in highest):
            return dict(weights)
        if sum(highest.values()) < total:
            size = sum(limits.values())
            return {name: total * limits.get(name, 0.0) / size for name in weights}
        return {**weights, **_filled(weights, highest)}


def _filled(weights: Weights, highest: Weights) -> dict[str, float]:
    """Divide the sum of the weights in proportion to them, and give no source more than its ``highest``."""
    order = sorted(highest, key=lambda name: (highest[name] / weights[name], name))
    left = sum(weights.values())
    found = {}
    for index, name in enumerate(order):
        waiting = math.fsum(weights[other] for other in order[index:])
        found[name] = max(0.0, min(highest[name], left * weights[name] / waiting))
        left -= found[name]
    return found


def _tokens_read(changes: Sequence[Change], end: int) -> dict[str, float]:
    """Return the tokens of each source among the run's first ``end``."""
    used: dict[str, float] = {}
    for change, following in pairwise([*changes, Change(end, {})]):
        tokens = max(0, min(end, following.tokens) - change.tokens)
        total = sum(change.weights.values()) or 1.0
        for name, weight in change.weights.items():
            used[name] = used.get(name, 0.0) + tokens * weight / total
    return used


def resolved(stages: Plan, earlier: Sequence[Change], caps: Caps, merged: int = 0) -> Plan:
    """Return the stages with all their ``weights``. They follow the ``earlier`` changes, and ``merged`` tokens."""
    changes = list(earlier)
    plan = []
    for stage in stages:
        begin = max(stage["at_tokens"], merged, changes[-1].tokens)
        weights = stage["weights"]
        if (listed := stage.get("listed")) is not None:
            weights = {**changes[-1].weights, **listed}
            # `amend --weights` may have left only the sources that this stage drops.
            weights = weights if any(weights.values()) else stage["weights"]
            weights = caps.apply(weights, begin, changes) if listed else weights
        changes.append(Change(begin, weights))
        plan.append(stage | {"weights": {name: weight for name, weight in weights.items() if weight}})
    return plan
