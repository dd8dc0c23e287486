"""Heartbeats that let the gateway detect a stalled rank of its island.

A stopped process or dead node blocks the other ranks in their next collective, which takes minutes to time out.
"""

import logging
import os
import threading
import time
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist

from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

BEAT_S = 0.25
RANKS_A_SECOND = 1000  # limit on writes; larger islands use a longer interval
MISSED = 3  # missed heartbeats after which a rank counts as stalled
LEFT = "left"


class RankHeartbeat:
    """Each rank increments a counter in the rendezvous store, and the gateway reads the counters.

    Uses its own threads and connections, since the others may be blocked in a collective. Starts before the first collective.
    """

    def __init__(self, rank: int, size: int, store: dist.Store) -> None:
        self._rank, self._store = rank, store
        self._keys = [f"diloco/heartbeat/{other}" for other in range(size)]
        self._beat_s = max(BEAT_S, size / RANKS_A_SECOND)
        self._heard = time.monotonic()  # last heartbeat of the rank that has been silent longest
        self._over = threading.Event()
        store.set(self._keys[rank], "0")

    def start(self) -> None:
        loop = self._read if self._rank == 0 else self._write
        self._thread = start_thread("rank-heartbeat", loop, on_failure=self._give_up)

    def awake(self) -> bool:
        """Return whether no rank has stalled. Gateway only."""
        return time.monotonic() - self._heard < MISSED * self._beat_s

    def leave(self) -> None:
        """Mark this rank as exiting, so that it does not count as stalled."""
        self._over.set()
        self._thread.join(2.0)
        self._mark_left()

    def _give_up(self, error: BaseException) -> None:
        """Stop judging this rank, or all ranks on the gateway. Otherwise peers would evict a healthy island."""
        self._heard = float("inf")
        self._mark_left()
        report_only(error)

    def _mark_left(self) -> None:
        with suppress(RuntimeError):
            self._store.set(self._keys[self._rank], LEFT)

    def _write(self) -> None:
        beats = 0
        while not self._over.wait(self._beat_s):
            beats += 1
            with suppress(RuntimeError):
                self._store.set(self._keys[self._rank], str(beats))

    def _read(self) -> None:
        previous, heard = [b""] * len(self._keys), [self._heard] * len(self._keys)
        while not self._over.wait(self._beat_s):
            try:
                words = self._store.multi_get(self._keys)
            except RuntimeError as error:  # liveness is unknown, and torchrun is about to stop the island
                logger.debug("the rendezvous store is not responding: %s", error)
                words = previous
                heard = [time.monotonic()] * len(heard)
            now = time.monotonic()
            for rank, word in enumerate(words):
                if rank == self._rank or word != previous[rank] or word == LEFT.encode():
                    heard[rank] = now
            previous, was = words, self.awake()
            self._heard = min(heard)
            if was and not self.awake():
                logger.warning("rank %d of this island has stalled", heard.index(self._heard))


def start_heartbeat(rank: int, size: int) -> RankHeartbeat | None:
    """Start the heartbeat if the ranks were launched with torchrun's environment."""
    host, port = os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT")
    if size == 1 or not (host and port):
        return None
    heartbeat = RankHeartbeat(
        rank, size, dist.TCPStore(host, int(port), is_master=False, timeout=timedelta(seconds=30))
    )
    heartbeat.start()
    return heartbeat
