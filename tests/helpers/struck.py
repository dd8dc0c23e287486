"""A blow that comes while an island is in a certain phase of its work."""

from collections.abc import Callable
from typing import Any

from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase


class Struck(DrainFlag):
    """``blow`` is called when the island is in ``phase`` for the ``nth`` time; made of a trainer's flag by ``strike``."""

    target: Phase
    nth: int
    blow: Callable[[], None]

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "doing":
            self.look()

    def look(self) -> None:
        """Called whenever the phase may be another."""
        doing = self.doing if isinstance(self.doing, str) else self.doing()
        if doing == self.target:
            self.nth -= 1
            if self.nth == 0:
                self.blow()


def strike(drain: DrainFlag, phase: Phase, nth: int, blow: Callable[[], None]) -> Struck:
    """Before the trainer has begun to train."""
    drain.__class__ = Struck
    assert isinstance(drain, Struck)
    drain.target, drain.nth, drain.blow = phase, nth, blow
    drain.look()
    return drain
