"""The rule by which an island recovers when its work is no longer merged through the hub."""

import logging
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.observe.reading import NEVER_MERGED, UNMERGED
from torchtitan_diloco.semi_sync.token_account import TokenAccount

logger = logging.getLogger(__name__)

RECONNECT_S = 600.0
"""The shortest time without a merge before an island reconnects, unless its timeout is less than twice this."""
DELAYS = 3
"""An island reconnects no sooner than after this multiple of its sync interval plus its link's usual delay."""
REMEMBERED = 8  # gaps between merges that the usual delay covers, in addition to one per fragment
SMOOTHING = 0.2  # weight of the newest step time in its moving average


class MergeWatch:
    """Measures how long the island has trained without a merge of its work, whatever the cause.

    Past a first limit the island reconnects while it trains on. Past ``island.unmerged_timeout_s`` it drains, so that its
    job restarts it or gives up its nodes. Inner steps and waits for results count. Compilation, saves, validation,
    transfers that make progress, and waits for other islands do not. Used from the gateway's training thread.
    """

    def __init__(self, trace: Trace, drain: DrainFlag, account: TokenAccount) -> None:
        self._trace, self._drain, self._account = trace, drain, account
        self._unmerged_s = 0.0
        self._gaps_s: deque[float] = deque([0.0], maxlen=len(account.fragments) + REMEMBERED)
        self._reconnects = 0  # since the latest merge
        self._has_merged = False
        self._merged = self._transfer_s = 0.0  # the account's tokens and the transport's time, when last read
        self._step_s = self._interval_s = self._joining_s = 0.0
        self._steps = 0
        self._step_began = 0.0

    def before_step(self, transport: HubTransport, interval: int) -> None:
        """Count the previous inner step. ``interval`` is the number of inner steps in a sync interval."""
        now = time.monotonic()
        self._steps += 1
        seconds = 0.0
        if self._steps > 2:  # the first step compiles the model
            # A save, a validation or a later compilation counts as an ordinary step.
            seconds = min(now - self._step_began, 2 * self._step_s or float("inf"))
            self._step_s += (SMOOTHING if self._step_s else 1.0) * (seconds - self._step_s)
        self._step_began = now
        self._interval_s = interval * self._step_s
        self._count(transport, seconds)

    @contextmanager
    def during_wait(self, transport: HubTransport, is_joining: bool) -> Iterator[None]:
        """Count one poll for a result. A join may take long, so it ends only if the hub stays silent."""
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        if is_joining:
            self._joining_s += seconds
            self._merged = self._merged_tokens()
            if 0 < transport.unmerged_timeout_s < transport.offline_s:
                self._give_up(
                    transport, "no response from", transport.offline_s, transport.unmerged_timeout_s
                )
        elif not (waiting := transport.waiting()) or isinstance(waiting.target, str):
            self._count(transport, seconds)

    def drain(self, reason: str) -> None:
        """Save and exit with the phase that tells the job whether a restart is worth trying."""
        self._drain.request(reason, UNMERGED if self._has_merged else NEVER_MERGED)

    def _merged_tokens(self) -> int:
        return sum(fragment.merged for fragment in self._account.fragments)

    def _count(self, transport: HubTransport, seconds: float) -> None:
        timeout_s = transport.unmerged_timeout_s
        if (
            self._joining_s
        ):  # a join takes a round trip or more, but it may also have waited for other islands
            self._gaps_s.append(min(self._joining_s, timeout_s or RECONNECT_S))
            self._joining_s = 0.0
        transferring_s = max(0.0, transport.transfer_s - self._transfer_s)
        self._transfer_s = transport.transfer_s
        self._unmerged_s = max(0.0, self._unmerged_s + seconds - transferring_s)
        usual_s = self._interval_s + max(self._gaps_s)
        reconnect_s = max(min(RECONNECT_S, timeout_s / 2 or RECONNECT_S), DELAYS * usual_s)
        before, self._merged = self._merged, self._merged_tokens()
        if self._merged > before:
            self._note_merge(reconnect_s)
        elif timeout_s and self._unmerged_s > (limit_s := max(timeout_s, 2 * reconnect_s)):
            self._give_up(transport, "nothing was merged by", self._unmerged_s, limit_s)
        # The limit doubles, because a spool sends its payloads again and must get the time to deliver them.
        elif self._unmerged_s > (limit_s := reconnect_s * 2**self._reconnects):
            self._reconnects += 1
            logger.warning(
                "nothing was merged for %.0f s of training; reconnecting to %s",
                self._unmerged_s,
                transport.address,
            )
            self._record("reconnect", self._unmerged_s, limit_s)
            transport.reconnect()

    def _note_merge(self, limit_s: float) -> None:
        if self._reconnects:
            logger.info("this island's work is merged again")
            self._record("merged", self._unmerged_s, limit_s)
        self._gaps_s.append(self._unmerged_s)
        self._unmerged_s = 0.0
        self._reconnects = 0
        self._has_merged = True

    def _give_up(self, transport: HubTransport, what: str, seconds: float, limit_s: float) -> None:
        if not self._drain.reason:
            self._record("restart", seconds, limit_s)
            self.drain(f"{what} {transport.address} for {seconds:.0f} s (island.unmerged_timeout_s)")

    def _record(self, action: str, seconds: float, limit_s: float) -> None:
        self._trace.event("unmerged", seconds=seconds, limit_s=limit_s, action=action)
