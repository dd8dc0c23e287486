"""Serve an island's outer state to its peers, and download theirs when it joins or heals."""

import logging
from collections.abc import Callable
from threading import Lock

from torchtitan_diloco.errors import RunRepeated
from torchtitan_diloco.exchange.deadline import Deadline
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.control_plane import ControlServer
from torchtitan_diloco.exchange.gloo.primary import presence
from torchtitan_diloco.exchange.gloo.rendezvous import Rendezvous
from torchtitan_diloco.exchange.gloo.start_rule import REPLACED
from torchtitan_diloco.exchange.transport import Hello, Joined, Outcome, Waiting
from torchtitan_diloco.net.mark_status import islands_without_data
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import threading, time

logger = logging.getLogger(__name__)

HANDOVER_POLL_S = 0.25  # between two checks for a successor during a handover
READ_MARKS_S = 30.0  # between two reads of the marks during a handover, while no peer trains
LINGER_S = 60.0  # how long a finished island stays for one that was lost and may be back soon


class PublishedState:
    """The latest committed state, which healing peers get ``overlap`` steps before training applies it. Thread-safe.

    On rank 0, the exchange thread calls ``settle``, and the thread that trains or joins calls ``hold``. Slots may end
    in any order, but the offered state includes only an unbroken sequence of them.

    Args:
        offer: Called with each new state, which is never modified afterwards.
    """

    def __init__(self, offer: Callable[[OuterState], None]) -> None:
        self._offer = offer
        self._lock = Lock()
        self._held: OuterState | None = None
        self._settled: dict[int, tuple[Header, Outcome]] = {}

    def hold(self, state: OuterState) -> None:
        """Training continues from ``state``."""
        with self._lock:
            self._held = state.copy()
            self._advance(self._held)

    def settle(self, header: Header, outcome: Outcome) -> None:
        """Record a finalized slot. ``header`` is this island's header for it."""
        with self._lock:
            self._settled[outcome.slot] = (header, outcome)
            if self._held is not None:
                self._advance(self._held)

    def close(self) -> None:
        """Release the state."""
        with self._lock:
            self._held = None
            self._settled = {}

    def _advance(self, held: OuterState) -> None:
        self._settled = {slot: ended for slot, ended in self._settled.items() if slot >= held.slot}
        state = held.copy()
        while state.slot in self._settled:
            header, outcome = self._settled[state.slot]
            base = state.states[header.fragment]
            has_same_base = (base.lineage, base.digest) == (header.lineage, header.digest)
            is_settled = outcome.status in ("committed", "failed")
            if not (is_settled and has_same_base):
                break  # the island is behind or has healed; the training thread determines where to continue
            outcome.apply(state, header.fragment)
        self._offer(state)


class Handover:
    """Passes the run's model on from an island whose data has ended, before that island leaves for good.

    The last member holds the newest model, and the others wait for it. So it stays in the run, without slots, until an
    island that has data is a member too. The others can join it as they join a training one.
    ``begin`` and ``wait`` block, so they run in a background thread on rank 0.

    Args:
        stop: Ends the wait.
        last_served: Returns the ``time.monotonic()`` at which the island last sent a chunk of its state.
        report_wait: Called with the reason for waiting.
    """

    def __init__(
        self,
        connection: Connection,
        num_islands: int,
        stop: threading.Event,
        last_served: Callable[[], float],
        report_wait: Callable[[Waiting | None], None],
    ) -> None:
        self._connection = connection
        self._num_islands = num_islands
        self._stop = stop
        self._last_served = last_served
        self._report_wait = report_wait
        self._island = connection.membership.describe().island
        self._recipients: set[int] = set()  # the other islands that may still train
        self._has_successor = False
        self._next_read = 0.0

    def begin(self) -> bool:
        """Tell the Lighthouse that the data has ended. Return whether the island must stay."""
        # Each island marks before it reads, so two that end together cannot both rely on the other.
        self._connection.marker.mark_end_of_data()
        self._look()
        return bool(self.awaited())

    def wait(self) -> bool:
        """Stay for at most ``lighthouse.patience_s`` without a download. Return whether the island must still stay."""
        deadline = Deadline(self._connection.config.patience_s, self._last_served)
        began = time.time()
        while self.awaited() and not deadline.expired:
            why = "this island has no more data, and holds the newest model"
            self._report_wait(Waiting(tuple(self.awaited()), began, why))
            if self._stop.wait(HANDOVER_POLL_S):
                break
            self._look()
        self._report_wait(None)
        return bool(self.awaited())

    def awaited(self) -> list[int]:
        """Return the islands of which one has yet to take the model. It also holds after the island has left."""
        members = self._connection.primary.saved.members
        # A successor that stops at the same moment may have passed the membership back.
        is_passed_on = self._island not in members or (self._has_successor and len(members) > 1)
        return [] if is_passed_on else sorted(self._recipients)

    def _look(self) -> None:
        connection = self._connection
        saved = connection.primary.saved
        is_current = connection.membership.link.lost_since is None
        present = map(presence, connection.membership.peers if is_current else ())
        # A peer that has overtaken this island's history has yet to load it.
        ready = {
            each.island
            for each in present
            if each.is_running and each.standing >= connection.primary.standing
        }
        training = (ready & saved.members) - {self._island}
        if training & self._recipients or time.monotonic() >= self._next_read:
            self._next_read = time.monotonic() + READ_MARKS_S
            others = {*range(self._num_islands), *saved.islands} - {self._island}
            ended = islands_without_data(connection.marker.of_own_run())
            is_finished = connection.marker.finished_islands(connection.primary.standing)
            self._recipients = set() if is_finished else others - ended
        elif training - self._recipients:  # it may have returned with more data
            self._next_read = min(self._next_read, time.monotonic() + connection.membership.hold_s)
        self._has_successor = bool(training & self._recipients)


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
