"""Weighted average over a session's group, computed in place and in stripes of a few messages.

A pair swaps its values. A larger group runs a reduce-scatter and an all-gather, so each of M islands sends 2 (M - 1) / M
payloads. Wherever a message is missing, the island keeps its own values. Otherwise all islands get the same bits.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch
import xxhash

from torchtitan_diloco.exchange.gossip.channel import MESSAGE_VALUES, tensor_of
from torchtitan_diloco.exchange.gossip.session import Session
from torchtitan_diloco.outer.codec.codec import Codec
from torchtitan_diloco.outer.digest import is_finite

# The last byte of a message.
PLAIN = b"p"
ENCODED = b"e"

Stripe = tuple[str, int, int]
"""A block's name and a range of its elements."""


@dataclass(slots=True)
class Average:
    """One average, on the gateway.

    Attributes:
        values: Finite, flat float32 tensors by block. Overwritten with the result.
        weights: By island; they need not be normalized.
        compress: Whether this island encodes its messages with ``codec``.
        origin: If not empty, encoded messages hold the difference from this point.
    """

    session: Session
    values: Mapping[str, torch.Tensor]
    weights: Mapping[int, float]
    codec: Codec
    compress: bool
    origin: Mapping[str, torch.Tensor]

    def run(self) -> None:
        count = len(self.session.group)
        length = MESSAGE_VALUES * (count if count > 2 else 1)
        stripes = [
            (name, start, min(start + length, len(flat)))
            for name, flat in sorted(self.values.items())
            for start in range(0, len(flat), length)
        ]
        self.session.in_parallel(self._mix, stripes)

    def _mix(self, stripe: Stripe) -> None:
        """Average one stripe. Several threads do so at once, and need no lock because stripes do not overlap."""
        session = self.session
        if len(session.missed) == len(session.partners):
            return
        if len(session.partners) > 1:
            self._all_reduce(stripe)
            return
        (partner,) = session.partners
        message = self._encode("part", stripe)
        session.send(partner, _topic("part", stripe), message)
        theirs = self._receive(partner, "part", stripe)
        # Both islands average the values as the codec has rounded them, so that they get the same bits.
        mine = self._decode(message, stripe)
        if theirs is not None and mine is not None:
            self._store(stripe, self._mean({session.island: mine, partner: theirs}))

    def _all_reduce(self, stripe: Stripe) -> None:
        session = self.session
        name, start, stop = stripe
        count = len(session.group)
        cuts = [start + (stop - start) * i // count for i in range(count + 1)]
        owned = {island: (name, cuts[i], cuts[i + 1]) for i, island in enumerate(session.group)}
        mine = owned[session.island]

        # Reduce-scatter: each island averages the range that it owns.
        for peer in session.partners:
            session.send(peer, _topic("part", owned[peer]), self._encode("part", owned[peer]))
        parts = {session.island: _view(self.values, mine)}
        for peer in reversed(session.partners):  # the order of arrival
            if (part := self._receive(peer, "part", mine)) is not None:
                parts[peer] = part
        self._store(mine, self._mean(parts))

        # All-gather. The owner also keeps the rounded mean, as its partners will.
        message = self._encode("mean", mine)
        self._store(mine, self._decode(message, mine))
        for peer in session.partners:
            session.send(peer, _topic("mean", mine), message)
        for peer in reversed(session.partners):
            self._store(owned[peer], self._receive(peer, "mean", owned[peer]))

    def _mean(self, parts: dict[int, torch.Tensor]) -> torch.Tensor:
        """Multiply and add separately, in island order, which gives the same bits on every CPU."""
        total = math.fsum(self.weights[island] for island in parts)
        mean = torch.zeros_like(parts[self.session.island])
        for island in sorted(parts):
            share = self.weights[island] / total if total else 1 / len(parts)
            mean += parts[island] * share
        return mean

    def _store(self, stripe: Stripe, values: torch.Tensor | None) -> None:
        if values is not None:
            _view(self.values, stripe).copy_(values)

    def _receive(self, peer: int, kind: str, stripe: Stripe) -> torch.Tensor | None:
        message = self.session.receive(peer, _topic(kind, stripe))
        if message is None:
            return None
        values = self._decode(message, stripe)
        if values is None:
            self.session.drop(peer, "it sent malformed or non-finite values")
        return values

    def _encode(self, kind: str, stripe: Stripe) -> bytes:
        values = _view(self.values, stripe)
        if not self.compress:
            return b"".join((values.numpy().data, PLAIN))
        if self.origin:
            values = values - _view(self.origin, stripe)
        plan = self.codec.prepare(len(values))
        buffer = torch.empty(plan.nbytes, dtype=torch.uint8)
        name = f"{self.session.turn}/{self.session.island}/{_topic(kind, stripe)}"
        plan.encode(values, buffer, seed=xxhash.xxh32_intdigest(name.encode()))
        return b"".join((buffer.numpy().data, ENCODED))

    def _decode(self, message: bytes, stripe: Stripe) -> torch.Tensor | None:
        """Return None unless the message holds finite values of the right length."""
        _, start, stop = stripe
        numel = stop - start
        body = memoryview(message)[:-1]
        form = message[-1:]
        if form == PLAIN and len(body) == 4 * numel:
            values = tensor_of(body)
        elif form == ENCODED and len(body) == self.codec.nbytes(numel):
            values = torch.empty(numel, dtype=torch.float32)
            self.codec.prepare(numel).decode(tensor_of(body, np.uint8), values)
            if self.origin:
                values += _view(self.origin, stripe)
        else:
            return None
        return values if is_finite(values) else None


def _view(blocks: Mapping[str, torch.Tensor], stripe: Stripe) -> torch.Tensor:
    name, start, stop = stripe
    return blocks[name][start:stop]


def _topic(kind: str, stripe: Stripe) -> str:
    return ":".join(map(str, (kind, *stripe)))
