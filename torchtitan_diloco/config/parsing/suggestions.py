"""The nearest valid name for a key or section that does not exist."""

from collections.abc import Iterable
from difflib import SequenceMatcher

from torchtitan_diloco.config.parsing.titan_02 import ALIASES, FAULT_TOLERANCE_MOVED, MOVED
from torchtitan_diloco.config.schema.fields import (
    is_array_of_tables,
    keys,
    kinds,
    schema_name,
    sections,
)
from torchtitan_diloco.outer.plugin_options import TABLES

_CLOSE_ENOUGH = 0.7
_SAME_SECTION = 0.15
"""Bonus of a near miss in the section it was written in over the same name elsewhere."""
_OTHER_TRAINERS = {"learning_rate": "lr", "max_steps": "steps"}
"""Hugging Face's names of common settings."""


def _likeness(a: str, b: str) -> float:
    if len(a) > 3 * len(b):  # cannot be close enough, and is slow to compare
        return 0.0
    return SequenceMatcher(None, _plain(a), _plain(b)).ratio()


def _plain(name: str) -> str:
    return name.lower().replace("-", "_")


def _best(scored: Iterable[tuple[float, str]], limit: int = 3) -> list[str]:
    ranked = sorted(scored, key=lambda s: -s[0])
    if not ranked or ranked[0][0] < _CLOSE_ENOUGH:
        return []
    return [name for score, name in ranked if score > ranked[0][0] - 1e-9][:limit]


def _top_sections() -> str:
    return ", ".join(section for section in sections() if "." not in section)


def keys_named(name: str) -> list[str]:
    """Return up to three keys that a name without a section may mean, such as "lr" or "batch-size"."""
    name = _plain(name)
    name = _OTHER_TRAINERS.get(name, name)
    exact = [key for key in keys() if key.endswith(f".{name}")]
    return (exact or [key for key in keys() if key.endswith(f"_{name}")])[:3]


def unknown_key(path: str, options: Iterable[str] = ()) -> str:
    """Return the error message for an unknown dotted key, with suggestions.

    ``options`` names the options of the plug-in that the key's section selects.
    """
    section, _, leaf = path.rpartition(".")
    hint = f" (the keys of a plug-in go in [{section}.options])" * (f"{section}.options" in TABLES)
    scored = [(_likeness(leaf, name) + _SAME_SECTION, f"{section}.options.{name}") for name in options]
    for old, moved in (FAULT_TOLERANCE_MOVED | MOVED).items():
        scored.append((_likeness(leaf, old.rpartition(".")[2]), moved.new))
    for name in keys():
        its_section, _, its_leaf = name.rpartition(".")
        if its_section == section:
            bonus = _SAME_SECTION
        elif section and its_section.startswith(section + "."):
            bonus = _SAME_SECTION / 2
        else:
            bonus = 0.0
        scored.append((_likeness(leaf, its_leaf) + bonus, name))
    best = keys_named(path) if path in _OTHER_TRAINERS else list(dict.fromkeys(_best(scored)))
    if best:
        elsewhere = not best[0].startswith(f"{section}.")
        return f"unknown key{hint * elsewhere}; did you mean {' or '.join(best)}?"
    if section in sections():
        return f"unknown key; [{section}] has: {', '.join(kinds(sections()[section]))}{hint}"
    return f"unknown key; sections: {_top_sections()}"


def near_item_keys(leaf: str, prefix: str, table: type) -> list[str]:
    """Return the keys that an unknown key inside an array of tables may mean."""
    return _best((_likeness(leaf, name), f"{prefix}.{name}".lstrip(".")) for name in kinds(table))


def unknown_item_key(leaf: str, prefix: str, table: type) -> str:
    """Return the error message for an unknown key inside an array of tables, for instance ``data.sources[0]``."""
    if best := near_item_keys(leaf, prefix, table):
        return f"unknown key; did you mean {' or '.join(best)}?"
    return f"unknown key; it has: {', '.join(kinds(table))}"


def unknown_section(path: str) -> tuple[str, str]:
    """Return the error message for an unknown table, and the schema's name of the closest section or ""."""
    leaf = path.rpartition(".")[2]
    headers = {s: f"[{s}]" for s in (*sections(), *TABLES)}
    headers |= {key: f"[[{key}]]" for key in keys() if is_array_of_tables(key)}
    scored = [(max(_likeness(path, s), _likeness(leaf, s.rpartition(".")[2])), h) for s, h in headers.items()]
    best = [ALIASES[path]] if path in ALIASES else list(dict.fromkeys(_best(scored)))
    if best:
        return f"unknown section; did you mean {' or '.join(best)}?", schema_name(best[0].strip("[]"))
    return f"unknown section; there are: {_top_sections()}", ""


def nearest_choice(value: str, choices: Iterable[str]) -> str | None:
    """The choice that was probably meant."""
    best = _best(((_likeness(value, c), c) for c in choices), limit=1)
    return best[0] if best else None
