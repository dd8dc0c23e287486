"""The progress that a stopped island's checkpoint holds, and what becomes of it when the island resumes."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec
import torch
from msgspec import Struct
from msgspec.structs import replace

from torchtitan_diloco.island.staging import Shards, Staged
from torchtitan_diloco.outer.fragments import Piece
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import pieces, spread
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole

Fate = Literal["merged", "kept", "lost"]
"""A saved delta is already in the run's anchor, or returns to the island's unsent progress, or is dropped."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A rank's shards of one fragment, at the beginning and at the end of some inner steps."""

    reference: Shards
    local: Shards

    def delta(self) -> Staged:
        """Return reference - local. The data path calls this on its own thread, while the island trains on.

        As in ``PseudoGradient``, the reference is rounded to the training dtype, and an averaged buffer has its local values.
        """
        shapes = {piece: values.shape for piece, values in self.local.items()}
        numel = sum(shape.numel() for shape in shapes.values())
        delta = Staged(buffer_pool.empty(numel), shapes)

        def subtract(tile: tuple[Piece, slice]) -> None:
            piece, here = tile
            local = self.local[piece].reshape(-1)[here]
            out = delta[piece].view(-1)[here]
            if piece.spec.is_averaged:
                out.copy_(local)
            else:
                torch.sub(self.reference[piece].reshape(-1)[here].to(piece.spec.dtype), local, out=out)

        spread(subtract, [(piece, here) for piece in shapes for here in pieces(shapes[piece].numel())], numel)
        return delta


class SavedDelta(Struct, frozen=True):
    """Unmerged progress of one fragment, based on version ``base``.

    Attributes:
        number: The number under which the island sent it or was about to; None if it did neither.
        in_flight: Whether it was sent before the stop. The checkpoint then has it as a tensor. Otherwise it is the
            difference between the checkpoint's anchor and its weights.
        restored_at: See ``Header``.
    """

    fragment: int
    base: int
    steps: int
    tokens: int
    number: int | None
    in_flight: bool = False
    restored_at: int | None = None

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
    diverged = generation_of(saved) != generation_of(current) or have_diverged(saved, current)

    def has_unknown_receipt(fragment: int, receipts: Receipts) -> bool:
        """Whether the island has sent more since the checkpoint than these deltas."""
        known = {delta.number for delta in deltas}
        numbers = [each.number for each in receipts.entries if each.merged and each.number not in known]
        return any(n >= saved["slot"] and n % len(saved["fragments"]) == fragment for n in numbers)

    def fate(delta: SavedDelta) -> Fate:
        before = saved["fragments"][delta.fragment]["version"]
        now = current["fragments"][delta.fragment]["version"]
        if now != before:  # otherwise no slot can have merged the delta
            if receipts and has_unknown_receipt(delta.fragment, receipts):
                return "lost"  # that later delta may have included this one
            if receipts and delta.restored_at is not None and receipts.since > delta.restored_at:
                receipt = receipts.find(delta.number) if delta.number is not None else None
                return "merged" if receipt and receipt.merged else "lost"
            if delta.number is not None:
                if receipts and (receipt := receipts.find(delta.number)):
                    return "merged" if receipt.merged else "lost"
                if receipts is None or receipts.since > delta.number:
                    return "lost"  # the hub cannot tell, as after it has lost its folder
        is_too_stale = now - delta.base > max_staleness
        return "lost" if diverged or is_too_stale else "kept"

    return [fate(delta) for delta in deltas]


def resumed_step(own_step: int, run_step: int, outcomes: Sequence[Fate], *, is_ending: bool) -> int:
    """Return the step from which a joining island continues. ``is_ending`` means that a fragment has had its final slot."""
    steps_survive = "kept" in outcomes or set(outcomes) == {"merged"}
    # The hub announces slots one step ahead, so a lead of one step is no reason to skip it.
    is_level = run_step <= own_step + 1
    return own_step if steps_survive and is_level and not is_ending else run_step


class _Restored(Struct):
    saved_by: int
    restored_by: int
    deltas: list[SavedDelta]


class SavedProgress:
    """The unmerged deltas, from a stop until the next incarnation has joined. Only the gateway's has tensors and a folder.

    A file records the numbers under which restored deltas are sent again, so that a crash does not invalidate the checkpoint.
    Incarnations are identified by ``TokenAccount.joins``. Only ``decide`` runs outside the training thread, which
    waits for the join meanwhile.

    Attributes:
        deltas: None while the island trains, and if its checkpoint has none that it may use.
        is_first_resume: Whether no other incarnation has joined since the checkpoint.
    """

    def __init__(self, folder: Path | None) -> None:
        self._path = folder and IslandPaths(folder).restored
        self._record = _Restored(0, 0, [])
        self.deltas: list[SavedDelta] | None = None
        self.tensors: dict[str, torch.Tensor] = {}
        self.fates: list[Fate] = []
        self._saved_by = 0
        self.is_first_resume = False

    def stop(self, deltas: list[SavedDelta]) -> None:
        self.deltas = deltas

    def state(self, joins: int) -> dict[str, Any]:
        return {"unmerged": msgspec.to_builtins(self.deltas), "joins": joins}

    def restore(self, state: Mapping[str, Any], tensors: Mapping[str, torch.Tensor], latest: int) -> None:
        """Load the result of ``state``, if the checkpoint has one. ``latest`` is the newest incarnation that has joined."""
        if "unmerged" not in state:
            return
        self._saved_by = state["joins"]
        # Another incarnation may have resumed from this checkpoint, and sent its deltas.
        with suppress(OSError, ValueError):
            record = msgspec.json.decode(self._path.read_bytes() if self._path else b"", type=_Restored)
            is_current = (record.saved_by, record.restored_by) == (self._saved_by, latest)
            if is_current and latest != self._saved_by:
                self.deltas = record.deltas
        self.is_first_resume = self.deltas is None and latest in (0, self._saved_by)
        if self.is_first_resume:
            self.deltas = msgspec.convert(state["unmerged"], list[SavedDelta])
        self.tensors = {d.tensor_name: tensors[d.tensor_name] for d in self.deltas or () if d.in_flight}

    def decide(
        self,
        saved: Mapping[str, Any],
        current: Mapping[str, Any],
        receipts: Receipts | None,
        max_staleness: int,
    ) -> list[Fate]:
        self.fates = fates(self.deltas or (), saved, current, receipts, max_staleness)
        return self.fates

    def resumed(self, incarnation: int, slot: int) -> None:
        """Record that the kept deltas are part of this incarnation's unsent progress. ``slot`` is the run's next one."""
        kept = [d for d, fate in zip(self.deltas or (), self.fates, strict=True) if fate == "kept"]
        self.deltas = None
        if kept:
            self._record = _Restored(
                self._saved_by, incarnation, [replace(delta, number=None, restored_at=slot) for delta in kept]
            )
            self._write()

    def sending(self, fragment: int, number: int) -> None:
        """Record the number under which a fragment's restored deltas are first sent again."""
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
