"""Training with one of TorchTitan's loaders or the user's: the island's part of the data, and its position.

The position is in the island's checkpoints, and also in the count of the loader's batches, which outlasts them.
"""

import logging
import pickle
import time
import weakref
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

import datasets
import xxhash
from torch.utils._pytree import tree_leaves
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.config.override import derive

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.drain import outlast_signals
from torchtitan_diloco.outer.samples.assignment import UNCOUNTED, Series, is_counted, latest_series, series_of
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.counted import KEY, RESTART, CountedBatches, Parts
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.titan.api import (
    DATA_PARALLEL,
    DataloaderExhaustedError,
    Trainer,
    batches_per_step,
    local_batch_size,
)
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.loaders.partition import Reader, partition, sources_of
from torchtitan_diloco.titan.own_code.classes import class_of, overridden
from torchtitan_diloco.util.versions import INSTALL_03, INSTALL_04, TITAN_03

if TITAN_03:
    from torchtitan.components.dataloader import ParallelAwareDataloader
else:
    from torchtitan_diloco.titan.loaders import grain_loader

logger = logging.getLogger(__name__)

_PARTITION = "partition"
_FOLDING = "data.loader_ranks, island.id, semi_sync.num_islands"

SKIP_REPORT_S = 30.0  # between two log lines of a long skip


def is_splittable(config: Any) -> bool:
    """Return whether a loader's config says that `partition_training_data` will find its datasets."""
    if TITAN_03:
        has_own_constructor = "__init__" in overridden(class_of(config))
        return not has_own_constructor and isinstance(config, ParallelAwareDataloader.Config)
    return bool(grain_loader.datasets_of(config))


def partition_training_data(trainer: Trainer) -> "RankData | None":
    """Give the trainer's loader documents that no other reader of the run gets. Call it before loading a checkpoint.

    Returns None for a loader that cannot be split here. Raises UserError if no data is left for this island or one of its
    ranks.
    """
    config = trainer.config
    loader = trainer.dataloader
    island, islands = (config.island.id, config.semi_sync.num_islands) if config.shared_data else (0, 1)
    if not (sources_of(loader) if TITAN_03 else grain_loader.datasets_of(config.dataloader)):
        is_ours = isinstance(loader, CorpusDataLoader)
        if islands > 1 and not (is_ours or config.base_notes):  # those say more
            logger.warning(
                "%s is a custom loader and must split its data by island itself", type(loader).__name__
            )
        return None
    if island >= islands and not config.semi_sync.traits.standalone:
        raise UserError(
            f"island.id: training.dataset is split among islands 0 to {islands - 1}, so island {island} would repeat "
            "their samples; raise semi_sync.num_islands, use [[data.sources]], or set data.shared = false if every "
            "island has its own dataset"
        )
    rank, ranks = _data_parallel_rank(trainer)
    reader = Reader(rank=rank, ranks=ranks, island=island % islands, islands=islands)
    state = RankData(trainer, reader)
    if config.checkpoint.enable:
        trainer.checkpointer.states[DATALOADER] = state
    return state


def _data_parallel_rank(trainer: Trainer) -> tuple[int, int]:
    """Return this process's data-parallel rank, and the number of such ranks."""
    dims = trainer.parallel_dims
    mesh = dims.get_mesh(DATA_PARALLEL) if dims.dp_enabled else None
    return (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())


def _open_part(trainer: Trainer, reader: Reader, loader: Any = None) -> tuple[Any, "PartitionState"]:
    """Return a loader of the reader's part and its state. ``loader`` is one that TorchTitan has built for that reader."""
    config = trainer.config
    if TITAN_03:
        build = partial(
            config.dataloader.build,
            tokenizer=trainer.tokenizer,
            seq_len=config.training.seq_len,
            local_batch_size=trainer.dataloader.batch_size,
        )
        if loader is None:
            loader = build(dp_world_size=reader.ranks, dp_rank=reader.rank)
            outlast_signals(loader)
        whole = build(dp_world_size=1, dp_rank=0) if reader.ranks > 1 else loader
        partition(loader, whole, reader, "training")
        return loader, PartitionState(loader, reader)
    shape = config.training.seq_len, config.training.num_tokens_per_microbatch_per_dp_rank
    trainer.dataloader.close()
    loader, sizes = grain_loader.build_loader(
        config.dataloader, reader, "training", trainer.tokenizer, *shape
    )
    return loader, PartitionState(grain_loader.GrainState(loader, reader), reader, sizes)


class RankData:
    """The parts of the island's data that this rank reads, with their checkpoint state.

    The island's first job makes one part for each rank. A position counts only within its part, so later jobs keep those
    parts, whatever their size. With fewer ranks, a rank reads several parts in turn. With more, several ranks read the
    same part, and each keeps only its share of the batches.
    """

    def __init__(self, trainer: Trainer, reader: Reader) -> None:
        self._trainer: Trainer = weakref.proxy(trainer)
        self._reader = reader
        self._count = reader.ranks  # of the island's parts
        self._parts: list[tuple[Any, Any]] = [_open_part(trainer, reader, trainer.dataloader)]
        trainer.dataloader = self._parts[0][0]

    def keep_parts(self, keys: Iterable[str]) -> bool:
        """Take the parts of the checkpoint that has these flat keys, before it is loaded. Return whether to load them."""
        count = sum(key.startswith(f"{DATALOADER}.dp_rank_") for key in keys)
        if count not in (0, self._reader.ranks):
            self._divide(count)
        return True

    def _divide(self, count: int) -> Parts:
        """Open the island's data again, in the parts of an earlier job."""
        reader = self._reader
        self._count = count
        numbers = range(reader.rank % count, count, reader.ranks)
        self._parts = [_open_part(self._trainer, replace(reader, rank=n, ranks=count)) for n in numbers]
        self._trainer.dataloader = self
        if reader.rank == 0:
            logger.warning(
                "%d data-parallel rank(s) continue the %d part(s) of training.dataset that an earlier job has made; "
                "see docs/reference/lighthouse.md#another-number-of-ranks",
                reader.ranks,
                count,
            )
        return self.parts()

    def __iter__(self) -> Iterator[Any]:
        batches = CountedBatches(self._reader.island)
        batches.open(self.parts())
        return iter(batches)

    def parts(self) -> Parts:
        reader = self._reader
        numbers = range(reader.rank % self._count, self._count, reader.ranks)
        loaders = [loader for loader, _ in self._parts]
        return Parts(
            loaders=dict(zip(numbers, loaders, strict=True)),
            count=self._count,
            rank=reader.rank,
            ranks=reader.ranks,
            islands=reader.islands,
            workers=self._workers(),
            divide=self._divide,
        )

    def _workers(self) -> int:
        """Return the configured number, which all ranks share. A rank with little data may use fewer."""
        return int(getattr(self._trainer.config.dataloader, "num_workers", 0))

    @property
    def changes(self) -> set[str]:
        """The settings that differ from a loaded checkpoint's, so that a part of this rank could not take its position."""
        return {name for _, state in self._parts for name in state.changes}

    def state_dict(self) -> dict[str, Any]:
        return dict(ChainMap(*(state.state_dict() for _, state in self._parts)))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for _, state in self._parts:
            state.load_state_dict(state_dict)

    def close(self) -> None:
        """Close the loaders. TorchTitan 0.3 does not call this."""
        for loader, _ in self._parts:
            loader.close()


class PartitionState:
    """A loader's checkpoint state, labelled with the partition in which its position counts.

    The label is inside the rank's pickled state, so the checkpoint has the same keys as one of TorchTitan's.
    """

    def __init__(self, loader: Any, reader: Reader, sizes: list[int] | None = None) -> None:
        self._loader = loader
        self._key = f"dp_rank_{reader.rank}"
        self.changes: list[str] = []
        parts = [source._data for source in sources_of(loader)]
        self._label = {
            "island.id": reader.island,
            "semi_sync.num_islands": reader.islands,
            "training.dataloader.num_workers": loader.num_workers,
            "the size of training.dataset": sizes
            or [len(p) if isinstance(p, datasets.Dataset) else p.num_shards for p in parts],
        }
        # A state without a label was split by rank only.
        self._unlabelled = self._label | {"island.id": 0, "semi_sync.num_islands": 1}
        if loader.num_workers > 1 and any(isinstance(part, datasets.Dataset) for part in parts):
            self._unlabelled["training.dataloader.num_workers"] = 1

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self._loader.state_dict()
        position = pickle.loads(state[self._key])  # noqa: S301  (the loader has just pickled it)
        state[self._key] = pickle.dumps(position | {_PARTITION: self._label})
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the position, or list the ``changes`` if it is one in another partition.

        Raises UserError for another TorchTitan version.
        """
        position = pickle.loads(state_dict[self._key])  # noqa: S301  (TorchTitan unpickles the same bytes)
        if ("grain" in position) == TITAN_03:
            version, install = ("0.4 or later", INSTALL_04) if TITAN_03 else ("0.3", INSTALL_03)
            raise UserError(
                f"training.dataset: only TorchTitan {version} can resume the checkpoint's data position; run `{install}`, "
                'or set checkpoint.exclude_from_loading = ["dataloader"] to read the data from its beginning'
            )
        saved = position.pop(_PARTITION, self._unlabelled)
        self.changes = [name for name, value in self._label.items() if saved.get(name) != value]
        if not self.changes:
            self._loader.load_state_dict(state_dict | {self._key: pickle.dumps(position)})


class _CountedLoader:
    """Yields the counted batches, and otherwise stands in for the loader in the user's ``batch_generator``."""

    def __init__(self, loader: Any, batches: CountedBatches) -> None:
        self._loader = loader
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def count_batches(
    trainer: Trainer, batches: CountedBatches, loader: Iterable[Any], data: RankData | None
) -> Iterable[Any]:
    """Open ``batches`` once the checkpoint is loaded, and return what to iterate instead of ``loader``.

    ``data`` has the loader's parts, if the island has split it. Call on all ranks. Raises UserError if the checkpoint has no
    position in them.
    """
    checkpoints = trainer.checkpointer
    # One more document changes the part of only one rank.
    changes = sorted(set().union(*trainer.group.all_gather(data.changes if data else set())))
    is_loaded = getattr(checkpoints, "has_loader_state", False)
    has_state = is_loaded and not changes
    may_restart = DATALOADER in getattr(checkpoints, "exclude_from_loading", ())
    may_restart |= not is_loaded and DATALOADER in getattr(trainer.config.checkpoint, "allow_missing", ())
    is_resumed = trainer.step > 0 and not getattr(checkpoints, "began_with", None)
    if is_resumed and not (has_state or may_restart):
        settings = ", ".join(changes) or f"{_FOLDING} and the loader's settings"
        raise UserError(
            f"data: the checkpoint of step {trainer.step} has a position in data that was split otherwise; restore "
            f"{settings}, or, {RESTART}. If the setting is there already, add checkpoint.load_step = {trainer.step}"
        )
    step = trainer.step if is_resumed or has_state else 0
    batches.open(_counted_parts(trainer, loader, data), step, has_state=has_state, may_restart=may_restart)
    return _CountedLoader(loader, batches)


def _counted_parts(trainer: Trainer, loader: Iterable[Any], data: RankData | None) -> Parts:
    rank, ranks = _data_parallel_rank(trainer)
    parts = Parts(loaders={rank: loader}, count=ranks, rank=rank, ranks=ranks)
    if data is not None:  # the user's ``train`` may have wrapped the loader
        split = data.parts()
        parts = split if loader is trainer.dataloader else replace(parts, islands=split.islands)
    rows = local_batch_size(trainer) * trainer.gradient_accumulation_steps // batches_per_step(trainer)
    return replace(parts, rows=max(1, rows), seq_len=trainer.config.training.seq_len)


def skip_merged_batches(batches: CountedBatches, setup: Setup, heartbeat: Callable[[], None]) -> None:
    """Skip the batches that the run has merged, or as many as there is time for before a drain. Call on all ranks."""
    if not batches.behind():
        return
    reported = time.monotonic() - SKIP_REPORT_S

    def must_stop() -> bool:
        nonlocal reported
        heartbeat()
        if setup.group.is_gateway and time.monotonic() - reported >= SKIP_REPORT_S:
            reported = time.monotonic()
            logger.info("the loader skips %d more batches, which the model has had", batches.behind())
        # Only the state of an outer loop tells the next job how far to skip.
        return setup.group.any(setup.drain.is_set() and setup.config.traits.shared_anchor)

    batches.catch_up(must_stop)


def has_other_islands_loader(point: BranchPoint, island: int) -> bool:
    """Return whether the loader's state in a checkpoint is known to belong to another island."""
    saved = point.stored.description.get("own", {}).get(KEY)
    return bool(saved) and Series(*saved["series"]).island != island


def inherit_positions(point: BranchPoint, batches: CountedBatches, setup: Setup) -> None:
    """Continue after the batches that a branch's run has merged. Raises UserError on all ranks."""
    description = point.stored.description
    outer = description.get("outer", {})
    positions = {name: end for name, end in outer.get("positions", {}).items() if series_of(name)}
    batches.restore(description.get("own", {}).get(KEY))
    if not is_counted(positions):
        is_of_corpus = setup.group.broadcast(setup.group.is_gateway and point.positions() is not None)
        islands = range(setup.config.num_islands) if outer or batches.is_at_beginning else [setup.island]
        # The other islands learn from these names that only their own checkpoints have their positions.
        unknown = set() if is_of_corpus else set(islands) - latest_series(positions).keys()
        positions |= {Series(island, 0, UNCOUNTED).stream(0): 1 for island in unknown}
    try:
        batches.follow(positions)
    except UserError:
        # A branch that has begun has positions of its own. Otherwise the join meets these again, and raises the error.
        if not setup.config.traits.shared_anchor:
            raise
    batches.inherited = positions


class FoldedData(RankData):
    """Builds the user's loader as rank ``island * count + n`` of ``islands * count``, for each n that this rank reads.

    Every island has the same ``count`` of parts, whatever its size. Parts that followed each island's own ranks would
    overlap between unequal islands, and could not be resumed on other ranks.
    """

    def __init__(self, count: int, island: int, islands: int) -> None:
        """Raises UserError if the island has no part."""
        if island >= islands:
            raise UserError(
                f"island.id: data.loader_ranks splits the data among islands 0 to {islands - 1}, so island {island} "
                "would repeat their samples; raise semi_sync.num_islands"
            )
        self._count = count
        self._island = island
        self._islands = islands

    def intercept(self, config: Any) -> Any:
        """Return a copy of a loader's config whose ``build`` opens the parts, so that the trainer has no other loader."""
        kind = type(config)

        def build(own: Any, **arguments: Any) -> Any:
            return self._open(lambda **place: kind.build(own, **arguments | place), arguments)

        return derive(config, type(kind.__name__, (kind,), {"__slots__": (), "build": build}))

    def _open(self, build: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        reader = Reader(
            rank=arguments["dp_rank"],
            ranks=arguments["dp_world_size"],
            island=self._island,
            islands=self._islands,
        )
        self._reader = reader
        self._parts = []
        for number in range(reader.rank % self._count, self._count, reader.ranks):
            place = {
                "dp_rank": self._island * self._count + number,
                "dp_world_size": self._islands * self._count,
            }
            loader = build(**place)
            outlast_signals(loader)
            self._parts.append((loader, _PartState(loader, number, self._count, place)))
        return self._parts[0][0] if reader.ranks == self._count else self

    def keep_parts(self, keys: Iterable[str]) -> bool:
        """Return whether the checkpoint that has these flat keys has a position for each part."""
        stored = {key for key in keys if key.startswith(f"{DATALOADER}.")}
        wanted = {f"{DATALOADER}.{name}" for name in ("world_size", *map(_part_key, range(self._count)))}
        return stored == wanted

    def parts(self) -> Parts:
        return replace(super().parts(), divide=None)  # data.loader_ranks fixes their number

    def _workers(self) -> int:
        return int(getattr(self._parts[0][0], "num_workers", 0))


class _PartState:
    """One part's state under a key of its own. A checkpoint keeps one value of a key that several ranks have."""

    def __init__(self, loader: Any, number: int, count: int, place: dict[str, int]) -> None:
        self._loader = loader
        self._key = _part_key(number)
        self._count = count
        self._place = place
        self.changes: list[str] = []

    def state_dict(self) -> dict[str, Any]:
        state = {"place": self._place, "loader": self._loader.state_dict()}
        return {"world_size": self._count, self._key: pickle.dumps(state)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = pickle.loads(state_dict[self._key])  # noqa: S301  (DCP unpickles the same file)
        is_same = isinstance(state, dict) and state.get("place") == self._place
        self.changes = [] if is_same else [_FOLDING]
        if is_same:
            self._loader.load_state_dict(state["loader"])


def _part_key(number: int) -> str:
    return f"dp_rank_{number}"


def ending_together(
    batches: Iterator[Any], per_step: int, on_any_rank: Callable[[bool], bool]
) -> Iterator[Any]:
    """Yield the batches until a rank has too few for a step. Otherwise the others would wait for that rank in the step."""
    while True:
        drawn = []
        with suppress(DataloaderExhaustedError):  # raised below, on all ranks
            drawn = list(islice(batches, per_step))
        if on_any_rank(len(drawn) < per_step):
            raise DataloaderExhaustedError
        yield from drawn


def first_digest(batch: Any, seq_len: int) -> str:
    """Return a hash of a batch's first sequence, by which islands that read the same data are recognized.

    If the batch has another format than TorchTitan's, all its values count. It is "" if there are none.
    """
    with suppress(AttributeError, LookupError, TypeError):  # the user's batch may have any format
        inputs = batch.as_input_dict() if hasattr(batch, "as_input_dict") else batch[0]
        return xxhash.xxh3_64_hexdigest(repr(inputs["input"].flatten()[:seq_len].tolist()).encode())
    values = list(_values_in(batch))
    return xxhash.xxh3_64_hexdigest(repr(values).encode()) if values else ""


def _values_in(batch: Any) -> Iterator[Any]:
    """Yield the contents of the tensors, arrays and texts in a batch of any format."""
    for leaf in tree_leaves(batch):
        if hasattr(leaf, "tolist"):
            yield leaf.tolist()
        elif isinstance(leaf, str | bytes):
            yield leaf
        elif is_dataclass(leaf):
            yield from _values_in([getattr(leaf, field.name) for field in fields(leaf)])
