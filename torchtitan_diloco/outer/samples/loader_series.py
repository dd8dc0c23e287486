"""Name the positions of loaders that cannot seek, so that the outer state carries them like those of shards.

Such a position is the number of sequences that an island has drawn from one part of its loader's data. It is a stream
position (see ``data_assignment``), whose source is a *series*.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from torchtitan_diloco.outer.samples.assignment import stream

UNCOUNTED = "uncounted"
"""The layout of a series that begins at a loader's saved state, so that only that state leads back to it."""
_NAME = re.compile(r"loader\.(\d+)\.(\d+)\.(\w+)/\d+")


class Series(NamedTuple):
    """The batches that one island has drawn since its loader last began.

    Attributes:
        number: Grows whenever the island begins another series. Its highest one is the current one.
        layout: The settings that decide which batches the loader yields from its beginning, or ``UNCOUNTED``.
    """

    island: int
    number: int
    layout: str

    def stream(self, part: int) -> str:
        return stream(f"loader.{self.island}.{self.number}.{self.layout}", part)


def series_of(name: str) -> Series | None:
    """Return the series of a stream, or None if it belongs to a corpus."""
    found = _NAME.fullmatch(name)
    return Series(int(found[1]), int(found[2]), found[3]) if found else None


def latest_series(positions: Mapping[str, int]) -> dict[int, Series]:
    """Return the current series of each island that has one."""
    every = {series for name in positions if (series := series_of(name))}
    return {series.island: series for series in sorted(every)}


def is_counted(positions: Mapping[str, int]) -> bool:
    """Return whether a run has counted its batches from their beginning. Releases before 1.0 counted none."""
    return any(series and series.layout != UNCOUNTED for series in map(series_of, positions))
