"""The mixture of a run that is under way, as it follows from its amendments and from an island's file."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from torchtitan_diloco.data.reading.epoch_cap import EpochCap
from torchtitan_diloco.data.reading.listed import ListedSource, names_in_run
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.history.amendments import COMPUTED_WEIGHTS, Amendment, Changes
from torchtitan_diloco.outer.history.mixing import Phase, PlannedMixture, Progress, plan_mixture
from torchtitan_diloco.outer.history.reweighting import Reweighting, reasons_to_plan, reweightings
from torchtitan_diloco.outer.history.sources import added_sizes
from torchtitan_diloco.outer.history.stages import (
    Plan,
    Stage,
    is_stage,
    later_stages,
    plan_in_effect,
    threshold_of,
    weights_after,
)
from torchtitan_diloco.outer.history.weights import Weight, as_numbers, is_share, with_shares
from torchtitan_diloco.store.migrations.caps import plan_stage_by_stage

TOLERANCE = 1e-4
"""The relative change of a weight below which the run keeps its mixture."""


@dataclass(frozen=True, slots=True)
class OwnMixture:
    """What an island's file says about the mixture. Its ``plan`` and ``budget`` count until the run has adopted some.

    Attributes:
        has_computed_weights: Whether the run stores its first weights, because they follow from the sources' sizes.
    """

    plan: Plan = field(default_factory=list)
    sources: Sequence[ListedSource] = ()
    budget: int = 0
    cap: EpochCap = field(default_factory=EpochCap)
    has_computed_weights: bool = False


class RunMixture:
    """Plans the rest of a run with the amendments ``agreed``, and returns the amendments that carry out that plan.

    Inside this class, sources go by their names in stages. Amendments have their names in the run.

    Args:
        inherited: The merged tokens that a branch has begun with.

    Attributes:
        plan, later_stages: The run's stages, and those of them that it has yet to adopt.
        run_names: Each source's name in the run, by its name in stages.
    """

    def __init__(self, own: OwnMixture, agreed: Sequence[Amendment], inherited: int = 0) -> None:
        self._agreed = agreed
        self.plan = plan_in_effect(agreed, own.plan)
        self.later_stages = later_stages(self.plan, agreed, inherited)
        self.run_names = names_in_run(own.sources, agreed)
        self._own_weights = {source.stage_name: source.weight for source in own.sources}

        sizes = {source.stage_name: source.sequences for source in own.sources} | added_sizes(agreed)
        self._caps = own.cap.caps(sizes, AgreedBudget.of(agreed).tokens or own.budget)

        stage_names = {run_name: stage_name for stage_name, run_name in self.run_names.items()}
        self._by_id = {key: each.renamed(stage_names) for key, each in reweightings(agreed).items()}
        self._history = list(self._by_id.values())  # the changes of the weights, in their order
        self._latest = self._history[-1] if self._history else None
        self._is_of_release_1_1 = self._latest is not None and self._latest.is_of_release_1_1

    # ---- forecasts ---------------------------------------------------------------------------------------------------

    @cached_property
    def later_weights(self) -> dict[int, Mapping[str, float]]:
        """The weights that the `later_stages` will begin with, by their ``at_tokens``."""
        _, *ahead = self._planned(self._last_planned_at())
        return {stage.at_tokens: phase.weights for stage, phase in zip(self.later_stages, ahead, strict=True)}

    @cached_property
    def begun_weights(self) -> dict[int, Mapping[str, float]]:
        """Likewise for the stages that the run has adopted."""
        found: dict[int, Mapping[str, float]] = {}
        in_effect = as_numbers(self._own_weights)
        for amendment in self._agreed:
            if amendment.id in self._by_id:
                in_effect = self._weights_of(self._by_id[amendment.id])
            if is_stage(amendment):
                found[threshold_of(amendment.id)] = in_effect
        return found

    def whole_run(self, merged: int) -> PlannedMixture:
        """Return the phases that a run with these ``merged`` tokens has had, and those up to the end of its budget."""
        ahead = self._planned(merged if self._is_outdated else self._last_planned_at())
        past = [phase for phase in self._past() if phase.begin < ahead[0].begin]
        return PlannedMixture(self._start(), past + ahead, self._caps)

    # ---- amendments --------------------------------------------------------------------------------------------------

    def begin_stages(self, merged: int) -> list[tuple[Stage, Reweighting]]:
        """Return the stages that are due at the run's ``merged`` tokens, each with its weights."""
        due = [stage for stage in self.later_stages if stage.at_tokens <= merged]
        if not due:
            return []
        _, *ahead = self._planned(merged)
        return [(stage, self._to_adopt(phase)) for stage, phase in zip(due, ahead, strict=False)]

    def begin_branch(self, origin: Progress) -> tuple[Amendment, ...]:
        """Return a branch's inherited amendments, with planned weights if it has caps or shares."""
        wanted = self._wanted()
        if self._latest is not None:  # the branch has inherited numbers
            passed = [stage for stage in self.plan if stage not in self.later_stages]
            wanted = with_shares(wanted, weights_after(self._own_weights, passed))
        if not (self._caps or (self._latest and self.later_stages and _has_shares(wanted))):
            return tuple(self._agreed)
        first, *_ = plan_mixture(wanted, self.later_stages, self._caps, origin)
        changes = self._to_adopt(first, origin.read if self._caps else None).changes()
        others = [each for each in self._agreed if each.id not in self._by_id]
        inherited_id = next(iter(self._by_id), None)
        return (*others, Amendment(inherited_id or COMPUTED_WEIGHTS, 0, changes))

    def request(self, merged: int) -> dict[str, Changes]:
        """Return, by id, the amendment that stores the first weights, or that plans the present ones again.

        That is needed after ``amend --weights``, and after a change of the budget, the stages or the sources.
        """
        if self._latest is None:
            first, *_ = self._planned(0)
            return {COMPUTED_WEIGHTS: self._to_adopt(first).changes()}
        # One amendment for each reason, so that islands which plan differently cannot take turns for ever.
        new_id = f"{COMPUTED_WEIGHTS}-{reasons_to_plan(self._agreed)}"
        if not self._caps or new_id in self._by_id or not self._is_outdated:
            return {}
        present, *_ = self._planned(merged)
        return {new_id: self._to_adopt(present).changes()}

    @cached_property
    def _is_outdated(self) -> bool:
        """Whether the weights in effect have not been planned, or for another budget, stages or sources."""
        if self._latest is None or self._latest.since is None:
            return True
        planned, *_ = self._planned(self._latest.since)
        return not _is_close(self._weights_of(self._latest), planned.weights)

    def _to_adopt(self, phase: Phase, origin_read: Mapping[str, float] | None = None) -> Reweighting:
        """Describe a phase with the run's names, and with what later plans need to know of it."""
        # A run of release 1.1.0 keeps its rule for as long as its amendments lack the wanted weights.
        needs_wanted = bool(self._caps or _has_shares(phase.wanted)) and not self._is_of_release_1_1
        unread = dict.fromkeys(self._own_weights, 0.0)
        found = Reweighting(
            weights={**unread, **phase.weights},
            wanted={**unread, **phase.wanted} if needs_wanted else None,
            since=phase.begin if self._caps else None,
            origin_read=origin_read,
        )
        return found.renamed(self.run_names)

    # ---- planning ----------------------------------------------------------------------------------------------------

    def _planned(self, merged: int) -> list[Phase]:
        """Plan the weights in effect and the later stages, from ``merged`` tokens on."""
        progress = self._start().after(self._past(), max(merged, self._last_planned_at()))
        planner = plan_stage_by_stage if self._is_of_release_1_1 else plan_mixture
        return planner(self._wanted(), self._usable_stages(), self._caps, progress)

    def _wanted(self) -> dict[str, Weight]:
        """Return the weights in effect before the caps."""
        return {**self._own_weights, **(self._latest.before_caps if self._latest else {})}

    def _weights_of(self, reweighting: Reweighting) -> dict[str, float]:
        return {**as_numbers(self._own_weights), **reweighting.weights}

    def _usable_stages(self) -> Plan:
        """Return the later stages. One that drops all the sources that `amend` has left gets the weights of the file."""
        stages = []
        weights = self._wanted()
        for stage in self.later_stages:
            usable = stage
            if not any(stage.applied_to(weights).values()):
                in_file = weights_after(self._own_weights, self.plan[: self.plan.index(stage) + 1])
                usable = replace(stage, weights=in_file, keeps_others=False)
            stages.append(usable)
            weights = usable.applied_to(weights)
        return stages

    def _start(self) -> Progress:
        """Return the progress with which the run began. That of a branch from release 1.1.0 is not recorded."""
        for each in self._history:
            if each.origin_read is not None and each.since is not None:
                return Progress(each.since, each.origin_read)
        return Progress()

    def _past(self) -> list[Phase]:
        """Return the phases that have begun. Weights of `amend` count only from the plan that follows them."""
        phases: list[Phase] = []
        for each in self._history:
            if not phases:
                phases.append(Phase(self._start().merged, each.before_caps, self._weights_of(each)))
            elif each.since is not None:
                begin = max(each.since, phases[-1].begin)
                phases.append(Phase(begin, each.before_caps, self._weights_of(each)))
        return phases

    def _last_planned_at(self) -> int:
        """Return the merged tokens at which the run has last planned its weights."""
        return max((each.since or 0 for each in self._history), default=0)


def _has_shares(weights: Mapping[str, Weight]) -> bool:
    return any(map(is_share, weights.values()))


def _is_close(one: Mapping[str, float], other: Mapping[str, float]) -> bool:
    return all(math.isclose(one[name], other[name], rel_tol=TOLERANCE, abs_tol=1e-9) for name in one)
