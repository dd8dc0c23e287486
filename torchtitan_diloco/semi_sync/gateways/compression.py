"""Encode, decode and average payloads on the gateways, each for its own part."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch

from torchtitan_diloco.config.schema.semi_sync import merge_weight
from torchtitan_diloco.outer.codec import noise_seed
from torchtitan_diloco.outer.codec.feedback import decayed
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels.tiles import Flat, Values, whole
from torchtitan_diloco.outer.merge.merger import DELTA, Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged, weights_of
from torchtitan_diloco.outer.partial_checksum import compile_checksums
from torchtitan_diloco.outer.quorum import Weight
from torchtitan_diloco.outer.sharded import Extent, ShardedTensor, copy_bytes, map_parts
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.compression import Compressor, compile_kernels, has_island_residuals
from torchtitan_diloco.semi_sync.gateways.storage import (
    PendingDecode,
    ShardedStorage,
    decode_part,
    encode_part,
)
from torchtitan_diloco.util.phases import timed


class ShardedCompressor(Compressor):
    """A ``Compressor`` of sharded tensors. All ranks construct it, and rank 0 uses it.

    ``encode`` runs in the data path's thread, and ``_encode_part`` in a thread of each gateway's ``RankPool``. An
    encoding error is only a candidate until ``settle`` learns that its delta was counted, so a failed slot leaves the
    residual as it was.
    """

    def __init__(self, setup: Setup, fragments: Sequence[Fragment], storage: ShardedStorage) -> None:
        self._setup = setup
        self._fragments = fragments
        self._storage = storage
        self._shared = storage.pool.share(self)
        weight = merge_weight(setup.config.merge, setup.config.outer)
        self.merge = cast(Merger, ShardedMerger(storage, weight))
        self._residuals: dict[int, torch.Tensor] = {}
        self._candidates: dict[int, torch.Tensor] = {}
        held = [
            fragment.numel
            for fragment, parts in zip(fragments, storage.parts, strict=True)
            if any(part.rank == setup.group.rank for part in parts)
        ]
        compile_checksums(held)
        compile_kernels(held)

    def encode(self, fragment: int, slot: int, delta: Values, **moments: torch.Tensor) -> torch.Tensor:
        assert delta.spare is not None
        anchor = delta.anchor if isinstance(delta, PseudoGradient) else None
        payload = self._new_payload(fragment, slot, moments)
        residual = self._residual(fragment)
        call = (self._shared, fragment, slot, {DELTA: delta.spare, **moments}, anchor, residual, payload)
        parts = self._storage.parts[fragment]
        squares = self._storage.pool.run({p.rank: (ShardedCompressor._encode_part, *call, p) for p in parts})
        if isinstance(delta, PseudoGradient):
            delta.squares = {part.start: square for part, square in zip(parts, squares, strict=True)}
        if residual is not None:
            self._candidates[fragment] = delta.spare  # the gateways have overwritten the delta with its error
        return payload

    @timed("encode")
    def _encode_part(
        self,
        fragment: int,
        slot: int,
        values: Mapping[str, torch.Tensor],
        anchor: torch.Tensor | None,
        residual: torch.Tensor | None,
        payload: torch.Tensor,
        part: Extent,
    ) -> float:
        """Run on a gateway. With ``anchor``, the delta's buffer holds the local parameters; return its squared norm then."""
        delta = None
        if anchor is not None:
            delta = PseudoGradient(self._fragments[fragment], anchor, Flat(values[DELTA]), part.start)
        seed = noise_seed(self._setup.run_id, slot, fragment, self._setup.island)
        segments = self.merge.segments(fragment, slot, chosen=values)
        if residual is None:  # the encoder subtracts tile by tile
            sources: Mapping[str, torch.Tensor | Values] = (
                values if delta is None else {**values, DELTA: delta}
            )
            encode_part(segments, part, sources, payload, seed, keep_error=False)
        else:
            if delta is not None:
                whole(delta)  # in place
            values[DELTA].add_(residual)
            encode_part(segments, part, values, payload, seed, keep_error=True)
            decayed(values[DELTA], self._setup.config.codec.error_decay)
        return 0.0 if delta is None else delta.square

    def blank(self, fragment: int, slot: int = 0) -> torch.Tensor:
        return _zeroed(self._new_payload(fragment, slot))

    def settle(self, fragment: int, slot: int, committed: bool, counted: bool) -> None:
        self.merge.settle(fragment, slot, committed)
        candidate = self._candidates.pop(fragment, None)
        if counted and candidate is not None:
            self._residuals[fragment] = candidate

    def reset(self, fragment: int) -> None:
        self.merge.reset(fragment)
        self._candidates.pop(fragment, None)
        self._residuals.pop(fragment, None)

    def residuals(self) -> dict[str, torch.Tensor]:
        held = {f"residual.{f.index}": self._residual(f.index) for f in self._fragments}
        return {name: tensor for name, tensor in held.items() if tensor is not None} | self.merge.residuals()

    def restore(self, tensors: dict[str, torch.Tensor]) -> None:
        if self._setup.config.codec.error_feedback and has_island_residuals(tensors):
            self._residuals = {f.index: tensors[f"residual.{f.index}"] for f in self._fragments}
        self.merge.restore(tensors)

    def _new_payload(self, fragment: int, slot: int, chosen: Collection[str] = ()) -> ShardedTensor:
        nbytes = sum(self.merge.sizes(fragment, slot, chosen))
        return self._storage.new_payload(fragment, slot, nbytes, result=False)

    def _residual(self, fragment: int) -> torch.Tensor | None:
        """Return the error-feedback residual, which starts at zero, or None without error feedback."""
        if self._setup.config.codec.error_feedback and fragment not in self._residuals:
            self._residuals.setdefault(fragment, _zeroed(self._storage.new_values(fragment)))
        return self._residuals.get(fragment)


class ShardedMerger:
    """Wraps the island's ``Merger``, so that merged deltas are sharded. Slices that the island owns stay on rank 0.

    The transport's threads call it on rank 0, and each gateway decodes its own part.
    """

    def __init__(self, storage: ShardedStorage, weight: Weight) -> None:
        self._storage = storage
        self._merger = storage.merger
        self._weight: Weight = weight
        self._shared = storage.pool.share(storage.merger)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._merger, name)

    def __call__(self, fragment: int, contributions: Sequence[Contribution]) -> tuple[Merged, list[float]]:
        self._merger.settle(fragment, -1, committed=False)  # drop the residuals of an aborted attempt
        ordered = sorted(contributions, key=lambda c: c.island)
        weights = weights_of(ordered, self._weight)
        payloads = [c.payload for c in ordered]
        return self._decode(fragment, 0, payloads, weights, result=False), weights

    def decode(self, fragment: int, payload: torch.Tensor) -> Merged:
        slot, consensus = self._merger.read_headers(fragment, payload)
        weights = self._merger.weights_in(fragment, payload)
        merged = self._decode(fragment, slot, [payload], weights, result=True)
        return replace(merged, consensus=consensus)

    def _decode(
        self,
        fragment: int,
        slot: int,
        payloads: list[torch.Tensor],
        weights: list[float] | None,
        *,
        result: bool,
    ) -> Merged:
        """Set up the decoding on the gateways. ``result`` says that the payload is a slot's result, not an island's delta."""
        storage = self._storage

        def on_gateways(payload: torch.Tensor) -> torch.Tensor:
            if isinstance(payload, ShardedTensor):
                return payload
            # Over gloo, the peers' payloads arrive whole on rank 0.
            target = storage.new_payload(fragment, slot, payload.nbytes, result=result)
            return copy_bytes(target, payload, phase="relay")

        sharded = [on_gateways(payload) for payload in payloads]
        segments = self._merger.segments(fragment, slot, result, self._merger.chosen_in(payloads[0]))
        channels = dict.fromkeys(segment.channel for segment in segments)
        values = {channel: storage.new_values(fragment) for channel in channels}
        call = (_decode_part, self._shared, fragment, slot, result)
        calls = {part.rank: (*call, part, values, sharded, weights) for part in storage.parts[fragment]}
        moments = {name: tensor for name, tensor in values.items() if name != DELTA}
        return Merged(values[DELTA], PendingDecode(values[DELTA], calls), moments)


def _decode_part(
    merger: Merger,
    fragment: int,
    slot: int,
    result: bool,
    part: Extent,
    values: Mapping[str, torch.Tensor],
    *arguments: Any,
) -> Merged:
    return decode_part(merger.segments(fragment, slot, result, values), part, values, *arguments)


def _zeroed(tensor: torch.Tensor) -> torch.Tensor:
    map_parts(_zero, tensor)
    return tensor


def _zero(part: torch.Tensor) -> None:
    part.zero_()
