"""Pads finite data so that all data-parallel ranks run the same collectives. Padding has only ignored labels."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.distributed import utils as dist_utils

Batch = tuple[dict[str, torch.Tensor], torch.Tensor]


def even_batches(batches: Iterable[Batch], mesh: DeviceMesh | None, microbatches: int = 1) -> Iterator[Batch]:
    """This rank's batches, then padding until every rank of ``mesh`` is exhausted: a multiple of ``microbatches`` in all."""
    iterator = iter(batches)
    step = list(islice(iterator, microbatches))
    template = _template(step[0] if step else None, mesh)
    if template is None:
        return
    inputs, ignored = dict(template[0]), torch.full_like(template[1], IGNORE_INDEX)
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
