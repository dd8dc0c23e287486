"""Check on the model in training that an inner step goes on from the weights that a sync has written.

`optimizer_trial` foresees that where it can. This check needs no stand-ins, so it also works where the trial fails, and
sees weights that the user's trainer or hooks keep.
"""

from collections.abc import Callable

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.island.tensors import model_parameters

SAMPLES = 256
"""The values that are watched in each shard. Smaller shards are not watched."""
MIN_JUMP = 2.0
"""A write shows something only where it has moved a value this many times as far as a step moves any of the shard's."""
MIN_VOTES = 16
MAX_RETURNED = 0.75
"""A shard fails if a step takes more than this share of at least ``MIN_VOTES`` such values back."""
DECAY = 0.9
"""The factor by which the remembered size of a step shrinks per step, since a step may be skipped or sparse."""
INSPECTIONS = 2
"""The check ends once this many inspections have had evidence. Every fragment is written between two of them."""

_UNKNOWN, _HELD, _UNDONE = range(3)


class WriteCheck:
    """Stops an island whose inner step takes the weights back to where they were before a sync.

    It compares a few values of each shard before and after every step, on their device. A change between two steps is a
    write. The result is read as one scalar after the first write, and then only in steps that have waited for the device
    anyway. All ranks call each method together.

    Args:
        refusal: Returns the error's message for a parameter whose write was undone.
    """

    def __init__(self, replica: Replica, group: IslandGroup, refusal: Callable[[torch.Tensor], str]) -> None:
        trained = (each for each in model_parameters(replica.model_parts) if each.requires_grad)
        self._parameters = [each for each in trained if local_shard(each).numel() >= SAMPLES]
        self._replica = replica
        self._group = group
        self._refusal = refusal
        self._writes: int | None = None  # the masters' count after the previous step
        self._has_seen_write = False
        self._inspections = 0
        self._rate: torch.Tensor | float = 0.0
        # These have a row for each parameter.
        self._before = self._values()
        self._after = self._before
        self._step_size = torch.zeros_like(self._before[:, :1])  # the largest move, per unit of learning rate
        self._verdicts = torch.full_like(self._step_size, _UNKNOWN)

    def before_step(self) -> None:
        if self._inspections < INSPECTIONS:
            self._before = self._values()
            groups = (group for optimizer in self._replica.optimizers for group in optimizer.param_groups)
            self._rate = sum(self._on_device(group["lr"]) for group in groups)

    def after_step(self, *, has_waited: bool) -> None:
        """Raise UserError on all ranks if a step has undone a write. ``has_waited`` says that a read stalls nothing."""
        if self._inspections >= INSPECTIONS:
            return
        # What precedes a job's first step may also precede the optimizer's copies, so it proves nothing.
        earlier = self._before if self._writes is None else self._after
        self._after = self._values()
        self._judge(way_back=earlier - self._before, move=self._after - self._before)
        is_written = self._writes not in (None, self._replica.masters.writes)
        self._writes = self._replica.masters.writes
        is_first_write = not self._has_seen_write and self._group.any(is_written)
        self._has_seen_write |= is_first_write
        if self._has_seen_write and (is_first_write or has_waited):
            has_evidence = self._read()
            self._inspections += has_evidence and has_waited

    def _on_device(self, rate: torch.Tensor | float) -> torch.Tensor | float:
        return rate.to(self._before.device, non_blocking=True) if isinstance(rate, torch.Tensor) else rate

    @torch.no_grad()
    def _values(self) -> torch.Tensor:
        """Return evenly spaced values of each shard, as float32 [parameters, SAMPLES]."""
        shards = [local_shard(parameter).flatten() for parameter in self._parameters]
        rows = [shard[:: len(shard) // SAMPLES][:SAMPLES] for shard in shards]
        return torch.stack(rows).float() if rows else torch.zeros(0, SAMPLES)

    def _judge(self, way_back: torch.Tensor, move: torch.Tensor) -> None:
        is_far = way_back.abs() > MIN_JUMP * self._step_size * self._rate
        has_returned = is_far & ((move - way_back).abs() < way_back.abs() / 2)
        votes = is_far.sum(1, keepdim=True)
        largest = move.abs().amax(1, keepdim=True)
        has_evidence = (votes >= MIN_VOTES) & (largest > 0) & (self._step_size > 0)
        is_undone = has_evidence & (has_returned.sum(1, keepdim=True) > MAX_RETURNED * votes)
        self._verdicts = self._verdicts.maximum(has_evidence.float() + is_undone.float())
        # Only a step that follows no write shows how far a step goes.
        size = (largest / self._rate).nan_to_num(nan=0.0, posinf=0.0).maximum(DECAY * self._step_size)
        self._step_size = self._step_size.where((way_back != 0).any(1, keepdim=True), size)

    def _read(self) -> bool:
        """Return whether any rank has evidence. Raises UserError."""
        verdict = int(self._verdicts.max()) if self._parameters else _UNKNOWN
        message = self._refusal(self._parameters[int(self._verdicts.argmax())]) if verdict == _UNDONE else ""
        if self._group.any(bool(message)):
            raise UserError(next(filter(None, self._group.all_gather(message))))
        return self._group.any(verdict == _HELD)
