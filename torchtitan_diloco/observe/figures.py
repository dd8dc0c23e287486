"""The figures that events and reports carry, and their text: token counts, held-out losses and perplexities."""

import math
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from statistics import fmean
from typing import Any, Literal, NamedTuple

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


class Score(NamedTuple):
    """A mean loss in nats per token, and the number of tokens."""

    loss: float
    tokens: int


def _combined(parts: Collection[Score]) -> Score:
    """Return the mean over all tokens of ``parts``."""
    tokens = sum(part.tokens for part in parts)
    return Score(sum(part.loss * part.tokens for part in parts) / tokens, tokens)


def mixture_loss(losses: Mapping[str, float], weights: Mapping[str, float]) -> float | None:
    """Return the mean of the sources' losses by their weights in training; None if none of them has a weight."""
    used = {name: weights[name] for name in losses if weights.get(name)}
    return fmean([losses[name] for name in used], list(used.values())) if used else None


def mixture_score(sources: Mapping[str, Score], weights: Mapping[str, float]) -> Score:
    """Return the held-out loss of a mixture, and all scored tokens. A separate corpus has no weights."""
    plain = _combined(sources.values())
    loss = mixture_loss({name: score.loss for name, score in sources.items()}, weights)
    return plain if loss is None else Score(loss, plain.tokens)


def source_fields(sources: Mapping[str, Score]) -> dict[str, Any]:
    """Return the JSON field ``sources``, unless there is only one source."""
    listed = {name: {**scores(loss), "tokens": tokens} for name, (loss, tokens) in sources.items()}
    return {"sources": listed} if len(listed) > 1 else {}


def scores(loss: float | None) -> dict[str, float | None]:
    """Return the loss (nats per token) and the perplexity as JSON values: None where not finite."""
    if loss is None or not math.isfinite(loss):
        return {"loss": None, "perplexity": None}
    return {"loss": loss, "perplexity": math.exp(loss) if loss < math.log(sys.float_info.max) else None}


def describe_held_out_loss(loss: float | None, step: int) -> str:
    """Format a held-out loss for the terminal."""
    return f"held-out loss at step {step}: {with_perplexity(loss)}"


def with_perplexity(loss: float | None) -> str:
    perplexity = scores(loss)["perplexity"]
    return "diverged" if perplexity is None else f"{loss:.4f} (perplexity {perplexity:.2f})"
