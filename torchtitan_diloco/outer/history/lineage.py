"""Detect diverged histories and decide which takes precedence, from outer state descriptions.

A fragment's ``trail`` field holds a prefix of each recent lineage hash. This distinguishes an island that is merely behind
from one that continued alone, without storing the full history.

A state also records where its run comes from: its ``Origin``, and each ``Takeover`` after which its history may have
forked. Every island that loads the state therefore has both. Commands use this module, so it does not import torch.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.rollback import generation_of, is_discarded, rollbacks_of, unpack
from torchtitan_diloco.util.schema import Natural, convert

RANDOM = "random"
"""The weights of a run that trains from scratch."""
AWAITED = "awaited"
"""The weights of an island whose file gives ``checkpoint.initial_load_path`` only to other islands."""

State = Mapping[str, Any]
"""The result of ``OuterState.describe``."""
FragmentEntry = Mapping[str, Any]
"""One of its "fragments"."""

MARK = 8
"""Length of a lineage prefix. 32 bits are enough against accidental collisions."""
KEPT = 512
"""Number of recent versions whose lineage prefix is kept."""


class Origin(msgspec.Struct, frozen=True):
    """The identity of a run. A state of a release before 0.8.0 has none.

    Attributes:
        weights: The digest of the pretrained weights, ``RANDOM`` or ``AWAITED``.
        began: The epoch second at which the run was bootstrapped, which tells runs of one name apart. It is 0 until then.
        replaces: If the run repeats an earlier one of its name, the latest ``began`` or rollback generation of that run.
        tokens: The merged tokens that the run began with, as a branch does. Release 0.8.0 does not record them.
        step: The run progress that it began with. A run that began before 0.9.0 has 0.
    """

    weights: str
    began: Natural = 0
    replaces: Natural = 0
    tokens: Natural = 0
    step: Natural = 0

    def at(self, now: float, replaces: int = 0) -> "Origin":
        """Return the identity of a run that begins now."""
        return self.named(max(int(now), replaces + 1), replaces)

    def named(self, began: int, replaces: int) -> "Origin":
        return msgspec.structs.replace(self, began=began, replaces=replaces)


UNKNOWN_ORIGIN = Origin("")
"""Stands in for the origin of a state that has none."""
EARLIEST_ORIGIN = Origin("", began=1)
"""Stands in for it where runs of one name are compared. A run from before 0.8.0 is older than any that repeats another."""


class Takeover(msgspec.Struct, frozen=True, order=True):
    """A restart from one island's state, although an absent island may have had a newer one.

    Attributes:
        slot, versions: The next slot and the fragments' versions of that state.
        term: See ``SavedMembership.term``.
        is_automatic: Whether the island has decided it, rather than a user with ``resume-alone``.
        is_overtaking: Whether it did so with ``lighthouse.overtake``, by which the user agrees to lose the shorter history.
    """

    slot: Natural
    versions: tuple[Natural, ...]
    term: Natural
    is_automatic: bool
    is_overtaking: bool = False


def origin_of(state: State) -> Origin | None:
    """Parse a state's origin. Raises ValueError if it is malformed."""
    origin: Origin | None = convert(state.get("origin"), Origin | None)
    return origin


def first_step(state: State | None) -> int:
    """Return the run progress at which a state's run began, which is above 0 in a branch that keeps its step."""
    return (origin_of(state or {}) or UNKNOWN_ORIGIN).step


def takeovers_of(state: State) -> tuple[Takeover, ...]:
    """Parse a state's takeovers, oldest first. Raises ValueError if they are malformed."""
    takeovers: tuple[Takeover, ...] = convert(state.get("takeovers", ()), tuple[Takeover, ...])
    return takeovers


def describe_origin(origin: Origin | None, takeovers: Iterable[Takeover]) -> dict[str, Any]:
    """Return the optional fields of a state description."""
    fields: dict[str, Any] = {}
    if origin is not None:
        fields["origin"] = msgspec.to_builtins(origin)
    if listed := [msgspec.to_builtins(each) | {"versions": list(each.versions)} for each in takeovers]:
        fields["takeovers"] = listed
    return fields


def with_origin_of(winner: State, loser: State, combined: State) -> dict[str, Any]:
    """Give the ``combined`` description of two states the origin and the takeovers of the longer history."""
    origin = origin_of(winner)
    if origin and not origin.began and (other := origin_of(loser)):
        # Pretrained weights have replaced the random ones of a run that had yet to commit a slot.
        origin = origin.named(other.began, other.replaces)
    rest = {key: value for key, value in combined.items() if key not in ("origin", "takeovers")}
    return rest | describe_origin(origin, takeovers_of(winner))


def weights_digest(digests: Iterable[str]) -> str:
    """Combine the digests of the fragments' initial anchors."""
    return hashlib.sha256("".join(digests).encode()).hexdigest()[:16]


def is_replaced(began: int, generation: int, replaces: int) -> bool:
    """Return whether a run was repeated under its name, and has not been rolled back since."""
    return 0 < began <= replaces and generation <= replaces


def tokens_of(state: State) -> int:
    """Committed tokens, summed over the fragments."""
    return sum(entry["tokens"] for entry in state["fragments"])


def turn_of(state: State) -> int:
    """Number of committed slots."""
    return sum(entry["version"] for entry in state["fragments"])


def extend(trail: str, lineage: str) -> str:
    """Append a committed version's lineage to the recent hashes."""
    return (trail + lineage[:MARK])[-MARK * KEPT :]


def mark_at(entry: FragmentEntry, version: int) -> str | None:
    """Return the lineage prefix at the current or an earlier version, or None if it is no longer kept."""
    back = entry["version"] - version
    trail = entry.get("trail") or entry["lineage"][:MARK]  # earlier formats have none
    start = len(trail) - MARK * (back + 1)
    return trail[start : start + MARK] if start >= 0 else None


def has_ancestor(entry: FragmentEntry, version: int, lineage: str) -> bool:
    """Return whether a fragment's history includes this version, or is too long to tell."""
    return not version or (version <= entry["version"] and mark_at(entry, version) in (None, lineage[:MARK]))


def is_proven_ancestor(entry: FragmentEntry, version: int, lineage: str) -> bool:
    """Like ``has_ancestor``, but return False if the history is too long to tell."""
    return version <= entry["version"] and mark_at(entry, version) == lineage[:MARK]


def _has_diverged(mine: FragmentEntry, theirs: FragmentEntry) -> bool:
    version = min(mine["version"], theirs["version"])
    if version == 0:  # initial weights are not history
        return False
    before = mark_at(mine, version)
    after = mark_at(theirs, version)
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
    is_crossed = ("leases" in mine or "leases" in theirs) and _are_crossed(leads)
    return is_crossed or any(_has_diverged(a, b) for a, b in pairs)


def _are_crossed(leads: Sequence[int]) -> bool:
    """Leases follow from the slots of all fragments, so two tables conflict if each lacks a slot of the other."""
    return min(leads, default=0) < 0 < max(leads, default=0)


def is_too_old(mine: State, theirs: State) -> bool:
    """Return whether ``mine`` counts as diverged only because ``theirs`` no longer keeps the lineage of its versions."""
    pairs = zip(mine["fragments"], theirs["fragments"], strict=True)
    may_descend = all(has_ancestor(b, a["version"], a["lineage"]) for a, b in pairs)
    return (
        have_diverged(mine, theirs)
        and may_descend
        and not (was_discarded(mine, theirs) or was_discarded(theirs, mine))
    )


def _differ_at(mine: FragmentEntry, theirs: FragmentEntry, version: int) -> bool:
    """Return whether both fragments still keep the lineage of a version, and it differs."""
    marks = {mark_at(mine, version), mark_at(theirs, version)}
    return len(marks) == 2 and None not in marks


class Head(NamedTuple):
    """The end of one fragment's history, short enough for a slot header.

    Attributes:
        trail: The last two lineage prefixes, because a peer may have yet to commit the last slot.
    """

    tokens: int
    version: int
    trail: str

    @classmethod
    def of(cls, entry: FragmentEntry) -> "Head":
        trail = entry.get("trail") or entry["lineage"][:MARK]
        return cls(entry["tokens"], entry["version"], trail[-2 * MARK :])

    def has_parted_from(self, other: "Head") -> bool:
        version = min(self.version, other.version)
        if not (version and self.trail and other.trail):
            return False
        return _differ_at(self._asdict(), other._asdict(), version)


def heads_conflict(mine: Sequence[Head], theirs: Sequence[Head], *, has_leases: bool) -> bool:
    """Like ``have_diverged``, for two histories of one generation. No heads conflict with nothing."""
    pairs = list(zip(mine, theirs, strict=False))
    is_crossed = has_leases and _are_crossed([a.version - b.version for a, b in pairs])
    return is_crossed or any(a.has_parted_from(b) for a, b in pairs)


class Fork(NamedTuple):
    """The last point that two histories have in common.

    Attributes:
        versions: Of the fragments.
        slot: The histories share all earlier slots.
        is_expected: Whether the fork comes from ``lighthouse.overtake``.
    """

    versions: tuple[int, ...]
    slot: int
    is_expected: bool


def fork_between(mine: State, theirs: State) -> Fork | None:
    """Return where ``mine`` has left ``theirs``, or None if ``theirs`` has all of its commits, as far as is known.

    The recent lineage hashes show that point. Beyond them, it is the first takeover that only one history has.
    """
    if generation_of(mine) != generation_of(theirs):
        return None
    takeover = min({*takeovers_of(mine)} ^ {*takeovers_of(theirs)}, default=None)
    versions = []
    for index, (a, b) in enumerate(zip(mine["fragments"], theirs["fragments"], strict=True)):
        version = min(a["version"], b["version"])
        while version and _differ_at(a, b, version):
            version -= 1
        if takeover and None in (mark_at(a, version), mark_at(b, version)):
            version = min(version, takeover.versions[index])
        versions.append(version)
    if sum(versions) == turn_of(mine):
        return None
    # Failed slots have no version, so the number of commits is only a lower bound.
    slot = takeover.slot if takeover and takeover.versions == tuple(versions) else sum(versions)
    return Fork(tuple(versions), slot, bool(takeover and takeover.is_overtaking))


def fork_at_takeover(mine: State, theirs: Iterable[Takeover]) -> Fork | None:
    """Like ``fork_between``, for a longer history of which only the takeovers are known."""
    takeover = min({*takeovers_of(mine)} ^ {*theirs}, default=None)
    if takeover is None:
        return None
    pairs = zip(mine["fragments"], takeover.versions, strict=True)
    versions = tuple(min(entry["version"], version) for entry, version in pairs)
    return None if sum(versions) == turn_of(mine) else Fork(versions, takeover.slot, takeover.is_overtaking)


def is_ancestor(earlier: State, later: State) -> bool:
    """Return whether ``later`` has all commits of ``earlier``, as far as is known. A state is its own ancestor."""
    if generation_of(earlier) > generation_of(later) or was_discarded(earlier, later):
        return False
    return fork_between({**earlier, "rollbacks": later.get("rollbacks", ())}, later) is None


def _beginning(state: State) -> str:
    """Return the weights that a state must have begun from, or "" if any will do."""
    origin = origin_of(state)
    if origin is None or (origin.weights == RANDOM and not turn_of(state)):
        return ""
    return origin.weights


def require_one_beginning(mine: State, theirs: State) -> None:
    """Raise UserError if an island's state, ``mine``, is meant to begin from other weights than the run's."""
    # Releases before 0.8.0 record no origin, so their weights can be compared only until the first slot.
    for a, b in zip(mine["fragments"], theirs["fragments"], strict=True):
        # Random weights have no lineage yet, those of ``OuterState.begin`` have.
        if a["version"] == b["version"] == 0 and a["lineage"] and b["lineage"] and a["digest"] != b["digest"]:
            raise UserError(begins_with_others(a["digest"], b["digest"]))
    intended = _beginning(mine)
    begun = _beginning(theirs)
    has_awaited_ones = AWAITED in (intended, begun) and RANDOM not in (intended, begun)
    if intended and begun and intended != begun and not has_awaited_ones:
        raise UserError(_began_otherwise(intended, begun, has_trained=bool(turn_of(mine))))


def _began_otherwise(intended: str, begun: str, *, has_trained: bool) -> str:
    names = {RANDOM: "random weights", AWAITED: "another island's pretrained weights"}
    mine, theirs = (names.get(each, f"the weights with digest {each[:12]}") for each in (intended, begun))
    remedy = "remove the setting from this island's file, which then gets the run's model"
    if has_trained:
        remedy = "keep this island's folder, which may hold the only copy of its model, under another name"
    return (
        f"checkpoint.initial_load_path: this island begins with {mine}, but the run began with {theirs}; to join that "
        f"run, {remedy}. To begin with this island's weights instead, give all sites the same file and a new job.name"
    )


def begins_with_others(mine: str, theirs: str) -> str:
    """Format the error for mismatched initial weights, given both digests."""
    return (
        f"checkpoint.initial_load_path: the weights that this island has loaded (digest {mine[:12]}) are not those "
        f"that the run begins with ({theirs[:12]}); give all islands the same checkpoint, or remove the setting on "
        "this island, which then gets the run's weights from the others"
    )


def _rank(state: State) -> tuple[int, int, int, list[str]]:
    entries = state["fragments"]
    lineages = [entry["lineage"] + entry["digest"] for entry in entries]
    return generation_of(state), tokens_of(state), turn_of(state), lineages


def takes_precedence(mine: State, theirs: State) -> bool:
    """Rank two histories by generation, then committed tokens, breaking ties deterministically."""
    return _rank(mine) > _rank(theirs)


def loses_to(mine: State, theirs: State) -> bool:
    """Return whether ``theirs`` takes precedence, and lacks some commits of ``mine``."""
    return (
        have_diverged(mine, theirs)
        and takes_precedence(theirs, mine)
        and fork_between(mine, theirs) is not None
    )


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
