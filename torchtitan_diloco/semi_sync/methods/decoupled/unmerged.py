"""The progress that a stopped island's checkpoint holds, and what becomes of it when the island resumes."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.outer.lineage import have_diverged
from torchtitan_diloco.outer.receipts import Receipts

FILE = "restored.json"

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

    def has_unknown_receipt(fragment: int, receipts: Receipts) -> bool:
        """Whether the island has sent more since the checkpoint than these deltas."""
        known = {delta.number for delta in deltas}
        numbers = [each.number for each in receipts.entries if each.merged and each.number not in known]
        return any(n >= saved["slot"] and n % len(saved["fragments"]) == fragment for n in numbers)

    def fate(delta: SavedDelta) -> Fate:
        before, now = (state["fragments"][delta.fragment]["version"] for state in (saved, current))
        if now != before and receipts and has_unknown_receipt(delta.fragment, receipts):
            return "lost"
        if delta.number is not None and now != before:
            if receipts and (receipt := receipts.find(delta.number)):
                return "merged" if receipt.merged else "lost"
            if receipts is None or receipts.since > delta.number:
                return "lost"
        return "lost" if diverged or now - delta.base > max_staleness else "kept"

    return [fate(delta) for delta in deltas]


class _Restored(Struct):
    saved_by: int
    restored_by: int
    deltas: list[SavedDelta]


class RestoredDeltas:
    """Records the numbers under which restored deltas are sent again, so that a crash does not invalidate the checkpoint.

    Incarnations are identified by ``TokenAccount.joins``. Without a folder, nothing is recorded.
    """

    def __init__(self, folder: Path | None) -> None:
        self._path, self._record = folder and folder / FILE, _Restored(0, 0, [])

    def read(self, saved_by: int, latest: int) -> list[SavedDelta] | None:
        """Return the deltas of a checkpoint that the latest incarnation has restored, or None if it has not."""
        with suppress(OSError, ValueError):
            record = msgspec.json.decode(self._path.read_bytes() if self._path else b"", type=_Restored)
            if record.saved_by == saved_by != latest == record.restored_by:
                return record.deltas
        return None

    def begin(self, saved_by: int, restored_by: int, deltas: Sequence[SavedDelta]) -> None:
        self._record = _Restored(saved_by, restored_by, [replace(delta, number=None) for delta in deltas])
        self._write()

    def sending(self, fragment: int, number: int) -> None:
        deltas = self._record.deltas
        is_new = lambda delta: delta.fragment == fragment and delta.number is None
        if any(map(is_new, deltas)):
            self._record.deltas = [
                replace(delta, number=number) if is_new(delta) else delta for delta in deltas
            ]
            self._write()

    def _write(self) -> None:
        if self._path is not None:
            try:
                write_whole(self._path, [msgspec.json.encode(self._record)])
            except OSError:  # an outdated record could have a delta merged twice
                self._path.unlink(missing_ok=True)
