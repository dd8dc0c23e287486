"""Turn the requests of ``torchtitan-diloco amend`` into amendments, and those into the settings in effect.

Of several requests for a setting, the latest wins, and it holds until a stage sets that setting. Islands, the hub and
commands all use this module, so it does not import torch.
"""

import math
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torchtitan_diloco.outer.budget import AgreedBudget, Budget, Budgets, budgets_of, is_automatic, overruled
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    BATCH_SCALE,
    LR_SCALE,
    SOURCES,
    STAGES,
    SYNC_EVERY,
    TOKENS,
    WEIGHTS,
    Amendment,
    Changes,
    at,
    check,
)
from torchtitan_diloco.outer.history.reweighting import reweightings
from torchtitan_diloco.outer.history.sources import run_names
from torchtitan_diloco.outer.history.stages import (
    by_run_name,
    describe_plan,
    is_stage,
    latest_stages,
    plan_from_json,
    plan_in_effect,
    plan_to_json,
    require_kept,
    threshold_of,
)
from torchtitan_diloco.outer.history.weights import Weight
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock

NOT_CONFIGURED: dict[str, Any] = {WEIGHTS: {}, LR_SCALE: 1.0, BATCH_SCALE: 1}
"""The values before any amendment of the settings that have no key in the run's configuration."""
INHERITED = "inherited-"
"""Begins the id of an amendment that a branch has from its run."""

Request = Mapping[str, Any]
"""Setting -> new value."""
IN_STAGE = "in_stage"
"""Not a setting: in a request that another history has adopted, the ``at_tokens`` of the stage that had begun there."""

REPLACED = "the run has adopted a later request for the same settings; to change them again, repeat `amend`"


def new_request_id() -> str:
    """Return an id that sorts by time, so that the later of two concurrent requests wins."""
    return f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}"


def describe_request(request: Request) -> str:
    """Format a request. Weights appear in the order of their sources, whose names in the run may be digests."""
    return ", ".join(f"{key} = {describe_value(key, request[key])}" for key in request if key != IN_STAGE)


def describe_value(key: str, value: Any) -> str:
    if key == STAGES:
        return describe_plan(plan_from_json(value))
    if key == SOURCES:
        return (
            ", ".join(f"{name} ({each['sequences']:,} sequences)" for name, each in value.items()) or "none"
        )
    return str(list(value.values()) if isinstance(value, dict) else value)


def settings_in_effect(
    configured: Mapping[str, Any], amendments: Sequence[Amendment], slot: int = ENDLESS
) -> dict[str, Any]:
    """Return the values of the ``configured`` and the ``NOT_CONFIGURED`` settings at a slot, by default the last one.

    An amended setting ignores the file. Only a token budget that the run has never had, and that is higher, still applies.
    """
    values = {
        key: at(amendments, key, value, slot) for key, value in {**NOT_CONFIGURED, **configured}.items()
    }
    if isinstance(values[WEIGHTS], dict):  # an island without a source has kept its name in the stage
        values[WEIGHTS] = by_run_name(values[WEIGHTS], run_names(amendments))
    if configured.get(TOKENS):
        values[TOKENS] = Budget(configured[TOKENS]).in_effect(amendments).tokens
    elif TOKENS in configured:
        values[TOKENS] = AgreedBudget.of(amendments).tokens
    if STAGES in configured:
        values[STAGES] = plan_in_effect(amendments, configured[STAGES])
    return values


def wanted_weights(amendments: Sequence[Amendment]) -> Mapping[str, Weight]:
    """Return the latest adopted weights before any cap, by the sources' names in the run."""
    latest = next(reversed(reweightings(amendments).values()), None)
    return by_run_name(latest.before_caps, run_names(amendments)) if latest else {}


def mixture_at(amendments: Iterable[Amendment], slot: int) -> str:
    """Return the id of the amendment whose weights apply at a slot, or "" for the configured ones."""
    names = [each.id for each in amendments if WEIGHTS in each.changes and each.slot <= slot]
    return names[-1] if names else ""


def requested(amendments: Iterable[Amendment]) -> list[Amendment]:
    """Select the amendments that come from the ``amend`` command. Their ids sort by the time of the request."""
    return [
        each
        for each in amendments
        if not (is_automatic(each) or is_stage(each) or each.id.startswith(INHERITED))
    ]


def requests_of(amendments: Sequence[Amendment]) -> dict[str, dict[str, Any]]:
    """Return the requests by id, in the form in which another history of the run can adopt them."""
    requests = {
        each.id: {key: pair[1] for key, pair in each.changes.items()} for each in requested(amendments)
    }
    stage = None
    for each in amendments:
        if is_stage(each):
            stage = threshold_of(each.id)
        elif stage and each.id in requests:
            requests[each.id][IN_STAGE] = stage
    return requests


def without_staged(request: Request, stages: Mapping[str, int]) -> dict[str, Any]:
    """Remove ``IN_STAGE`` from a request, and the settings that a later one of the ``latest_stages`` has set."""
    stage = request.get(IN_STAGE, math.inf)
    return {key: value for key, value in request.items() if key != IN_STAGE and stages.get(key, 0) <= stage}


def still_wanted(name: str, request: Request, agreed: Sequence[Amendment]) -> dict[str, Any]:
    """Return the part of the request with the id ``name`` that no later, adopted request or stage has replaced."""
    replaced = {key for each in requested(agreed) if each.id > name for key in each.changes}
    unstaged = without_staged(request, latest_stages(agreed))
    return {key: value for key, value in unstaged.items() if key not in replaced}


def without_overruled(
    requests: Mapping[str, Request], histories: Sequence[Budgets]
) -> dict[str, dict[str, Any]]:
    """Remove the ``overruled`` budgets from the requests, which may leave a request empty."""
    names = overruled(histories)
    return {
        name: {key: value for key, value in request.items() if not (key == TOKENS and name in names)}
        for name, request in requests.items()
    }


def with_pending(agreed: Sequence[Amendment], pending: Mapping[str, Request]) -> tuple[Amendment, ...]:
    """Return the amendments that a run will have once it has adopted the ``pending`` requests, which are given by id."""
    known = {each.id for each in agreed}
    slot = max((each.slot for each in agreed), default=0)
    later = []
    for name in sorted(pending.keys() - known):
        wanted = still_wanted(name, pending[name], agreed)
        later.append(Amendment(name, slot, {key: [None, value] for key, value in wanted.items()}))
    return (*agreed, *later)


def repairs(agreed: Sequence[Amendment]) -> dict[str, Changes]:
    """Return the amendments that restore each latest request which an older one has replaced, by id.

    That happens if the older request was already on its way when the run adopted the newer one. If a stage has set the
    setting after the newer one, the stage's value is the right one.
    """
    found: dict[str, dict[str, list[Any]]] = {}
    made = requested(agreed)
    for key in dict.fromkeys(key for each in made for key in each.changes):
        latest = max((each for each in made if key in each.changes), key=lambda each: each.id)
        since = [each for each in agreed[agreed.index(latest) :] if key in each.changes]
        right = [latest, *filter(is_stage, since)][-1]
        applied = [each for each in since if each in made or is_stage(each)][-1]
        if right is not applied and not (key == TOKENS and latest.id in overruled([budgets_of(agreed)])):
            pair = [applied.changes[key][1], right.changes[key][1]]
            found.setdefault(f"{latest.id}+{applied.id}", {})[key] = pair
    return dict(found)


def changes_of(
    request: Request, slot: int, clock: SlotClock, agreed: Sequence[Amendment], *,
    configured: Callable[[str], Any], sources: Sequence[str], overlap: int, steps: int,
    name: str | None = None, merged: int = 0,
) -> Changes:  # fmt: skip
    """Return the changes for ``slot`` to adopt. Raises ValueError if the run cannot take them.

    Args:
        request: Setting -> new value. The weights are a list in the order of ``sources``, or a table by source.
        agreed: The amendments that the run has adopted.
        configured: Returns a setting's value in the configuration.
        steps: See ``require_exchange``.
        name: The request's id, unless it is being made now. Settings that a later request has changed are left out.
        merged: The run's merged tokens.
    """
    wanted = request if name is None else still_wanted(name, request, agreed)
    if request and not wanted:
        raise ValueError(f"{describe_request(request)}: {REPLACED}")
    unset: dict[str, Any] = {TOKENS: 0, STAGES: [], SOURCES: {}}  # until the run adopts them
    in_file = {key: configured(key) for key in (wanted.keys() & AMENDABLE.keys()) - {*unset, *NOT_CONFIGURED}}
    before = settings_in_effect(in_file | unset, agreed, slot)
    plan = before[STAGES]
    before[STAGES] = plan_to_json(plan)
    pairs = {}
    for key, value in wanted.items():
        if key == WEIGHTS and isinstance(value, list):
            if len(value) != len(sources):
                raise ValueError(f"--weights: give a number for each of the {len(sources)} [[data.sources]]")
            value = dict(zip(sources, value, strict=True))
        pairs[key] = [before.get(key), value]
    check(pairs)
    if TOKENS in pairs and not (clock.budget and pairs[TOKENS][1]):
        raise ValueError(f"{TOKENS}: only a run that has a token budget can be given another budget")
    if STAGES in pairs and not clock.budget:
        raise ValueError(f"{STAGES}: only a run that has a token budget can have stages")
    # The user was told that the run has the plan of a lost history, so this one takes it even if it is further on.
    if STAGES in pairs and IN_STAGE not in request:
        for index, stage in enumerate(plan):
            if stage.at_tokens <= merged:  # another island may be requesting it
                require_kept(stage, index, plan_from_json(wanted[STAGES]))
    require_exchange(pairs, slot, clock, overlap, steps)
    return pairs


def require_exchange(
    changes: Changes, slot: int, clock: SlotClock, overlap: int, steps: int = ENDLESS
) -> None:
    """Validate a sync interval that ``slot`` would adopt.

    Raises ValueError if a fragment would be due again before it is applied, or if no further slot (and so no further
    amendment) would occur before the end of the run.
    """
    if SYNC_EVERY not in changes:
        return
    every = changes[SYNC_EVERY][1]
    own = clock.own or clock.sync_every
    least = max(clock.fragments, -(-max(clock.fragments, overlap + 1) * clock.sync_every // own))
    if every < least:
        raise ValueError(
            f"{SYNC_EVERY}: {every} is too little for {clock.fragments} fragments, each of which is sent once per "
            f"sync interval, and an overlap of {overlap} steps; give at least {least}"
        )
    left = min(steps, clock.steps - clock.progress(clock.due(slot)))
    if every > max(left, 1):
        raise ValueError(
            f"{SYNC_EVERY}: {every} is more than the {left} steps that are left of the run, so its islands would exchange "
            "nothing before the end; give a smaller number"
        )
