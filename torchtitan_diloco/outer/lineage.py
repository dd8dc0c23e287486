"""Detect diverged histories and decide which takes precedence, from outer state descriptions.

A fragment's ``trail`` field holds a prefix of each recent lineage hash. This distinguishes an island that is merely behind
from one that continued alone, without storing the full history.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.rollback import generation_of, is_discarded, rollbacks_of, unpack

MARK = 8
"""Length of a lineage prefix. 32 bits are enough against accidental collisions."""
KEPT = 512
"""Number of recent versions whose lineage prefix is kept."""

State = Mapping[str, Any]
"""The result of ``OuterState.describe``."""


def extend(trail: str, lineage: str) -> str:
    """Append a committed version's lineage to the recent hashes."""
    return (trail + lineage[:MARK])[-MARK * KEPT :]


def _mark(entry: Mapping[str, Any], version: int) -> str | None:
    """Return the lineage prefix at the current or an earlier version, or None if it is no longer kept."""
    back = entry["version"] - version
    trail = entry.get("trail") or entry["lineage"][:MARK]  # earlier formats have none
    start = len(trail) - MARK * (back + 1)
    return trail[start : start + MARK] if start >= 0 else None


def has_ancestor(entry: Mapping[str, Any], version: int, lineage: str) -> bool:
    """Return whether a fragment's history includes this version, or is too long to tell."""
    return not version or (version <= entry["version"] and _mark(entry, version) in (None, lineage[:MARK]))


def _has_parted(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> bool:
    version = min(mine["version"], theirs["version"])
    if version == 0:  # initial weights are not history
        return False
    before, after = _mark(mine, version), _mark(theirs, version)
    # Treat a history too old to compare as diverged, because it may be the only copy.
    return before is None or after is None or before != after


def was_discarded(mine: State, theirs: State) -> bool:
    """Return whether ``theirs`` was rolled back to a point before ``mine``."""
    return generation_of(theirs) > generation_of(mine) and is_discarded(mine, rollbacks_of(theirs))


def have_diverged(mine: State, theirs: State) -> bool:
    """Return whether the histories have, or may have, conflicting committed slots in any fragment.

    A history that a rollback has discarded conflicts with the rolled-back one, even if that is its ancestor.
    """
    if was_discarded(mine, theirs) or was_discarded(theirs, mine):
        return True
    pairs = list(zip(mine["fragments"], theirs["fragments"], strict=True))
    leads = [a["version"] - b["version"] for a, b in pairs]
    # Leases follow from the slots of all fragments, so two tables conflict if each lacks a slot of the other.
    is_crossed = ("leases" in mine or "leases" in theirs) and min(leads) < 0 < max(leads)
    return is_crossed or any(_has_parted(a, b) for a, b in pairs)


def is_too_old(mine: State, theirs: State) -> bool:
    """Return whether ``mine`` counts as diverged only because ``theirs`` no longer keeps the lineage of its versions."""
    pairs = zip(mine["fragments"], theirs["fragments"], strict=True)
    may_descend = all(has_ancestor(b, a["version"], a["lineage"]) for a, b in pairs)
    return (
        have_diverged(mine, theirs)
        and may_descend
        and not (was_discarded(mine, theirs) or was_discarded(theirs, mine))
    )


def require_one_beginning(mine: State, theirs: State) -> None:
    """Raise UserError if both states are still at their pretrained weights, and these differ."""
    for a, b in zip(mine["fragments"], theirs["fragments"], strict=True):
        # Random weights have no lineage yet, those of ``OuterState.begin`` have.
        if a["version"] == b["version"] == 0 and a["lineage"] and b["lineage"] and a["digest"] != b["digest"]:
            raise UserError(begins_with_others(a["digest"], b["digest"]))


def begins_with_others(mine: str, theirs: str) -> str:
    """Format the error for mismatched initial weights, given both digests."""
    return (
        f"checkpoint.initial_load_path: the weights that this island has loaded (digest {mine[:12]}) are not those "
        f"that the run begins with ({theirs[:12]}); give all islands the same checkpoint, or remove the setting on "
        "this island, which then gets the run's weights from the others"
    )


def tokens_of(state: State) -> int:
    """Committed tokens, summed over the fragments."""
    return sum(entry["tokens"] for entry in state["fragments"])


def turn_of(state: State) -> int:
    """Number of committed slots."""
    return sum(entry["version"] for entry in state["fragments"])


def _rank(state: State) -> tuple[int, int, int, list[str]]:
    entries = state["fragments"]
    lineages = [entry["lineage"] + entry["digest"] for entry in entries]
    return generation_of(state), tokens_of(state), turn_of(state), lineages


def takes_precedence(mine: State, theirs: State) -> bool:
    """Rank two histories by generation, then committed tokens, breaking ties deterministically."""
    return _rank(mine) > _rank(theirs)


def has_more(mine: State, theirs: State) -> bool:
    """Compare generations, then committed tokens, strictly. A newcomer needs more to replace the state of a running run."""
    return _rank(mine)[:2] > _rank(theirs)[:2]


def several_ends(island: int, mine: State, others: Mapping[int, State]) -> str:
    """Return a warning if ``island`` finished while other islands hold a diverged history, else ""."""
    diverged = {other: theirs for other, theirs in sorted(others.items()) if have_diverged(mine, theirs)}
    if not diverged:
        return ""
    tokens = ", ".join(
        f"island {one}: {tokens_of(state)}" for one, state in {island: mine, **diverged}.items()
    )
    return (
        f"island {island} has ended the run with another history than islands {list(diverged)}, which it could not "
        f"reach, so the run has several final models; use the one with the most committed tokens ({tokens})"
    )


def is_superseded(mine: tuple[int, int], others: Iterable[tuple[int, int]]) -> bool:
    """Return whether another island has a later generation, or more committed tokens after fewer slots.

    That history cannot get past the slots this island has already completed, so this island must rejoin. States are given as
    (slot, ``OuterState.standing``).
    """
    generation = unpack(mine[1])[0]
    return any(unpack(rank)[0] > generation or (slot < mine[0] and rank > mine[1]) for slot, rank in others)
