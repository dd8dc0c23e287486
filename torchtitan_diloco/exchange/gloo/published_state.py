"""The latest committed state, served to healing peers. It includes slots that local training has not applied yet."""

from collections.abc import Callable
from threading import Lock

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState


class PublishedState:
    """State after the last finalized slot, available ``overlap`` steps before training applies it. Thread-safe.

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
