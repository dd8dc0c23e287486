"""A source's weight: a number relative to the other sources, or a fixed share of the samples such as "30%"."""

import math
import re
from collections.abc import Iterable, Mapping

Weight = float | str
"""A string is a share."""

LARGEST_WEIGHT = 1e15
"""A weight may be the number of tokens in its source."""
NAMED_SOURCES = 8
"""The most sources that the description of a mixture names."""
ROUNDING = 1e-9
"""Shares whose sum is this close to 1 leave nothing."""

_SHARE = re.compile(r"\s*([0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})\s*%\s*")


def is_share(weight: object) -> bool:
    return isinstance(weight, str) and bool(_SHARE.fullmatch(weight))


def share_of(weight: Weight) -> float:
    """Return a share as a fraction of 1, and 0 for any other weight."""
    found = _SHARE.fullmatch(weight) if isinstance(weight, str) else None
    return float(found[1]) / 100 if found else 0.0


def total_share(weights: Iterable[Weight]) -> float:
    """Return the sum of the shares among the weights, as a fraction of 1."""
    return math.fsum(map(share_of, weights))


def is_weight(value: object) -> bool:
    """Return whether a value is a number from 0 to `LARGEST_WEIGHT`, or a share above 0% and up to 100%."""
    if isinstance(value, str):
        return 0 < share_of(value) <= 1
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value <= LARGEST_WEIGHT


def parse_weight(text: str) -> Weight:
    """Parse a number or a share, whose range the caller checks. "0%" is the number 0. Raises ValueError."""
    found = _SHARE.fullmatch(text)
    if found is None:
        return float(text)
    return f"{found[1]}%" if float(found[1]) else 0.0


def as_numbers[Name](weights: Mapping[Name, Weight]) -> dict[Name, float]:
    """Give each share the number that has its effect, so that the other sources divide the rest by their weights.

    The numbers stay as they are, unless the shares leave them nothing.
    """
    shares = {name: share_of(weight) for name, weight in weights.items() if isinstance(weight, str)}
    numbers = {name: weight for name, weight in weights.items() if not isinstance(weight, str)}
    if not shares:
        return numbers
    rest = 1 - math.fsum(shares.values())
    of_numbers = math.fsum(numbers.values())
    if rest < ROUNDING or not of_numbers:
        return dict.fromkeys(weights, 0.0) | shares
    total = of_numbers / rest
    scale = min(1.0, LARGEST_WEIGHT / total)
    converted = numbers | {name: share * total for name, share in shares.items()}
    return {name: scale * converted[name] for name in weights}


def fractions[Name](weights: Mapping[Name, Weight]) -> dict[Name, float]:
    """Return each source's part of the samples, as a fraction of 1."""
    numbers = as_numbers(weights)
    total = sum(numbers.values()) or 1.0
    return {name: weight / total for name, weight in numbers.items()}


def with_shares(inherited: Mapping[str, Weight], written: Mapping[str, Weight]) -> dict[str, Weight]:
    """Undo `as_numbers` for a branch: restore each ``written`` share that the ``inherited`` weights give its source."""
    numbers = as_numbers(inherited)
    parts = fractions(numbers)
    shares = {
        name: weight
        for name, weight in written.items()
        if is_share(weight) and name in parts and math.isclose(parts[name], share_of(weight), rel_tol=1e-6)
    }
    return {**numbers, **shares}


def weighed[Value: Weight](weights: Mapping[str, Value]) -> dict[str, Value]:
    """Leave out the weights of 0."""
    return {name: weight for name, weight in weights.items() if weight}


def describe_weight(weight: Weight) -> str:
    return weight if isinstance(weight, str) else f"{weight:g}"


def describe_weights(weights: Mapping[str, Weight]) -> str:
    """Format weights as shares, such as "web 75%, code 25%". Of many sources, it names the largest."""
    shares = list(fractions(weights).items())
    if len(shares) > NAMED_SOURCES:
        shares.sort(key=lambda pair: -pair[1])
        rest = shares[NAMED_SOURCES - 1 :]
        shares[NAMED_SOURCES - 1 :] = [(f"{len(rest)} other sources", sum(share for _, share in rest))]
    return ", ".join(f"{name} {100 * share:.3g}%" for name, share in shares)
