"""Match a branch's sources with those of its run. A source's name changes with its files, and with how it is cut."""

import os
from collections.abc import Callable, Mapping
from typing import Any

Sources = Mapping[str, Mapping[str, Any]]
"""Name -> ``path`` and ``text``, as far as they are known; see ``SampleOrder``."""

_KEYS: tuple[Callable[[Mapping[str, Any]], Any], ...] = (
    lambda source: source.get("text"),
    lambda source: source.get("path") and os.path.abspath(source["path"]),
)


def former_names(old: Sources, new: Sources) -> dict[str, str]:
    """Map names in ``new`` to distinct names in ``old``: the same name, or else the same text, or else the same path."""
    found = {name: name for name in new if name in old}
    for key in _KEYS:
        free = {key(old[name]): name for name in sorted(old.keys() - found.values()) if key(old[name])}
        for name, source in new.items():
            if name not in found and key(source) in free:
                found[name] = free.pop(key(source))
    return {name: found[name] for name in new if name in found}
