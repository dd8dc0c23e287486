"""Find what a branch's origin has read of a source, at the origin's sequence length."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from torchtitan_diloco.config.origin_data import unpacked
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.corpus import Samples
from torchtitan_diloco.data.divided.index import SHARDS, typical_part
from torchtitan_diloco.data.divided.parts import DividedCorpus
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Placement, held_out_placement, open_samples
from torchtitan_diloco.data.reading.streams import NAME_LENGTH, Part, Source
from torchtitan_diloco.data.reading.unread_first import UnreadFirst
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.errors import UserError


@dataclass(frozen=True, kw_only=True, slots=True)
class OriginOrder:
    """The settings of a run from which the `UnreadFirst` of its sources follow.

    Attributes:
        positions: ``data.origin_positions``, unpacked.
    """

    tokenizer: str | Path
    seq_len: int
    seed: int
    held_out: float
    placement: Placement
    positions: Mapping[str, Sequence[int]]

    @classmethod
    def of(cls, config: RunConfig) -> "OriginOrder":
        return cls(
            tokenizer=config.model.hf_assets_path,
            seq_len=config.training.seq_len,
            seed=config.data.seed,
            held_out=config.data.held_out,
            placement=held_out_placement(config),
            positions=unpacked(config.data.origin_positions or {}),
        )

    def unread_first(self, table: DataSource) -> tuple[UnreadFirst, ...]:
        """Return the order for a source, or for each part that its site stores; none if it is read as usual.

        The source must be verified. The result depends only on its tokens, so it is the same at all sites.
        """
        samples = self._as_origin(table)
        if samples is None or not (read := self.positions.get(samples.digest[:NAME_LENGTH])):
            return ()
        assert self.placement.seq_len
        source = Source.cut(samples.digest, len(samples), shards=len(read), seed=self.seed)
        parts: Sequence[Part] = [Part(0, source.shards, source.samples)]
        if isinstance(samples, DividedCorpus):
            parts = samples.layout()
            read = [*read, *[0] * (SHARDS - len(read))]
        return tuple(
            UnreadFirst(
                samples=part.samples,
                seed=source.seed + part.first,
                positions=tuple(read[part.first : part.first + part.shards]),
                origin_seq_len=self.placement.seq_len,
                seq_len=self.seq_len,
            )
            for part in parts
        )

    def _as_origin(self, table: DataSource) -> Samples | None:
        """Return the training sequences that the origin had, unless this corpus cannot be cut into them."""
        length = self.placement.seq_len
        if not (length and self.positions):
            return None
        if length % table.row_length(self.seq_len) and not is_token_source(typical_part(table.path)):
            return None
        rows = replace(table, prepare_from="", seq_len=table.row_length(self.seq_len))
        whole = open_samples(rows, self.tokenizer, length)
        with suppress(UserError):  # the origin cannot have had a source that is too small for its length
            return split(whole, self.held_out, Placement(self.placement.where))[0]
        return None
