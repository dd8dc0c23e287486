"""Pass the run's model on from an island whose data has ended, before that island leaves for good."""

from collections.abc import Callable

from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.primary import presence
from torchtitan_diloco.exchange.timeouts import Deadline
from torchtitan_diloco.exchange.transport import Waiting
from torchtitan_diloco.net.mark_queries import islands_without_data
from torchtitan_diloco.util.runtime import threading, time

LOOK_S = 0.25
READ_S = 30.0  # between two reads of the marks while no peer trains


class Handover:
    """Keeps a member in the run, without slots, until an island that has data is a member too.

    The last member holds the newest model, and the others wait for it. They can join it as they join a training one.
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
        self._takers: set[int] = set()  # the other islands that may still train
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
            if self._stop.wait(LOOK_S):
                break
            self._look()
        self._report_wait(None)
        return bool(self.awaited())

    def awaited(self) -> list[int]:
        """Return the islands of which one has yet to take the model. It also holds after the island has left."""
        members = self._connection.primary.saved.members
        # A successor that stops at the same moment may have passed the membership back.
        is_passed_on = self._island not in members or (self._has_successor and len(members) > 1)
        return [] if is_passed_on else sorted(self._takers)

    def _look(self) -> None:
        connection = self._connection
        saved = connection.primary.saved
        is_current = connection.membership.lost_since is None
        present = map(presence, connection.membership.peers if is_current else ())
        # A peer that has overtaken this island's history has yet to load it.
        ready = {
            each.island
            for each in present
            if each.is_running and each.standing >= connection.primary.standing
        }
        training = (ready & saved.members) - {self._island}
        if training & self._takers or time.monotonic() >= self._next_read:
            self._next_read = time.monotonic() + READ_S
            others = {*range(self._num_islands), *saved.islands} - {self._island}
            ended = islands_without_data(connection.marker.of_own_run())
            is_finished = connection.marker.finished_islands(connection.primary.standing)
            self._takers = set() if is_finished else others - ended
        elif training - self._takers:  # it may have returned with more data
            self._next_read = min(self._next_read, time.monotonic() + connection.membership.hold_s)
        self._has_successor = bool(training & self._takers)
