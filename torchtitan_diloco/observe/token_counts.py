"""The counts of an island's tokens that events and reports carry, and the causes for which tokens are lost."""

from collections import Counter
from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

Cause = Literal[
    "crash", "stop", "stale", "overwrite", "non_finite", "rejected", "duplicate", "run_ended", "rollback", "fork"
]  # fmt: skip

CAUSES: dict[str, str] = {
    "crash": "a crash, or the loss of its latest checkpoint",
    "stop": "the island stopped before its progress was merged, and the run moved on",
    "stale": "the island fell behind the run; check its link",
    "overwrite": 'results replaced the steps made during their exchange; set semi_sync.apply = "rebase", or with '
    '"decoupled", semi_sync.decoupled.apply = "rebase"',
    "non_finite": "the weights were not finite",
    "rejected": "the guard rejected its progress for a rise in the loss or an abnormal norm",
    "duplicate": "another island had read the same samples",
    "run_ended": "the run ended before they were merged",
    "rollback": "the run was rolled back",
    "fork": "the run continues from another history, which has more tokens",
    # An island cannot know these two, so only the views count them.
    "purge": "the island's folder was lost before its progress was merged",
    "no_data": "the island's data ended before its progress was merged",
}


class TokenCounts(Struct):
    """Tokens count as merged or lost in proportion to the parameters whose fragments received or lost them.

    Attributes:
        steps: Inner steps made, with repeated ones and without skipped ones.
        lost: By cause.
        sent: Fragment, number and tokens of each pending delta that the island has sent.
        discounted: The part of the merged tokens that the staleness discount has taken.
    """

    steps: int = 0
    trained: int = 0
    merged: int = 0
    lost: dict[str, int] = {}
    sent: list[tuple[int, int, float]] = []
    discounted: int = 0

    @property
    def useful(self) -> int:
        """The merged tokens, each weighted by the staleness discount of its delta."""
        return max(0, self.merged - self.discounted)

    @property
    def total_lost(self) -> int:
        return sum(self.lost.values())

    @property
    def pending(self) -> int:
        return self.trained - self.merged - self.total_lost

    def describe(self) -> str:
        parts = [f"{self.trained:,} tokens trained in {self.steps:,} steps", f"{self.merged:,} merged"]
        if self.trained:
            parts[1] += f" ({1000 * self.merged // self.trained / 10:.1f}%)"  # never rounded up to 100%
        if self.discounted:
            parts.append(f"{self.useful:,} useful")
        if self.pending:
            parts.append(f"{self.pending:,} pending")
        causes = ", ".join(f"{cause} {tokens:,}" for cause, tokens in Counter(self.lost).most_common())
        return ", ".join([*parts, f"{self.total_lost:,} lost" + (f" ({causes})" if causes else "")])


def total_counts(islands: Iterable[TokenCounts]) -> TokenCounts:
    whole = TokenCounts()
    for counts in islands:
        whole.steps += counts.steps
        whole.trained += counts.trained
        whole.merged += counts.merged
        whole.discounted += counts.discounted
        whole.lost = dict(Counter(whole.lost) + Counter(counts.lost))
    return whole
