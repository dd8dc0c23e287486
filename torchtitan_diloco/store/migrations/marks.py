"""The marks that islands before 0.8.0 left at a Lighthouse, which holds them for as long as it runs."""

from collections.abc import Callable
from typing import Any

from torchtitan_diloco.outer.history.rollback import standing


def from_numbers(
    numbers: Callable[[str], dict[int, int]], run_id: str, generation: int, now: float
) -> list[dict[str, Any]]:
    """Return the fields of today's marks. The old ones have no times or tokens, so slots stand in for the tokens.

    Args:
        numbers: Returns each island's latest number under a name. That of the run holds the progress.
    """
    marks: list[dict[str, Any]] = [
        {"island": island, "standing": progress} for island, progress in numbers(run_id).items()
    ]
    most = standing(generation + 1, 0) - 1  # so that no history of this generation outranks the end
    for island, length in numbers(f"{run_id}/end/{generation}").items():
        marks.append({"island": island, "standing": most, "length": length, "ended": now})
    return marks
