"""Serve an island's outer state to its peers, and download theirs when it joins or heals."""

import logging
from collections.abc import Callable

from torchtitan_diloco.errors import RunRepeated
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.control_plane import ControlServer
from torchtitan_diloco.exchange.gloo.handover import Handover
from torchtitan_diloco.exchange.gloo.published_state import PublishedState
from torchtitan_diloco.exchange.gloo.rendezvous import Rendezvous
from torchtitan_diloco.exchange.gloo.start_rule import REPLACED
from torchtitan_diloco.exchange.timeouts import Deadline
from torchtitan_diloco.exchange.transport import Hello, Joined, Outcome, Waiting
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import threading, time

logger = logging.getLogger(__name__)

LINGER_S = 60.0  # how long a finished island stays for one that was lost and may be back soon


class StateTransfer:
    """Transfers state in both directions.

    It lives on rank 0. The exchange thread calls ``record``, and the thread that trains or joins calls the rest. The
    standing that the restart rule announces is that of the served state, so a peer can always download it.

    Args:
        report_wait: Called with the reason for waiting.

    Attributes:
        server: Set by ``serve``.
        rendezvous: Set by ``join``.
    """

    def __init__(self, connection: Connection, report_wait: Callable[[Waiting | None], None]) -> None:
        self._connection = connection
        self._report_wait = report_wait
        self._stop = threading.Event()
        self.latest: OuterState | None = None  # it may have slots that training has yet to apply
        self._published: OuterState | None = None
        self._committed: PublishedState | None = None

    def serve(self, server: ControlServer, state: OuterState, step: int) -> None:
        """Take ownership of ``server`` and offer the initial state through it."""
        self.server = server
        self.progress(step)
        self._committed = PublishedState(self._offer)
        self._committed.hold(state)

    def _offer(self, state: OuterState) -> None:
        self.server.publish(state)
        self.latest = state
        if self._connection.is_open:
            self._connection.primary.standing = state.standing

    def join(self, hello: Hello, state: OuterState, adopted: Callable[[OuterState, int], None]) -> Joined:
        """Implement ``Transport.join``. ``adopted`` is called with each state and step that the island continues from."""
        connection = self._connection

        def must_follow_rollback() -> bool:
            return connection.is_rolled_back and not hello.finished

        self.rendezvous = Rendezvous(
            hello,
            connection.membership,
            connection.config.patience_s,
            stop=self._stop,
            adopted=adopted,
            note=self._report_wait,
            last_served=self._last_served,
            is_rolled_back=must_follow_rollback,
            connection=connection,
        )
        connection.last_received = lambda: self.rendezvous.last_received
        if hello.finished:
            return self._serve_final_state(hello, state)
        return self.rendezvous.join(state)

    def _serve_final_state(self, hello: Hello, state: OuterState) -> Joined:
        """Stay until the other islands have finished too, or one of them shows a rollback."""
        membership = self._connection.membership
        if self._connection.marker.shows_repetition():
            raise RunRepeated(REPLACED)
        if self._connection.marker.shows_rollback():  # the site that has made it may be in its queue again
            self._connection.note_rollback()
            return Joined(hello.step)
        # With elastic data, sites may have been added and retired.
        islands = set(state.leases.islands if state.leases else range(hello.num_islands))
        unfinished = islands - set(self.rendezvous.finished_islands(state))
        until = time.monotonic() + membership.hold_s

        def behind() -> list[int]:
            # An island keeps its end mark after a rollback, so the marks count only once its job had time to appear.
            trusts_marks = membership.seen_as("ready") and time.monotonic() > until
            return self._connection.behind(unfinished if trusts_marks else islands)

        return self.rendezvous.serve(behind)

    def progress(self, step: int) -> None:
        self.server.step = step

    def publish(self, state: OuterState) -> None:
        assert self._committed is not None
        self._published = state
        self._committed.hold(state)

    def record(self, header: Header, outcome: Outcome) -> None:
        """Add a finalized slot to the served state, before training applies it."""
        assert self._committed is not None
        self._committed.settle(header, outcome)

    def finish(self) -> str:
        """Serve the final state to late islands. Return a warning if a peer holds a different lineage, else ""."""
        self._linger()
        return self.rendezvous.several_ends(self._published) if self._published is not None else ""

    def handover(self, num_islands: int) -> Handover:
        return Handover(self._connection, num_islands, self._stop, self._last_served, self._report_wait)

    def stop(self) -> None:
        """End the current and all later waits."""
        self._stop.set()

    def close(self) -> None:
        if self._committed is not None:
            self._committed.close()
            self.server.close()
        self.latest = None

    def _last_served(self) -> float:
        return self.server.last_served

    def _linger(self) -> None:
        """At the end of the run, stay for an island that has just been lost: it can only finish with this state."""
        deadline = Deadline(LINGER_S, self._last_served)
        began = time.time()
        me = self._connection.membership.describe().island  # during an outage, its own entry is out of date
        logged = False
        while not deadline.expired and not self._stop.is_set():
            behind = [each for each in self._connection.behind(self._connection.known) if each != me]
            if not behind:
                return
            if not logged:
                logged = True
                logger.info(
                    "this island has finished; waiting at most %g s for the unfinished islands %s, which can get the "
                    "final state only from a finished island",
                    LINGER_S,
                    behind,
                )
            self._report_wait(Waiting(tuple(behind), began, "they have not finished"))
            time.sleep(0.1)
