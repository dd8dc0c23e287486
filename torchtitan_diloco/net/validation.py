"""Validate the structure of messages before they reach the hub."""

import json
from collections.abc import Mapping
from typing import Any

from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.state import FORMAT, amendments_of, extra_names

DEEPEST = 16  # maximum nesting depth
LARGEST = 1 << 53  # largest number; all JSON parsers agree on smaller ones


def message(body: bytes) -> dict[str, Any]:
    """Parse a JSON object whose values can be serialized again. Raises RequestError."""

    def refuse(constant: str) -> None:
        raise ValueError(f"{constant} is not valid JSON")

    try:
        data = json.loads(body.decode(), parse_constant=refuse)
        if b"\\u" in body:
            json.dumps(data, ensure_ascii=False).encode()  # rejects lone surrogates
    except (ValueError, RecursionError) as error:
        raise RequestError("malformed", f"the body is not valid JSON: {error}") from None
    if not isinstance(data, dict):
        raise RequestError("malformed", "the body is not a JSON object")
    level: list[Any] = [data]
    for _ in range(DEEPEST):
        level = [child for value in level for child in children(value)]
    if level:
        raise RequestError("malformed", f"the body has more than {DEEPEST} levels")
    return data


def children(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


def natural(data: Mapping[str, Any], name: str) -> int:
    """Raises RequestError unless it is a natural number."""
    value = data.get(name)
    if type(value) is not int or not 0 <= value < LARGEST:
        raise RequestError("malformed", f"{name} is {value!r}")
    return value


def whole(text: str, name: str) -> int:
    """Parse a natural number from digits. Raises RequestError."""
    if not text.isascii() or not text.isdigit() or len(text) > 15:
        raise RequestError("malformed", f"{name} is {text!r}, not a number")
    return int(text)


def described(state: Any, fragments: int) -> dict[str, Any]:
    """A description as ``OuterState.describe`` gives it. Raises RequestError, ValueError, TypeError or KeyError."""
    if state["format"] != FORMAT:
        raise ValueError(f"the state has format {state['format']!r}, the hub reads {FORMAT}")
    entries = state["fragments"]
    if len(entries) != fragments:
        raise ValueError(f"a state of {len(entries)} fragments, where the run has {fragments}")
    natural(state, "slot")
    for entry in entries:
        natural(entry, "version")
        natural(entry, "tokens")
        if not (isinstance(entry["lineage"], str) and isinstance(entry["digest"], str)):
            raise ValueError("lineage or digest of the state is not a string")
        if not isinstance(entry.get("trail", ""), str):
            raise ValueError("the trail of the state is not a string")
        amendments_of(entry)
        extra_names(entry)
    for name in state["positions"]:
        natural(state["positions"], name)
    for island, holds in state["members"].items():
        whole(island, "a member of the state")
        if holds is not None and not all(isinstance(ranges, str) for ranges in holds.values()):
            raise ValueError(f"island {island} of the state holds {holds!r}")
    names = ("format", "slot", "positions", "members", "fragments")
    return {name: state[name] for name in names}
