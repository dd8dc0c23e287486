"""Combine a file's settings with the run's amendments, of which the latest request wins.

Jobs and commands all use ``settings_in_effect``, so this module does not import torch.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torchtitan_diloco.outer.budget import AgreedBudget, Budget, Budgets, budgets_of, is_automatic, overruled
from torchtitan_diloco.outer.history.amendments import LR_SCALE, TOKENS, WEIGHTS, Amendment, Changes, at
from torchtitan_diloco.outer.slots import ENDLESS

NOT_CONFIGURED: dict[str, Any] = {WEIGHTS: {}, LR_SCALE: 1.0}
"""The values before any amendment of the settings that have no key in the run's configuration."""
INHERITED = "inherited-"
"""Begins the id of an amendment that a branch has from its run."""

Request = Mapping[str, Any]
"""Setting -> new value."""


def settings_in_effect(
    configured: Mapping[str, Any], amendments: Sequence[Amendment], slot: int = ENDLESS
) -> dict[str, Any]:
    """Return the values of the ``configured`` and the ``NOT_CONFIGURED`` settings at a slot, by default the last one.

    An amended setting ignores the file. Only a token budget that the run has never had, and that is higher, still applies.
    """
    values = {
        key: at(amendments, key, value, slot) for key, value in {**NOT_CONFIGURED, **configured}.items()
    }
    if configured.get(TOKENS):
        values[TOKENS] = Budget(configured[TOKENS]).in_effect(amendments).tokens
    elif TOKENS in configured:
        values[TOKENS] = AgreedBudget.of(amendments).tokens
    return values


def requested(amendments: Iterable[Amendment]) -> list[Amendment]:
    """Select the amendments that come from the ``amend`` command. Their ids sort by the time of the request."""
    return [each for each in amendments if not (is_automatic(each) or each.id.startswith(INHERITED))]


def requests_of(amendments: Iterable[Amendment]) -> dict[str, dict[str, Any]]:
    """Return the requests by id, in the form in which another history of the run can adopt them."""
    return {each.id: {key: pair[1] for key, pair in each.changes.items()} for each in requested(amendments)}


def still_wanted(name: str, request: Request, agreed: Iterable[Amendment]) -> dict[str, Any]:
    """Return the part of the request with the id ``name`` that no later, adopted request has replaced."""
    replaced = {key for each in requested(agreed) if each.id > name for key in each.changes}
    return {key: value for key, value in request.items() if key not in replaced}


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

    That happens if the older request was already on its way when the run adopted the newer one.
    """
    found: dict[str, dict[str, list[Any]]] = {}
    made = requested(agreed)
    for key, applied in {key: each for each in made for key in each.changes}.items():
        latest = max((each for each in made if key in each.changes), key=lambda each: each.id)
        if latest is not applied and not (key == TOKENS and latest.id in overruled([budgets_of(agreed)])):
            pair = [applied.changes[key][1], latest.changes[key][1]]
            found.setdefault(f"{latest.id}+{applied.id}", {})[key] = pair
    return dict(found)
