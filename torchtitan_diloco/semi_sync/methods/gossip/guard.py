"""The guard on deltas without a shared anchor.

A delta is judged alone, then among the partners of Mix2, and again at the next Mix1, when it is part of an anchor. An
outlier has weight zero in that mix, so its island continues from the partners' mean.
"""

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any, NamedTuple

from torchtitan_diloco.outer.outliers import DeltaReport, find_outliers, judge
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard
from torchtitan_diloco.semi_sync.guard.loss import Verdict
from torchtitan_diloco.semi_sync.methods.gossip.state import Blocks, GossipState
from torchtitan_diloco.util.schema import convert


class Finding(NamedTuple):
    """An outlier among a mix's reports."""

    report: DeltaReport
    why: str
    rejected: bool


def is_rejected(finding: Finding | None) -> bool:
    return finding is not None and finding.rejected


def findings_in(headers: Mapping[int, Mapping[str, Any]]) -> dict[int, Finding]:
    """Judge the headers of a mix. All partners must weigh alike, so none is rejected while a release lacks the guard."""
    reports = _reports_in(headers)
    earlier = [
        convert(header["largest"], DeltaReport) for header in headers.values() if header.get("largest")
    ]
    all_have_guard = len(reports) == len(headers)
    return {
        i: Finding(reports[i], why, rejected=reports[i].mode == "reject" and all_have_guard)
        for i, why in find_outliers(reports, earlier).items()
    }


def largest_history(headers: Mapping[int, Mapping[str, Any]]) -> dict[str, Any] | None:
    """Return the report with the largest norm in its history. Mix2 passes it on, since a pair sees no third island."""
    reports = _reports_in(headers).values()
    largest = max(
        (each for each in reports if each.established), key=lambda each: max(each.history), default=None
    )
    return None if largest is None else asdict(largest)


def _reports_in(headers: Mapping[int, Mapping[str, Any]]) -> dict[int, DeltaReport]:
    return {i: convert(header["guard"], DeltaReport) for i, header in headers.items() if "guard" in header}


class GossipGuard:
    """Judges the island's deltas, in the training thread of rank 0.

    The mixes do not change its state, so that an interrupted round can be repeated.

    Attributes:
        in_anchor: The report of the delta that made the island's anchor.
    """

    def __init__(self, setup: Setup, state: GossipState) -> None:
        self._state = state
        self._guard = DeltaGuard(setup.config.guard, setup.trace, 1, setup.judges_loss)
        self._blank = DeltaReport(setup.config.guard.mode, setup.config.guard.threshold, 0.0, 0, 0.0)
        self.in_anchor = self._blank
        self.error = self._guard.error

    def risen(self, verdict: Verdict) -> None:
        self._guard.risen(0, self._state.round, verdict)

    def screen(
        self, deltas: Blocks, of_anchor: Finding | None, withheld: bool = False, vouched: bool = False
    ) -> tuple[DeltaReport, Finding | None]:
        """Return the report to send with Mix2, and the finding about the deltas alone. Zero them if they are unusable.

        ``withheld`` and ``vouched`` come from the ``Verdict`` of the ``LossGuard``.
        """
        state = self._state
        found = None
        if not (withheld or is_rejected(of_anchor)):
            norm = self._guard.norm_of(deltas.values())
            report = self._guard.report(0, norm, state.counts[0], state.round, state.anchor.values(), vouched)
            if not (why := judge(report, ())):
                return report, None
            found = Finding(report, why, rejected=report.mode == "reject")
        if found is None or found.rejected:
            for delta in deltas.values():
                delta.zero_()
        return self._blank, found

    def settle(self, report: DeltaReport | None, of_anchor: Finding | None, of_delta: Finding | None) -> bool:
        """Record a finished round and the ``report`` of its delta. Return whether the island's work was rejected."""
        guard = self._guard
        round_ = self._state.round
        resets = self._guard.resets
        # The previous round's delta has now had its last check, as part of the anchor.
        if of_anchor:
            guard.outlier(0, round_ - 1, *of_anchor, resets)
        elif self.in_anchor.norm:
            guard.merged(0, round_ - 1, self.in_anchor)
        if of_delta:
            guard.outlier(0, round_, *of_delta, resets)
        self.in_anchor = self._blank if of_delta or report is None else report
        return guard.resets > resets

    def replace_anchor(self) -> None:
        """Record that the anchor now comes from a peer."""
        self.in_anchor = self._blank

    def state(self) -> dict[str, Any]:
        return self._guard.state() | {"in_anchor": asdict(self.in_anchor)}

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Load the result of ``state``; older checkpoints have none. Raises ValueError."""
        self._guard.restore(state)
        if state is not None:
            saved = convert(state["in_anchor"], DeltaReport)
            self.in_anchor = replace(saved, mode=self._blank.mode, threshold=self._blank.threshold)
