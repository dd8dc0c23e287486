"""The hub's timeouts and the clock that measures them."""

from collections.abc import Callable
from dataclasses import dataclass

from torchtitan_diloco.config.schema.diloco import HubConfig
from torchtitan_diloco.outer.stretch import MAX_STRETCH
from torchtitan_diloco.util.runtime import time

HOUR_S = 3600.0
WINDOWS = 2.0  # sync intervals to wait for an island: the current one, plus one as margin


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Hub timeouts.

    Attributes:
        lease_s: Heartbeat timeout; see ``Membership``.
        hang_s: Training progress timeout; see ``Membership``.
        wait_s: Time from a slot's first header until it proceeds without the missing ones.
        windows: Minimum wait, in measured sync intervals of the slowest awaited island; 0 sets no minimum.
        resume_together: All islands are starting now, so a stored run waits for them as a new run does.
        max_stretch: The factor by which slow links may lengthen a decoupled run's sync interval; see ``pacing``.
    """

    lease_s: float = 5.0
    hang_s: float = 600.0
    wait_s: float = HOUR_S
    windows: float = 0.0
    resume_together: bool = False
    max_stretch: float = MAX_STRETCH

    @classmethod
    def of(cls, config: HubConfig, resume_together: bool = False) -> "Timeouts":
        """Take the settings of [hub]."""
        return cls(
            config.heartbeat_timeout_s,
            config.hang_timeout_s,
            HOUR_S if config.wait_s is None else config.wait_s,
            WINDOWS if config.wait_s is None else 0.0,
            resume_together,
            config.max_stretch,
        )

    def header_timeout_s(self, window_s: float) -> float:
        """Return the header timeout, given the sync interval of the slowest awaited island."""
        return max(self.wait_s, self.windows * window_s)


AWAY_S = 1.0  # a longer gap between clock reads is a stall; a running hub reads several times a second


class ActiveClock:
    """Monotonic clock that excludes hub stalls, such as a frozen machine or a hung disk.

    Messages sent during a stall are still unread, so the stall must not expire leases or timeouts. The hub's event
    loop reads the clock, so a blocked loop counts as a stall too.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._last = now()
        self._away = 0.0

    def __call__(self) -> float:
        now = self._now()
        if now - self._last > AWAY_S:
            self._away += now - self._last
        self._last = now
        return now - self._away
