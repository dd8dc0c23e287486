"""TorchTitan's loader interface over a held-out set."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.data.auditing.ledger import LEDGER, Ledger, has_joined
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches
from torchtitan_diloco.data.reading.run_sources import Placement, ledger_placement
from torchtitan_diloco.data.reading.samples import Samples
from torchtitan_diloco.outer.identity import HELD_OUT_FROM
from torchtitan_diloco.titan.api import BaseDataLoader
from torchtitan_diloco.titan.dataloader import as_batch
from torchtitan_diloco.titan.even_batches import Batch, pad_rows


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


def keep_held_out_samples(config: Any) -> None:
    """Let a trainer's configuration follow the run in its dump folder, which a flag may have set after the TOML was read."""
    if not getattr(config.dataloader, "held_out", 0):
        return
    _place(config, ledger_placement([Path(config.dump_folder)]) or config.dataloader.held_out_from)


def with_other_placement(config: Any) -> Any:
    """Return a copy of a trainer's configuration that holds out the other samples, or None if the island has to keep its own.

    An island that has never joined cannot tell from its disk that its run began before 0.6.0, and holds out the "end".
    """
    if not getattr(config.dataloader, "held_out", 0) or has_joined(Path(config.dump_folder)):
        return None
    other = deepcopy(config)  # a trainer changes its configuration
    _place(other, "end" if config.dataloader.held_out_from == "blocks" else "blocks")
    return other


def record_placement(config: Any) -> None:
    """Replace the ledger of an island that has never joined. Later jobs take the placement from its first line."""
    folder = Path(config.dump_folder)
    loader = config.dataloader
    (folder / LEDGER).write_bytes(b"")
    with closing(Ledger(folder, config.island.id)) as ledger:
        ledger.begin({"seed": loader.seed, "sources": {}, "held_out_from": loader.held_out_from}, {})


def _place(config: Any, placement: Placement) -> None:
    config.dataloader.held_out_from = placement
    config.recorded_settings["data"]["held_out_from"] = placement
    if HELD_OUT_FROM in config.agreement:
        config.agreement[HELD_OUT_FROM] = placement
    if isinstance(getattr(config.validator, "dataloader", None), HeldOutLoader.Config):
        config.validator.dataloader.data.placement = placement
