"""The stages of a run (``[[stages]]``), as a function of its amendments and its merged tokens.

The list of stages, the *plan*, is an amendment. A run without one adopts that of an island's file, and ``amend --stages``
replaces it. Each stage is another amendment, which every island requests once the merged tokens have reached it.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from torchtitan_diloco.outer.history.amendments import (
    FILE_PLAN,
    STAGE_SETTINGS,
    STAGES,
    WEIGHTS,
    Amendment,
    Changes,
)
from torchtitan_diloco.outer.history.weights import (
    Weight,
    describe_weight,
    describe_weights,
    fractions,
    weighed,
)

_STAGE_ID = re.compile(r"stage-([0-9]{16})-")
"""A stage's id sorts after the requests of ``amend`` within a slot."""
_OTHER_KEYS = tuple(name for name in STAGE_SETTINGS if name != "weights")


@dataclass(frozen=True, slots=True)
class Stage:
    """One stage of a plan, as its table describes it. A setting of None stays as it is.

    Attributes:
        weights: By the sources' names in the file.
        keeps_others: Whether a source that ``weights`` lacks keeps the weight that it has then. Otherwise it gets 0.
    """

    at_tokens: int
    weights: Mapping[str, Weight]
    keeps_others: bool = False
    lr_scale: float | None = None
    sync_every: int | None = None
    batch_scale: int | None = None

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "Stage":
        """Parse the result of `to_json`, or a stage in an event. Beside "listed", "weights" is only a forecast."""
        listed = data.get("listed")
        weights = data["weights"] if listed is None else listed
        return cls(
            data["at_tokens"], weights, listed is not None, **{key: data.get(key) for key in _OTHER_KEYS}
        )

    def to_json(self) -> dict[str, Any]:
        key = "listed" if self.keeps_others else "weights"
        return {"at_tokens": self.at_tokens, key: dict(self.weights), **self.other_settings}

    @property
    def other_settings(self) -> dict[str, Any]:
        """What it sets apart from the weights, by the keys of its table."""
        return {key: value for key in _OTHER_KEYS if (value := getattr(self, key)) is not None}

    def applied_to(self, weights: Mapping[str, Weight]) -> dict[str, Weight]:
        """Return the weights during this stage, given those before it."""
        others = weights if self.keeps_others else dict.fromkeys(weights, 0.0)
        return {**others, **self.weights}


Plan = list[Stage]


def plan_from_json(stages: Iterable[Mapping[str, Any]]) -> Plan:
    return list(map(Stage.from_json, stages))


def plan_to_json(plan: Plan) -> list[dict[str, Any]]:
    return [stage.to_json() for stage in plan]


def weights_after(weights: Mapping[str, Weight], stages: Iterable[Stage]) -> dict[str, Weight]:
    """Return the weights during the last of the ``stages``, given those before the first."""
    for stage in stages:
        weights = stage.applied_to(weights)
    return dict(weights)


def plan_in_effect(amendments: Iterable[Amendment], configured: Plan) -> Plan:
    """Return the latest plan of ``amend``, or else the one that the run has from a file, or else the ``configured``."""
    plans = {each.id: each.new_value(STAGES) for each in amendments if STAGES in each.changes}
    from_file = plans.pop(FILE_PLAN, None)
    adopted = next(reversed(plans.values()), from_file)
    return configured if adopted is None else plan_from_json(adopted)


def has_plan(amendments: Iterable[Amendment]) -> bool:
    return any(STAGES in each.changes for each in amendments)


def plan_request(amendments: Iterable[Amendment], configured: Plan) -> dict[str, Changes]:
    """Return the amendment that gives the ``configured`` plan to a run without one, by id."""
    if not configured or has_plan(amendments):
        return {}
    return {FILE_PLAN: {STAGES: [[], plan_to_json(configured)]}}


def require_kept(begun: Stage, index: int, plan: Plan) -> None:
    """Raise ValueError unless a new plan has a stage that has ``begun`` at the same ``index``."""
    if not any(_has_same_table(begun, stage) for stage in plan[index : index + 1]):
        raise ValueError(
            f"{STAGES}[{index}]: the stage {describe_stage(begun)} has begun, so it and the stages before it must stay "
            "as they are; add a later stage, or use `amend --weights`"
        )


def _has_same_table(one: Stage, other: Stage) -> bool:
    """``keeps_others`` can change without an edit, as when the file retires the only source that the stage omits."""
    if one.keeps_others and other.keeps_others:
        return one == other
    return _table(one) == _table(other)


def _table(stage: Stage) -> dict[str, Any]:
    """Return what the stage's table says, apart from weights of 0."""
    return {"at_tokens": stage.at_tokens, "weights": weighed(stage.weights), **stage.other_settings}


def stage_id(stage: Stage) -> str:
    """Return the id of a stage's amendment. A stage that a new plan changes just as it begins gets another."""
    content = hashlib.sha256(json.dumps(_table(stage), sort_keys=True).encode()).hexdigest()[:8]
    return f"stage-{stage.at_tokens:016d}-{content}"


def threshold_of(name: str) -> int:
    """Return the ``at_tokens`` in the id of a stage's amendment, or 0 for any other id."""
    found = _STAGE_ID.match(name)
    return int(found[1]) if found else 0


def is_stage(amendment: Amendment) -> bool:
    return bool(threshold_of(amendment.id))


def latest_stages(amendments: Iterable[Amendment]) -> dict[str, int]:
    """Return the ``at_tokens`` of the latest stage that has set each setting."""
    return {key: threshold_of(each.id) for each in amendments if is_stage(each) for key in each.changes}


def due_stages(plan: Plan, amendments: Sequence[Amendment], merged: int, inherited: int) -> Plan:
    """Return the stages that the ``merged`` tokens have reached and that the run has yet to adopt.

    A branch has passed those within the tokens that it has ``inherited``.
    """
    adopted = {each.id for each in amendments}
    first = max([inherited + 1, *latest_stages(amendments).values()])
    return [stage for stage in plan if first <= stage.at_tokens <= merged and stage_id(stage) not in adopted]


def later_stages(plan: Plan, amendments: Sequence[Amendment], inherited: int = 0) -> Plan:
    """Return the stages that the run has yet to adopt. See `due_stages`."""
    return due_stages(plan, amendments, plan[-1].at_tokens, inherited) if plan else []


def stage_request(stage: Stage, weights: Mapping[str, float]) -> dict[str, Any]:
    """Return the settings of a stage. ``weights`` are all those that it begins with, by the sources' names in the run."""
    request = {STAGE_SETTINGS[key]: value for key, value in stage.other_settings.items()}
    return request | {WEIGHTS: dict(weights)} if stage.weights or not request else request


def by_run_name[Value](weights: Mapping[str, Value], sources: Mapping[str, str]) -> dict[str, Value]:
    """Rename the ``sources`` among the weights. Another source keeps its name, which an island that has it translates."""
    return {sources.get(name, name): weight for name, weight in weights.items()}


@dataclass(frozen=True, slots=True)
class Mixture:
    """The part of a run between two counts of merged tokens, and each source's share of its samples."""

    begin: int
    end: int
    shares: dict[str, float]
    batch_scale: int = 1


def mixtures(plan: Plan, weights: Mapping[int, Mapping[str, float]], end: int) -> list[Mixture]:
    """Divide a run up to ``end`` tokens. ``weights`` has those of each part by its first token, in rising order."""
    first, *later = weights
    found = []
    for begin, last in pairwise([first, *(tokens for tokens in later if tokens < end), end]):
        scales = [stage.batch_scale for stage in plan if stage.batch_scale and stage.at_tokens <= begin]
        found.append(Mixture(begin, last, fractions(weights[begin]), scales[-1] if scales else 1))
    return found


def mean_share(parts: Sequence[Mixture], source: str) -> float:
    """Return a source's share of all tokens of some `mixtures`."""
    if len(parts) == 1:  # which may have no tokens
        return parts[0].shares.get(source, 0.0)
    tokens = sum((part.end - part.begin) * part.shares.get(source, 0.0) for part in parts)
    return tokens / (parts[-1].end - parts[0].begin)


def describe_stage(stage: Stage) -> str:
    weights = [describe_weights(stage.weights)]
    if stage.keeps_others:
        weights = [f"{name} = {describe_weight(weight)}" for name, weight in stage.weights.items()]
    others = [f"{key} = {value}" for key, value in stage.other_settings.items()]
    return f"at {stage.at_tokens:,} tokens ({', '.join([*weights, *others])})"


def describe_plan(plan: Plan) -> str:
    return "; ".join(map(describe_stage, plan)) or "none"
