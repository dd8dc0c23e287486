"""Load the global model of another run's checkpoint or milestone, whatever its method, fragments and gateways."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product

import torch

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import MergeConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.fragments import Fragment, TensorSpec, fingerprint, from_layout
from torchtitan_diloco.outer.gossip import blocks_of
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint, Stored
from torchtitan_diloco.store.outer_state import parts_by_tensor, read_range

Layout = dict[str, Fragment]
"""The content of each stored tensor, by its name."""


def load_global_model(point: BranchPoint, setup: Setup) -> list[str]:
    """Overwrite the island's parameters with the stored anchors, if there are any. Call on all ranks.

    Rank 0 holds one layer at a time. Returns warnings. Raises UserError if a milestone does not cover the model.
    """
    if not (anchors := point.anchors()):
        return []
    parameters = setup.parameters
    specs = parameters.specs | parameters.omitted
    layout = _stored_layout(point, setup.config, specs, parameters.specs)
    covered = {piece.spec.name for fragment in (layout or {}).values() for piece in fragment.pieces}
    if layout is None:
        problem = "its anchors fit neither [model] nor the fragments of [semi_sync]"
        if point.anchors_only:
            raise UserError(f"{SETTING}: {point.stored.folder}: {problem}; use the settings of its run")
        return [
            f"{problem}, so the branch starts from one island's weights instead of the global model; use the settings "
            "of its run, or `torchtitan-diloco export --format dcp`"
        ]
    if point.anchors_only and (missing := sorted(specs.keys() - covered)):
        raise UserError(
            f"{SETTING}: the milestone {point.stored.folder} lacks {missing[0]}, which its run had frozen or did not "
            "have; give a checkpoint"
        )
    for block in blocks_of(specs[name] for name in covered).values():
        flat = None
        if setup.group.is_gateway:
            for stored, weight in anchors:
                values = _read(stored, layout, block).mul_(weight)
                flat = values if flat is None else flat.add_(values)
        parameters.scatter(block, flat)
    return []


def _stored_layout(
    point: BranchPoint,
    config: SemiSyncConfig,
    specs: Mapping[str, TensorSpec],
    trained: Mapping[str, TensorSpec],
) -> Layout | None:
    """Return the layout of the anchors, or None if no layout of these tensors has their fingerprint."""
    description = point.stored.description
    if "gossip" in description:
        for tensors in (specs, trained):
            blocks = blocks_of(tensors.values())
            if fingerprint(list(blocks.values())) == description["gossip"]["layout"]:
                return {f"anchor.{name}": block for name, block in blocks.items()}
        return None
    for fragments in _partitions(point, config, specs, trained):
        if fingerprint(fragments) == description["own"]["layout"]:
            return {f"anchor.{fragment.index}": fragment for fragment in fragments}
    return None


def _partitions(
    point: BranchPoint,
    config: SemiSyncConfig,
    specs: Mapping[str, TensorSpec],
    trained: Mapping[str, TensorSpec],
) -> Iterator[Sequence[Fragment]]:
    """Yield the recorded partition or, since the hub and earlier releases record none, those that the run may have used."""
    with suppress(KeyError):
        yield from_layout(point.record["layout"], specs)
    count = len(point.stored.description["outer"]["fragments"])
    modules = point.hub_settings.get("semi_sync.module_fqns_per_fragment") or []

    candidates = [config] + [
        replace(config, fragments=count, fragment_by=by, module_fqns_per_fragment=modules, merge=merge)
        for by in ("tensor", "layer", "sequential")
        for merge in (config.merge, MergeConfig())  # some merge rules keep tensors whole
    ]
    for whole, candidate, tensors in product((False, True), candidates, (specs, trained)):
        with suppress(UserError):
            yield partition(candidate, list(tensors.values()), whole_tensors=whole)


def _read(stored: Stored, layout: Layout, block: Fragment) -> torch.Tensor:
    """Assemble the flat float32 values of ``block``, whose pieces are whole tensors."""
    flat = torch.empty(block.numel, dtype=torch.float32)
    files = parts_by_tensor(stored.description["tensors"])
    targets = {piece.spec.name: piece for piece in block.pieces}
    for name, fragment in layout.items():
        paths = {first: stored.folder / file for first, file in files[name].items()}
        for piece in fragment.pieces:
            if piece.numel and (target := targets.get(piece.spec.name)):
                row_length = piece.spec.numel // piece.spec.rows
                start = target.offset + piece.start * row_length
                read_range(paths, piece.offset, flat[start : start + piece.numel])
    return flat
