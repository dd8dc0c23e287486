"""Choose the term of an island's leases, so that no text is repeated while other text is unread.

A lease keeps its samples from the other islands until it expires, also while its island is queued or gone. They would
pass it and begin the next epoch. The term therefore shrinks with the time that is left of the epoch and of the budget.
Only the requests change, and every member computes the table from them.
"""

from collections.abc import Mapping
from typing import Any

from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.samples.leases import FULL, Pool
from torchtitan_diloco.outer.state import OuterState

EPOCH_SHARE = 0.25
"""The part of the rest of an epoch for which a lease may last."""
EPOCHS = 4
"""Later epochs of a source leave the term alone. Otherwise a tiny source would keep it short for the whole run."""
WINDOW = 4
"""Sync intervals over which the run's pace is averaged."""
_TOKENS = "/tokens"  # the key of the merged tokens among those of the sources, which have no slash


class LeaseTerm:
    """Follows the run's pace from one header to the next. Terms and times are numbers of committed slots.

    Only the gateway's training thread uses it.

    Args:
        longest: The term far from any end.
        has_delays: Whether the run goes on while the island's delta is on its way.

    Attributes:
        pace: The samples of each source that the run commits per slot.
    """

    def __init__(self, fragments: int, longest: int, *, has_delays: bool) -> None:
        self._fragments = fragments
        self._longest = longest
        self._has_delays = has_delays
        self.pace: dict[str, float] = {}
        self._turn = 0
        self._counts: dict[str, int] = {}
        self._sent: dict[int, int] = {}  # the turn of each fragment's last header in this job
        self._cycles = [2.0 * fragments] * fragments  # the time between two headers of each fragment

    @property
    def shortest(self) -> int:
        """The term that lasts until the island has learned of its next grant, which takes up to two headers."""
        cycle = max(self._cycles) if self._has_delays else self._fragments / 2
        return min(self._longest, round(2 * cycle) + self._fragments + 1)

    def observe(self, outer: OuterState, fragment: int, pools: Mapping[str, Pool]) -> None:
        """Update the estimates when a fragment's header is written."""
        turn = outer.leases.turn if outer.leases else 0
        counts = {source: pool.count_consumed() for source, pool in pools.items()}
        counts[_TOKENS] = outer.merged_tokens
        if turn < self._turn:  # a rollback or a fork
            self._counts = {}
        self.pace = {name: self._updated_pace(name, count, turn) for name, count in counts.items()}
        self._counts = counts
        self._turn = turn
        if fragment in self._sent:
            cycle = self._cycles[fragment]
            gap = max(self._fragments, turn - self._sent[fragment])
            # Limit the growth, because a gap may be an outage.
            self._cycles[fragment] = max((cycle + gap) / 2, min(gap, 3 * cycle))
        self._sent[fragment] = turn

    def _updated_pace(self, name: str, count: int, turn: int) -> float:
        if name not in self._counts:
            return count / turn if turn else 0.0
        slots = turn - self._turn
        unexpected = count - self._counts[name] - self.pace[name] * slots
        return max(0.0, self.pace[name] + unexpected / max(1, slots, min(turn, WINDOW * self._fragments)))

    def choose(
        self,
        outer: OuterState,
        pools: Mapping[str, Pool],
        masks: Mapping[str, int],
        expected: Mapping[str, float],
    ) -> int:
        """Return the term to ask for.

        Args:
            masks: The island's shards of each source.
            expected: The pace if all known islands trained as fast as this one. Any of them may leave its queue.
        """
        terms = [float(self._longest)]
        for source, pool in pools.items():
            epoch, left = pool.rest_of_epoch(masks[source])
            if epoch < EPOCHS and expected[source]:
                terms.append(EPOCH_SHARE * left / max(self.pace[source], expected[source]))
        budget = AgreedBudget.of(outer.amendments).tokens
        if budget and self.pace[_TOKENS]:
            terms.append((budget - outer.merged_tokens) / self.pace[_TOKENS] / FULL)
        return max(self.shortest, int(min(terms)))

    def state(self) -> dict[str, Any]:
        return {"turn": self._turn, "counts": self._counts, "pace": self.pace, "cycles": list(self._cycles)}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._turn = int(state["turn"])
        self._counts = dict(state["counts"])
        self.pace = dict(state["pace"])
        self._cycles = list(state["cycles"])
