"""Connect the trainer's loader to the count of its batches, by which a position outlasts the island's checkpoints."""

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

from torchtitan.components.checkpointer import DATALOADER

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.loader_series import (
    UNCOUNTED,
    Series,
    is_counted,
    latest_series,
    series_of,
)
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.counted import KEY, RESTART, CountedBatches, Parts
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.titan.api import DATA_PARALLEL, Trainer, batches_per_step, local_batch_size
from torchtitan_diloco.titan.loaders.upstream import RankData

logger = logging.getLogger(__name__)

REPORT_S = 30.0  # between two log lines of a long skip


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

    ``data`` has the loader's parts, if the island has split it. Raises UserError if the checkpoint has no position in them.
    """
    checkpoints = trainer.checkpointer
    has_state = getattr(checkpoints, "has_loader_state", False) and (data is None or data.has_state)
    may_restart = DATALOADER in getattr(checkpoints, "exclude_from_loading", ())
    is_resumed = trainer.step > 0 and not getattr(checkpoints, "began_with", None)
    if is_resumed and batches.is_strict and not (has_state or may_restart):
        raise UserError(
            f"data: the checkpoint of step {trainer.step} has a position in data that was split otherwise; restore "
            f"data.loader_ranks, island.id, semi_sync.num_islands and the loader's settings, or, {RESTART}"
        )
    step = trainer.step if is_resumed or has_state else 0
    batches.open(_parts(trainer, loader, data), step, has_state=has_state, may_restart=may_restart)
    return _CountedLoader(loader, batches)


def _parts(trainer: Trainer, loader: Iterable[Any], data: RankData | None) -> Parts:
    dims = trainer.parallel_dims
    mesh = dims.get_mesh(DATA_PARALLEL) if dims.dp_enabled else None
    rank, ranks = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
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
    reported = time.monotonic() - REPORT_S

    def must_stop() -> bool:
        nonlocal reported
        heartbeat()
        if setup.group.is_gateway and time.monotonic() - reported >= REPORT_S:
            reported = time.monotonic()
            logger.info("the loader skips %d more batches, which the model has had", batches.behind())
        # Only the state of an outer loop tells the next job how far to skip.
        return setup.group.any(setup.drain.is_set() and setup.config.traits.shared_anchor)

    batches.catch_up(must_stop)


# ---- branches --------------------------------------------------------------------------------------------------------


def has_other_islands_loader(point: BranchPoint, island: int) -> bool:
    """Return whether the loader's state in a checkpoint is known to belong to another island."""
    saved = point.stored.description.get("own", {}).get(KEY)
    return bool(saved) and Series(*saved["series"]).island != island


def inherit_positions(point: BranchPoint, batches: CountedBatches, setup: Setup) -> list[str]:
    """Continue after the batches that a branch's run has merged, and return the warnings. Raises UserError on all ranks."""
    description = point.stored.description
    outer = description.get("outer", {})
    positions = {name: end for name, end in outer.get("positions", {}).items() if series_of(name)}
    batches.restore(description.get("own", {}).get(KEY))
    warnings = []
    if batches.is_strict and not is_counted(positions):
        is_of_corpus = setup.group.broadcast(setup.group.is_gateway and point.positions() is not None)
        islands = range(setup.config.num_islands) if outer else [setup.island]
        # The other islands learn from these names that only their own checkpoints have their positions.
        unknown = set() if is_of_corpus else set(islands) - latest_series(positions).keys()
        positions |= {Series(island, 0, UNCOUNTED).stream(0): 1 for island in unknown}
    elif point.anchors_only and not positions:
        warnings.append(
            "a milestone has no position for this data loader, so the data is read from the beginning"
        )
    if not batches.follow(positions):
        warnings.append(
            "the run's position does not fit this data loader, so the data is read from the beginning"
        )
    batches.inherited = positions
    return warnings
