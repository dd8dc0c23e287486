"""The weights of a run that is under way, as they follow from its amendments and from an island's sources."""

import math
from collections.abc import Mapping, Sequence

from torchtitan_diloco.data.reading.listed import ListedSource, names_in_run
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.history.amendments import (
    COMPUTED_WEIGHTS,
    WEIGHTS,
    WEIGHTS_SINCE,
    Amendment,
    Changes,
)
from torchtitan_diloco.outer.history.mixing import Caps, Change, resolved
from torchtitan_diloco.outer.history.stages import Plan, by_run_name, is_stage, later_stages, threshold_of

TOLERANCE = 1e-4
"""The relative change of a weight below which the run keeps its mixture."""


class RunMixture:
    """Resolves stages, and asks for the weights that ``data.temperature`` and ``data.max_epochs`` give.

    Its weights go by the sources' names in stages.

    Args:
        budget: The budget in the island's file, which counts until the run has adopted one.
    """

    def __init__(self, sources: Sequence[ListedSource], agreed: Sequence[Amendment], budget: int) -> None:
        self._agreed = agreed
        self._run_names = names_in_run(sources, agreed)
        self._stage_names = {name: stage_name for stage_name, name in self._run_names.items()}
        self._own = {source.stage_name: source.weight for source in sources}
        limits = {each.stage_name: each.most_tokens for each in sources if each.most_tokens < math.inf}
        self._caps = Caps(limits, AgreedBudget.of(agreed).tokens or budget)
        self._weighing = [each for each in agreed if WEIGHTS in each.changes]

    def _weights_of(self, amendment: Amendment) -> dict[str, float]:
        return self._own | by_run_name(amendment.changes[WEIGHTS][1], self._stage_names)

    def _changes(self, merged: int) -> list[Change]:
        """Return the run's mixtures so far. Weights of `amend` count from ``merged``, until `request` has dated them."""
        if not self._weighing:
            return [Change(0, self._caps.apply(self._own))]
        # A branch takes the weights that it has inherited for those of all its inherited tokens.
        changes = [Change(0, self._weights_of(self._weighing[0]))]
        for each in self._weighing:
            if WEIGHTS_SINCE in each.changes:
                changes.append(Change(each.changes[WEIGHTS_SINCE][1], self._weights_of(each)))
        if WEIGHTS_SINCE not in self._weighing[-1].changes:
            changes.append(Change(max(merged, changes[-1].tokens), self._weights_of(self._weighing[-1])))
        return changes

    def resolve(self, stages: Plan, merged: int = 0) -> Plan:
        """Return the ``stages`` with the weights that they get if they are the next ones to begin."""
        return resolved(stages, self._changes(merged), self._caps, merged)

    def forecast(self, plan: Plan, inherited: int) -> Plan:
        """Return the plan with the weights that its stages have begun with, or will."""
        found = {
            each["at_tokens"]: each for each in self.resolve(later_stages(plan, self._agreed, inherited))
        }
        in_effect = self._own
        begun = {}
        for each in self._agreed:
            in_effect = self._weights_of(each) if WEIGHTS in each.changes else in_effect
            if is_stage(each):
                begun[threshold_of(each.id)] = {name: weight for name, weight in in_effect.items() if weight}
        return [
            stage | {"weights": begun[stage["at_tokens"]]}
            if "listed" in stage and stage["at_tokens"] in begun
            else found.get(stage["at_tokens"], stage)
            for stage in plan
        ]

    def dated(self, changes: Changes, merged: int) -> Changes:
        """Add to a change of the weights the run's ``merged`` tokens, from which the caps count the sources' use."""
        return (
            {**changes, WEIGHTS_SINCE: [0, merged]} if self._caps.tokens and WEIGHTS in changes else changes
        )

    def request(self, merged: int) -> dict[str, Changes]:
        """Return, by id, the amendment that stores the first weights, or that keeps later ones within the caps.

        Those are weights of `amend`, those that a branch inherits, and those that were planned for a lower budget.
        """
        *earlier, latest = self._changes(merged)
        if not self._weighing:
            return self._amendment("", latest.weights, 0)
        if not self._caps.tokens:
            return {}
        is_dated = WEIGHTS_SINCE in self._weighing[-1].changes
        if is_dated and _is_close(latest.weights, self._caps.apply(latest.weights, latest.tokens, earlier)):
            return {}
        weights = self._caps.apply(latest.weights, merged, [*earlier, latest])
        return self._amendment(f"-{len(self._weighing)}-{self._caps.budget}", weights, merged)

    def _amendment(self, suffix: str, weights: Mapping[str, float], merged: int) -> dict[str, Changes]:
        changes = {WEIGHTS: [{}, by_run_name(weights, self._run_names)]}
        return {f"{COMPUTED_WEIGHTS}{suffix}": self.dated(changes, merged)}


def _is_close(one: Mapping[str, float], other: Mapping[str, float]) -> bool:
    return all(math.isclose(one[name], other[name], rel_tol=TOLERANCE, abs_tol=1e-9) for name in one)
