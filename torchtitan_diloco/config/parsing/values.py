"""Check one setting against the schema, and suggest the nearest valid name for an unknown key, section or choice.

A value comes from TOML, with a type, or from the command line, as text.
"""

import json
import math
import re
from collections.abc import Iterable
from decimal import Decimal
from difflib import SequenceMatcher
from typing import Any

from torchtitan_diloco.config.parsing.titan_02 import ALIASES, FAULT_TOLERANCE_MOVED, MOVED
from torchtitan_diloco.config.schema.fields import (
    Kind,
    is_array_of_tables,
    keys,
    kinds,
    schema_name,
    sections,
)
from torchtitan_diloco.config.validation.errors import without_secrets
from torchtitan_diloco.outer.history.weights import Weight, is_share, parse_weight
from torchtitan_diloco.outer.registry import OPTION_TABLES

_INTEGER = re.compile(r"[+-]?[0-9][0-9_]*")
_EXPONENT = re.compile(r"[+-]?[0-9]+(\.[0-9]+)?[eE][+]?[0-9]+")
_SUFFIXED = re.compile(r"([0-9]{1,20}(?:\.[0-9]{1,20})?) ?([KMBT])", re.IGNORECASE | re.ASCII)
_MUST_BE = {
    "bool": "true or false",
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "choice": "a string",
    "list": "an array",
    "numbers": "a table of numbers, such as { web = 3, code = 1 }",
    "table": "a table",
}

_CLOSE_ENOUGH = 0.7
_SAME_SECTION = 0.15
"""Bonus of a near miss in the section it was written in over the same name elsewhere."""
_OTHER_TRAINERS = {"learning_rate": "lr", "max_steps": "steps"}
"""Hugging Face's names of common settings."""
_EXPONENTS = ("data.alpha", "data.exponent")
"""The papers' names for the inverse of ``data.temperature``."""


class WrongValue(Exception):
    """The value does not fit; the message completes "<key>: ..."."""


def describe_value(value: object) -> str:
    """Return a TOML value in words."""
    if isinstance(value, bool):
        return f"a boolean ({str(value).lower()})"
    if isinstance(value, int):
        return f"an integer ({value})" if abs(value) < 1 << 64 else "an integer of more than 64 bits"
    if isinstance(value, float):
        return f"a float ({value})"
    if isinstance(value, str):
        return f"a string ({_quoted(value)})"
    if isinstance(value, list):
        return "an array"
    if isinstance(value, dict):
        return "a table"
    return "a date or time"


def _quoted(text: str) -> str:
    text = without_secrets(text)  # before it is cut
    return json.dumps(text if len(text) <= 40 else text[:37] + "...", ensure_ascii=False)


def check_value(kind: Kind, value: Any) -> Any:
    """The value as the schema stores it; "none" is an absent optional one. Lists of tables are not for this function.

    Raises:
        WrongValue: wrong type, wrong choice, or a number that cannot be stored.
    """
    if kind.optional and value == "none":
        return None
    if kind.base == "float":
        if kind.has_shares and is_share(value):
            return parse_weight(value)
        if isinstance(value, int) and not isinstance(value, bool):
            value = _to_float(value)
        if isinstance(value, float):
            if not math.isfinite(value):
                raise WrongValue(f"must be a finite number, got {value}")
            return value
        if value in kind.choices:
            return value
    elif kind.base == "int":
        if kind.exponent and isinstance(value, str) and (found := _SUFFIXED.fullmatch(value)):
            count = Decimal(found[1]) * 1000 ** ("KMBT".index(found[2].upper()) + 1)
            value = int(count) if count == int(count) else float(count)
        if kind.exponent and isinstance(value, float) and value.is_integer():
            value = int(value)
        if isinstance(value, int) and not isinstance(value, bool):
            if not -(1 << 63) <= value < 1 << 63:
                raise WrongValue("must fit in 64 bits")
            return value
        if value in kind.choices:
            return value
        if kind.choices:
            hint = "; write it without quotes" if isinstance(value, str) and value.isdigit() else ""
            raise WrongValue(
                f"must be an integer or {_one_of(kind.choices)}, got {describe_value(value)}{hint}"
            )
    elif kind.base == "bool":
        if isinstance(value, bool):
            return value
    elif kind.base == "list":
        if isinstance(value, list):
            return _check_items(kind, value)
        if value in kind.choices:
            return value
        if kind.choices:
            raise WrongValue(f"must be an array, {_one_of(kind.choices)}, got {describe_value(value)}")
    elif kind.base == "numbers":
        if isinstance(value, dict):
            return _check_numbers(Kind(base="float", has_shares=kind.has_shares), value)
    elif isinstance(value, str):
        if kind.base == "choice" and value not in kind.choices:
            near = nearest_choice(value, kind.choices)
            hint = f"; did you mean {json.dumps(near)}?" if near else ""
            raise WrongValue(f"must be {_one_of(kind.choices)}, got {_quoted(value)}{hint}")
        return value
    raise WrongValue(f"must be {_expected(kind)}, got {describe_value(value)}{_without_quotes(kind, value)}")


def _expected(kind: Kind) -> str:
    if kind.base == "float" and kind.has_shares:
        return 'a number, or a share such as "30%"'
    examples = ', such as 2.5e12 or "250B" (K, M, B or T)' if kind.exponent else ""
    return _MUST_BE[kind.base] + examples


def _check_items(kind: Kind, value: list[Any]) -> list[Any]:
    assert kind.item is not None
    checked = []
    for i, item in enumerate(value):
        try:
            checked.append(check_value(kind.item, item))
        except WrongValue as e:
            raise WrongValue(f"item {i + 1} {e}") from None
    return checked


def _check_numbers(entry: Kind, table: dict[str, Any]) -> dict[str, Weight]:
    checked = {}
    for name, value in table.items():
        try:
            checked[name] = check_value(entry, value)
        except WrongValue as e:
            hint = "; put a name that has a dot in quotes" if isinstance(value, dict) else ""
            raise WrongValue(f"{_quoted(name)} {e}{hint}") from None
    return checked


def _to_float(value: int) -> float:
    try:
        return float(value)
    except OverflowError:
        raise WrongValue("must be a finite number, got an integer too large for one") from None


def _one_of(choices: tuple[str, ...]) -> str:
    quoted = [json.dumps(c) for c in choices]
    return quoted[0] if len(quoted) == 1 else f"{', '.join(quoted[:-1])} or {quoted[-1]}"


def _without_quotes(kind: Kind, value: object) -> str:
    """Suggest removing the quotes in ``steps = "64"``."""
    if not isinstance(value, str):
        return ""
    try:
        parse_text(kind, value)
    except WrongValue:
        return ""
    return f"; write {value} without quotes" if kind.base in ("bool", "int", "float") else ""


def parse_text(kind: Kind, text: str) -> Any:
    """Value of a command-line argument; lists as JSON or comma-separated, "None" for an absent optional value.

    Returns:
        For a list of tables the bare list of dicts, still to be checked.

    Raises:
        WrongValue: as `check_value`.
    """
    if kind.optional and text in ("None", "none"):
        return None
    if kind.base == "bool":
        if text.lower() not in ("true", "false"):
            raise WrongValue(f"must be true or false, got {_quoted(text)}")
        return text.lower() == "true"
    if kind.exponent and _EXPONENT.fullmatch(text):
        return check_value(kind, float(text))
    if kind.exponent and _SUFFIXED.fullmatch(text):
        return check_value(kind, text)
    if kind.base == "int" and (not kind.choices or _INTEGER.fullmatch(text)):
        if not _INTEGER.fullmatch(text) or len(text) > 40:
            raise WrongValue(f"must be {_expected(kind)}, got {_quoted(text)}")
        return check_value(kind, int(text.replace("_", "")))
    if kind.base == "float":
        try:
            number = float(text)
        except ValueError:
            raise WrongValue(f"must be a number, got {_quoted(text)}") from None
        return check_value(kind, number)
    if kind.base == "list" and text not in kind.choices:
        return _parse_list(kind, text)
    return check_value(kind, text)


def _parse_list(kind: Kind, text: str) -> Any:
    assert kind.item is not None
    if text.lstrip().startswith("["):
        try:
            value = json.loads(text)
        except (ValueError, RecursionError) as e:
            raise WrongValue(f"is not valid JSON ({e})") from None
    elif kind.item.base in ("str", "choice"):
        value = [part.strip() for part in text.split(",")] if text.strip() else []
    else:
        raise WrongValue(f"must be a JSON array, got {_quoted(text)}")
    return value if kind.item.base == "table" else check_value(kind, value)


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
    if path in _EXPONENTS:
        return "unknown key; to sample the sources by tokens^alpha, set data.temperature to 1/alpha"
    section, _, leaf = path.rpartition(".")
    has_plugin = f"{section}.options" in OPTION_TABLES
    hint = f" (the keys of a plug-in go in [{section}.options])" if has_plugin else ""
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
        is_in_section = best[0].startswith(f"{section}.")
        return f"unknown key{'' if is_in_section else hint}; did you mean {' or '.join(best)}?"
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
    headers = {s: f"[{s}]" for s in (*sections(), *OPTION_TABLES)}
    headers |= {key: f"[[{key}]]" for key in keys() if is_array_of_tables(key)}
    scored = [(max(_likeness(path, s), _likeness(leaf, s.rpartition(".")[2])), h) for s, h in headers.items()]
    best = [ALIASES[path]] if path in ALIASES else list(dict.fromkeys(_best(scored)))
    if best:
        return f"unknown section; did you mean {' or '.join(best)}?", schema_name(best[0].strip("[]"))
    return f"unknown section; there are: {_top_sections()}", ""


def nearest_choice(value: str, choices: Iterable[str]) -> str | None:
    """Return the choice that was probably meant, or None."""
    best = _best(((_likeness(value, c), c) for c in choices), limit=1)
    return best[0] if best else None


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
