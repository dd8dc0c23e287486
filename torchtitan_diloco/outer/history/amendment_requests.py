"""Turn a request of ``torchtitan-diloco amend`` into the changes that a slot adopts. Islands and the hub both do so."""

import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    SYNC_EVERY,
    TOKENS,
    WEIGHTS,
    Amendment,
    Changes,
    check,
)
from torchtitan_diloco.outer.history.in_effect import NOT_CONFIGURED, settings_in_effect, still_wanted
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock

REPLACED = "the run has adopted a later request for the same settings; to change them again, repeat `amend`"


def new_request_id() -> str:
    """Return an id that sorts by time, so that the later of two concurrent requests wins."""
    return f"{time.time():017.6f}-{uuid.uuid4().hex[:8]}"


def describe(request: Mapping[str, Any]) -> str:
    """Show adopted weights in the order of their sources, whose names in the run may be digests."""
    shown = {
        key: list(value.values()) if isinstance(value, dict) else value for key, value in request.items()
    }
    return ", ".join(f"{key} = {value}" for key, value in shown.items())


def changes_of(
    request: Mapping[str, Any], slot: int, clock: SlotClock, agreed: Sequence[Amendment], *,
    configured: Callable[[str], Any], sources: Sequence[str], overlap: int, steps: int, name: str | None = None,
) -> Changes:  # fmt: skip
    """Return the changes for ``slot`` to adopt. Raises ValueError if the run cannot take them.

    Args:
        request: Setting -> new value. The weights are a list in the order of ``sources``, or a table by source.
        agreed: The amendments that the run has adopted.
        configured: Returns a setting's value in the configuration.
        steps: See ``require_exchange``.
        name: The request's id, unless it is being made now. Settings that a later request has changed are left out.
    """
    wanted = request if name is None else still_wanted(name, request, agreed)
    if request and not wanted:
        raise ValueError(f"{describe(request)}: {REPLACED}")
    in_file = {key: configured(key) for key in (wanted.keys() & AMENDABLE.keys()) - {TOKENS, *NOT_CONFIGURED}}
    before = settings_in_effect({**in_file, TOKENS: 0}, agreed, slot)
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
    every, own = changes[SYNC_EVERY][1], clock.own or clock.sync_every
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
