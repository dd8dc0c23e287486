"""Settings that a run changes on its way. Each change holds from one slot on, for every island alike.

An island that is asked for a change (``torchtitan-diloco amend``) says so in its headers. The next slot that commits adopts
it, and it holds from the same fragment's next slot on: by then everybody has applied the one that adopted it. So all changes
are part of the outer state, and the slots' clock, the outer optimizer and the mixture of the data are functions of it.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, get_args

from torchtitan_diloco.outer.registry import Shape

SYNC_EVERY = "semi_sync.sync_every"
LR, MOMENTUM = "semi_sync.outer.lr", "semi_sync.outer.momentum"
SCHEDULE, MIN_LR_FACTOR = "semi_sync.outer.schedule", "semi_sync.outer.min_lr_factor"
WEIGHTS = "data.sources.weight"
"""Source (its name in streams) -> weight."""

Changes = Mapping[str, list[Any]]
"""Setting -> [what held before, what holds from now on]."""


def _is_number(value: Any, low: float, high: float) -> bool:
    return type(value) in (int, float) and low <= value <= high


AMENDABLE: dict[str, Callable[[Any], bool]] = {
    SYNC_EVERY: lambda value: type(value) is int and value >= 1,
    LR: lambda value: _is_number(value, 0, 100),
    MOMENTUM: lambda value: _is_number(value, 0, 1) and value < 1,
    SCHEDULE: lambda value: value in get_args(Shape),
    MIN_LR_FACTOR: lambda value: _is_number(value, 0, 1),
    WEIGHTS: lambda value: isinstance(value, dict) and all(_is_number(w, 0, 1e9) for w in value.values()),
}
"""What can be changed while a run goes on -> whether a value is one that it can have."""


def check(changes: Any) -> Changes:
    """Raises ValueError for what no run could go on with."""
    if not isinstance(changes, dict) or not changes:
        raise ValueError(f"{changes!r} changes nothing")
    for key, pair in changes.items():
        if (
            key not in AMENDABLE
            or type(pair) is not list
            or len(pair) != 2
            or not all(map(AMENDABLE[key], pair))
        ):
            raise ValueError(f"{key} cannot be changed to {pair!r}")
    before, after = changes.get(MOMENTUM, (1, 1))
    if bool(before) != bool(after):
        raise ValueError(
            f"{MOMENTUM} cannot be changed from {before} to {after}: one of them keeps no momentum"
        )
    return changes


@dataclass(frozen=True, slots=True)
class Amendment:
    """id: of the request; later ones are larger. slot: the first that it is for."""

    id: str
    slot: int
    changes: Changes

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "Amendment":
        """Raises ValueError, KeyError or TypeError for anything but what ``to_json`` gives."""
        return cls(str(data["id"]), int(data["slot"]), check(data["changes"]))


def adopt(held: Iterable[Amendment], asked: Mapping[str, Changes], slot: int) -> tuple[Amendment, ...]:
    """What is held, and what is new of that which was asked for, from ``slot`` on."""
    held = tuple(held)
    known = {amendment.id for amendment in held}
    return held + tuple(Amendment(i, slot, asked[i]) for i in sorted(asked.keys() - known))


def in_order(amendments: Iterable[Amendment]) -> tuple[Amendment, ...]:
    """Each once, by the first slot that it is for: slots of several fragments may have adopted it."""
    first: dict[str, Amendment] = {}
    for amendment in sorted(amendments, key=lambda a: (a.slot, a.id)):
        first.setdefault(amendment.id, amendment)
    return tuple(first.values())


def history(amendments: Iterable[Amendment], key: str, founded: Any) -> list[tuple[int, Any]]:
    """(first slot, value) of a setting, from slot 0 on. founded: its value where it was never changed."""
    changes = [(a.slot, *a.changes[key]) for a in amendments if key in a.changes]
    before = changes[0][1] if changes else founded
    return [(0, before), *((slot, after) for slot, _, after in changes)]


def at(amendments: Iterable[Amendment], key: str, founded: Any, slot: int) -> Any:
    """The value of a setting at a slot."""
    return [value for first, value in history(amendments, key, founded) if first <= slot][-1]


def amended(amendments: Iterable[Amendment]) -> set[str]:
    """The settings that were ever changed: what an island's own file says of them does not count any more."""
    return {key for amendment in amendments for key in amendment.changes}


def differences(mine: Mapping[str, Any], theirs: Mapping[str, Any], but: Collection[str]) -> list[str]:
    """Settings in which two islands of a run differ, but for some."""
    return sorted(k for k in (mine.keys() | theirs.keys()) - set(but) if mine.get(k) != theirs.get(k))
