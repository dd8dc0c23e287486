"""What an island does when the hub refuses it. On its way into the run it ends at once, as somebody has to put its settings
right. Once it was in, they were right, and something has changed at the hub: it waits for people to change that back.
"""

import logging
import time
from collections.abc import Callable

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.net.errors import OTHER_RUN, RequestError

logger = logging.getLogger(__name__)


class RetryPolicy:
    """patience_s: for how long a member waits (lighthouse.patience_s). token_file: as the settings have it."""

    def __init__(
        self, island: int, token_file: str, patience_s: float, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._island, self._token_file, self._patience_s, self._now = island, token_file, patience_s, now
        self._since: float | None = None
        self._said = ""

    def over(self) -> None:
        """The hub has done what it was asked."""
        self._since = None

    def hear(self, refusal: RequestError, member: bool) -> str:
        """What to tell people while the island tries again.

        Raises UserError where that is of no use, Resumable when a member's patience is over.
        """
        if refusal.kind in ("stranger", "gone", "busy"):
            return str(refusal)
        sentence = self._sentence(refusal)
        if refusal.kind == "unseated" or not member:
            raise UserError(sentence) from refusal
        self._said = f"{sentence}; it has let this island in before, so start the hub as it was then"
        if self._since is None:
            self._since = self._now()
            logger.warning("%s; waiting %g s (lighthouse.patience_s) for that", self._said, self._patience_s)
        return self.beside("")

    def beside(self, why: str) -> str:
        """What to tell people of a hub that is not reached, or does not listen for a while after wrong tokens.

        Raises Resumable as ``hear``: to be away for that is no remedy.
        """
        if self._since is None:
            return why
        if self._now() - self._since > self._patience_s:
            raise Resumable(
                f"waited {self._patience_s:g} s (lighthouse.patience_s) for the hub: {self._said}"
            )
        return f"{why}; before that, {self._said}" if why else self._said

    def _sentence(self, refusal: RequestError) -> str:
        if refusal.kind == "untrusted":
            return str(refusal)
        if refusal.kind == "forbidden":
            return (
                f"transport.token_file ({self._token_file or 'which is empty'}): the hub does not let island {self._island} "
                f"in: {refusal}; give the file with the token that syncer.tokens has for island-{self._island}"
            )
        sentence = f"the hub refuses island {self._island}: {refusal}"
        if not str(refusal).startswith(OTHER_RUN):
            return sentence
        return (
            f"{sentence}; islands of one run and their hub have the same job.name, and a hub that `run` has started is for "
            "that run's own islands"
        )
