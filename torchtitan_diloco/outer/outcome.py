"""How a slot ended, as everybody who took part in it knows it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from torchtitan_diloco.outer.amendments import Changes

IDLE = "no island has made a step since it last applied the fragment"
"""Why a slot is not committed where nothing is wrong, as at the end of a run whose deltas travel while it trains."""


@dataclass(frozen=True, slots=True)
class SlotResult:
    """participants, weights: whose deltas were merged, and how much each counted. tokens: of those deltas.

    positions, skipped: by island, how far streams are settled, and up to where their samples are passed over. members:
    everybody who takes the result, with the shards they hold. contested: see ``policy.Roll``. present: the islands that were
    there when it ended. asked: changes of settings that it adopts, where it is committed.
    """

    slot: int
    status: str
    participants: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()
    tokens: int = 0
    positions: dict[int, dict[str, int]] = field(default_factory=dict)
    skipped: dict[int, dict[str, int]] = field(default_factory=dict)
    members: dict[int, dict[str, str]] = field(default_factory=dict)
    contested: tuple[int, ...] = ()
    present: tuple[int, ...] = ()
    reason: str = ""
    asked: Mapping[str, Changes] = field(default_factory=dict)

    @property
    def empty(self) -> bool:
        """Whether there was nothing to merge. The protocol ends such a slot as "failed", but it is not reported as one."""
        return self.status == "failed" and self.reason == IDLE

    @property
    def advanced(self) -> dict[str, int]:
        """How far the streams are that a committed slot settles, whether their samples count or are passed over."""
        return {name: end for positions in self.positions.values() for name, end in positions.items()}
