"""Held-out loss and perplexity, as recorded and as printed."""

import math
import sys


def scores(loss: float | None) -> dict[str, float | None]:
    """Return the loss (nats per token) and the perplexity as JSON values: None where not finite."""
    if loss is None or not math.isfinite(loss):
        return {"loss": None, "perplexity": None}
    return {"loss": loss, "perplexity": math.exp(loss) if loss < math.log(sys.float_info.max) else None}


def describe(loss: float | None, step: int) -> str:
    """Format a result for the terminal."""
    perplexity = scores(loss)["perplexity"]
    value = "diverged" if perplexity is None else f"{loss:.4f} (perplexity {perplexity:.2f})"
    return f"held-out loss at step {step}: {value}"
