"""Estimate how long something usually takes. Imports nothing slow."""

from collections import deque
from collections.abc import Iterable
from statistics import median_low

SAMPLES = 9


def usual_s(samples: Iterable[float]) -> float:
    """Return the usual one of some durations, or 0 if there are none.

    It is the lower median, so that an outage, a save or a compilation is not learned as normal, even as one of two samples.
    """
    return median_low([*samples] or [0.0])


class UsualDuration:
    """Keeps ``seconds`` at `usual_s` of the latest ``samples``. It follows a lasting change after half of them."""

    def __init__(self, samples: int = SAMPLES) -> None:
        self._latest: deque[float] = deque(maxlen=samples)
        self.seconds = 0.0

    def add(self, seconds: float) -> None:
        self._latest.append(seconds)
        self.seconds = usual_s(self._latest)
