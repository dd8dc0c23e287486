"""The outer state of a gossip island, and the numbering of its turns. Unlike DiLoCo's, the state differs between islands."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.fragments import Fragment, fingerprint
from torchtitan_diloco.outer.optim.base import ROUNDING
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.util.runtime import threading

FORMAT = 1  # of a snapshot

# Every island passes through the stages of a round in this order. Each stage is one exchange, with a turn of its own.
MIX1, PROBE, MIX2, RANKING = range(4)  # ranking takes one stage per block
STAGES = 10_000

Blocks = dict[str, torch.Tensor]
"""Flat float32 tensors by block name."""
BufferValues = dict[str, torch.Tensor]
"""Flat float32 tensors by the name of the buffer."""


def turn_of(round_: int, stage: int = MIX1) -> int:
    return round_ * STAGES + stage


def round_of(status: Status) -> int:
    return status.turn // STAGES


class Mix2Plan(NamedTuple):
    """Whether Mix2 runs and on which blocks, as decided in ``round``. Of two plans, the greater one wins."""

    round: int
    enabled: bool
    blocks: list[str]


@dataclass(slots=True)
class GossipState:
    """Every rank has one, but only rank 0's holds tensors.

    The training thread changes it, or a background thread while training waits. Tensors are replaced, never modified,
    so Mix1, saves and joiners can read them meanwhile. The lock keeps a snapshot from seeing half an outer step.

    Attributes:
        round: The current round. The final average counts as a round after the last regular one.
        anchor: The parameters at the start of the round.
        origin: With a codec, the result of the last global Mix1, against which the next one is encoded.
        counts: Inner steps and tokens of this round, which weight the delta.
        anchor_counts: Those of the previous round, which weight the anchor.
        contents: The tokens in the anchor; see ``gossip.data.Contents``. Replaced, never modified.
    """

    blocks: dict[str, Fragment]
    plan: Mix2Plan
    round: int = 0
    anchor: Blocks = field(default_factory=dict)
    momentum: Blocks = field(default_factory=dict)
    origin: Blocks = field(default_factory=dict)
    counts: tuple[int, int] = (0, 0)
    anchor_counts: tuple[int, int] = (0, 0)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    contents: dict[str, int] = field(default_factory=dict)

    def outer_step(self, optimizer: OuterSGD, mixed: Blocks, deltas: Blocks) -> StepNorms:
        """Step from ``mixed``, consuming ``deltas``. A block that overflows stays there and loses its momentum."""
        norms = StepNorms()
        with self._lock:
            for name, delta in deltas.items():
                old = self.momentum.pop(name, None)
                momentum = torch.empty_like(delta) if optimizer.keeps_momentum else None
                scratch = torch.empty_like(delta)
                norms.add_delta(delta)
                optimizer.step(mixed[name], delta, old, momentum, scratch)  # ``delta`` becomes the new anchor
                norms.add_update(mixed[name], delta, scratch)
                finite = is_finite(delta)
                self.anchor[name] = delta if finite else mixed[name]
                if finite and momentum is not None:
                    self.momentum[name] = momentum
        return norms

    def skip_step(self, mixed: Blocks) -> None:
        """Continue from ``mixed``, and keep the momentum."""
        with self._lock:
            self.anchor = dict(mixed)

    def snapshot(self) -> tuple[dict[str, Any], Blocks]:
        """Return JSON metadata and named tensors. Callable from any thread."""
        with self._lock:
            names = "round", "plan", "counts", "anchor_counts", "contents"
            description = {name: getattr(self, name) for name in names}
            tensors = {f"{kind}.{name}": flat for kind, held in self._kinds() for name, flat in held.items()}
        return description | {"format": FORMAT, "layout": self.layout()}, tensors

    def load(self, description: dict[str, Any], tensors: Blocks) -> None:
        """Load a snapshot; ``tensors`` is empty off the gateway. Raises ValueError if it does not fit."""
        if description["format"] != FORMAT:
            raise ValueError(f"it has format {description['format']}, this version reads {FORMAT}")
        if description["layout"] != self.layout():
            raise ValueError("it belongs to a model with other parameters")
        with self._lock:
            self.round = description["round"]
            self.plan = Mix2Plan(*description["plan"])
            self.counts = tuple(description["counts"])
            self.anchor_counts = tuple(description["anchor_counts"])
            self.contents = description.get("contents", self.contents)
            for kind, held in self._kinds():
                held.clear()
                held |= {name: tensors[key] for name in self.blocks if (key := f"{kind}.{name}") in tensors}

    def layout(self) -> str:
        return fingerprint(list(self.blocks.values()))

    def _kinds(self) -> list[tuple[str, Blocks]]:
        return [("anchor", self.anchor), ("momentum", self.momentum), ("origin", self.origin)]


class AveragedBuffers:
    """Reads and writes the averaged buffers (see ``outer.buffers``) in the gateway's blocks, without a shared anchor.

    They keep their places in the blocks, where their deltas and their momentum are zero. Each round replaces them with a
    weighted mean of values that islands had, which travel in float32.
    """

    def __init__(self, blocks: Mapping[str, Fragment]) -> None:
        self._places = {
            piece.spec.name: (name, piece.slice)
            for name, block in blocks.items()
            for piece in block.pieces
            if piece.spec.is_averaged
        }

    def __bool__(self) -> bool:
        return bool(self._places)

    def read(self, flats: Blocks) -> BufferValues:
        """Return copies of the buffers in those blocks that ``flats`` has."""
        return {name: view.clone() for name, view in self._views(flats).items()}

    def write(self, flats: Blocks, values: BufferValues) -> None:
        for name, view in self._views(flats).items():
            view.copy_(values[name])

    def clear(self, deltas: Blocks) -> None:
        for view in self._views(deltas).values():
            view.zero_()

    def replaced(self, flats: Blocks, values: BufferValues) -> Blocks:
        """Return the blocks with these buffers. ``flats`` stays as it is, because other threads may be reading it."""
        copies = {block: flats[block].clone() for block in {block for block, _ in self._places.values()}}
        self.write(copies, values)
        return flats | copies

    def rebased(self, local: BufferValues, anchor: Blocks, mixed: Blocks) -> BufferValues:
        """Move the change since ``anchor`` onto ``mixed``, but not beyond both that and the ``local`` value."""
        before = self._views(anchor)
        rebased = {}
        for name, base in self._views(mixed).items():
            own = local[name]
            moved = own - before[name] + base
            rebased[name] = moved.clamp_(torch.minimum(own, base), torch.maximum(own, base))
        return rebased

    def steadied(self, values: BufferValues, anchor: Blocks) -> BufferValues:
        """Keep the anchor where only rounding has changed a value, so that a constant table does not drift."""
        return {
            name: torch.where((values[name] - old).abs() <= ROUNDING * old.abs(), old, values[name])
            for name, old in self._views(anchor).items()
        }

    def _views(self, flats: Blocks) -> BufferValues:
        return {name: flats[block][here] for name, (block, here) in self._places.items() if block in flats}
