"""One direction of a hub's link, which the sites share as TCP flows do."""

from dataclasses import dataclass

from harness.clock import ProcessClock

EPSILON_S = 1e-6


@dataclass(eq=False, slots=True)
class Transfer:
    left: float  # bytes
    limit: float  # bytes per second of the site's own link
    rate: float = 0.0
    done: bool = False


class Wire:
    """Divides ``rate`` bytes per second max-min fairly: a transfer gets an equal share, or all that its site can carry."""

    def __init__(self, clock: ProcessClock, rate: float) -> None:
        self._clock = clock
        self._rate = rate
        self._transfers: list[Transfer] = []
        self._updated = 0.0

    def carry(self, nbytes: float, limit: float) -> None:
        """Block the calling task until the bytes have passed."""
        transfer = Transfer(nbytes, limit)
        self._transfers.append(transfer)
        self._update()
        self._clock.wait_for(lambda: transfer.done)

    def _update(self) -> None:
        now = self._clock.now
        for each in self._transfers:
            each.left -= each.rate * (now - self._updated)
            each.done = each.left <= each.rate * EPSILON_S
        self._updated = now
        self._transfers = sorted((t for t in self._transfers if not t.done), key=lambda t: t.limit)
        spare = self._rate
        for served, each in enumerate(self._transfers):
            each.rate = min(each.limit, spare / (len(self._transfers) - served))
            spare -= each.rate
        if transfers := self._transfers:
            # A later update replaces the list, and so cancels this timer.
            first_end = now + min(each.left / each.rate for each in transfers)
            self._clock.at(first_end, lambda: transfers is self._transfers and self._update())
