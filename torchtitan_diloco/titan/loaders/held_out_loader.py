"""TorchTitan's loader interface over a held-out set."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import tyro

from torchtitan_diloco.data.joined import Samples
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches
from torchtitan_diloco.titan.api import BaseDataLoader
from torchtitan_diloco.titan.loaders.dataloader import as_batch
from torchtitan_diloco.titan.loaders.even_batches import Batch, pad_rows


class HeldOutLoader(BaseDataLoader):
    """One pass over this rank's part of a held-out set, in batches of a constant shape. It has no state to save."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        data: Annotated[HeldOutSet, tyro.conf.Suppress] = field(default_factory=HeldOutSet)
        infinite: Annotated[bool, tyro.conf.Suppress] = False
        """Set by TorchTitan's validator and unused: repeated sequences would bias the loss."""

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: Any,
        seq_len: int,
        local_batch_size: int,
    ) -> None:
        self._data = config.data
        self._parts = config.data.open(tokenizer.tokenizer_path, seq_len)
        self._rank, self._ranks, self._rows = dp_rank, dp_world_size, local_batch_size

    def __iter__(self) -> Iterator[Batch]:
        return self._read(self._parts, self._rows)

    def by_source(self, limit: int | None) -> dict[str, Callable[[int], Iterator[Batch]]]:
        """Return, by source, a function from the batch size to this rank's part of a sample of ``limit`` sequences."""
        return {
            name: partial(self._read, [part]) for name, part in self._data.sample(self._parts, limit).items()
        }

    def _read(self, parts: Sequence[Samples], rows: int) -> Iterator[Batch]:
        for sequences in batches(parts, rows, rank=self._rank, ranks=self._ranks):
            yield pad_rows(as_batch(sequences), rows)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Ignore the state: every pass starts at the beginning."""
