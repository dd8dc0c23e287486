"""Tell whether files come from subsets of a dataset that have text in common, such as a sample and the whole."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from torchtitan_diloco.config.patterns import Patterns
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.util.units import first_names

Subsets = Mapping[str, Sequence[str]]
"""The patterns of each subset that a dataset's card declares, by its name."""

_SAMPLE = re.compile(r"(.*[_.-])?samples?([_.-]\d+[KMBT]T?)?", re.IGNORECASE)
_LIMIT = re.compile(r"(?<![a-zA-Z\d])\d+([MB]T|plus)(?![a-zA-Z\d])")
"""The size of a sample, as in FineWeb's 10BT, or a least score, as in finemath-3plus."""
_COMPLETE = ("default", "all")
"""The usual names of the subset that is the whole dataset."""
_NAMED = 6  # subsets in one message


def declared_subsets(card: Any) -> dict[str, list[str]]:
    """Return the `Subsets` in the metadata of a dataset's README. What has another form is left out."""
    configs = card.get("configs") if isinstance(card, dict) else None
    return {
        str(config.get("config_name")): list(_paths(config.get("data_files") or config.get("data_dir")))
        for config in (configs if isinstance(configs, list) else ())
        if isinstance(config, dict)
    }


def _paths(data_files: Any) -> Iterator[str]:
    if isinstance(data_files, str):
        yield data_files.replace("{", "[{]")  # a card's patterns have no alternatives
    elif isinstance(data_files, dict):
        yield from _paths(data_files.get("path"))
    elif isinstance(data_files, list):
        for entry in data_files:
            yield from _paths(entry)


def overlap(names: Sequence[str], subsets: Subsets | None = None) -> Finding | None:
    """Name the subsets among these files that probably have text in common. The caller adds the remedy."""
    found = _overlapping_folders(names) or _beside_the_whole(names, subsets or {})
    if not found:
        return None
    return Finding(
        f"the subsets {first_names(found, _NAMED)} seem to overlap, so their text counts twice and held-out "
        "documents are trained on",
        "select one of them",
        severity="error",
    )


def _overlapping_folders(names: Iterable[str]) -> list[str]:
    children: dict[str, set[str]] = defaultdict(set)  # "" stands for a folder's own files
    for folder in {name.rpartition("/")[0] for name in names}:
        parent = ""
        for child in folder.split("/") if folder else ():
            children[parent].add(child)
            parent += f"{child}/"
        children[parent].add("")
    for parent, siblings in sorted(children.items()):
        series: dict[str, list[str]] = defaultdict(list)
        for child in siblings:
            series[_LIMIT.sub("/", child)].append(child)
        found = max(series.values(), key=len)
        if any(map(_SAMPLE.fullmatch, siblings)):
            found = list(siblings)
        if len(found) > 1:
            samples_first = sorted(found, key=lambda child: (not _SAMPLE.fullmatch(child), child))
            return [parent + (child or "*") for child in samples_first]
    return []


def _beside_the_whole(names: Sequence[str], subsets: Subsets) -> list[str]:
    """Return the subset that is the whole dataset, and those with other files, if there are files of both."""
    complete = next((name for name in _COMPLETE if name in subsets), None)
    if complete is None or len(subsets) == 1:
        return []
    whole = Patterns(subsets[complete])
    outside = [name for name in names if not whole.selects(name)]
    if len(outside) == len(names):
        return []
    owners = {pattern: subset for subset, patterns in subsets.items() for pattern in patterns}
    declared = Patterns(owners)
    others = {owners[pattern] for name in outside for pattern in declared.selecting(name)}
    return [complete, *sorted(others)] if others else []
