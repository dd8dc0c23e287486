"""The event tape of a decoupled run: ``island-<id>/tape.jsonl``, a record of every decision that depended on timing.

Each line is a JSON object with a ``kind``:

- ``start``: an incarnation joined the run at ``step``. ``fused_rda`` is missing if RDA rounded as in release 0.3.0,
  and ``guard_slots`` if the guard saw only the island's own steps, as in 0.5.0.
- ``heal``: the island loaded the hub's state instead of replaying results.
- ``apply``: after ``step``, it applied the result of ``slot``: takers, participants, weights, digest and any
  amendments that the slot has adopted.
- ``send``: after ``step``, it sent ``fragment``: base version, steps, tokens and proposed amendments, and
  ``is_carried`` for the delta of an outage.
- ``discard``: after ``step``, it discarded its unsent progress, because some of its work was too stale.
- ``jump``: after ``step``, it continued from the hub's step ``to``.
- ``correct``: after a rejection, it used the requested ``lr_scale`` before the run did.
- ``end``: it holds the final model.

``turn`` numbers the island's exchanges: one after each inner step, and several at the end of the run.
"""

import json
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.buffers import MARK
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.util.files import Lines

FIELDS = {
    "start": {"step"},
    "heal": {"step"},
    "apply": {"step", "slot", "takers", "digest"},
    "send": {"step", "fragment", "asked"},
    "discard": {"step"},
    "jump": {"step", "to"},
    "correct": {"step", "lr_scale"},
    "wait": {"step"},
    "train": {"step"},
    "end": {"step"},
}
"""Kind -> the fields that a replay reads."""


class TapeWriter:
    """Appends to an island's tape. Without a folder it writes nothing."""

    def __init__(self, folder: Path | None) -> None:
        self._file = Lines(IslandPaths(folder).tape) if folder else None
        self.turn = 0

    def write(self, kind: str, step: int, **fields: Any) -> None:
        if self._file is not None:
            self._file.write(json.dumps({"kind": kind, "turn": self.turn, "step": step, **fields}) + "\n")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def read_tape(run: str, island: int) -> list[dict[str, Any]]:
    """Read an island's tape from a run folder. Raises UserError unless it can be replayed."""
    path = RunPaths(run).island(island).tape
    try:
        lines = [json.loads(line) for line in path.read_bytes().splitlines()]
        if not all(line.keys() >= {"turn", *FIELDS[line["kind"]]} for line in lines):
            raise ValueError("a field is missing")
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"--replay: cannot read {path} ({error}); give the folder of a finished decoupled run"
        ) from None
    if [line["kind"] for line in lines if line["kind"] in ("start", "heal", "end")] != ["start", "end"]:
        raise UserError(
            f"--replay: island {island} of {run} restarted, loaded the hub's state or did not finish; only an "
            "uninterrupted run can be replayed"
        )
    return lines


def has_fused_rda(run: str) -> bool:
    """Return whether a run folder was recorded with RDA's present rounding. Raises UserError."""
    lines = read_tape(run, min(recorded_islands(run), default=0))
    return next(line for line in lines if line["kind"] == "start").get("fused_rda") is True


def has_guard_slots(run: str, island: int) -> bool:
    """Return whether an island was recorded with a guard that follows the run's slots. Raises UserError."""
    return next(line for line in read_tape(run, island) if line["kind"] == "start").get("guard_slots") is True


def has_bounded_leases(run: str, island: int) -> bool:
    """Return whether an island was recorded with leases that shrink near an epoch's end. Raises UserError."""
    return read_tape(run, island)[0].get("bounded_leases") is True


def has_averaged_buffers(run: str, island: int) -> bool:
    """Return whether an island was recorded in a run that averages buffers. Raises UserError."""
    return next(line for line in read_tape(run, island) if line["kind"] == "start").get(MARK) is True


def read_script(run: str) -> dict[int, list[int]]:
    """Return slot -> islands whose submissions it consumed. Raises UserError."""
    first = min(recorded_islands(run), default=0)
    return {line["slot"]: line["takers"] for line in read_tape(run, first) if line["kind"] == "apply"}


def recorded_islands(run: str) -> list[int]:
    """List the islands that have a tape in a run folder."""
    return list(RunPaths(run).island_files(IslandPaths.tape))
