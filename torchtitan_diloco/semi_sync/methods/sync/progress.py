"""Progress, lineage and current-slot counters of the ``sync`` method. No I/O."""

import hashlib
import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from torchtitan_diloco.outer.digest import link
from torchtitan_diloco.util.schema import convert

FORMAT = 1


@dataclass(slots=True)
class ProgressState:
    """Progress state, identical on islands that ran the same steps on the same parameters.

    Every rank has an equal copy, which only its training thread changes.

    Attributes:
        step: Completed inner steps.
        slot: The next slot to close.
        lineage: Hash chain over the steps.
        origin, digest: Digests of the initial parameters and of those at the last slot.
        positions: Stream positions (see ``outer.samples.assignment``).
        share: Each island's share of the current slot, in steps.
        tokens: Tokens of all islands in the current slot.
    """

    step: int = 0
    slot: int = 0
    tokens_total: int = 0
    lineage: str = ""
    origin: str = ""
    digest: str = ""
    positions: dict[str, int] = field(default_factory=dict)
    share: dict[int, float] = field(default_factory=dict)
    tokens: int = 0

    @property
    def identity(self) -> str:
        """A key that is equal for identical histories."""
        return hashlib.sha256(f"{self.origin} {self.lineage} {self.digest}".encode()).hexdigest()

    def begin(self, step: int, slot: int, origin: str, positions: Mapping[str, int]) -> None:
        """Start the run at ``step`` from pretrained parameters with this digest. See ``OuterState.begin``."""
        self.step = step
        self.slot = slot
        self.origin = origin
        self.tokens_total = 1  # so that pretrained weights win the election against random ones
        self.positions = {name: position for name, position in positions.items() if position}
        self.lineage = self._beginning

    @property
    def _beginning(self) -> str:
        return link("", self.step, 0, self.origin, [], ())

    def began_apart(self, other: "ProgressState") -> bool:
        """Return whether both states are still at their pretrained weights, and these differ."""
        both = all(account.lineage == account._beginning for account in (self, other))
        return both and self.origin != other.origin

    def made(self, step: int, islands: Collection[int], tokens: int, positions: Mapping[str, int]) -> None:
        """Record a step of these islands, with ``tokens`` each, that advanced the streams to ``positions``."""
        self.step = step
        self.tokens_total += tokens * len(islands)
        self.tokens += tokens * len(islands)
        self.positions |= positions
        for island in islands:
            self.share[island] = self.share.get(island, 0.0) + 1 / len(islands)
        read = hashlib.sha256(json.dumps(sorted(self.positions.items())).encode()).hexdigest()
        self.lineage = link(self.lineage, step - 1, 0, read, sorted(islands), islands)

    def close_slot(self, following: int, digest: str) -> None:
        """Close the slot with this parameter digest and move to slot ``following``."""
        self.slot = following
        self.digest = digest
        self.share = {}
        self.tokens = 0

    def weights(self) -> dict[int, float]:
        """Return each island's share of the current slot's gradients. The shares sum to 1."""
        steps = sum(self.share.values())
        return {island: share / steps for island, share in sorted(self.share.items())}

    def take(self, other: "ProgressState") -> None:
        """Copy another progress state in place, because the method and its ``Quorum`` share this object."""
        for name in self.__slots__:
            setattr(self, name, getattr(other, name))

    def to_json(self) -> dict[str, Any]:
        values = {name: getattr(self, name) for name in self.__slots__}
        share = {str(island): steps for island, steps in sorted(self.share.items())}
        return {"format": FORMAT, **values, "positions": dict(sorted(self.positions.items())), "share": share}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "ProgressState":
        """Parse the result of ``to_json``. Raises ValueError or KeyError if malformed."""
        if data.get("format") != FORMAT:
            raise ValueError(f"the account has format {data.get('format')!r}, this version reads {FORMAT}")
        state: ProgressState = convert({name: data[name] for name in cls.__slots__}, cls, str_keys=True)
        return state
