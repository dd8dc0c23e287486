"""Estimate the tokens that all islands have trained, merged or not.

This one estimate sets the inner learning rate, and tells an island without results when it has reached a stage or the end
of the budget. It follows the run's steps, not the island's own tokens, so all islands arrive at about the same figure.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torchtitan_diloco.outer.budget import merged_tokens
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState


class MergedTokens(NamedTuple):
    """Each fragment's merged tokens before ``slot``."""

    tokens: tuple[int, ...]
    slot: int

    @classmethod
    def of(cls, state: OuterState) -> "MergedTokens":
        return cls(tuple(each.tokens for each in state.states), state.slot)


class Work(NamedTuple):
    """Tokens of the run, and the inner steps in which they were trained."""

    tokens: int = 0
    steps: int = 0


class RunTokens:
    """Extrapolates each fragment's merged tokens to an inner step, at the tokens per step of the latest merges.

    It runs on the training thread of every rank. All ranks get the same arguments, and so need no collective.

    Args:
        sizes: The number of parameters in each fragment.
        islands: Before the first merge, this many islands are assumed to train as this one does.
    """

    def __init__(self, sizes: Sequence[int], islands: int) -> None:
        self._sizes = sizes
        self._islands = islands
        self._totals = [Work()] * len(sizes)  # as of each fragment's latest merge
        # Their median follows a site that joins or leaves within two sync intervals, and ignores a burst of late deltas.
        self._merges: deque[Work] = deque(maxlen=2 * len(sizes) + 1)

    @property
    def merged(self) -> int:
        return merged_tokens([total.tokens for total in self._totals], self._sizes)

    def follow(self, clock: SlotClock, merged: MergedTokens, sent_at: int = 0) -> None:
        """Take the run's merged tokens. After an outage, the new ones were ``sent_at`` a step past their slot's."""
        for index, (before, tokens) in enumerate(zip(self._totals, merged.tokens, strict=True)):
            if tokens == before.tokens:  # any slots since have been empty, and their steps are still unmerged
                continue
            slot = merged.slot - 1 - (merged.slot - 1 - index) % len(self._totals)
            step = max(sent_at, clock.due(slot) if slot >= 0 else 0)
            self._totals[index] = Work(tokens, step)
            # A rollback lowers the totals, and pretrained weights count as one token.
            if tokens > max(1, before.tokens) and step > before.steps:
                self._merges.append(Work(tokens - before.tokens, step - before.steps))

    def estimate(self, step: int, own: Sequence[int], step_tokens: int = 0) -> int:
        """Return the run's tokens after the island's ``step``.

        Args:
            own: The island's unmerged tokens in each fragment.
            step_tokens: Those of one of its steps. If given, the others' deltas are taken to lag at least as far as its own.
        """
        if not self._merges:
            return self.merged + merged_tokens(own, self._sizes) * self._islands
        ranked = sorted(self._merges, key=lambda merge: merge.tokens / merge.steps)
        usual = ranked[(len(ranked) - 1) // 2]
        sent_at = sum(total.steps for total in self._totals)
        if len(self._merges) < 2 * len(self._totals) + 1 and sent_at:
            # Until there are enough merges for a median, as after a join or an upgrade, the whole run's mean serves.
            usual = Work(self.merged * len(self._totals), sent_at)
            if not step_tokens:
                return max(self.merged + sum(own) // len(own), usual.tokens * step // usual.steps)
        counts = []
        for total, tokens in zip(self._totals, own, strict=True):
            steps = max(step - total.steps, tokens // step_tokens if step_tokens else 0)
            counts.append(total.tokens + max(tokens, usual.tokens * steps // usual.steps))
        return merged_tokens(counts, self._sizes)

    def state(self) -> dict[str, Any]:
        """Describe the estimate for a checkpoint, so that a restart does not change the learning rate.

        A milestone takes its tokens from ``merged``.
        """
        return {"totals": list(self._totals), "merges": list(self._merges), "merged": self.merged}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._totals = [Work(*each) for each in state["totals"]]
        self._merges.clear()
        self._merges.extend(Work(*each) for each in state["merges"])
