"""Retry policy for requests that the hub rejects.

A joining island exits immediately, because its settings may need correcting; its Slurm job decides whether to try again.
For an island that was accepted earlier the hub must have changed, so the island waits for an operator to restore it.
"""

import logging
from collections.abc import Callable

from torchtitan_diloco.errors import HubRefusal, HubUnavailable, OtherDefaults, UserError, WrongToken
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.hub_auth import token_remedy
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

REVOKED = (
    ", so its token has been revoked or replaced. If this site is retired, cancel its jobs. Otherwise, have the hub's "
    "operator restore the token, or put a new one in the file"
)


class RetryPolicy:
    """Decides whether to retry a rejected request.

    Rank 0's threads share it without a lock. The timeout runs from the first rejection to any thread's next success.

    Args:
        patience_s: How long a member retries (lighthouse.patience_s).
        token_file: The configured transport.token_file.
    """

    def __init__(
        self, island: int, token_file: str, patience_s: float, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._island = island
        self._token_file = token_file
        self._patience_s = patience_s
        self._now = now
        self._since: float | None = None
        self._last_rejection = ""

    def over(self) -> None:
        """Record a successful request."""
        self._since = None

    def hear(self, refusal: RequestError, member: bool) -> str:
        """Record a rejection and return the status to display while retrying.

        Raises UserError if retrying cannot help, and HubUnavailable when a member times out.
        """
        if refusal.kind in ("stranger", "gone", "busy"):
            return str(refusal)
        if refusal.defaults is not None:
            raise OtherDefaults(refusal.defaults) from refusal
        mismatch = Problem.of(refusal).mismatch(here=f"island {self._island}", there="the hub")
        if mismatch and not member:
            raise mismatch from refusal
        sentence = str(mismatch or self._sentence(refusal))
        # An evicted or replaced incarnation is never accepted again, so even a member does not wait.
        if refusal.kind == "unseated":
            raise UserError(sentence) from refusal
        if not member and refusal.kind == "forbidden" and not self._token_file:
            raise WrongToken(sentence) from refusal
        if not member:
            raise HubRefusal(sentence) from refusal
        advice = REVOKED if refusal.kind == "forbidden" else "; restart the hub with its previous settings"
        self._last_rejection = f"{sentence}. The hub accepted this island earlier{'' if mismatch else advice}"
        if self._since is None:
            self._since = self._now()
            logger.warning(
                "%s. Waiting %g s (lighthouse.patience_s) for the hub to accept it again",
                self._last_rejection,
                self._patience_s,
            )
        return self.beside("")

    def beside(self, why: str) -> str:
        """Return the status to display while the hub is unreachable or throttling after wrong tokens.

        Raises HubUnavailable as ``hear`` does: an outage does not reset the rejection timeout.
        """
        if self._since is None:
            return why
        if self._now() - self._since > self._patience_s:
            raise HubUnavailable(
                f"waited {self._patience_s:g} s (lighthouse.patience_s) for the hub: {self._last_rejection}"
            )
        return f"{why}; before that, {self._last_rejection}" if why else self._last_rejection

    def _sentence(self, refusal: RequestError) -> str:
        if refusal.kind == "untrusted":
            return str(refusal)
        if refusal.kind == "forbidden":
            return (
                f"transport.token_file ({self._token_file or 'not set'}): the hub does not let island {self._island} "
                f"in: {refusal}; {token_remedy(self._token_file, self._island)}"
            )
        sentence = f"the hub refuses island {self._island}: {refusal}"
        if refusal.kind != "other_run":
            return sentence
        return (
            f"{sentence}; give the islands and their hub the same job.name. A hub that `run` has started accepts "
            "only the islands of that `run`"
        )
