"""Find a rank that is lastingly slower than the other ranks of its island.

Step times cannot tell: every rank waits for the slowest one in each collective. So about once a minute each rank reports two
times that contain no collective: that of a fixed matrix product on its device, and its wait for the data loader.
"""

import os
import time
from collections import deque
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

import torch

from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.store.events import Trace

ALERT = "slow_rank"
FIRST_CHECK = 20
"""Steps before the first check, which include compilation."""
INTERVAL_S, PRODUCTS_S = 60.0, 0.05
"""Seconds between checks, and the least that the products of one check take."""
SLOWER = 0.2
"""A rank is slow if its product takes this share longer than its peers' median, or its data this share of a step."""
CHECKS, RECOVERY = 5, 2
"""Consecutive checks that raise the alert, and that clear it."""
MOST_NAMED = 3


class Sample(NamedTuple):
    """One rank's seconds for a product, and per step for its data and in all."""

    place: str
    product_s: float
    data_s: float
    step_s: float


class SlowRanks:
    """Turns the samples of consecutive checks into the alert's message."""

    def __init__(self) -> None:
        self._history: deque[dict[int, str]] = deque(maxlen=CHECKS)
        self._named: dict[int, str] = {}

    def add(self, samples: Sequence[Sample]) -> str:
        """Record one sample per rank, and return the message, or "" if no rank is lastingly slow."""
        products = _medians_of_peers([sample.product_s for sample in samples])
        waits = _medians_of_peers([sample.data_s for sample in samples])
        slow = {rank: text for rank, text in enumerate(map(_slowness, samples, products, waits)) if text}
        self._history.append(slow)
        recent = list(self._history)[-RECOVERY:]
        self._named = {r: text for r, text in self._named.items() if any(r in check for check in recent)}
        for rank, text in slow.items():
            if sum(rank in check for check in self._history) == CHECKS:
                self._named.setdefault(rank, f"rank {rank} on {samples[rank].place} {text}")
        if not self._named:
            return ""
        named = [self._named[rank] for rank in sorted(self._named)]
        more = [f"{len(named) - MOST_NAMED} more are slow"] if len(named) > MOST_NAMED else []
        return "; ".join([*named[:MOST_NAMED], *more, "the whole island waits for its slowest rank"])


def _medians_of_peers(values: Sequence[float]) -> Iterator[float]:
    """Yield, for each value, the median of all others. Only the few values in the middle matter for that."""
    trimmed = max(0, len(values) // 2 - 2)
    middle = sorted(values)[trimmed : len(values) - trimmed]
    for value in values:
        peers = middle.copy()
        peers.remove(min(max(value, middle[0]), middle[-1]))
        yield median(peers)


def _slowness(own: Sample, usual_product_s: float, usual_data_s: float) -> str:
    ratio = own.product_s / usual_product_s
    if ratio > 1 + SLOWER:
        return f"takes {ratio:.1f} times as long as its peers for a matrix product"
    extra_s = own.data_s - usual_data_s
    if extra_s > SLOWER * own.step_s:
        return f"waits {extra_s:.2g} s longer than its peers for the data of a step"
    return ""


class SlowRankWatch:
    """Takes this rank's samples. Rank 0 raises and clears the alert."""

    def __init__(self, group: IslandGroup, trace: Trace, device: torch.device) -> None:
        self._group, self._trace, self._device = group, trace, device
        host = os.environ.get("SLURMD_NODENAME") or os.uname().nodename
        self._place = host if device.type == "cpu" else f"{host} (GPU {device.index})"
        self._slow, self._message = SlowRanks(), ""
        self._steps, self._due = 0, FIRST_CHECK
        self._data_s = self._steps_s = 0.0

    def timed[T](self, batches: Iterator[T]) -> Iterator[T]:
        """Yield the batches, and record the wait for each."""
        began = time.perf_counter()
        for batch in batches:
            self._data_s += time.perf_counter() - began
            yield batch
            began = time.perf_counter()

    def after_step(self, seconds: float) -> None:
        """Count a step, and compare the ranks if a check is due. Call on all ranks."""
        self._steps, self._steps_s = self._steps + 1, self._steps_s + seconds
        if self._group.size == 1 or self._steps < self._due:
            return
        own = Sample(
            self._place, self._time_product(), self._data_s / self._steps, self._steps_s / self._steps
        )
        samples = self._group.all_gather(own)
        self._due = max(1, round(INTERVAL_S / samples[0].step_s))  # the same on all ranks
        self._steps, self._data_s, self._steps_s = 0, 0.0, 0.0
        if self._group.is_gateway and (message := self._slow.add(samples)) != self._message:
            self._message = message
            self._trace.alert(ALERT, message)

    def _time_product(self) -> float:
        """Return the mean seconds of one product. It draws no random numbers, and takes 32 MiB on a GPU."""
        size = 256 if self._device.type == "cpu" else 2048
        matrix = torch.full((size, size), 1 / 3, dtype=torch.float32, device=self._device)
        result = matrix @ matrix
        result[0, 0].item()  # waits for the step's kernels
        began, count = time.perf_counter(), 0
        while (elapsed := time.perf_counter() - began) < PRODUCTS_S:
            batch = count // 2 + 1
            for _ in range(batch):
                torch.mm(matrix, matrix, out=result)
            result[0, 0].item()
            count += batch
        return elapsed / max(1, count)
