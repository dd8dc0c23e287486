"""Errors for rejected hub requests. A rejected request never changes the hub's state."""

from typing import Any, Literal

from torchtitan_diloco import __version__
from torchtitan_diloco.net.protocol import PROTOCOL
from torchtitan_diloco.outer.defaults import RunDefaults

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

    def __reduce__(self) -> tuple[Any, ...]:
        """Gateways pickle their errors for rank 0."""
        return RequestError, (self.kind, str(self)), self.__dict__


class Busy(RequestError):
    """The request should be retried after a few seconds."""

    def __init__(self, reason: str, retry_s: float) -> None:
        super().__init__("busy", reason)
        self.retry_s = retry_s
