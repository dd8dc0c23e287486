"""Split data among readers, and pad their uneven parts so that all data-parallel ranks run the same collectives.

The Hugging Face datasets behind TorchTitan's loaders are split by island, then by rank, then by worker process. TorchTitan
splits by rank only. A flat split over all ranks of the run would overlap when islands differ in size, so an island's part
depends on nothing but its id and the number of islands. Padding has only ignored labels.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import datasets  # a stand-in until its first use; see `deferred_imports`
import torch
import torch.distributed as dist
from datasets.distributed import split_dataset_by_node
from torch.distributed.device_mesh import DeviceMesh
from torch.utils.data import get_worker_info
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import TITAN_03

logger = logging.getLogger(__name__)

Batch = tuple[dict[str, torch.Tensor], torch.Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class Reader:
    """One data-parallel rank of one island."""

    rank: int
    ranks: int
    island: int = 0
    islands: int = 1


def is_text_loader(config: Any) -> bool:
    """Whether ``config`` builds TorchTitan 0.3's text loader, or our chat loader, which `partition` can split."""
    if TITAN_03:
        from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader

        from torchtitan_diloco.titan.v03.chat import ChatLoader

        return type(config) in (HuggingFaceTextDataLoader.Config, ChatLoader.Config)
    return False


def sources_of(loader: Any) -> list[Any]:
    """The loader's TorchTitan datasets, each with a Hugging Face dataset in ``_data``; empty for any other loader."""
    dataset = getattr(loader, "dataset", None)
    sources = list(getattr(dataset, "_datasets", [dataset]))
    known = all(
        isinstance(getattr(source, "_data", None), datasets.Dataset | datasets.IterableDataset)
        for source in sources
    )
    return sources if known else []


def partition(loader: Any, whole: Any, reader: Reader, section: str) -> None:
    """Restrict ``loader``, which has not been iterated yet, to the documents of ``reader``.

    Args:
        whole: The same loader built for a single rank; may be ``loader`` itself.
        section: "training" or "validation", for messages.

    Raises:
        UserError: A rank would loop over an empty dataset forever.
    """
    workers = loader.num_workers
    for source, unsplit in zip(sources_of(loader), sources_of(whole), strict=True):
        part, capacity = part_of(unsplit._data, reader, section, source.infinite)
        source._data = source._original_data = part
        workers = min(workers, capacity)
    if workers < loader.num_workers:  # a worker without data would never yield its batch
        logger.warning(
            "%s.dataloader.num_workers: using %d instead of %d, because this rank's data cannot be split further",
            section,
            workers,
            loader.num_workers,
        )
        loader.num_workers = workers
    loader.worker_init_fn = partial(_split_by_worker, loader.worker_init_fn)


def part_of(data: Any, reader: Reader, section: str, infinite: bool) -> tuple[Any, int]:
    """Return the reader's part of a dataset, and the number of workers that can share it. Raises as `partition`."""
    if not isinstance(data, datasets.Dataset):
        return _split_stream(data, reader)
    if infinite and len(data) < reader.islands * reader.ranks:
        raise UserError(
            f"{section}.dataset_path: {len(data)} document(s) cannot be split among {reader.islands} island(s) "
            f"of {reader.ranks} data-parallel rank(s); use a larger dataset or fewer ranks"
        )
    part = _shard(_shard(data, reader.islands, reader.island), reader.ranks, reader.rank)
    return part, max(len(part), 1)


def _shard(data: "datasets.Dataset", count: int, index: int) -> "datasets.Dataset":
    return split_dataset_by_node(data, index, count) if index < len(data) else data.select([])


def _split_stream(data: "datasets.IterableDataset", reader: Reader) -> tuple["datasets.IterableDataset", int]:
    """The reader's part of a streaming dataset, and the number of workers that can share it."""
    if data.num_shards < reader.islands:
        # Too few files: document k goes to island k mod islands. Several workers would each count from their own file.
        index = reader.rank * reader.islands + reader.island
        return split_dataset_by_node(data, index, reader.ranks * reader.islands), 1
    if reader.islands > 1:
        data = data.shard(reader.islands, reader.island, contiguous=False)
    files = data.num_shards if data.num_shards % reader.ranks else data.num_shards // reader.ranks
    return split_dataset_by_node(data, reader.rank, reader.ranks), files


def _split_by_worker(initialize: Callable[[int], None] | None, worker: int) -> None:
    if initialize is not None:
        initialize(worker)
    info = get_worker_info()
    assert info is not None
    for source in sources_of(info):
        if isinstance(source._data, datasets.Dataset):  # streaming datasets split themselves
            source._data = source._original_data = _shard(source._data, info.num_workers, worker)
        source.state_dict = partial(_snapshot, source.state_dict)


def _snapshot(state_dict: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """TorchTitan's state refers to live token buffers, which a worker extends before its queue has sent the state.

    Without a copy, a resumed worker may read a document twice.
    """
    return deepcopy(state_dict())


def even_batches(batches: Iterable[Batch], mesh: DeviceMesh | None, microbatches: int = 1) -> Iterator[Batch]:
    """This rank's batches, then padding until every rank of ``mesh`` is exhausted: a multiple of ``microbatches`` in all."""
    iterator = iter(batches)
    step = list(islice(iterator, microbatches))
    template = _template(step[0] if step else None, mesh)
    if template is None:
        return
    inputs = dict(template[0])
    ignored = torch.full_like(template[1], IGNORE_INDEX)
    while _on_any_rank(bool(step), mesh):
        yield from step
        for _ in range(microbatches - len(step)):
            yield dict(inputs), ignored
        step = list(islice(iterator, microbatches)) if len(step) == microbatches else []


def pad_rows(batch: Batch, rows: int) -> Batch:
    """Extend a short last batch to ``rows`` sequences, since pipeline stages exchange tensors of fixed shapes."""
    inputs, labels = batch
    if len(labels) == rows:
        return batch
    index = torch.arange(rows).clamp(max=len(labels) - 1)
    padded = labels[index]
    padded[len(labels) :] = IGNORE_INDEX
    return {name: tensor[index] for name, tensor in inputs.items()}, padded


def stack_rows(sequences: Sequence[Batch], rows: int) -> Iterator[Batch]:
    """Join batches of one sequence into new batches of ``rows``, and pad the last."""
    for first in range(0, len(sequences), rows):
        inputs, labels = zip(*sequences[first : first + rows], strict=True)
        joined = {name: torch.cat([one[name] for one in inputs]) for name in inputs[0]}
        yield pad_rows((joined, torch.cat(labels)), rows)


def _template(first: Batch | None, mesh: DeviceMesh | None) -> Batch | None:
    """A valid model input; another rank's if this one has no data."""
    if mesh is None or not _on_any_rank(first is None, mesh):
        return first
    gathered: list[Any] = [None] * mesh.size()
    dist.all_gather_object(gathered, first, group=mesh.get_group())
    return next(filter(None, gathered), None)


def _on_any_rank(flag: bool, mesh: DeviceMesh | None) -> bool:
    if mesh is None:
        return flag
    return bool(dist_utils.dist_max(torch.tensor(int(flag), device=mesh.device_type), mesh))
