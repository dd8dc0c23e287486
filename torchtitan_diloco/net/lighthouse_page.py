"""Read the replica ids on the status page of TorchFT's Lighthouse, whose client has no call that lists them.

The page has a line ``ID: seen SECONDS`` for every id that has ever sent a heartbeat.
"""

import re
import time

import httpx

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.net.http.client import direct_client

TIMEOUT_S = 30.0
KEEP_EVERY_S = 2.0
BYTES_PER_S = 100_000
"""The most of the status page that is read on average. The page only grows, by a mark every five minutes."""

_AGE = re.compile(rb": seen ([\d.]+)")


def replica_ids(address: str, timeout_s: float = TIMEOUT_S) -> list[str]:
    """Return the ids from which a Lighthouse has had a heartbeat, with the latest one last. Raises Resumable."""
    ages = replica_ages(address, timeout_s)
    return sorted(ages, key=lambda replica: -ages[replica])


def replica_ages(address: str, timeout_s: float = TIMEOUT_S) -> dict[str, float]:
    """Return the seconds since the last heartbeat of each id that a Lighthouse knows. Raises Resumable."""
    try:
        with direct_client(timeout=timeout_s, verify=True) as client:
            page = client.get(f"{address.rstrip('/')}/status").raise_for_status()
    except httpx.HTTPError as error:
        raise Resumable(
            f"lighthouse.address = {address} does not say whether an absent island is ahead ({error})"
        ) from None
    ages = re.findall(r"(?<![\w=:-])([\w=:-]+):\s+seen\s+([\d.]+)", page.text)
    return {replica: float(age) for replica, age in ages}


class NewReplicas:
    """Reads the latest heartbeats at a Lighthouse of this machine, at a cost per hour that the run's age does not raise.

    TorchFT lists every id that it has ever seen. So only the recent ones are decoded, and a long page is read less often.

    Attributes:
        pause_s: The time to wait before the next `read`.
    """

    def __init__(self, address: str) -> None:
        self.pause_s = KEEP_EVERY_S
        self._url = f"{address}/status"
        self._read_at = -float("inf")

    def read(self) -> list[str]:
        """Return the ids that have sent a heartbeat since the last call, oldest first. Some may repeat."""
        began = time.monotonic()
        try:
            with direct_client(timeout=TIMEOUT_S) as client:
                page = client.get(self._url).raise_for_status().content
        except httpx.HTTPError:
            return []  # the next call covers this one's time too
        oldest_s = time.monotonic() - self._read_at
        self._read_at = began
        self.pause_s = max(KEEP_EVERY_S, len(page) / BYTES_PER_S)
        recent = [found for found in _AGE.finditer(page) if float(found[1]) <= oldest_s]
        recent.sort(key=lambda found: -float(found[1]))
        ends = (found.start() for found in recent)
        return [page[page.rfind(b" ", 0, end) + 1 : end].decode(errors="replace") for end in ends]
