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
from typing import Any, NotRequired, TypedDict

from torchtitan_diloco.outer.history.amendments import (
    FILE_PLAN,
    STAGE_SETTINGS,
    STAGES,
    WEIGHTS,
    Amendment,
    Changes,
)

_STAGE_ID = re.compile(r"stage-([0-9]{16})-")
"""A stage's id sorts after the requests of ``amend`` within a slot."""
NAMED_SOURCES = 8
"""The most sources that the description of a mixture names."""
OTHER_KEYS = tuple(name for name in STAGE_SETTINGS if name != "weights")


class PlannedStage(TypedDict):
    """One stage of a plan.

    Attributes:
        weights: Those above 0, by the sources' names in the file.
        listed: The weights in the stage's table, if it leaves any source as it is, or if caps apply. ``weights`` is then
            a forecast, because the stage changes whatever weights the run has when it begins.
    """

    at_tokens: int
    weights: dict[str, float]
    lr_scale: NotRequired[float]
    sync_every: NotRequired[int]
    batch_scale: NotRequired[int]
    listed: NotRequired[dict[str, float]]


Plan = list[PlannedStage]


def as_written(plan: Plan) -> Plan:
    """Return the stages without forecasts, which depend on the budget and on the machine. Plans are compared in this form."""
    return [stage | {"weights": {}} if "listed" in stage else stage for stage in plan]


def plan_in_effect(amendments: Iterable[Amendment], configured: Plan) -> Plan:
    """Return the latest plan of ``amend``, or else the one that the run has from a file, or else the ``configured``."""
    plans = {each.id: each.changes[STAGES][1] for each in amendments if STAGES in each.changes}
    from_file = plans.pop(FILE_PLAN, configured)
    plan: Plan = next(reversed(plans.values()), from_file)
    return plan


def has_plan(amendments: Iterable[Amendment]) -> bool:
    return any(STAGES in each.changes for each in amendments)


def plan_request(amendments: Iterable[Amendment], configured: Plan) -> dict[str, Changes]:
    """Return the amendment that gives the ``configured`` plan to a run without one, by id."""
    return {FILE_PLAN: {STAGES: [[], configured]}} if configured and not has_plan(amendments) else {}


def require_kept(begun: PlannedStage, index: int, plan: Plan) -> None:
    """Raise ValueError unless a new plan has a stage that has ``begun`` at the same ``index``."""
    if not any(_has_same_table(begun, stage) for stage in plan[index : index + 1]):
        raise ValueError(
            f"{STAGES}[{index}]: the stage {describe_stage(begun)} has begun, so it and the stages before it must stay "
            "as they are; add a later stage, or use `amend --weights`"
        )


def _has_same_table(one: PlannedStage, other: PlannedStage) -> bool:
    """A stage gains or loses ``listed`` without an edit, as when the file retires the only source that it omits."""
    if "listed" in one and "listed" in other and one["listed"] != other["listed"]:
        return False
    return _table(one) == _table(other)


def _table(stage: PlannedStage) -> PlannedStage:
    """Return what the stage's table says, apart from weights of 0."""
    table = stage.copy()
    weights = table.pop("listed", stage["weights"])
    return table | {"weights": {name: weight for name, weight in weights.items() if weight}}


def stage_id(stage: PlannedStage) -> str:
    """Return the id of a stage's amendment. A stage that a new plan changes just as it begins gets another."""
    content = hashlib.sha256(json.dumps(_table(stage), sort_keys=True).encode()).hexdigest()[:8]
    return f"stage-{stage['at_tokens']:016d}-{content}"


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
    return [
        stage for stage in plan if first <= stage["at_tokens"] <= merged and stage_id(stage) not in adopted
    ]


def later_stages(plan: Plan, amendments: Sequence[Amendment], inherited: int = 0) -> Plan:
    """Return the stages that the run has yet to adopt. See `due_stages`."""
    return due_stages(plan, amendments, plan[-1]["at_tokens"], inherited) if plan else []


def stage_request(stage: PlannedStage, sources: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings of a stage. ``sources`` maps the names in an island's file to those in the run."""
    given: Mapping[str, Any] = stage
    request = {setting: given[name] for name, setting in STAGE_SETTINGS.items() if name in given}
    request[WEIGHTS] = dict.fromkeys(sources.values(), 0.0) | by_run_name(stage["weights"], sources)
    if stage.get("listed") == {} and len(request) > 1:  # it changes only other settings
        del request[WEIGHTS]
    return request


def by_run_name(weights: Mapping[str, float], sources: Mapping[str, str]) -> dict[str, float]:
    """Rename the ``sources`` among the weights. Another source keeps its name, which an island that has it translates."""
    return {sources.get(name, name): weight for name, weight in weights.items()}


@dataclass(frozen=True, slots=True)
class Mixture:
    """The part of a run between two counts of merged tokens, and each source's share of its samples."""

    begin: int
    end: int
    shares: dict[str, float]
    batch_scale: int = 1


def mixtures(plan: Plan, weights: Mapping[str, float], begin: int, end: int) -> list[Mixture]:
    """Divide the tokens from ``begin``, where the ``weights`` apply, to ``end`` among the stages that lie between."""
    ahead = [stage for stage in plan if begin < stage["at_tokens"] < end]
    bounds = pairwise([begin, *(stage["at_tokens"] for stage in ahead), end])
    found = []
    for (first, last), given in zip(bounds, [weights, *(stage["weights"] for stage in ahead)], strict=True):
        total = sum(given.values()) or 1.0
        shares = {name: weight / total for name, weight in given.items()}
        scales = [
            each["batch_scale"] for each in plan if "batch_scale" in each and each["at_tokens"] <= first
        ]
        found.append(Mixture(first, last, shares, scales[-1] if scales else 1))
    return found


def mean_share(parts: Sequence[Mixture], source: str) -> float:
    """Return a source's share of all tokens of some `mixtures`."""
    if len(parts) == 1:  # which may have no tokens
        return parts[0].shares.get(source, 0.0)
    tokens = sum((part.end - part.begin) * part.shares.get(source, 0.0) for part in parts)
    return tokens / (parts[-1].end - parts[0].begin)


def describe_weights(weights: Mapping[str, float]) -> str:
    """Format weights as shares, such as "web 75%, code 25%". Of many sources, it names the largest."""
    total = sum(weights.values()) or 1.0
    shares = list(weights.items())
    if len(shares) > NAMED_SOURCES:
        shares.sort(key=lambda pair: -pair[1])
        rest = shares[NAMED_SOURCES - 1 :]
        shares[NAMED_SOURCES - 1 :] = [(f"{len(rest)} other sources", sum(weight for _, weight in rest))]
    return ", ".join(f"{name} {100 * weight / total:.3g}%" for name, weight in shares)


def describe_stage(stage: PlannedStage) -> str:
    others = [f"{name} = {value}" for name, value in stage.items() if name in OTHER_KEYS]
    weights = [describe_weights(stage["weights"])]
    if "listed" in stage:
        weights = [f"{name} = {weight:g}" for name, weight in stage["listed"].items()]
    return f"at {stage['at_tokens']:,} tokens ({', '.join([*weights, *others])})"


def describe_plan(plan: Plan) -> str:
    return "; ".join(map(describe_stage, plan)) or "none"
