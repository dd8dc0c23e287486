"""Which islands and which parameters take part in a gossip mix."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase

from torchtitan_diloco.outer.fragments import LAYER, Fragment, TensorSpec, whole_model


def pair_of(island: int, islands: Iterable[int], round_: int, mix: int) -> list[int]:
    """Return ``island`` and its partner, sorted, in a random matching seeded by the round and the mix (1 or 2).

    With an odd count, the islands sit out in turn.
    """
    order = sorted(islands)
    if len(order) % 2 and order.pop((round_ + mix) % len(order)) == island:
        return [island]
    order.sort(key=lambda one: hashlib.sha256(f"{round_}/{mix}/{one}".encode()).digest())
    return sorted((island, order[order.index(island) ^ 1]))


def blocks_of(specs: Iterable[TensorSpec]) -> dict[str, Fragment]:
    """Partition the model into named blocks: one per layer and one per other top-level module."""
    grouped = defaultdict(list)
    for spec in specs:
        layer = LAYER.search(spec.name)
        grouped[spec.name[: layer.end() - 1] if layer else spec.name.partition(".")[0]].append(spec)
    return {name: replace(whole_model(grouped[name])[0], index=i) for i, name in enumerate(sorted(grouped))}


def matching(names: Sequence[str], patterns: Iterable[str]) -> list[str]:
    """Return the names that match a shell pattern. Raises ValueError if a pattern matches none."""
    selected: set[str] = set()
    for pattern in patterns:
        found = {name for name in names if fnmatchcase(name, pattern)}
        if not found:
            raise ValueError(f'"{pattern}" matches no block; choose from {", ".join(names)}')
        selected |= found
    return sorted(selected)


def select(gains: dict[str, float], shares: dict[str, float], fraction: float) -> list[str]:
    """Pick blocks with a positive gain, highest gain per parameter first, within ``fraction`` of the parameters."""
    selected = []
    for name in sorted(gains, key=lambda name: (-gains[name] / shares[name], name)):
        if gains[name] > 0 and shares[name] <= fraction + 1e-12:
            selected.append(name)
            fraction -= shares[name]
    return sorted(selected)
