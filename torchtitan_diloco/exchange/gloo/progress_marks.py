"""The marks at a Lighthouse that hold a single number: the rounds of gossip, and those of releases before 0.8.0.

``net.run_marks`` explains how a mark works. These do not name the run's identity, so "diloco" reads them only for the
islands that have left no newer one.
"""

import re
from collections.abc import Iterable

from torchtitan_diloco.net.run_marks import Mark, name_digest, replica_ids
from torchtitan_diloco.outer.rollback import standing

MARK_EVERY_S = 300.0
RESET = "restart the Lighthouse"


def mark_of(run_id: str, island: int, progress: int) -> str:
    return f"{_prefix(run_id)}_{island}_{progress}"


def read_marks(address: str, run_id: str) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable."""
    return _numbers(replica_ids(address), run_id)


def end_mark_of(run_id: str, island: int, budget: int, generation: int) -> str:
    """Name the token budget that an island has finished, after ``generation`` rollbacks."""
    return mark_of(_end_of(run_id, generation), island, budget)


def read_end_marks(address: str, run_id: str, generation: int) -> dict[int, int]:
    """Return the token budget of each island that has finished one. Raises Resumable."""
    return read_marks(address, _end_of(run_id, generation))


def as_run_marks(replicas: list[str], run_id: str, generation: int, now: float) -> list[Mark]:
    """Convert the marks of an earlier release. They have no times or tokens, so a count of slots stands in for the tokens."""
    marks = [Mark(island, standing=progress) for island, progress in _numbers(replicas, run_id).items()]
    for island, length in _numbers(replicas, _end_of(run_id, generation)).items():
        most = standing(generation + 1, 0) - 1  # so that no history of this generation outranks the end
        marks.append(Mark(island, standing=most, length=length, ended=now))
    return marks


def _numbers(replicas: Iterable[str], run_id: str) -> dict[int, int]:
    # The latest mark counts, not the highest, because an island can go back to an earlier checkpoint.
    marks = re.findall(rf"{_prefix(run_id)}_(\d+)_(\d+)", " ".join(replicas))
    return {int(island): int(number) for island, number in marks}


def _end_of(run_id: str, generation: int) -> str:
    return f"{run_id}/end/{generation}"


def _prefix(run_id: str) -> str:
    return f"progress_{name_digest(run_id)}"
