"""Errors for rejected hub requests. A rejected request never changes the hub's state."""

from typing import Literal

Kind = Literal[
    "malformed", "refused", "stranger", "gone", "forbidden", "unseated", "untrusted", "busy", "rolled_back"
]
"""Error kinds.

malformed: invalid message. refused: permanent; the user must correct something. stranger: the sender is not a member and
must join. gone: the resource is no longer held. forbidden: the token is missing, wrong or another client's. unseated: this
incarnation was permanently evicted or replaced. untrusted: certificate verification failed, so no request was sent. busy:
retry later. rolled_back: the run was rolled back past the sender's state, so it must join again as a new member.
"""

OTHER_RUN = "this hub serves run"
"""Prefix of the reason given to an island that belongs to another run."""


class RequestError(Exception):
    """A rejected request, with a user-facing reason."""

    def __init__(self, kind: Kind, reason: str) -> None:
        super().__init__(reason)
        self.kind = kind
        # Released hubs have no kind for this refusal.
        self.is_other_run = str(self).startswith(OTHER_RUN)

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        """Gateways pickle their errors for rank 0."""
        return RequestError, (self.kind, str(self))


class Busy(RequestError):
    """The request should be retried after a few seconds."""

    def __init__(self, reason: str, retry_s: float) -> None:
        super().__init__("busy", reason)
        self.retry_s = retry_s
