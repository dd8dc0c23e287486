"""Where the run stands, as an island offers it to those who heal: ahead of its own training by the slots on their way in."""

from collections.abc import Callable
from threading import Lock

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState


class PublishedState:
    """The state after the last settled slot. Training takes it ``overlap`` steps later, for which nobody need wait.

    offer: is given every new one, which is left alone from then on. Thread-safe.
    """

    def __init__(self, offer: Callable[[OuterState], None]) -> None:
        self._offer = offer
        self._lock = Lock()
        self._held: OuterState | None = None
        self._settled: dict[int, tuple[Header, Outcome]] = {}

    def hold(self, state: OuterState) -> None:
        """Training goes on from ``state``."""
        with self._lock:
            self._held = state.copy()
            self._advance(self._held)

    def settle(self, header: Header, outcome: Outcome) -> None:
        """A slot has ended. header: with which this island took part in it."""
        with self._lock:
            self._settled[outcome.slot] = (header, outcome)
            if self._held is not None:
                self._advance(self._held)

    def close(self) -> None:
        """Release the state."""
        with self._lock:
            self._held, self._settled = None, {}

    def _advance(self, held: OuterState) -> None:
        self._settled = {slot: ended for slot, ended in self._settled.items() if slot >= held.slot}
        state = held.copy()
        while state.slot in self._settled:
            header, outcome = self._settled[state.slot]
            base = state.states[header.fragment]
            same = (base.lineage, base.digest) == (header.lineage, header.digest)
            if outcome.status not in ("committed", "failed") or not same:
                break  # the island is behind there, or has healed meanwhile: only training finds out where it goes on
            outcome.apply(state, header.fragment)
        self._offer(state)
