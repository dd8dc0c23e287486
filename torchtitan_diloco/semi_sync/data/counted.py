"""Count the batches that an island draws from a loader that cannot seek, and skip those that the run has merged.

The loader only moves forward. Going back would mean reading it again from its beginning, which can take hours, so the
batches of discarded steps are left out.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import UNCOUNTED, Series, latest_series

logger = logging.getLogger(__name__)

KEY = "loader"
"""The key of ``CountedBatches.state`` in an island's part of a checkpoint's description."""
SKIPPED_AT_ONCE = 16
"""Batches of each part between two chances to stop."""
RESTART = (
    'to read the data from its beginning, set checkpoint.exclude_from_loading = ["dataloader"], and give the loader a new '
    "seed or new files unless it may repeat itself (docs/guides/own-code.md#keep-your-loaders-position)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """An island's data, as one of its data-parallel ranks reads it.

    With fewer ranks than parts, a rank reads several parts in turn. With more, several ranks read the same part, and
    each keeps only its share of the batches.

    Attributes:
        loaders: This rank's loaders, by the number of their part.
        count: The parts of the island.
        islands: The number of islands among which the data is split.
        rows: The sequences in a batch.
        workers: The loader's worker processes, which decide the order of its batches.
        divide: Opens the data again in this many parts, if the island is free to choose their number.
    """

    loaders: Mapping[int, Iterable[Any]]
    count: int = 1
    rank: int = 0
    ranks: int = 1
    islands: int = 1
    rows: int = 1
    seq_len: int = 0
    workers: int = 0
    divide: Callable[[int], "Parts"] | None = None

    @property
    def layout(self) -> str:
        return f"{self.islands}x{self.count}x{self.seq_len}x{max(1, self.workers)}"

    def part_of(self, rank: int, turn: int) -> int:
        """Return the part from which a rank takes the batch of this number in its job."""
        numbers = range(rank % self.count, self.count, self.ranks)
        return numbers[turn % len(numbers)]


class CountedBatches:
    """The batches of one rank. Every rank counts all parts of the island, so the ranks agree without communication.

    Call ``open`` once the loader has its saved state, then ``restore`` with a checkpoint, and ``follow`` at each entry.
    """

    def __init__(self, island: int) -> None:
        self.inherited: dict[str, int] = {}
        """In a branch, the positions that its run had for all islands."""
        self._series = Series(island, 0, UNCOUNTED)
        self._parts = Parts(loaders={})
        self._may_restart = False
        self.is_at_beginning = True
        """Whether the loaders have neither loaded a state nor yielded a batch."""
        self._drawn: list[int] = []  # sequences, by part
        self._targets: list[int] = []  # the same, for the run's positions
        self._iterators: dict[int, Iterator[Any]] = {}
        self._turn = 0
        self._peeked: list[Any] = []

    def open(
        self, parts: Parts, step: int = 0, *, has_state: bool = False, may_restart: bool = False
    ) -> None:
        """Take the loaders.

        Args:
            step: That of the checkpoint which the island resumes or whose loader state it has; else 0.
            has_state: Whether the loaders have loaded a saved state.
            may_restart: Whether the user has allowed them to begin again.
        """
        self._parts = parts
        self._may_restart = may_restart
        self.is_at_beginning = not has_state
        # A job that repeats this one after a crash gets the same number, and so finds its positions in the run.
        self._series = Series(self._series.island, step, UNCOUNTED if has_state else parts.layout)
        self._drawn = [0] * parts.count
        self._targets = [0] * parts.count

    # ---- positions ---------------------------------------------------------------------------------------------------

    def positions(self) -> dict[str, int]:
        """Return the positions after the batches that were drawn, by stream."""
        return {self._series.stream(part): drawn for part, drawn in enumerate(self._drawn)}

    def state(self) -> dict[str, Any]:
        return {"series": list(self._series), "drawn": list(self._drawn)}

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Take the counts that were saved with the loaders' state. Checkpoints from before 1.0 have none."""
        if not state or self.is_at_beginning:
            return
        saved = Series(*state["series"])
        if saved.layout in (self._parts.layout, UNCOUNTED) and len(state["drawn"]) == self._parts.count:
            self._series = saved
            self._drawn = list(state["drawn"])
        else:
            self._series = self._series._replace(number=max(self._series.number, saved.number + 1))

    def follow(self, positions: Mapping[str, int], *, has_uncounted_work: bool = False) -> bool:
        """Continue after the run's ``positions``, or after the island's own where those are later.

        Args:
            has_uncounted_work: Whether the run has merged batches of this island before it began to count them.

        Returns:
            False if the loaders repeat merged batches, as they are allowed to.

        Raises:
            UserError: They would repeat merged batches, and are not allowed to.
        """
        mine = self._series
        latest = latest_series(positions).get(mine.island)
        if latest is None and has_uncounted_work and self.is_at_beginning:
            latest = Series(mine.island, 0, UNCOUNTED)
        if latest is None or latest.number < mine.number:
            return True
        if self.is_at_beginning and (latest.layout == mine.layout or self._divide_like(latest)):
            self._series = latest
        if latest == self._series:
            self._targets = [positions.get(latest.stream(part), 0) for part in range(self._parts.count)]
            return True
        if not self._may_restart:
            raise UserError(f"data: {self._why_lost(latest)}; {RESTART}")
        if self._parts.rank == 0:
            logger.warning("%s, so it may repeat batches", self._why_lost(latest))
        self._series = mine._replace(number=latest.number + 1)
        return False

    def _divide_like(self, series: Series) -> bool:
        """Take the parts of a job that had another number of ranks, and has left no checkpoint. Return whether they fit."""
        parts = self._parts
        if parts.divide is None or series.layout == UNCOUNTED or self._turn:
            return False
        count = int(series.layout.split("x")[1])
        if replace(parts, count=count).layout != series.layout:
            return False
        self._parts = replace(parts.divide(count), rows=parts.rows, seq_len=parts.seq_len)
        self._drawn = [0] * count
        return True

    def _why_lost(self, latest: Series) -> str:
        lost = (
            f"island {latest.island} cannot continue after the batches that the model has had from its loader"
        )
        if latest.layout == UNCOUNTED or not self.is_at_beginning:
            return f"{lost}, because only its own latest checkpoint has that position, for the same data and split"
        return (
            f"{lost}, because the data was split otherwise (islands x parts x sequence length x workers were "
            f"{latest.layout}, and are {self._parts.layout})"
        )

    # ---- reading -----------------------------------------------------------------------------------------------------

    def behind(self) -> int:
        """Return the most batches that a part has yet to skip."""
        return max(self._lags(), default=0)

    def _lags(self) -> list[int]:
        pairs = zip(self._drawn, self._targets, strict=True)
        return [max(0, -((drawn - target) // self._parts.rows)) for drawn, target in pairs]

    def catch_up(self, must_stop: Callable[[], bool] = bool) -> None:
        """Skip the batches that the run has merged. All ranks call ``must_stop`` equally often, so it may be a collective."""
        if any(self._targets):
            self._peeked.clear()
        while self.behind() and not must_stop():
            for part, lag in enumerate(self._lags()):
                count = min(lag, SKIPPED_AT_ONCE)
                if part in self._parts.loaders:
                    deque(islice(self._iterator(part), count), maxlen=0)
                self._drawn[part] += count * self._parts.rows
        if not self.behind():
            self._targets = [0] * self._parts.count

    def peek(self) -> Any:
        """Return the first batch without consuming it, or None if there is none. Call before the island joins."""
        if not any(self._targets):
            self._peeked = self._peeked or self._draw()
        return self._peeked[0] if self._peeked else None

    def __iter__(self) -> Iterator[Any]:
        while True:
            if any(self._targets):
                self.catch_up()
            batches = self._peeked or self._draw()
            self._peeked = []
            if not batches:
                return
            self.is_at_beginning = False
            yield batches[0]

    def _draw(self) -> list[Any]:
        """Return this rank's next batch in a list, which is empty at the end of its data."""
        parts = self._parts
        for rank in range(parts.ranks):
            self._drawn[parts.part_of(rank, self._turn)] += parts.rows
        iterator = self._iterator(parts.part_of(parts.rank, self._turn))
        self._turn += 1
        # Ranks that share a part stay at the same position, so the checkpoint can take that of any of them.
        sharing = range(parts.rank % parts.count, parts.ranks, parts.count)
        batches = list(islice(iterator, len(sharing)))
        return [batches[sharing.index(parts.rank)]] if len(batches) == len(sharing) else []

    def _iterator(self, part: int) -> Iterator[Any]:
        if part not in self._iterators:
            self._iterators[part] = iter(self._parts.loaders[part])
        return self._iterators[part]
