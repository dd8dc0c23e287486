"""Validate the structure of messages before they reach the hub."""

import json
from typing import Any, TypeVar

import msgspec

from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.description import parse_description

DEEPEST = 16  # maximum nesting depth

T = TypeVar("T")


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


def decoded(body: bytes, schema: type[T], name: str) -> T:
    """Parse JSON as ``schema``. Raises RequestError, which calls the message ``name``."""
    try:
        return msgspec.json.decode(body, type=schema)
    except (ValueError, RecursionError) as error:
        raise RequestError("malformed", f"invalid {name}: {error}") from None


def children(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


def whole(text: str, name: str) -> int:
    """Parse a natural number from digits. Raises RequestError."""
    if not text.isascii() or not text.isdigit() or len(text) > 15:
        raise RequestError("malformed", f"{name} is {text!r}, not a number")
    return int(text)


def described(state: Any, fragments: int) -> dict[str, Any]:
    """Check a description from ``OuterState.describe``. Raises ValueError, TypeError or KeyError."""
    return dict(parse_description(state, fragments))
