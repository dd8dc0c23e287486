"""Trigger a fault when an island enters a given phase."""

from collections.abc import Callable
from typing import Any

from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase


class Struck(DrainFlag):
    """Calls ``blow`` when the island enters ``phase`` for the ``nth`` time. ``strike`` creates it from a trainer's flag."""

    target: Phase
    nth: int
    blow: Callable[[], None]

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "doing":
            self.look()

    def look(self) -> None:
        """Check the phase. Called whenever it may have changed."""
        doing = self.doing if isinstance(self.doing, str) else self.doing()
        if doing == self.target:
            self.nth -= 1
            if self.nth == 0:
                self.blow()


def strike(drain: DrainFlag, phase: Phase, nth: int, blow: Callable[[], None]) -> Struck:
    """Install the trigger. Call this before training starts."""
    drain.__class__ = Struck
    assert isinstance(drain, Struck)
    drain.target, drain.nth, drain.blow = phase, nth, blow
    drain.look()
    return drain
