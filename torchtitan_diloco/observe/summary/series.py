"""Time series of bounded size. Each halves its resolution when it is full."""

from collections.abc import Iterator
from typing import Annotated, Generic, TypeVar

from msgspec import Meta, Struct

T = TypeVar("T")

BUCKETS = 256


class Series(Struct, Generic[T]):
    """Every ``stride``-th item, and always the latest. ``due`` counts the items until the next one that is kept."""

    items: list[T] = []
    latest: T | None = None
    stride: int = 1
    due: int = 1

    def add(self, item: T, limit: int, count: int = 1) -> None:
        """Add the last of ``count`` items, where ``count`` is at most ``due``. ``limit`` must be even."""
        self.latest = item
        self.due -= count
        if not self.due:
            self.items.append(item)
            if len(self.items) >= limit:
                self.items, self.stride = self.items[1::2], 2 * self.stride
            self.latest, self.due = None, self.stride

    def all(self) -> list[T]:
        return self.items if self.latest is None else [*self.items, self.latest]

    def last(self) -> T | None:
        return self.items[-1] if self.latest is None and self.items else self.latest

    def pop(self) -> None:
        if self.latest is None:
            self.items.pop()
        self.latest = None


class Timeline(Struct):
    """Seconds lost, by cause and bucket. Bucket 0 starts at time 0."""

    width: Annotated[float, Meta(gt=0)] = 0.125
    lost: dict[str, dict[int, float]] = {}

    def add(self, cause: str, begin: float, end: float, sign: int = 1) -> None:
        """Attribute an interval to ``cause``; a ``sign`` of -1 takes that back."""
        if end <= begin:
            return
        if end > BUCKETS * self.width:
            self.extend(end)
        buckets = self.lost.setdefault(cause, {})
        first = int(begin / self.width)
        if begin >= 0 and end <= (first + 1) * self.width:
            buckets[first] = buckets.get(first, 0.0) + sign * (end - begin)
            return
        for index, seconds in self._split(max(begin, 0.0), end):
            buckets[index] = buckets.get(index, 0.0) + sign * seconds

    def extend(self, end: float) -> None:
        """Widen the buckets until they reach ``end``."""
        while end > BUCKETS * self.width:
            self.width *= 2
            for cause, old in self.lost.items():
                self.lost[cause] = {i // 2: old.get(i, 0.0) + old.get(i ^ 1, 0.0) for i in old}

    def totals(self) -> dict[str, float]:
        return {cause: max(0.0, sum(buckets.values())) for cause, buckets in self.lost.items()}

    def buckets(self, end: float) -> Iterator[tuple[float, float, dict[str, float]]]:
        """Yield the start, the length and the lost seconds of each bucket up to ``end``."""
        self.extend(end)
        for index, seconds in self._split(0.0, end):
            lost = {cause: buckets[index] for cause, buckets in self.lost.items() if index in buckets}
            yield index * self.width, seconds, lost

    def _split(self, begin: float, end: float) -> Iterator[tuple[int, float]]:
        index = int(begin / self.width)
        while begin < end:
            edge = min(end, (index + 1) * self.width)
            yield index, edge - begin
            index, begin = index + 1, edge
