"""The JSON form of an outer state without its tensors, as checkpoints store it and as islands and hubs exchange it."""

from collections.abc import Mapping
from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import Meta

from torchtitan_diloco.outer.history import rollback
from torchtitan_diloco.outer.history.amendments import Amendment, in_order
from torchtitan_diloco.outer.history.lineage import origin_of, takeovers_of
from torchtitan_diloco.outer.optim.registry import is_state_name
from torchtitan_diloco.outer.samples.leases import Leases
from torchtitan_diloco.outer.slots import MOMENTS
from torchtitan_diloco.util.schema import Natural, convert

FORMAT = 3

IslandKey = Annotated[str, Meta(pattern=r"^[0-9]{1,15}\Z")]


class FragmentDescription(TypedDict):
    """See ``FragmentState``. ``extra`` lists the names of the tensors."""

    version: Natural
    digest: str
    lineage: str
    tokens: Annotated[int, Meta(ge=0)]
    trail: NotRequired[str]
    amendments: NotRequired[list[dict[str, Any]]]
    extra: NotRequired[list[str]]
    last_merges: NotRequired[dict[IslandKey, Natural]]


class StateDescription(TypedDict):
    """See ``OuterState``. It is a dictionary because methods and transports of plug-ins handle it as one."""

    format: int
    slot: Natural
    positions: dict[str, Natural]
    members: dict[IslandKey, dict[str, str] | None]
    fragments: list[FragmentDescription]
    rollbacks: NotRequired[list[dict[str, Any]]]
    leases: NotRequired[dict[str, Any]]
    origin: NotRequired[dict[str, Any]]
    takeovers: NotRequired[list[dict[str, Any]]]


def parse_description(data: Mapping[str, Any], fragments: int) -> StateDescription:
    """Check the description of a state with this many fragments. Raises ValueError, KeyError or TypeError."""
    expected = rollback.FORMAT if rollback.rollbacks_of(data) or "leases" in data else FORMAT
    if data.get("format") != expected:
        raise ValueError(f"outer state has format {data.get('format')!r}, this version reads {expected}")
    description: StateDescription = convert(data, StateDescription)
    entries = description["fragments"]
    if len(entries) != fragments:
        raise ValueError(f"a state of {len(entries)} fragments, where the run has {fragments}")
    for entry in entries:
        amendments_of(entry)
        extra_names(entry)
    if any(len(each.versions) != fragments for each in rollback.rollbacks_of(data)):
        raise ValueError(f"a rollback does not have the run's {fragments} fragments")
    if any(len(each.versions) != fragments for each in takeovers_of(data)):
        raise ValueError(f"a takeover does not have the run's {fragments} fragments")
    leases_of(description)
    origin_of(description)
    return description


def leases_of(description: Mapping[str, Any]) -> Leases | None:
    """Parse the table of a run with elastic data. Raises ValueError if malformed."""
    return Leases.from_json(description["leases"]) if "leases" in description else None


def extra_names(entry: Mapping[str, Any]) -> list[str]:
    """List the extra tensors of a fragment description. Raises ValueError or TypeError if malformed."""
    names = list(entry.get("extra", ()))
    if not all(name in MOMENTS or is_state_name(name) for name in names):
        raise ValueError(f"the outer state has unknown tensors: {names}")
    return names


def amendments_of(entry: Mapping[str, Any]) -> tuple[Amendment, ...]:
    """Parse the amendments of a fragment description. Raises ValueError, KeyError or TypeError if malformed."""
    return tuple(map(Amendment.from_json, entry.get("amendments", ())))


def agreed_in(description: Mapping[str, Any]) -> tuple[Amendment, ...]:
    """Parse the amendments of a state description. Raises ValueError, KeyError or TypeError if malformed."""
    return in_order(a for entry in description["fragments"] for a in amendments_of(entry))
