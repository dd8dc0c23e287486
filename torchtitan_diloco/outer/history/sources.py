"""The sources that a run gains, as a function of its amendments.

Stages name a source as the file does, while leases and amended weights name it by a digest of its samples. An amendment
ties the two names together for a source that some sites may lack. It comes from ``amend --stages`` or, if that machine
lacks the files too, from the first island that has them.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TypedDict

from torchtitan_diloco.outer.history.amendments import (
    COMPUTED_WEIGHTS,
    FOUND_SOURCE,
    SOURCES,
    WEIGHTS,
    Amendment,
    Changes,
    amended,
)
from torchtitan_diloco.outer.history.stages import by_run_name


class AddedSource(TypedDict):
    """``name`` is the digest that leases and amended weights use, and ``sequences`` the size of the whole corpus."""

    name: str
    sequences: int


Added = Mapping[str, AddedSource]
"""By the names in the weights of stages."""


def added_sources(amendments: Iterable[Amendment]) -> dict[str, AddedSource]:
    """Return the sources that the run has identified. ``amend`` can replace one until it has had weight."""
    added: dict[str, AddedSource] = {}
    weighed: set[str] = set()
    for amendment in amendments:
        for source, identity in amendment.new_value(SOURCES, {}).items():
            is_read = source in added and not weighed.isdisjoint((source, added[source]["name"]))
            is_late = source in added and amendment.id.startswith(FOUND_SOURCE)
            if not (is_read or is_late):
                added[source] = identity
        weights = amendment.new_value(WEIGHTS, {})
        if isinstance(weights, dict):  # those of a pending request are a list
            weighed.update(name for name, weight in weights.items() if weight)
    return added


def run_names(amendments: Iterable[Amendment]) -> dict[str, str]:
    """Return the name in the run of each of the `added_sources`."""
    return {source: identity["name"] for source, identity in added_sources(amendments).items()}


def added_sizes(amendments: Iterable[Amendment]) -> dict[str, int]:
    """Return the sequences of each of the `added_sources`."""
    return {source: identity["sequences"] for source, identity in added_sources(amendments).items()}


def source_requests(amendments: Iterable[Amendment], found: Added) -> dict[str, Changes]:
    """Return, by id, an amendment for each of the sources ``found`` at a site that the run has yet to identify."""
    added = added_sources(amendments)
    return {
        f"{FOUND_SOURCE}{identity['name']}": {SOURCES: [{}, {source: identity}]}
        for source, identity in found.items()
        if source not in added
    }


def exemptions(amendments: Sequence[Amendment]) -> set[str]:
    """Return what islands do not compare: the ``amended`` settings, and the names of the sources in amended weights."""
    names = run_names(amendments)
    chosen = (each for each in amendments if not each.id.startswith(COMPUTED_WEIGHTS))
    weighed = (by_run_name(amendment.new_value(WEIGHTS, {}), names) for amendment in chosen)
    return amended(amendments).union(*weighed)
