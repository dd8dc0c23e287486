"""The progress that a stopped island's checkpoint holds, and what becomes of it when the island resumes."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from msgspec import Struct

from torchtitan_diloco.outer.lineage import have_diverged
from torchtitan_diloco.outer.receipts import Receipts

Fate = Literal["merged", "kept", "lost"]


class SavedDelta(Struct, frozen=True):
    """Unmerged progress of one fragment, based on version ``base``.

    Attributes:
        number: The number under which the island sent it or was about to; None if it did neither.
        in_flight: Whether it was sent before the stop. The checkpoint then has it as a tensor. Otherwise it is the
            difference between the checkpoint's anchor and its weights.
    """

    fragment: int
    base: int
    steps: int
    tokens: int
    number: int | None
    in_flight: bool = False

    @property
    def tensor_name(self) -> str:
        return f"in_flight.{self.fragment}"


def fates(
    deltas: Sequence[SavedDelta],
    saved: Mapping[str, Any],
    current: Mapping[str, Any],
    receipts: Receipts | None,
    max_staleness: int,
) -> list[Fate]:
    """Decide on each delta, given descriptions of the checkpoint's and the run's outer state.

    A delta is kept only if it is certain not to have been merged.
    """
    diverged = have_diverged(saved, current)

    def fate(delta: SavedDelta) -> Fate:
        before, now = (state["fragments"][delta.fragment]["version"] for state in (saved, current))
        if delta.number is not None and now != before:
            if receipts and (receipt := receipts.find(delta.number)):
                return "merged" if receipt.merged else "lost"
            if receipts is None or receipts.since > delta.number:
                return "lost"
        return "lost" if diverged or now - delta.base > max_staleness else "kept"

    return [fate(delta) for delta in deltas]
