"""Check ``[[optimizer.param_groups]]`` against the canonical names of a model's parameters."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise

from torchtitan_diloco.config.schema.titan import ParamGroup
from torchtitan_diloco.errors import Finding

SETTING = "optimizer.param_groups"
_TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(\?:|\(\?|.", re.DOTALL)
"""An escape, a character class, the start of a group, or any other character of a regular expression."""


def first_match(groups: Sequence[ParamGroup], name: str) -> int | None:
    """Return the number of the group that a parameter belongs to, or None."""
    return next((i for i, group in enumerate(groups) if re.search(group.pattern, name)), None)


def group_findings(groups: Sequence[ParamGroup], names: Collection[str]) -> Iterator[Finding]:
    """Yield an error for groups that cannot be built, and a warning for each part of a pattern that selects nothing."""
    numbers = {name: first_match(groups, name) for name in names}
    for gate in (name for name in names if ".w1" in name):
        if numbers.get(up := gate.replace(".w1", ".w3"), numbers[gate]) != numbers[gate]:
            yield Finding(
                f"{SETTING}: {gate} and {up} are one tensor since TorchTitan 0.4",
                "match both or neither",
                severity="error",
            )
            break
    remedy = f"the names are {listed(names)}"
    for i, group in enumerate(groups):
        key = f"{SETTING}[{i}].pattern"
        if i not in numbers.values():
            yield Finding(
                f'{key}: "{group.pattern}" matches no parameter that an earlier group has not taken',
                remedy,
                severity="error",
            )
            continue
        for start, end in _alternatives(group.pattern):
            if _matches_nothing(group.pattern, end, names):
                yield Finding(
                    f'{key}: "{group.pattern[start:end]}" in "{group.pattern}" matches no parameter', remedy
                )


def listed(names: Iterable[str]) -> str:
    """List parameter names, with N for the layers' numbers."""
    return ", ".join(dict.fromkeys(re.sub(r"\.\d+\.", ".N.", name) for name in names))


def _alternatives(pattern: str) -> Iterator[tuple[int, int]]:
    """Yield where each alternative starts and ends, at any depth."""
    open_groups = [[0]]  # for each, the positions at which its alternatives begin
    for token in _TOKEN.finditer(f"{pattern})"):
        if not open_groups:  # a comment held a parenthesis
            return
        if token[0] in ("(", "(?:"):
            open_groups.append([token.end()])
        elif token[0] == "(?":  # flags or a lookaround, whose alternatives need not match
            open_groups.append([])
        elif token[0] == "|" and open_groups[-1]:
            open_groups[-1].append(token.end())
        elif token[0] == ")" and len(starts := open_groups.pop()) > 1:
            for start, following in pairwise([*starts, token.end()]):
                yield start, following - 1


def _matches_nothing(pattern: str, end: int, names: Iterable[str]) -> bool:
    """Return whether no name matches by way of the alternative that ends at ``end``. False if that is not known."""
    if re.search(r"\\\d|\(\?<?!", pattern):  # the mark would renumber a reference, or be lost in a negation
        return False
    # An empty group marks the alternative, and the match fails at its end unless it has passed that mark.
    marked = re.sub(r"^\(\?\w+\)", "", f"{pattern[:end]}(?P<mark>){pattern[end:]}")
    try:
        required = re.compile(f"(?:{marked})(?(mark)|(?!))", re.compile(pattern).flags)
    except re.error:
        return False
    return not any(map(required.search, names))
