"""Trigger a fault when an island enters a given phase."""

from collections.abc import Callable
from typing import Any

from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase


class FaultyDrainFlag(DrainFlag):
    """Calls ``fault`` when the island enters ``phase`` for the ``nth`` time. See ``inject_fault``."""

    target: Phase
    nth: int
    fault: Callable[[], None]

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
                self.fault()


def inject_fault(drain: DrainFlag, phase: Phase, nth: int, fault: Callable[[], None]) -> FaultyDrainFlag:
    """Install the trigger. Call this before training starts."""
    drain.__class__ = FaultyDrainFlag
    assert isinstance(drain, FaultyDrainFlag)
    drain.target, drain.nth, drain.fault = phase, nth, fault
    drain.look()
    return drain
