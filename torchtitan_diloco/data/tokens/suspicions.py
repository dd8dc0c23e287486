"""Signs that well-formed token files are not the intended corpus. They are heuristics, which the user can overrule."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations
from pathlib import Path

from torchtitan_diloco.data.tokens.formats import TokenFile
from torchtitan_diloco.data.tokens.listing import unfinished_copies
from torchtitan_diloco.data.tokens.statistics import MODULUS
from torchtitan_diloco.util.units import first_names

MOST_ZEROS = 1 << 16
"""Padding with the id 0 is shorter than this. In a small file, the limit is a tenth of the ids."""
_FEWEST = 512  # ids; less is no evidence
_NAMED = 3  # files in one message

Group = frozenset[TokenFile]


def zero_filled(files: Sequence[TokenFile]) -> Iterator[str]:
    """Name the scanned files with a long run of zeros, as a stopped writer leaves in a file of its final size."""
    for file in files:
        start, length = file.zeros or (0, 0)
        if length >= min(MOST_ZEROS, max(_FEWEST, file.tokens // 10)):
            yield (
                f"{file.path} has {length:,} zeros in a row among its {file.tokens:,} ids, from byte "
                f"{file.offset + start * file.width:,} on, so it was not written in full; write or copy it again"
            )


def repeated_text(files: Sequence[TokenFile]) -> Iterator[str]:
    """Name two sets of scanned files with the same tokens, such as a merged file and its parts."""
    distinct = {file.sha256: file for file in files if file.sums and file.tokens}
    for one, other in _equal_groups(list(distinct.values())):
        if (tokens := _totals(one)[0]) >= _FEWEST:
            first, second = (_named(file.path for file in group) for group in (one, other))
            yield (
                f"the {tokens:,} tokens of {first} are also in {second}, so the text counts twice and held-out "
                "documents are trained on; move one copy away, or select the other with a glob pattern"
            )
            return


def incomplete(path: str | Path) -> Iterator[str]:
    if found := unfinished_copies(path):
        yield (
            f"{path} may lack files, because it has unfinished copies or dead links ({_named(found)}); finish the copy, "
            "or remove them"
        )


def _equal_groups(files: Sequence[TokenFile]) -> Iterator[tuple[Group, Group]]:
    """Compare single files, folders and numbered series with each other, and with the rest of each folder above."""
    folders: dict[Path, list[TokenFile]] = defaultdict(list)
    series: dict[tuple[Path, str], list[TokenFile]] = defaultdict(list)
    for file in files:
        series[file.path.parent, re.sub(r"\d+", "0", file.path.name)].append(file)
        for folder in file.path.parents:
            folders[folder].append(file)
    # Totals are doubled, so that a folder finds a group that is half of it.
    by_double: dict[tuple[int, ...], list[Group]] = defaultdict(list)
    candidates = [*folders.values(), *series.values(), *([file] for file in files)]
    for group in dict.fromkeys(map(frozenset, candidates)):
        by_double[_totals([*group, *group])].append(group)
    for whole in map(frozenset, folders.values()):
        yield from ((half, whole - half) for half in by_double.get(_totals(whole), ()) if half < whole)
    for groups in by_double.values():
        yield from ((one - other, other - one) for one, other in combinations(groups, 2))


def _totals(files: Iterable[TokenFile]) -> tuple[int, ...]:
    tokens, *sums = map(sum, zip(*((file.tokens, *file.sums) for file in files), strict=True))
    return tokens, *(each % MODULUS for each in sums)


def _named(paths: Iterable[Path]) -> str:
    return first_names(sorted(map(str, paths)), _NAMED)
