"""Plan an attempt's transfers: whole payloads among few islands, slices to their owners and back among many."""

from collections.abc import Sequence
from typing import cast

import torch

from torchtitan_diloco.exchange.peer.messages import Offer, Stage, Transfer
from torchtitan_diloco.exchange.transport import Merge
from torchtitan_diloco.outer.merge.slices import FEW, Division, owners
from torchtitan_diloco.outer.merge.tensor_merger import TensorMerger


def first_transfer(offer: Offer, island: int, merge: Merge) -> Transfer:
    """Plan the first transfer after participants are selected. All members compute the same plan."""
    assert offer.participants is not None
    members = offer.participants.members
    contributors = offer.participants.contributors
    sizes, result_sizes = _slice_sizes(merge, offer.header.fragment, offer.slot, len(members))
    stage: Stage = "whole"
    size = offer.payload.nbytes
    sends = [offer.payload] * len(members)
    if sizes:
        division = Division(owners(members, len(sizes)), sizes)
        stage = "slices"
        offer.division = Division(division.owners, result_sizes)
        size = division.nbytes(island)
        sends = [division.part(offer.payload, i) for i in members]
    # A non-contributing member receives the result and owns slices, but sends no delta.
    if island not in contributors:
        sends = [offer.payload[:0]] * len(members)
    return _bulk(offer, stage, sends, [size if i in contributors else 0 for i in members])


def second_transfer(offer: Offer, part: torch.Tensor) -> Transfer:
    """Plan the all-gather of the merged slices."""
    assert offer.participants is not None and offer.division is not None
    coming = [offer.division.nbytes(i) for i in offer.participants.members]
    return _bulk(offer, "merged", [part] * len(coming), coming)


def _slice_sizes(
    merge: Merge, fragment: int, slot: int, members: int
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the slice sizes of a payload and of the result. Both are empty if every member merges for itself."""
    merger = cast(TensorMerger, merge)  # the widest interface; a plug-in's may have only that of ``Merge``
    if getattr(merge, "needs_owners", False):
        return merger.sizes(fragment, slot), merger.result_sizes(fragment, slot)
    # Each of M islands sends M - 1 payloads in an all-gather, but only 2 (M - 1) / M through owners.
    sizes = merge.sizes(fragment) if members > FEW else ()
    if len(sizes) <= 1:
        return (), ()
    result_sizes = merger.result_sizes(fragment, slot) if hasattr(merge, "result_sizes") else sizes
    return sizes, result_sizes


def _bulk(offer: Offer, stage: Stage, sends: Sequence[torch.Tensor], sizes: Sequence[int]) -> Transfer:
    assert offer.epoch is not None and offer.participants is not None
    offer.stage = stage
    members = tuple(m for m in offer.epoch.members if m.island in offer.participants.members)
    return Transfer(
        (offer.slot, offer.epoch.id),
        stage,
        offer.header.fragment,
        members,
        whole=members == offer.epoch.members,
        sends=tuple(sends),
        sizes=tuple(sizes),
    )
