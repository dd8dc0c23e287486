"""Plan an attempt's transfers: whole payloads among few islands, slices to their owners and back among many."""

from collections.abc import Sequence

import torch

from torchtitan_diloco.exchange.peer.effects import Offer, Stage, Transfer
from torchtitan_diloco.exchange.transport import Merge
from torchtitan_diloco.outer.merge.slices import FEW, Division, owners


def first_transfer(offer: Offer, island: int, merge: Merge) -> Transfer:
    """Plan the first transfer after participants are selected. All members compute the same plan."""
    assert offer.roll is not None
    members, contributors = offer.roll.members, offer.roll.contributors
    sizes = merge.sizes(offer.header.fragment) if len(members) > FEW else ()
    stage: Stage = "whole"
    size, sends = offer.payload.nbytes, [offer.payload] * len(members)
    if len(sizes) > 1:
        stage, offer.division = "slices", Division(owners(members, len(sizes)), sizes)
        size, sends = offer.division.nbytes(island), [offer.division.part(offer.payload, i) for i in members]
    # A non-contributing member receives the result and owns slices, but sends no delta.
    if island not in contributors:
        sends = [offer.payload[:0]] * len(members)
    return _bulk(offer, stage, sends, [size if i in contributors else 0 for i in members])


def second_transfer(offer: Offer, part: torch.Tensor) -> Transfer:
    """Plan the all-gather of the merged slices."""
    assert offer.roll is not None and offer.division is not None
    coming = [offer.division.nbytes(i) for i in offer.roll.members]
    return _bulk(offer, "merged", [part] * len(coming), coming)


def _bulk(offer: Offer, stage: Stage, sends: Sequence[torch.Tensor], sizes: Sequence[int]) -> Transfer:
    assert offer.epoch is not None and offer.roll is not None
    offer.stage = stage
    members = tuple(m for m in offer.epoch.members if m.island in offer.roll.members)
    return Transfer(
        (offer.slot, offer.epoch.id),
        stage,
        offer.header.fragment,
        members,
        whole=members == offer.epoch.members,
        sends=tuple(sends),
        sizes=tuple(sizes),
    )
