"""Rollbacks, which are part of the outer state, so that every island that loads the state learns of them.

A state's *generation* is that of its latest rollback, or 0. Histories rank by generation before anything else, so a discarded
history never wins again, however many tokens it has. Commands use this module, so it does not import torch.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.util.schema import Natural, convert

FORMAT = 4
"""Format of a state description with rollbacks or leases. Versions that would ignore them reject it."""
_BITS = 64  # of the count in a ``standing``

State = Mapping[str, Any]
"""The result of ``OuterState.describe``."""


class Rollback(msgspec.Struct, frozen=True, omit_defaults=True):
    """A return to an earlier outer state.

    Attributes:
        generation: Higher than that of every earlier rollback.
        step: Run progress of the checkpoint or milestone.
        slot, lineage, versions: Its next slot, combined lineage and fragment versions.
        positions: The stream positions that the run continues from.
        asked_at: The epoch time of the `rollback` command; 0 for ``checkpoint.load_step``, and before release 1.0.
        skips_data: Whether the positions are past the discarded samples.
    """

    generation: Natural
    step: Natural
    slot: Natural
    lineage: str
    versions: tuple[Natural, ...]
    positions: dict[str, Natural]
    asked_at: float = 0.0
    skips_data: bool = False

    def discards(self, slot: int, step: int = 0) -> bool:
        """Return whether an earlier generation's state with this next slot, or at this run progress, is discarded."""
        return slot > self.slot or step > self.step

    def precedes(self, request_id: str) -> bool:
        """Return whether an amendment was requested after this rollback. Its id begins with that time."""
        return bool(self.asked_at) and request_id > f"{self.asked_at:017.6f}"

    def brief(self) -> "Rollback":
        """Leave out what only an island that follows the rollback needs, and what grows with the corpus."""
        return msgspec.structs.replace(self, lineage="", versions=(), positions={})


def rollbacks_of(state: State) -> tuple[Rollback, ...]:
    """Parse a state's rollbacks, oldest first. Raises ValueError if they are malformed."""
    rollbacks: tuple[Rollback, ...] = convert(state.get("rollbacks", ()), tuple[Rollback, ...])
    return rollbacks


def to_json(rollbacks: Iterable[Rollback]) -> list[dict[str, Any]]:
    return [msgspec.to_builtins(each) | {"versions": list(each.versions)} for each in rollbacks]


def generation_of(state: State) -> int:
    return int(state["rollbacks"][-1]["generation"]) if state.get("rollbacks") else 0


def since(rollbacks: Iterable[Rollback], generation: int) -> tuple[Rollback, ...]:
    """Return the rollbacks that a state of this generation has missed."""
    return tuple(each for each in rollbacks if each.generation > generation)


def united(*lists: Iterable[Rollback]) -> tuple[Rollback, ...]:
    """Return the ``Rollback.brief`` of each of several sources' rollbacks once, oldest first."""
    found = {(each.generation, each.slot, each.step): each.brief() for known in lists for each in known}
    return tuple(found[key] for key in sorted(found))


def is_undone(request_id: str, generation: int, rollbacks: Iterable[Rollback]) -> bool:
    """Return whether the rollbacks undo a request that their target lacks, and that a history of ``generation`` had.

    A request that was made after a rollback stands, even if the discarded history was the first to see it.
    """
    return any(not each.precedes(request_id) for each in since(rollbacks, generation))


def is_discarded(state: State, rollbacks: Iterable[Rollback], step: int = 0) -> bool:
    """Return whether the rollbacks discard a state, or a checkpoint of it at run progress ``step``."""
    return any(each.discards(state["slot"], step) for each in since(rollbacks, generation_of(state)))


def combined_lineage(lineages: Iterable[str]) -> str:
    """Combine the fragments' lineages. The result is empty before the first committed slot."""
    chains = "".join(lineages)
    return hashlib.sha256(chains.encode()).hexdigest() if chains else ""


def rolled_back(
    target: State, step: int, known: Iterable[Rollback], now: float = 0.0, skip_to: Sequence[Mapping[str, int]] = ()
) -> dict[str, Any]:  # fmt: skip
    """Describe the state in which a run continues from ``target``, a snapshot at run progress ``step``.

    Args:
        known: The run's rollbacks so far.
        now: Epoch seconds. The generation is at least this, so that it exceeds those of rollbacks made at other sites.
        skip_to: Stream positions to continue from, where they are beyond the target's.
    """
    earlier = {each.generation: each for each in (*rollbacks_of(target), *known)}
    positions = dict(target["positions"])
    for ends in skip_to:
        if "leases" in target:  # the next slot makes a new table from the positions
            positions, target = run_positions(target), {k: v for k, v in target.items() if k != "leases"}
        positions |= {name: end for name, end in ends.items() if end > positions.get(name, 0)}
    entries, positions = target["fragments"], dict(sorted(positions.items()))
    rollback = Rollback(
        generation=max(int(now), max(earlier, default=0) + 1),
        step=step,
        slot=target["slot"],
        lineage=combined_lineage(entry["lineage"] for entry in entries),
        versions=tuple(entry["version"] for entry in entries),
        positions=positions,
        asked_at=now,
        skips_data=bool(skip_to),
    )
    rollbacks = to_json([*(earlier[generation] for generation in sorted(earlier)), rollback])
    return {**target, "format": FORMAT, "positions": positions, "rollbacks": rollbacks}


def repeated(
    lost: Rollback, target: State, step: int, skip_to: Sequence[Mapping[str, int]]
) -> dict[str, Any]:
    """Like ``rolled_back``, in place of a rollback whose history is lost.

    The generation stays that of ``lost``. The amendments of the lost history are therefore requested again, and if that
    history does return, the one with more tokens wins.
    """
    description = rolled_back(target, step, (), lost.generation, skip_to)
    *earlier, latest = rollbacks_of(description)
    latest = msgspec.structs.replace(latest, asked_at=lost.asked_at)
    return description | {"rollbacks": to_json([*earlier, latest])}


def unsupported(method: str) -> str:
    """Explain that a method has no outer state to roll back."""
    return (
        f'semi_sync.method = "{method}" has no shared outer state, so `rollback` cannot make its islands follow; stop all '
        "islands, and start each one with --checkpoint.load_step STEP"
    )


def standing(generation: int, count: int) -> int:
    """Pack a generation and a count of tokens or slots into one number that ranks histories.

    It equals the count in a run without rollbacks. Versions that know only the count also rank it correctly.
    """
    return generation << _BITS | count


def unpack(packed: int) -> tuple[int, int]:
    """Return the generation and the count of a ``standing``."""
    return divmod(packed, 1 << _BITS)
