"""TorchTitan's loader interface over prepared corpora: an island's assigned streams, and the held-out set."""

import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
import tyro
from torchtitan.components.tokenizer import BaseTokenizer

from torchtitan_diloco.config.origin_data import unpacked
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.stages import source_names, stage_names
from torchtitan_diloco.data.auditing.history import source_of
from torchtitan_diloco.data.auditing.sample_log import Job, LoggedSource, SampleLog
from torchtitan_diloco.data.corpus import Samples, Sequences
from torchtitan_diloco.data.divided.index import SHARDS
from torchtitan_diloco.data.divided.parts import DividedCorpus
from torchtitan_diloco.data.reading.corpus_size import require_batch
from torchtitan_diloco.data.reading.epoch_cap import EpochCap
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches, split
from torchtitan_diloco.data.reading.listed import ListedSource
from torchtitan_diloco.data.reading.origin_order import OriginOrder
from torchtitan_diloco.data.reading.samples import (
    AT_END,
    Placement,
    StandIn,
    is_optional,
    reopen,
    require_embeddings,
)
from torchtitan_diloco.data.reading.source_weights import wanted_weights_of, written_held_out_weights
from torchtitan_diloco.data.reading.streams import NAME_LENGTH, Picks, Source, check_streams
from torchtitan_diloco.data.reading.walk import LeaseWalk, ReadAhead, Walk
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.resume_rules import require_same_corpora, require_same_order
from torchtitan_diloco.outer.history.mixing import Progress, plan_mixture
from torchtitan_diloco.outer.history.stages import Plan
from torchtitan_diloco.outer.history.weights import Weight, as_numbers
from torchtitan_diloco.titan.api import BaseDataLoader
from torchtitan_diloco.titan.loaders.partition import Batch, pad_rows

logger = logging.getLogger(__name__)


class CorpusDataLoader(BaseDataLoader):
    """Infinite loader over prepared corpora, with the batch format of TorchTitan's text loader.

    Yields ``({"input": int64 [B, L], "positions": int64 [B, L]}, labels int64 [B, L])``. Sequences are full, so no label is
    ignored.

    Samples come from the assigned streams (see ``outer.samples.assignment``; initially all that the island may read), in
    ``data.mixture`` order. Of a step's D * B samples, rank r of D takes [r * B, (r + 1) * B). The state is one position per
    stream, equal on all ranks, so an island can resume with any number of ranks. The next step's samples are read in the
    background, but the state reflects exactly the samples yielded.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        sources: Annotated[list[DataSource], tyro.conf.Suppress] = field(default_factory=list)
        """Corpora and their weights."""

        seed: int = 0
        """Seed of the sample order; the same for all islands of a run."""

        shards: int = 64
        """Number of shards per source; the same for all islands of a run."""

        mixes_by_lease: Annotated[bool, tyro.conf.Suppress] = False
        """See ``data.mixing``."""

        temperature: Annotated[float | None, tyro.conf.Suppress] = None
        """See ``data.temperature``."""

        max_epochs: Annotated[float | None, tyro.conf.Suppress] = None
        """The most passes over each source within ``budget`` tokens."""

        budget: Annotated[int, tyro.conf.Suppress] = 0
        """See ``training.tokens``."""

        stages: Annotated[Plan, tyro.conf.Suppress] = field(default_factory=list)
        """The file's stages, for which the first weights must leave room under the caps."""

        origin: Annotated[Progress, tyro.conf.Suppress] = field(default_factory=Progress)
        """What a branch's origin has read, which counts towards the caps."""

        held_out: Annotated[float, tyro.conf.Suppress] = 0.0
        """Share of each source that is never read."""

        held_out_from: Annotated[Placement, tyro.conf.Suppress] = AT_END
        """Where that share is."""

        origin_positions: Annotated[dict[str, float], tyro.conf.Suppress] = field(default_factory=dict)
        """See ``data.origin_positions``."""

        known: Annotated[dict[str, Any], tyro.conf.Suppress] = field(default_factory=dict)
        """See ``data.reading.samples.reopen``."""

        island_id: int = 0
        """Number of this island, from 0."""

        num_islands: int = 1
        """Number of islands among which the corpora are divided at first."""

        model_vocab_size: int = 0
        """Vocabulary of the model, to be checked against the corpora; 0 = not checked."""

        vocab_size_is_written: bool = False
        """Whether the size comes from model.vocab_size rather than the flavor."""

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: BaseTokenizer,
        seq_len: int,
        local_batch_size: int,
        **_: Any,
    ) -> None:
        """Raises UserError when a corpus is absent, damaged, too small or unfit for tokenizer, seq_len or model."""
        if not config.sources or not all(source.path for source in config.sources):
            raise UserError("data.sources.path: not set; give the folder of a prepared corpus")
        if config.shards < config.num_islands:
            raise UserError(
                f"data.shards: is {config.shards}, but the run has {config.num_islands} islands "
                "(semi_sync.num_islands); give at least as many shards"
            )
        folder = getattr(tokenizer, "tokenizer_path", None)
        if folder is None:
            raise UserError(
                f"model.hf_assets_path: a corpus needs TorchTitan's HuggingFaceTokenizer, "
                f"not {type(tokenizer).__name__}"
            )
        self._config = config
        self.tables: list[DataSource] = []
        """The file's table for each of ``sources``. Both omit the optional sources that the site has never had."""
        self.samples: list[Samples] = []
        self._without_files: set[str] = set()
        self._sizes: dict[str, int] = {}  # the sequences of each whole corpus, by path
        for source in config.sources:
            whole = reopen(source, folder, seq_len, config.known)
            if isinstance(whole, StandIn):
                self._without_files.add(source.path)
                if not len(whole):
                    continue
            self._sizes[source.path] = len(whole)
            require_embeddings(
                whole, source.path, size=config.model_vocab_size, written=config.vocab_size_is_written
            )
            self.tables.append(source)
            self.samples.append(split(whole, config.held_out, config.held_out_from)[0])
        self.batch_size = dp_world_size * local_batch_size
        """Sequences that all ranks of the island read together for one micro-batch."""
        self._check(seq_len, dp_world_size, local_batch_size)
        sizes = [self._sizes[table.path] for table in self.tables]
        wanted = wanted_weights_of(self.tables, sizes, config.temperature)
        self._wanted: dict[str, Weight] = {
            table.path: weight for table, weight in zip(self.tables, wanted, strict=True)
        }
        self.origin = config.origin
        weights = self._first_weights(seq_len)
        weighted = zip(self.tables, self.samples, weights, strict=True)
        self.sources = [_cut(table, samples, weight, config) for table, samples, weight in weighted]
        _check_names(self.tables, self.sources)
        self._order_unread_first(folder, seq_len)
        self._by_path = {table.path: source for table, source in zip(self.tables, self.sources, strict=True)}
        self._first = dp_rank * local_batch_size
        self._count = local_batch_size
        self.walk = Walk(self.sources, self.batch_size, phase=config.island_id)
        self.leases = LeaseWalk(
            self.sources, self.batch_size, phase=config.island_id, by_lease=config.mixes_by_lease
        )
        """With elastic data, the method assigns and saves these, and the streams of ``walk`` are not read."""
        self.batches_per_step = 8
        """The batches of an inner step, which are read ahead together. The trainer sets it between steps."""
        self.placed = False
        """Whether the position was restored from a saved state."""
        self.on_mixture: Callable[[dict[str, float]], None] = lambda weights: None
        """Receives the weights of several sources, by their names in validations, before the first batch that uses them."""
        self._amended: Mapping[str, float] = {}
        self._is_reported = False
        self._tokenizer_folder = folder
        self.seq_len = seq_len
        self._log: SampleLog | None = None
        self._unlogged: list[Picks] = []

    def _order_unread_first(self, tokenizer_folder: str, seq_len: int) -> None:
        """Give the ``sources`` of a branch with another sequence length their order."""
        config = self._config
        origin = OriginOrder(
            tokenizer=tokenizer_folder,
            seq_len=seq_len,
            seed=config.seed,
            held_out=config.held_out,
            placement=config.held_out_from,
            positions=unpacked(config.origin_positions),
        )
        for index, table in enumerate(self.tables):
            if table.path not in self._without_files:
                self.sources[index] = replace(self.sources[index], unread_first=origin.unread_first(table))

    def _first_weights(self, seq_len: int) -> list[float]:
        """Return the weights of the ``tables`` until the run amends them."""
        config = self._config
        names = dict(zip((table.path for table in config.sources), stage_names(config.sources), strict=True))
        sizes = {names[path]: size for path, size in self._sizes.items()}
        caps = EpochCap(config.max_epochs, config.held_out, seq_len).caps(sizes, config.budget)
        wanted = {names[path]: weight for path, weight in self._wanted.items()}
        later = [stage for stage in config.stages if stage.at_tokens > config.origin.merged]
        first, *_ = plan_mixture(wanted, later, caps, config.origin)
        return [first.weights[names[table.path]] for table in self.tables]

    def holds(self) -> dict[str, str]:
        """The shards this island may read, by source."""
        return self.walk.holds()

    def positions(self) -> dict[str, int]:
        """Return the position of each of the island's streams, counted over all ranks and epochs."""
        return self.walk.positions()

    def assign(self, positions: Mapping[str, int]) -> None:
        """Switch to these streams and positions from the next batch on. Safe during iteration."""
        self.walk.assign(positions)

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Use these mixture weights from the next batch on. Omitted sources use their configured weight."""
        # The island reads on without a source only if the user has asked for that. See ``semi_sync.data.missing``.
        unreadable = {source.name: 0.0 for source in self.listed() if not source.has_files}
        readable = {**weights, **unreadable}
        if unreadable and not any(readable.get(source.name, source.weight) for source in self.sources):
            readable = unreadable  # a walk without any weight would read all sources
        self.walk.weigh(readable)
        self.leases.weigh(readable)
        self._amended = weights
        self._is_reported = False

    @property
    def has_spare_sources(self) -> bool:
        """Whether the file has a source of weight 0, which a rank may have failed to open."""
        return not all(table.weight for table in self._config.sources)

    def listed(self) -> list[ListedSource]:
        """Describe all of the file's sources, in its order."""
        paths = [table.path for table in self._config.sources]
        return [
            ListedSource(
                path=path,
                stage_name=stage_name,
                name=self._by_path[path].name if path in self._by_path else "",
                sequences=self._sizes.get(path, 0),
                has_files=path not in self._without_files,
                is_optional=is_optional(self._config.known, path),
                weight=self._wanted.get(path, 0.0),
            )
            for path, stage_name in zip(paths, stage_names(self._config.sources), strict=True)
        ]

    def mixture(self) -> dict[str, float]:
        """Return the current weight of each source, by its name in validations."""
        tables = self._config.sources
        weights = {path: self._amended.get(one.name, one.weight) for path, one in self._by_path.items()}
        return {
            name: weights.get(table.path, 0.0)
            for name, table in zip(source_names(tables), tables, strict=True)
        }

    def fixed_weights(self) -> dict[str, float]:
        """Return the weights of the held-out loss: those of the file, which no stage, amendment or cap changes."""
        tables = self._config.sources
        names = source_names(tables)
        if written := written_held_out_weights(tables):
            return dict(zip(names, written, strict=True))
        weights = as_numbers(self._wanted)
        return {name: weights.get(table.path, 0.0) for name, table in zip(names, tables, strict=True)}

    def report_mixture_again(self) -> None:
        """Call ``on_mixture`` before the next batch, even if the weights stay the same."""
        self._is_reported = False

    def _report_mixture(self) -> None:
        if not self._is_reported and len(self.sources) > 1:
            weights = self.mixture()
            self.on_mixture(weights)
            for table, weight in zip(self._config.sources, weights.values(), strict=True):
                if weight and not table.weight and not self._first:
                    logger.warning(
                        "%s has weight = 0 in the file, but is read: an amendment gives it %g",
                        table.path,
                        weight,
                    )
        self._is_reported = True

    def describe(self) -> dict[str, Any]:
        """Return the metadata that the ledger needs to map positions to samples."""
        tables = zip(self.sources, self.tables, strict=True)
        sources = {source.name: source.describe(table.path, table.name) for source, table in tables}
        return {
            "seed": self._config.seed,
            "sources": sources,
            "held_out_from": self._config.held_out_from.where,
        }

    @property
    def epoch(self) -> int:
        """Return the zero-based epoch of the least advanced stream."""
        return (self.leases or self.walk).epoch()

    def __iter__(self) -> Iterator[Batch]:
        reader = ReadAhead(self.samples, self._first, self._count)
        while True:
            self._report_mixture()
            # Advance before yielding, so that a state saved while the batch is in use counts it as consumed.
            walk = self.leases or self.walk
            batch = reader.next_batch(walk, self.batches_per_step)
            if self._log is not None:
                self._unlogged.append(walk.latest())
            yield as_batch(batch)

    def open_log(self, folder: Path) -> None:
        """Record the samples of each step in an island's ``folder``. One rank does that for all."""
        config = self._config
        names = dict(zip((table.path for table in config.sources), stage_names(config.sources), strict=True))
        pairs = zip(self.tables, self.sources, strict=True)
        job = Job(
            sources=[LoggedSource.of(names[table.path], table, source) for table, source in pairs],
            tokenizer=os.path.abspath(self._tokenizer_folder),
            seq_len=self.seq_len,
            held_out=config.held_out,
            held_out_from=config.held_out_from.where,
            origin_seq_len=config.held_out_from.seq_len,
            ranks=self.batch_size // self._count,
            rows=self._count,
        )
        self._log = SampleLog(folder, job)

    def log_step(self, step: int) -> None:
        """Record the batches since the last call as those of ``step``."""
        if self._log is not None:
            self._log.add(step, self._unlogged)
            self._unlogged = []

    def close_log(self) -> None:
        if self._log is not None:
            self._log.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the stream positions (as JSON, since their number varies) and order settings. Equal on all ranks."""
        config = self._config
        positions = self.positions()
        # A branch hands the positions of other islands' sources to the outer state, and with leases they stay in the walk.
        for name in check_streams(positions, self.sources):
            del positions[name]
        # The next job may lack an optional source. Its leases have the positions.
        for path, source in self._by_path.items():
            if is_optional(config.known, path):
                positions = {name: at for name, at in positions.items() if source_of(name) != source.name}
        return {"positions": json.dumps(positions), "seed": config.seed, "shards": config.shards}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume at the saved positions. An empty state is ignored.

        Raises UserError if the state was saved for a different corpus, shard count or sample order.
        """
        if not state_dict:
            return
        if "positions" not in state_dict:
            raise UserError(
                "checkpoint.folder: the checkpoint has no positions by stream (it is from an earlier release); "
                "choose another job.name, or another checkpoint.load_step"
            )
        require_same_order(state_dict, self._config.seed, self._config.shards)
        positions: dict[str, int] = json.loads(state_dict["positions"])
        require_same_corpora(positions, self.sources)
        self.walk.assign(positions)
        self.placed = True

    def _check(self, seq_len: int, ranks: int, local_batch_size: int) -> None:
        config = self._config
        require_batch(
            path=", ".join(source.path for source in config.sources),
            sequences=sum(map(len, self.samples)),
            seq_len=seq_len,
            num_islands=config.num_islands,
            dp_ranks=ranks,
            local_batch_size=local_batch_size,
        )


def as_batch(sequences: Sequences) -> Batch:
    """Convert sequences to TorchTitan's batch format without copying."""
    inputs, positions, labels = map(torch.from_numpy, sequences)
    return {"input": inputs, "positions": positions}, labels


def _cut(source: DataSource, samples: Samples, weight: float, config: CorpusDataLoader.Config) -> Source:
    try:
        cut = Source.cut(
            samples.digest,
            len(samples),
            shards=SHARDS if source.share else config.shards,
            seed=config.seed,
            weight=weight,
            present=source.present,
        )
    except ValueError as error:
        raise UserError(f"data.sources.present: {error} (data.shards)") from None
    return cut.stored_as(samples.layout()) if isinstance(samples, DividedCorpus) else cut


def _check_names(given: list[DataSource], sources: list[Source]) -> None:
    first: dict[str, str] = {}
    for table, source in zip(given, sources, strict=True):
        if source.name in first:
            raise UserError(
                f"data.sources: {table.path} and {first[source.name]} hold the same sequences (digest begins with "
                f"{source.name[:NAME_LENGTH]}); keep one of them, with a larger weight"
            )
        first[source.name] = table.path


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
        self._rank = dp_rank
        self._ranks = dp_world_size
        self._rows = local_batch_size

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
