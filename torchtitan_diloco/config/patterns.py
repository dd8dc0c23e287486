"""Match the names of a dataset's files with the patterns of ``prepare_from`` and ``exclude``, as a shell would."""

import glob
import re
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

MOST_ALTERNATIVES = 10_000
_WILDCARD = re.compile(r"[*?\[]")
_BRACES = re.compile(r"\{(?:([^{}]*,[^{}]*)|(\d{1,9})\.\.(\d{1,9}))\}")


def alternatives(pattern: str) -> list[str]:
    """Expand braces such as {a,b} and {01..10}. Raises ValueError beyond `MOST_ALTERNATIVES`."""
    found = _BRACES.search(pattern)
    if not found:
        return [pattern]
    if found[1]:
        choices: Iterable[str] = found[1].split(",")
    else:
        first, last = sorted([int(found[2]), int(found[3])])
        width = max((len(end) for end in (found[2], found[3]) if end.startswith("0")), default=0)
        choices = (str(number).zfill(width) for number in range(first, last + 1))
    expanded: list[str] = []
    for choice in choices:
        expanded += alternatives(pattern[: found.start()] + choice + pattern[found.end() :])
        if len(expanded) > MOST_ALTERNATIVES:
            raise ValueError(f"its braces have more than {MOST_ALTERNATIVES:,} alternatives")
    return list(dict.fromkeys(expanded))


def literal(name: str) -> str:
    """Return the pattern that matches only this name."""
    return glob.escape(name).replace("{", "[{]")


def fixed_names(pattern: str) -> tuple[str, ...]:
    """Return the names of a pattern that precede its first one with a wildcard."""
    names = PurePosixPath(pattern).parts
    return names[: next((i for i, name in enumerate(names) if _WILDCARD.search(name)), len(names))]


class Patterns:
    """Patterns, each of which selects the files that it matches, and those below the folders that it matches."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._by_start: dict[tuple[str, ...], list[tuple[str, tuple[str, ...]]]] = {}
        for pattern in patterns:
            # The name of a file may have braces too.
            for one in dict.fromkeys([*alternatives(pattern), pattern]):
                self._by_start.setdefault(fixed_names(one), []).append((pattern, PurePosixPath(one).parts))

    def selecting(self, name: str, *, by_own_name: bool = False) -> list[str]:
        """Return the patterns that select a file. With ``by_own_name``, one that ends in a folder or in * does not count."""
        if not self._by_start:
            return []
        names = tuple(name.split("/"))
        fits_rest: Callable[[tuple[str, ...]], bool] = (
            (lambda rest: not rest) if by_own_name else (lambda _: True)
        )
        return [
            pattern
            for depth in range(len(names) + 1)
            for pattern, parts in self._by_start.get(names[:depth], ())
            if _matches(names[depth:], parts[depth:], fits_rest)
            and (not by_own_name or "".join(parts[-1:]).strip("*"))
        ]

    def selects(self, name: str) -> bool:
        return bool(self.selecting(name))


def _matches(
    names: tuple[str, ...], patterns: tuple[str, ...], fits_rest: Callable[[tuple[str, ...]], bool]
) -> bool:
    if not patterns:
        return fits_rest(names)
    if patterns[0] == "**":
        return any(_matches(names[skipped:], patterns[1:], fits_rest) for skipped in range(len(names)))
    return bool(names) and fnmatchcase(names[0], patterns[0]) and _matches(names[1:], patterns[1:], fits_rest)
