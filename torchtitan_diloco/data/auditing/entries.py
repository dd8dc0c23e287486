"""Validate and read ledger entries, which may have been edited by hand."""

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any

import msgspec

from torchtitan_diloco.outer.samples.assignment import expand, split
from torchtitan_diloco.outer.samples.leases import Leases, is_lease, parse_name
from torchtitan_diloco.outer.samples.places import MOST_SHARDS


class _Stream(str):
    """The name of a shard's stream or of a lease."""


class _Shards(str):
    """Ranges of shard numbers."""


_PARSERS: dict[type, Callable[[str], object]] = {
    _Stream: lambda name: parse_name(name) if is_lease(name) else split(name),
    _Shards: expand,
}
_Count = Annotated[int, msgspec.Meta(ge=0)]


class _Range(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    begin: _Count
    end: _Count

    def __post_init__(self) -> None:
        if self.begin > self.end:
            raise ValueError("the range ends before it begins")


class _Source(msgspec.Struct):
    path: str
    samples: _Count
    shards: Annotated[int, msgspec.Meta(gt=0)]
    parts: list[tuple[_Count, Annotated[int, msgspec.Meta(gt=0, le=MOST_SHARDS)], _Count]] = []


_Streams = dict[_Stream, _Range]
_Positions = dict[_Stream, _Count]
_Holds = dict[str, _Shards]
_PLACE = {"t": float, "island": int, "lineage": str, "slot": int, "tokens_total": float}
_FIELDS: dict[str, dict[str, Any]] = {
    "start": {"sources": dict[str, _Source], "holds": _Holds},
    "head": {**_PLACE, "positions": _Positions},
    "commit": {
        **_PLACE,
        "parent": str,
        "consumed": dict[int, _Streams],
        "skipped": dict[int, _Streams],
        "members": dict[int, _Holds],
    },
    "dropped": {"lineage": str, "streams": _Streams, "cause": str},
    "rollback": {"generation": _Count, "step": _Count, "slot": _Count, "lineage": str, "positions": _Positions},
    "fork": {"island": int, "slot": _Count},
    "reading": {"lineage": str, "streams": _Streams},
}  # fmt: skip
_SCHEMAS = {kind: msgspec.defstruct(kind, fields.items()) for kind, fields in _FIELDS.items()}


def _parse_text(kind: type, value: Any) -> Any:
    """Check a string that has a syntax of its own, for msgspec. Raises ValueError."""
    _PARSERS[kind](msgspec.convert(value, str))
    return kind(value)


def is_entry(kind: str, entry: dict[str, Any]) -> bool:
    """Return whether an entry has the fields and types that its ``kind`` requires. Unknown kinds are accepted."""
    try:
        msgspec.convert(entry, _SCHEMAS.get(kind, Any), str_keys=True, dec_hook=_parse_text)
        if "leases" in entry:
            Leases.from_json(entry["leases"])
    except ValueError:
        return False
    return True


def committed_ends(entry: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield the stream and the end of each range that an entry records as consumed or skipped."""
    for streams in (*entry.get("consumed", {}).values(), *entry.get("skipped", {}).values()):
        for name, (_, end) in streams.items():
            yield name, end
