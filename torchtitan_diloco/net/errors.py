"""Errors for rejected hub requests, and the checks of a message's structure that raise them.

A rejected request never changes the hub's state.
"""

import json
from typing import Any, Literal

import msgspec

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.net.protocol import PROTOCOL

Kind = Literal[
    "malformed", "refused", "stranger", "gone", "forbidden", "unseated", "untrusted", "busy", "rolled_back", "other_run",
    "other_release", "other_defaults",
]  # fmt: skip
"""Error kinds.

malformed: invalid message. refused: permanent; the user must correct something. stranger: the sender is not a member and
must join. gone: the resource is no longer held. forbidden: the token is missing, wrong or another client's. unseated: this
incarnation was permanently evicted or replaced. untrusted: certificate verification failed, so no request was sent. busy:
retry later. rolled_back: the run was rolled back past the sender's state, so it must join again as a new member.
other_run: the server belongs to another run. other_release: it has another protocol number. other_defaults: the island
must read its file again with the run's defaults.
"""

DEEPEST = 16  # maximum nesting depth


class RequestError(Exception):
    """A rejected request. Code decides by the kind and the attributes, since the reason is only for people.

    Args:
        kind: What the sender should do; see the protocol's error kinds.
        reason: The message for the user.
        defaults: The run's, with the kind "other_defaults".
        protocol: The protocol number of the server that has rejected the request.
        version: Its release; "" if it has not told that.
    """

    def __init__(
        self, kind: Kind, reason: str, *, defaults: RunDefaults | None = None, protocol: int = PROTOCOL,
        version: str = __version__,
    ) -> None:  # fmt: skip
        super().__init__(reason)
        self.kind = kind
        self.defaults = defaults
        self.protocol = protocol
        self.version = version

    def __reduce__(self) -> tuple[object, ...]:
        """Gateways pickle their errors for rank 0."""
        return RequestError, (self.kind, str(self)), self.__dict__


class Busy(RequestError):
    """The request should be retried after a few seconds."""

    def __init__(self, reason: str, retry_s: float) -> None:
        super().__init__("busy", reason)
        self.retry_s = retry_s


def parse_message(body: bytes) -> dict[str, Any]:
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
    level: list[object] = [data]
    for _ in range(DEEPEST):
        level = [child for value in level for child in _children(value)]
    if level:
        raise RequestError("malformed", f"the body has more than {DEEPEST} levels")
    return data


def decoded[T](body: bytes, schema: type[T], name: str) -> T:
    """Parse JSON as ``schema``. Raises RequestError, which calls the message ``name``."""
    try:
        return msgspec.json.decode(body, type=schema)
    except (ValueError, RecursionError) as error:
        raise RequestError("malformed", f"invalid {name}: {error}") from None


def _children(value: object) -> list[object]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


def parse_natural(text: str, name: str) -> int:
    """Parse a natural number from digits. Raises RequestError."""
    if not text.isascii() or not text.isdigit() or len(text) > 15:
        raise RequestError("malformed", f"{name} is {text!r}, not a number")
    return int(text)
