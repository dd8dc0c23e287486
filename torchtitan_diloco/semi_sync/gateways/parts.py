"""Divide fragments among gateways, and encode and decode one gateway's part.

Parts end at the codecs' block boundaries. The gateways' encodings are therefore byte ranges of the payload that a single
gateway would send, and other islands cannot tell the difference.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise

import torch

from torchtitan_diloco.outer.codec import Plan
from torchtitan_diloco.outer.merge.merger import DELTA, Merger, Segment
from torchtitan_diloco.outer.sharded import Extent


def divide(merger: Merger, fragment: int, gateways: Sequence[int]) -> tuple[Extent, ...]:
    """Return nearly equal ranges of a fragment's values. A fragment of few blocks leaves some gateways without one."""
    segments = [segment for segment in merger.segments(fragment, 0) if segment.channel == DELTA]
    numel = segments[-1].stop
    cuts = []
    for number in range(len(gateways)):
        ideal = numel * number // len(gateways)
        # The codec's blocks count from the start of a segment, not of the fragment.
        start = max(segment.start for segment in segments if segment.start <= ideal)
        cuts.append(ideal - (ideal - start) % merger.unit)
    ranges = zip(gateways, pairwise([*cuts, numel]), strict=True)
    return tuple(Extent(rank, start, stop) for rank, (start, stop) in ranges if start < stop)


def at_tensor_edges(parts: Sequence[Extent], edges: Sequence[int]) -> tuple[Extent, ...]:
    """Move each cut between two parts to the nearest of ``edges``, which include both ends. Drop the empty parts."""
    cuts = [min(edges, key=lambda edge: abs(edge - part.start)) for part in parts]
    ranges = zip(parts, pairwise([*cuts, parts[-1].stop]), strict=True)
    return tuple(Extent(part.rank, start, stop) for part, (start, stop) in ranges if start < stop)


def encoded_extents(segments: Sequence[Segment], parts: Sequence[Extent], nbytes: int) -> list[Extent]:
    """Assign the bytes of an encoding to the gateways. Headers between the segments go to the end of the first part."""
    extents = []
    headers = []
    end = 0
    for segment in segments:
        # An encoding has sections, such as scales and values, and a part has one range in each of them.
        sections = segment.codec.sections
        *bases, stop = accumulate(sections(segment.stop - segment.start), initial=segment.offset)
        headers.append(Extent(parts[0].rank, end, segment.offset))
        end = stop
        for part in parts:
            if common := _common(segment, part):
                lows = sections(common.start - segment.start)
                highs = sections(common.stop - segment.start)
                extents += [
                    Extent(part.rank, b + lo, b + hi) for b, lo, hi in zip(bases, lows, highs, strict=True)
                ]
    trailer = Extent(parts[0].rank, end, nbytes)
    return [e for e in (*extents, *headers, trailer) if e.start < e.stop]


def encode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor],
    payload: torch.Tensor,
    seed: int | None,
    keep_error: bool,
) -> None:
    """Encode a part of each channel. With ``keep_error``, the delta is overwritten with its encoding error."""
    for channel, plan, here, encoded in _plans(segments, part):
        source = values[channel][here]
        error = source if keep_error and channel == DELTA else None
        plan.encode(source, payload[encoded], seed, error, first=part.start + here.start)


def decode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor],
    payloads: Sequence[torch.Tensor],
    weights: Sequence[float] | None,
) -> None:
    """Decode a part of one payload into ``values`` or, with ``weights``, of the weighted sum of several.

    These may also come one after the other in a single payload (see ``ForwardingMerger``).
    """
    if weights and len(payloads) < len(weights):
        nbytes = sum(s.codec.nbytes(len(_common(s, part))) for s in segments)
        payloads = payloads[0].split(nbytes)[: len(weights)]
    for channel, plan, here, encoded in _plans(segments, part):
        if weights is None:
            plan.decode(payloads[0][encoded], values[channel][here])
        else:
            plan.weighted_sum([payload[encoded] for payload in payloads], weights, values[channel][here])


def _plans(segments: Sequence[Segment], part: Extent) -> Iterator[tuple[str, Plan, slice, slice]]:
    """Yield each segment's channel and plan, and its ranges in the part's values and in the part's bytes."""
    at = 0
    for segment in segments:
        if common := _common(segment, part):
            plan = segment.codec.prepare(len(common))
            here = slice(common.start - part.start, common.stop - part.start)
            yield segment.channel, plan, here, slice(at, at + plan.nbytes)
            at += plan.nbytes


def _common(segment: Segment, part: Extent) -> range:
    return range(max(segment.start, part.start), min(segment.stop, part.stop))
