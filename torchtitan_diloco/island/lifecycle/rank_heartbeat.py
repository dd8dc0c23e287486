"""Tells the gateway whether every rank of its island runs.

One that stands still (a signal, a node that has died) holds up the others in their next collective, and minutes pass until a
time-out of theirs says so.
"""

import logging
import os
import threading
import time
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist

logger = logging.getLogger(__name__)

BEAT_S = 0.25
RANKS_A_SECOND = 1000  # that may write; in larger islands each does so less often
MISSED = 3  # beats, after which a rank is said to stand still
LEFT = "left"


class RankHeartbeat:
    """Each rank writes a number that grows into the store through which ranks find one another; the gateway reads them.

    With threads and connections of its own, since the others are blocked in such a collective. It begins before all ranks
    have met in one.
    """

    def __init__(self, rank: int, size: int, store: dist.Store) -> None:
        self._rank, self._store = rank, store
        self._keys = [f"diloco/roll/{other}" for other in range(size)]
        self._beat_s = max(BEAT_S, size / RANKS_A_SECOND)
        self._heard = time.monotonic()  # from the rank that has been silent for longest
        self._over = threading.Event()
        store.set(self._keys[rank], "0")
        self._thread = threading.Thread(
            target=self._read if rank == 0 else self._write, daemon=True, name="roll"
        )

    def start(self) -> None:
        self._thread.start()

    def awake(self) -> bool:
        """On the gateway."""
        return time.monotonic() - self._heard < MISSED * self._beat_s

    def leave(self) -> None:
        """Nobody waits for this rank any more: it is about to end, and does not stand still."""
        self._over.set()
        self._thread.join(2.0)
        with suppress(RuntimeError):
            self._store.set(self._keys[self._rank], LEFT)

    def _write(self) -> None:
        beats = 0
        while not self._over.wait(self._beat_s):
            beats += 1
            with suppress(RuntimeError):
                self._store.set(self._keys[self._rank], str(beats))

    def _read(self) -> None:
        said, heard = [b""] * len(self._keys), [self._heard] * len(self._keys)
        while not self._over.wait(self._beat_s):
            try:
                words = self._store.multi_get(self._keys)
            except RuntimeError as error:  # then nobody knows, and torchrun is about to end the island
                logger.debug("the ranks' store does not answer: %s", error)
                words = said
                heard = [time.monotonic()] * len(heard)
            now = time.monotonic()
            for rank, word in enumerate(words):
                if rank == self._rank or word != said[rank] or word == LEFT.encode():
                    heard[rank] = now
            said, was = words, self.awake()
            self._heard = min(heard)
            if was and not self.awake():
                logger.warning("rank %d of this island stands still", heard.index(self._heard))


def call(rank: int, size: int) -> RankHeartbeat | None:
    """Begun, where ranks have been started as torchrun does it."""
    host, port = os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT")
    if size == 1 or not (host and port):
        return None
    roll = RankHeartbeat(
        rank, size, dist.TCPStore(host, int(port), is_master=False, timeout=timedelta(seconds=30))
    )
    roll.start()
    return roll
