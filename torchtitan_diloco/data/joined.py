"""The interface that all corpora have, and a batch from several of them."""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Sequences


class Samples(Protocol):
    """Numbered sequences of equal length. ``digest`` is equal on two machines exactly when the sequences are."""

    @property
    def digest(self) -> str: ...

    @property
    def vocab_size(self) -> int: ...

    def __len__(self) -> int: ...

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences: ...


def read_mixed(
    parts: Sequence[Samples], part: npt.NDArray[np.int64], ids: npt.NDArray[np.int64]
) -> Sequences:
    """Read a batch whose row i is sequence ``ids[i]`` of ``parts[part[i]]``."""
    groups = [parts[index].read(ids[part == index]) for index in np.unique(part)]
    if len(groups) == 1:
        return groups[0]
    rows = np.argsort(np.argsort(part, kind="stable"))  # undoes the grouping
    return Sequences(*(np.concatenate(arrays)[rows] for arrays in zip(*groups, strict=True)))
