"""The rule by which an island recovers when its work is no longer merged through the hub."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from torchtitan_diloco.exchange.hub_client.session import WaitingForState
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.observe.reading import NEVER_MERGED, UNMERGED
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

RECONNECT_S = 600.0
"""The shortest time without a merge before an island reconnects, unless its timeout is less than twice this."""
DELAYS = 3
"""An island reconnects no sooner than after this multiple of the usual time between two merges of a fragment."""
CYCLES = 3  # merges of each fragment from which that time is estimated


class MergeWatch:
    """Measures how long the island has trained without a merge of its work.

    Past a first limit the island reconnects while it trains on. Past ``island.unmerged_timeout_s`` it drains, so that its
    job restarts it or gives up its nodes. That limit counts only time in which the hub responds, because a restart cannot
    end an outage. Inner steps and waits for results count. Compilation, saves, validation, transfers that make progress,
    and waits for other islands do not. Used from rank 0's training thread.
    """

    def __init__(self, trace: Trace, drain: DrainFlag, account: TokenAccount) -> None:
        self._trace = trace
        self._drain = drain
        self._account = account
        self._step = UsualDuration()
        self._steps = 0
        self._step_began = self._interval_s = 0.0
        self._transfer_s = 0.0  # the transport's, when last read
        self._joining_s = self._join_s = 0.0  # of the current join, and of the latest complete one
        self._has_merged = False
        self._slot = 0
        # The unmerged time when that slot began, unless a step has followed.
        self._idle_since_s: float | None = None
        # Since the latest merge:
        self._unmerged_s = 0.0
        self._outages_s = 0.0  # the part of it in which the hub was away
        self._silent_s = 0.0  # the part of it since the hub last responded
        self._reconnects = 0
        # By fragment:
        self._merged = self._merged_tokens()
        self._cycles_s = [0.0] * len(self._merged)  # from its latest merge to that of any fragment
        self._cycle = UsualDuration(CYCLES * len(self._merged))

    def before_step(self, transport: HubTransport, interval: int) -> None:
        """Count the previous inner step. ``interval`` is the number of inner steps in a sync interval."""
        now = time.monotonic()
        self._steps += 1
        self._idle_since_s = None
        seconds = 0.0
        if self._steps > 2:  # the first step compiles the model
            self._step.add(now - self._step_began)
            # A save, a validation or a later compilation counts as an ordinary step.
            seconds = min(now - self._step_began, 2 * self._step.seconds)
        self._step_began = now
        self._interval_s = interval * self._step.seconds
        self._count(transport, seconds)

    @contextmanager
    def during_wait(self, transport: HubTransport, is_joining: bool) -> Iterator[None]:
        """Count one poll for a result. A join may take long, so it ends only if the hub stays silent."""
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        self._step_began += seconds  # a wait is no part of a step
        if not is_joining:
            self._count(transport, seconds)
            return
        self._joining_s += seconds
        self._merged = self._merged_tokens()
        limit_s = max(transport.unmerged_timeout_s, transport.offline_timeout_s)
        has_timed_out = transport.unmerged_timeout_s > 0 and transport.offline_s > limit_s
        # If the offline timeout applies, the caller ends the join with a message that names that setting.
        if has_timed_out and not transport.offline_reason():
            self._give_up(transport, "no response from", transport.offline_s, limit_s)

    def follow(self, slot: int) -> None:
        """Note the run's next slot, and take back the wait for the previous one if the island made no step for it.

        An island that is ahead after an outage sits through the slots of the others, and has nothing to merge.
        """
        if slot != self._slot:
            if self._idle_since_s is not None and self._merged_tokens() == self._merged:
                self._unmerged_s = min(self._unmerged_s, self._idle_since_s)
            self._slot = slot
            self._idle_since_s = self._unmerged_s

    def drain(self, reason: str) -> None:
        """Save and exit with the phase that tells the job whether a restart is worth trying."""
        self._drain.request(reason, UNMERGED if self._has_merged else NEVER_MERGED)

    def _merged_tokens(self) -> list[int]:
        return [fragment.merged for fragment in self._account.fragments]

    def _count(self, transport: HubTransport, seconds: float) -> None:
        """Book ``seconds``, and then note a merge, give up or reconnect if one of those is due."""
        timeout_s = transport.unmerged_timeout_s
        reconnect_s = self._reconnect_limit_s(timeout_s)
        self._book(transport, seconds, longest_silence_s=reconnect_s / DELAYS)
        before = self._merged
        self._merged = self._merged_tokens()
        answered_s = self._unmerged_s - self._outages_s - self._silent_s
        merged = [index for index, tokens in enumerate(self._merged) if tokens > before[index]]
        # A reconnection loses nothing, so it gets its chance before a restart.
        restart_s = max(timeout_s, 2 * reconnect_s)
        # This limit doubles, because a spool sends its payloads again and must get the time to deliver them.
        next_reconnect_s = reconnect_s * 2**self._reconnects
        if merged:
            self._note_merge(merged, reconnect_s)
        elif timeout_s and answered_s > restart_s:
            self._give_up(transport, "nothing was merged by", self._unmerged_s, restart_s)
        elif self._unmerged_s > next_reconnect_s:
            self._reconnects += 1
            logger.warning(
                "nothing was merged for %.0f s of training; reconnecting to %s",
                self._unmerged_s,
                transport.address,
            )
            self._record("reconnect", self._unmerged_s, next_reconnect_s)
            transport.reconnect()

    def _reconnect_limit_s(self, timeout_s: float) -> float:
        """Return the unmerged time before the first reconnection. Slow steps and slow links extend it."""
        if self._joining_s:
            # A join takes a round trip or more, but it may also have waited for other islands.
            self._join_s = min(self._joining_s, timeout_s or RECONNECT_S)
            self._joining_s = 0.0
        cycle_s = self._cycle.seconds if self._has_merged else self._interval_s + self._join_s
        usual_s = max(self._interval_s, cycle_s)
        shortest_s = min(RECONNECT_S, timeout_s / 2) if timeout_s else RECONNECT_S
        return max(shortest_s, DELAYS * usual_s)

    def _book(self, transport: HubTransport, seconds: float, longest_silence_s: float) -> None:
        """Add ``seconds`` to the unmerged time. When the hub responds, the excess of a long silence becomes an outage."""
        waiting = transport.waiting()
        names_islands = waiting is not None and not isinstance(waiting.target, str)
        if names_islands or isinstance(waiting, WaitingForState):
            seconds = 0.0  # the hub waits for other islands
        transferring_s = max(0.0, transport.transfer_s - self._transfer_s)
        self._transfer_s = transport.transfer_s
        self._unmerged_s = max(0.0, self._unmerged_s + seconds - transferring_s)
        self._silent_s += seconds
        offline_s = transport.offline_s
        has_responded = offline_s < self._silent_s
        if has_responded:
            # A short silence is normal between two responses, above all over a spool.
            ended_silence_s = self._silent_s - offline_s
            self._outages_s += max(0.0, ended_silence_s - longest_silence_s)
            self._silent_s = offline_s

    def _note_merge(self, fragments: list[int], limit_s: float) -> None:
        if self._reconnects:
            logger.info("this island's work is merged again")
            self._record("merged", self._unmerged_s, limit_s)
        self._cycles_s = [seconds + self._unmerged_s for seconds in self._cycles_s]
        for index in fragments:
            self._cycle.add(self._cycles_s[index])
            self._cycles_s[index] = 0.0
        self._unmerged_s = self._outages_s = self._silent_s = 0.0
        self._reconnects = 0
        self._has_merged = True

    def _give_up(self, transport: HubTransport, what: str, seconds: float, limit_s: float) -> None:
        if not self._drain.reason:
            self._record("restart", seconds, limit_s)
            self.drain(f"{what} {transport.address} for {seconds:.0f} s (island.unmerged_timeout_s)")

    def _record(self, action: str, seconds: float, limit_s: float) -> None:
        self._trace.event("unmerged", seconds=seconds, limit_s=limit_s, action=action)
