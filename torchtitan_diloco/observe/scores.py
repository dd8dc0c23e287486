"""Held-out losses and perplexities: combine those of a mixture's sources, and give them as JSON and as text."""

import math
import sys
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple


class Score(NamedTuple):
    """A mean loss in nats per token, and the number of tokens."""

    loss: float
    tokens: int


def _combined(parts: Collection[Score]) -> Score:
    """Return the mean over all tokens of ``parts``."""
    tokens = sum(part.tokens for part in parts)
    return Score(sum(part.loss * part.tokens for part in parts) / tokens, tokens)


def mean_loss(losses: Sequence[float | None]) -> float | None:
    """Return the mean. None stands for a loss that is not finite."""
    finite = [loss for loss in losses if loss is not None]
    return fmean(finite) if len(finite) == len(losses) else None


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
