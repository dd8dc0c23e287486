"""Where a run comes from: its identity, its initial weights, and the takeovers after which its history may have forked.

Both are part of the outer state, so every island that loads the state has them. Commands use this module, so it does not
import torch.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from torchtitan_diloco.util.schema import Natural, convert

RANDOM = "random"
"""The weights of a run that trains from scratch."""
AWAITED = "awaited"
"""The weights of an island whose file gives ``checkpoint.initial_load_path`` only to other islands."""

State = Mapping[str, Any]
"""The result of ``OuterState.describe``."""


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


UNKNOWN = Origin("")
"""Stands in for the origin of a state that has none."""
EARLIEST = Origin("", began=1)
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
    return (origin_of(state or {}) or UNKNOWN).step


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
