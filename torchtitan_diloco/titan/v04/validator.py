"""TorchTitan 0.4's validator with the interface of 0.3's."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from torch import nn
from torchtitan.components import validator

from torchtitan_diloco.titan.loaders.even_batches import Batch
from torchtitan_diloco.titan.loaders.partition import Reader
from torchtitan_diloco.titan.v04.batches import as_batch, as_microbatch, in_sequences
from torchtitan_diloco.titan.v04.differences import GRAPH
from torchtitan_diloco.titan.v04.grain_loader import NoDocuments, build_loader


class Validator(validator.Validator):
    """Can be disabled, and reads batches of sequences from ``dl_config``."""

    @dataclass(kw_only=True, slots=True)
    class Config(validator.Validator.Config):
        enable: bool = False

    dl_config: Any

    def __init__(self, config: Config, *, dp_world_size: int, **arguments: Any) -> None:
        # TorchTitan refuses a finite pass on several ranks, which `even_batches` makes safe.
        # Validation is not captured, because a graph needs batches of one size and a source's last one may be smaller.
        super().__init__(config, dp_world_size=1, **arguments | {f"{GRAPH}_enabled": False})
        self.dp_world_size = dp_world_size
        self.parallel_dims = dims = self.parallelism_context
        microbatches = self.parallelism.num_pp_microbatches if dims.pp_enabled else 1
        self.local_batch_size = microbatches * self.num_tokens_per_microbatch // self.seq_len
        self._source, self.dl_config = self.dl_config, SimpleNamespace(build=self._read)

    def should_validate(self, step: int) -> bool:
        return self.config.enable and super().should_validate(step)

    def validate(self, model_parts: Sequence[nn.Module], step: int) -> None:
        batches = self.dl_config

        def build(**arguments: Any) -> Iterator[Any]:
            for batch in batches.build(**in_sequences(arguments)):
                yield as_microbatch(batch, self._source.num_mtp_layers)

        self.dl_config = SimpleNamespace(build=build, max_num_documents=self._source.max_num_documents)
        try:
            super().validate(model_parts, step)
        finally:
            self.dl_config = batches

    def _read(self, *, dp_rank: int, dp_world_size: int, local_batch_size: int, **_: Any) -> Iterator[Batch]:
        reader = Reader(rank=dp_rank, ranks=dp_world_size)
        try:
            loader, _sizes = build_loader(
                self._source,
                reader,
                "validation",
                self.tokenizer,
                self.seq_len,
                local_batch_size * self.seq_len,
            )
        except NoDocuments:
            return
        with closing(loader):
            for microbatch in loader:
                yield as_batch(microbatch, self.seq_len)
