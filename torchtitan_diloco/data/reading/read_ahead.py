"""Read the next step's samples while this step trains, so that the GPUs do not wait for the disk."""

from collections.abc import Sequence
from concurrent.futures import Future

import numpy as np

from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.data.joined import Samples, read_mixed
from torchtitan_diloco.data.reading.lease_walk import LeaseWalk
from torchtitan_diloco.data.reading.walk import Walk
from torchtitan_diloco.util.runtime import in_background

Rows = dict[tuple[int, int], Sequences]
"""Single sequences, by the index of their source and their id in it."""


class ReadAhead:
    """Reads one rank's batches, each from its place in the island's batch: ``count`` samples from index ``first`` on.

    After every ``per_step`` batches, a thread reads those that a copy of the walk yields next. That is only a forecast:
    the walk itself still chooses every batch, so a new assignment or new weights apply at once. If the forecast has
    missed a sample or has failed, the caller's thread reads the batch, and meets any error itself.
    """

    def __init__(self, samples: Sequence[Samples], first: int, count: int, per_step: int) -> None:
        self._samples = samples
        self._place = first, count
        self._per_step = per_step
        self._taken = 0  # batches
        self._forecast: Future[Rows] | None = None

    def next_batch(self, walk: Walk | LeaseWalk) -> Sequences:
        """Advance ``walk`` by one batch, and return this rank's sequences of it."""
        sources, ids, _ = walk.next_batch(*self._place)
        ready = self._ready()
        keys = list(zip(sources.tolist(), ids.tolist(), strict=True))
        if all(key in ready for key in keys):
            batch = Sequences(*map(np.stack, zip(*(ready[key] for key in keys), strict=True)))
        else:
            batch = read_mixed(self._samples, sources, ids)
        self._taken += 1
        if self._taken % self._per_step == 0:
            self._forecast = in_background(self._read_step, walk.fork(), name="read-ahead")
        return batch

    def _ready(self) -> Rows:
        """Wait for the forecast's sequences."""
        if self._forecast is None or self._forecast.exception():
            return {}
        return self._forecast.result()

    def _read_step(self, walk: Walk | LeaseWalk) -> Rows:
        batches = [walk.next_batch(*self._place) for _ in range(self._per_step)]
        sources, ids, _ = map(np.concatenate, zip(*batches, strict=True))
        sequences = read_mixed(self._samples, sources, ids)  # in one call, which requests all tokens at once
        keys = zip(sources.tolist(), ids.tolist(), strict=True)
        return dict(zip(keys, map(Sequences, *sequences), strict=True))
