"""The marks at a Lighthouse that hold a single number, such as gossip's round. ``net.marks`` explains marks."""

import re
from collections.abc import Iterable

from torchtitan_diloco.net.marks import name_digest, replica_ids

MARK_EVERY_S = 300.0
RESET = "restart the Lighthouse"


def mark_of(run_id: str, island: int, progress: int) -> str:
    return f"{_prefix(run_id)}_{island}_{progress}"


def read_marks(address: str, run_id: str) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable."""
    return numbers(replica_ids(address), run_id)


def numbers(replicas: Iterable[str], run_id: str) -> dict[int, int]:
    """Return each island's latest number. It need not be the highest, because an island can go back to a checkpoint."""
    marks = re.findall(rf"{_prefix(run_id)}_(\d+)_(\d+)", " ".join(replicas))
    return {int(island): int(number) for island, number in marks}


def _prefix(run_id: str) -> str:
    return f"progress_{name_digest(run_id)}"
