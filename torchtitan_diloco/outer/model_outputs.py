"""What a model of the user's computes from fixed weights and tokens. Islands compare it, since their code may differ."""

from statistics import median
from typing import TypedDict

SETTING = "model.outputs"

NOISE_FACTOR = 4.0
"""Two islands may differ by this multiple of what bfloat16 changes on either of them."""
MIN_TOLERANCE = 0.01
"""In nats. Kernels may differ by that much even where bfloat16 changes nothing."""


class ModelOutputs(TypedDict):
    """The result of ``titan.model.outputs.measure``."""

    inputs: str
    """A digest of all that determines the weights and the tokens. Outputs of other inputs are not compared."""
    losses: list[float]
    """Each token's cross-entropy, in nats."""
    noise: float
    """The `distance` between two passes of this island, with another precision and other random numbers."""


def distance(one: list[float], other: list[float]) -> float:
    """Return the median difference. A mean would count the few tokens that rounding sends to another expert."""
    return median(abs(a - b) for a, b in zip(one, other, strict=True))


def tolerance(one: ModelOutputs, other: ModelOutputs) -> float:
    return max(MIN_TOLERANCE, NOISE_FACTOR * one["noise"], NOISE_FACTOR * other["noise"])


def are_comparable(one: ModelOutputs | None, other: ModelOutputs | None) -> bool:
    """Return whether both outputs are known, and belong to the same weights and tokens."""
    if not (one and other):
        return False
    return one["inputs"] == other["inputs"] and len(one["losses"]) == len(other["losses"]) > 0


def is_other_function(one: ModelOutputs | None, other: ModelOutputs | None) -> bool:
    """Return whether two islands' outputs differ by more than rounding explains. Unknown outputs are no difference."""
    if not (one and other and are_comparable(one, other)):
        return False
    return distance(one["losses"], other["losses"]) > tolerance(one, other)


def describe_other_function(mine: ModelOutputs, theirs: ModelOutputs, there: str) -> str:
    difference = distance(mine["losses"], theirs["losses"])
    return (
        f"{SETTING}: the model's code computes something else here than {there} (with the same weights, a token's "
        f"loss differs by {difference:.3g}, and rounding explains {tolerance(mine, theirs):.3g}; install the same "
        "version of the code of job.base at all sites, see docs/reference/own-code.md#islands-with-different-code)"
    )
