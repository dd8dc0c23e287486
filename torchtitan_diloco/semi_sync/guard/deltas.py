"""An island's side of the guard on deltas: report each norm, keep the history, and count the rejections."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import msgspec
import torch

from torchtitan_diloco.config.schema.semi_sync import GuardConfig
from torchtitan_diloco.errors import Rejected
from torchtitan_diloco.outer.buffers import Edges
from torchtitan_diloco.outer.delta import square_norm_of_delta
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.outliers import MIN_HISTORY, DeltaReport, describe_outliers
from torchtitan_diloco.outer.sharded import map_ranges
from torchtitan_diloco.semi_sync.guard.loss import Verdict
from torchtitan_diloco.store.events import Trace

HISTORY = 8  # merged deltas remembered per fragment
CLEAN_INTERVALS = 8  # without an outlier, after which the alert ends
ALERT = "outlier"
FIRST_WEIGHTS = 0.25
"""The share of the weights' norm that an island reports until it has a history, which tightens the limit on its deltas.

The loss of initial weights falls even at a ruinous learning rate, and a wrong rejection by the norm ends no island.
"""


class Stored(msgspec.Struct):
    """The checkpointed state.

    Attributes:
        rejections: Those since the island last contributed a sync interval of deltas, or ``CLEAN_INTERVALS`` of them if
            only the norm is judged.
        probation: The number of clean deltas still needed after an outlier.
        steady_since: The latest slot at which a history began or the norm jumped.
    """

    history: list[list[tuple[float, int]]]
    rejections: int = 0
    probation: int = 0
    steady_since: int = 0


class DeltaGuard:
    """Describes each delta for the norm check, and counts the island's rejections.

    It lives on the gateway. ``report`` may run on the data path, and the other methods run on the training thread.
    A delta that was found to be an outlier never enters the history, which can only raise the island's limit.

    Args:
        judges_loss: Whether a ``LossGuard`` has passed every delta that is sent.
    """

    def __init__(self, config: GuardConfig, trace: Trace, fragments: int, judges_loss: bool = False) -> None:
        self._config = config
        self._trace = trace
        self._judges_loss = judges_loss
        self._jumps: set[int] = set()  # fragments whose latest delta was far above their history
        self._unreported = ""  # the reason for withholding, until a slot's event has it
        self._stored = Stored([[] for _ in range(fragments)])
        self._weights: dict[int, tuple[int, float]] = {}  # fragment -> version and norm of an anchor
        self._latest = ""  # the reason for the latest rejection
        self.resets = 0
        """Rejections that have reset this process. A delta sent before the latest of them is part of the same incident."""

    def norm_of(self, flats: Iterable[torch.Tensor], buffers: Edges = ()) -> float:
        """Return the L2 norm of flat tensors, which may be sharded, without their averaged ``buffers``.

        Returns 0 without reading them if the guard is off.
        """
        if self._config.mode == "off":
            return 0.0
        return math.sqrt(sum(s for flat in flats for s in map_ranges(square_norm_of_delta, flat, buffers)))

    def report(
        self,
        index: int,
        norm: float,
        steps: int,
        version: int,
        anchor: Iterable[torch.Tensor],
        vouched: bool = False,
    ) -> DeltaReport:
        """Describe a delta of fragment ``index``, whose ``anchor`` has this version.

        If the loss has ``vouched`` for the island's scale, a delta that is smaller than the weights is not judged.
        """
        mode = self._config.mode
        threshold = self._config.threshold
        if mode == "off":
            return DeltaReport(mode, threshold, 0.0, steps, 0.0)
        # The weights change slowly, so they are read only when the version has doubled.
        measured, weights = self._weights.get(index, (0, 0.0))
        if not measured <= version < 2 * measured:
            weights = _rounded(self.norm_of(anchor))
            self._weights[index] = version, weights
        history = tuple(self._stored.history[index])
        mode = "off" if vouched and norm <= weights else mode
        if self._judges_loss and len(history) < MIN_HISTORY:
            weights = _rounded(FIRST_WEIGHTS * weights)
        return DeltaReport(mode, threshold, _rounded(norm), steps, weights, history)

    def settle(self, index: int, outcome: SlotResult, delta: DeltaReport | None, resets: int) -> None:
        """Record the outcome of the slot that consumed a delta, which was sent when ``resets`` had this value."""
        island = self._trace.island
        if delta is not None and (why := outcome.outliers.get(island)):
            self.outlier(index, outcome.slot, delta, why, rejected=island in outcome.rejected, resets=resets)
        elif delta is not None and island in outcome.participants:
            self.merged(index, outcome.slot, delta)

    def merged(self, index: int, slot: int, delta: DeltaReport) -> None:
        """Record a delta that was merged and is no outlier."""
        stored = self._stored
        is_vouched = delta.mode == "off"
        has_jumped = bool(delta.established) and not replace(delta, mode="reject").is_exempt
        # A faulty island must not raise its own limit. A jump counts once the loss has passed another interval.
        is_doubtful = stored.probation or (self._judges_loss and has_jumped and index not in self._jumps)
        self._jumps = self._jumps | {index} if has_jumped else self._jumps - {index}
        if delta.norm and (is_vouched or not is_doubtful):
            if not delta.history or has_jumped:
                stored.steady_since = max(slot, stored.steady_since)
            stored.history[index] = [*stored.history[index], (delta.norm, delta.steps)][-HISTORY:]
        if stored.probation:
            stored.probation -= 1
            has_contributed = stored.probation <= (CLEAN_INTERVALS - 1) * len(stored.history)
            if not stored.probation or (self._judges_loss and has_contributed):
                stored.rejections = 0
            if not stored.probation:
                self._trace.alert(ALERT, "")

    def outlier(
        self, index: int, slot: int, delta: DeltaReport, why: str, rejected: bool, resets: int
    ) -> None:
        """Record an outlier. If ``rejected``, the caller resets the island."""
        if rejected and resets == self.resets:
            # A large delta with a healthy loss is no reason to end the island.
            self._count_rejection(why, is_harmful=not self._judges_loss)
        self._announce(index, slot, why, rejected=rejected, norm=delta.norm)

    def risen(self, index: int, slot: int, verdict: Verdict) -> None:
        """Record a loss that rose before the delta for ``slot`` was sent. If it is rejected, the caller resets the island."""
        if verdict.is_rejected:
            self._count_rejection(verdict.outlier, is_harmful=True)
            self._unreported = verdict.outlier
        self._announce(index, slot, verdict.outlier, rejected=verdict.is_rejected)

    def with_withheld[Result: SlotResult](self, outcome: Result) -> Result:
        """Add a risen loss to the outcome of the first slot that lacks the island's progress, for its ``round`` event."""
        why = self._unreported
        self._unreported = ""
        reasons = {**outcome.outliers, self._trace.island: why}
        return replace(outcome, reason=describe_outliers(reasons), outliers=reasons) if why else outcome

    def _count_rejection(self, why: str, is_harmful: bool) -> None:
        self.resets += 1
        if is_harmful:
            self._stored.rejections += 1
            self._latest = why

    def _announce(self, index: int, slot: int, why: str, rejected: bool, **fields: float) -> None:
        self._stored.probation = CLEAN_INTERVALS * len(self._stored.history)
        fate = "was rejected" if rejected else "was merged"
        message = f"its delta for slot {slot} is an outlier and {fate}: {why}"
        self._trace.event("outlier", round=slot, fragment=index, **fields, rejected=rejected, message=message)
        self._trace.alert(ALERT, f"{message}; check its optimizer settings, data and hardware")

    def error(self) -> Rejected | None:
        """Return the error with which the island must exit after a rejection, if it has had too many."""
        if not (self._latest and 0 < self._config.max_rejections <= self._stored.rejections):
            return None
        return Rejected(
            f"{self.describe_rejections()}. None of them was merged. Check the island's learning rate first, then "
            "its other optimizer settings, its data and its nodes"
        )

    def describe_rejections(self) -> str:
        return (
            f"semi_sync.guard.max_rejections: {self._stored.rejections} deltas of this island were rejected, "
            f"the last because {self._latest}"
        )

    def forget_rejections(self) -> None:
        """Reset the count of rejections, because the likely cause is gone, or will be when the island starts again."""
        self._stored.rejections = 0

    def roll_back(self, slot: int) -> None:
        """Forget the rejections, and a history whose scale dates from ``slot`` or later, since it may be the fault."""
        stored = self._stored
        self._weights = {}
        if stored.probation:
            self._trace.alert(ALERT, "")
        if stored.steady_since < slot:
            self._stored = Stored(stored.history, steady_since=stored.steady_since)
        else:
            self._stored = Stored([[] for _ in stored.history])

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = msgspec.to_builtins(self._stored)
        return state

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Load the result of ``state``; older checkpoints have none. Raises ValueError."""
        if state is not None:
            self._stored = msgspec.convert(state, Stored)


def _rounded(norm: float) -> float:
    """Keep the digits that do not depend on the order of summation. A norm that is not finite is unknown."""
    return float(f"{norm:.4g}") if math.isfinite(norm) else 0.0


def round_fields(delta: DeltaReport | None) -> dict[str, Any]:
    """Return the fields of a ``round`` event that describe the island's own delta."""
    if not (delta and delta.steps):
        return {}
    return ({"local_delta_norm": delta.norm} if delta.norm else {}) | {"local_steps": delta.steps}
