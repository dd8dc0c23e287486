"""Setting changes during a run. Each takes effect at the same slot on every island.

An island puts a request from ``torchtitan-diloco amend`` in its headers, or the hub adds it to a slot. The next committed
slot adopts it, and it takes effect at that fragment's next slot, when every island has applied the adopting slot.
Amendments are therefore part of the outer state, which determines the slot clock, the outer optimizer, the data mixture
and the scales of the inner learning rate and of the batch.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any, get_args

from torchtitan_diloco.outer import spec
from torchtitan_diloco.outer.history.weights import LARGEST_WEIGHT, is_weight
from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.samples import assignment
from torchtitan_diloco.outer.spec import CHAT_ENCODING, IDENTITY, identity_differences, identity_in

SYNC_EVERY = "semi_sync.sync_every"
LR, MOMENTUM = "semi_sync.outer.lr", "semi_sync.outer.momentum"
SCHEDULE, MIN_LR_FACTOR = "semi_sync.outer.schedule", "semi_sync.outer.min_lr_factor"
WEIGHTS = "data.sources.weight"
"""Source (its name in streams) -> weight."""
TOKENS = "training.tokens"
LR_SCALE = "optimizer.lr_scale"
"""A factor on each island's configured inner learning rate. It replaces any earlier factor."""
LARGEST_LR_SCALE = 10
BATCH_SCALE = "training.batch_scale"
"""A whole factor on each island's configured gradient accumulation steps. It replaces any earlier factor."""
LARGEST_BATCH_SCALE = 1024
STAGES = "stages"
"""The plan of the stages. See ``outer.history.stages``."""
STAGE_SETTINGS = {
    "weights": WEIGHTS,
    "lr_scale": LR_SCALE,
    "sync_every": SYNC_EVERY,
    "batch_scale": BATCH_SCALE,
}
"""Key of a stage -> the setting that it amends."""
FILE_PLAN = "file-plan"
"""The id of the amendment with which a run takes its stages from an island's file."""
SOURCES = "data.sources.added"
"""Sources that some sites may lack. See ``outer.history.sources``."""
FOUND_SOURCE = "source-"
"""Begins the id of the amendment with which an island identifies such a source."""
COMPUTED_WEIGHTS = "0-computed-weights"
"""Begins the id of an amendment with the weights that follow from ``data.temperature`` and ``data.max_epochs``. Within a
slot it sorts first, so that any other change of the weights takes precedence."""
WEIGHTS_SINCE = "data.sources.weights_since"
WANTED_WEIGHTS = "data.sources.wanted_weights"
ORIGIN_READ = "data.sources.origin_read"
"""These three are no settings, but accompany the weights. See ``outer.history.reweighting``."""
LAST_STEP = "last_step"
"""Not a setting: [the token budget that is spent, the run progress at which the run ends]. See ``outer.budget``."""

Changes = Mapping[str, list[Any]]
"""Setting -> [old value, new value]."""


def _is_number(value: Any, low: float, high: float) -> bool:
    return type(value) in (int, float) and low <= value <= high


def _is_count(value: Any) -> bool:
    return type(value) is int and 0 <= value < 1 << 53


def _is_table(value: Any, is_entry: Callable[[Any], bool]) -> bool:
    return isinstance(value, dict) and all(map(is_entry, value.values()))


def _is_stage(value: Any) -> bool:
    """See ``Stage.from_json``."""
    if not (isinstance(value, dict) and _is_count(value.get("at_tokens")) and value["at_tokens"]):
        return False
    if not (_is_table(value.get("listed", {}), is_weight) and _is_table(value.get("weights", {}), is_weight)):
        return False
    names = value.keys() - {"at_tokens", "listed", "weights"}
    is_valid = all(name in STAGE_SETTINGS and AMENDABLE[STAGE_SETTINGS[name]](value[name]) for name in names)
    if "listed" in value:
        return is_valid and bool(value["listed"] or names)
    return is_valid and any(value.get("weights", {}).values())


def _is_source(value: Any) -> bool:
    if not (isinstance(value, dict) and value.keys() == {"name", "sequences"}):
        return False
    return isinstance(value["name"], str) and _is_count(value["sequences"])


def _is_plan(value: Any) -> bool:
    if not (isinstance(value, list) and all(map(_is_stage, value))):
        return False
    return all(earlier["at_tokens"] < later["at_tokens"] for earlier, later in pairwise(value))


AMENDABLE: dict[str, Callable[[Any], bool]] = {
    SYNC_EVERY: lambda value: type(value) is int and value >= 1,
    LR: lambda value: _is_number(value, 0, 100),
    MOMENTUM: lambda value: _is_number(value, 0, 1) and value < 1,
    SCHEDULE: lambda value: value in get_args(Shape),
    MIN_LR_FACTOR: lambda value: _is_number(value, 0, 1),
    WEIGHTS: lambda value: _is_table(value, lambda weight: _is_number(weight, 0, LARGEST_WEIGHT)),
    TOKENS: _is_count,
    LR_SCALE: lambda value: _is_number(value, 0, LARGEST_LR_SCALE) and value > 0,
    BATCH_SCALE: lambda value: type(value) is int and 1 <= value <= LARGEST_BATCH_SCALE,
    STAGES: _is_plan,
    SOURCES: lambda value: _is_table(value, _is_source),
}
"""Amendable setting -> validator of its values."""
RECORDS: dict[str, Callable[[Any], bool]] = {
    LAST_STEP: _is_count,
    WEIGHTS_SINCE: _is_count,
    WANTED_WEIGHTS: lambda value: _is_table(value, is_weight),
    ORIGIN_READ: lambda value: _is_table(value, lambda tokens: _is_number(tokens, 0, 1 << 63)),
}
"""Likewise for the keys of amendments that are no settings."""


def check(changes: Any) -> Changes:
    """Raise ValueError if a change is invalid."""
    if not isinstance(changes, dict) or not changes:
        raise ValueError(f"{changes!r} changes nothing")
    for key, pair in changes.items():
        is_valid = RECORDS.get(key) or AMENDABLE.get(key)
        if is_valid is None or type(pair) is not list or len(pair) != 2 or not all(map(is_valid, pair)):
            raise ValueError(f"{key} cannot be changed to {pair!r}")
    before, after = changes.get(MOMENTUM, (1, 1))
    if bool(before) != bool(after):
        raise ValueError(
            f"{MOMENTUM} cannot be changed from {before} to {after}: an amendment cannot change it to or from 0"
        )
    return changes


@dataclass(frozen=True, slots=True)
class Amendment:
    """An adopted request. ``id`` increases with each request; ``slot`` is the first slot affected."""

    id: str
    slot: int
    changes: Changes

    def new_value(self, key: str, default: Any = None) -> Any:
        """Return the value that it gives a setting, or the ``default`` if it does not change that."""
        return self.changes[key][1] if key in self.changes else default

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "Amendment":
        """Parse the result of ``to_json``. Raises ValueError, KeyError or TypeError if malformed."""
        return cls(str(data["id"]), int(data["slot"]), check(data["changes"]))


def adopt(held: Iterable[Amendment], asked: Mapping[str, Changes], slot: int) -> tuple[Amendment, ...]:
    """Return the existing amendments plus the new requests, which take effect at ``slot``."""
    held = tuple(held)
    known = {amendment.id for amendment in held}
    return held + tuple(Amendment(i, slot, asked[i]) for i in sorted(asked.keys() - known))


def in_order(amendments: Iterable[Amendment]) -> tuple[Amendment, ...]:
    """Sort amendments by first slot, removing duplicates adopted by several fragments."""
    first: dict[str, Amendment] = {}
    for amendment in sorted(amendments, key=lambda a: (a.slot, a.id)):
        first.setdefault(amendment.id, amendment)
    return tuple(first.values())


def history(amendments: Iterable[Amendment], key: str, founded: Any) -> list[tuple[int, Any]]:
    """Return a setting's (first slot, value) pairs from slot 0. ``founded`` is its value if never amended."""
    changes = [(a.slot, *a.changes[key]) for a in amendments if key in a.changes]
    before = changes[0][1] if changes else founded
    return [(0, before), *((slot, after) for slot, _, after in changes)]


def at(amendments: Iterable[Amendment], key: str, founded: Any, slot: int) -> Any:
    """Return the value of a setting at a slot."""
    return [value for first, value in history(amendments, key, founded) if first <= slot][-1]


def amended(amendments: Iterable[Amendment]) -> set[str]:
    """Return the amended settings that islands need not configure alike, because the run's values apply."""
    return {key for amendment in amendments for key in amendment.changes} - {
        TOKENS,
        STAGES,
        SOURCES,
        *RECORDS,
    }


def differences(mine: Mapping[str, Any], theirs: Mapping[str, Any], but: Collection[str]) -> list[str]:
    """Return the names of the ``differing_values``."""
    return list(differing_values(mine, theirs, but))


def differing_values(
    mine: Mapping[str, Any], theirs: Mapping[str, Any], but: Collection[str]
) -> dict[str, tuple[Any, Any]]:
    """Return both values of each setting that keeps two islands apart, except those in ``but``, sorted by name.

    Both need a token budget, or neither. Its value may differ, since the run adopts the higher one. The entries of the
    models' identities count as settings, and the first sequences are listed if they are the same. Of the sources,
    only those that differ are listed.
    """
    keys = {key for key in mine.keys() | theirs.keys() if mine.get(key) != theirs.get(key)}
    keys -= {IDENTITY, assignment.FIRST_SEQUENCE, spec.CORPUS_FACTS}
    keys -= {*but} - {TOKENS}
    if mine.get(TOKENS) and theirs.get(TOKENS):
        keys.discard(TOKENS)
    if CHAT_ENCODING not in mine.keys() & theirs.keys():
        keys.discard(CHAT_ENCODING)
    if assignment.is_same_data(mine.get(assignment.FIRST_SEQUENCE), theirs.get(assignment.FIRST_SEQUENCE)):
        keys.add(assignment.FIRST_SEQUENCE)
    if not spec.is_other_function(mine.get(spec.MODEL_OUTPUTS), theirs.get(spec.MODEL_OUTPUTS)):
        keys.discard(spec.MODEL_OUTPUTS)
    values = {key: (mine.get(key), theirs.get(key)) for key in keys}
    if values.pop(spec.MANIFEST, None):
        unmatched = spec.unmatched_corpora(mine, theirs, but), spec.unmatched_corpora(theirs, mine, but)
        if any(unmatched):
            values[spec.MANIFEST] = unmatched
    my_model = identity_in(mine)
    their_model = identity_in(theirs)
    for name in identity_differences(my_model, their_model):
        if name not in but:
            values[name] = my_model[name], their_model[name]
            values.pop(spec.MODEL_OUTPUTS, None)  # this explains the other outputs
    return dict(sorted(values.items()))
