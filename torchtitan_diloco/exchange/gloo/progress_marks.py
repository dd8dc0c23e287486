"""Keep each island's progress at the Lighthouse, for islands that arrive after it has left.

A Lighthouse stores no data, but its status page lists every replica id that has sent a heartbeat, with its age. A mark is one
heartbeat under an id that spells the progress. It can delay the removal of an island from the quorum by one heartbeat
timeout, so marks are rare.
"""

import hashlib
import re

import httpx

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.net.http_client import direct_client

MARK_EVERY_S = 300.0
TIMEOUT_S = 30.0
RESET = "restart the Lighthouse"


def mark_of(run_id: str, island: int, progress: int) -> str:
    return f"{_prefix(run_id)}_{island}_{progress}"


def read_marks(address: str, run_id: str) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable."""
    try:
        with direct_client(timeout=TIMEOUT_S, verify=True) as client:
            page = client.get(f"{address.rstrip('/')}/status").raise_for_status()
    except httpx.HTTPError as error:
        raise Resumable(
            f"lighthouse.address = {address} does not say whether an absent island is ahead ({error})"
        ) from None
    marks = re.findall(rf"{_prefix(run_id)}_(\d+)_(\d+):\s+seen\s+([\d.]+)", page.text)
    # The latest mark counts, not the highest, because an island can go back to an earlier checkpoint.
    oldest_first = sorted(marks, key=lambda mark: -float(mark[2]))
    return {int(island): int(progress) for island, progress, _age_s in oldest_first}


def end_mark_of(run_id: str, island: int, budget: int, generation: int) -> str:
    """Name the token budget that an island has finished, after ``generation`` rollbacks."""
    return mark_of(f"{run_id}/end/{generation}", island, budget)


def read_end_marks(address: str, run_id: str, generation: int) -> dict[int, int]:
    """Return the token budget of each island that has finished one. Raises Resumable."""
    return read_marks(address, f"{run_id}/end/{generation}")


def _prefix(run_id: str) -> str:
    return f"progress_{hashlib.sha256(run_id.encode()).hexdigest()[:16]}"
