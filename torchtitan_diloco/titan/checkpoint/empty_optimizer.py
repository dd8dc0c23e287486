"""Checkpoints of an inner optimizer without state: after non-finite values, or before a joiner's first step.

DCP needs the same keys in every checkpoint, so such an optimizer is stored with zero moments.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch.optim import Optimizer

from torchtitan_diloco.island.checkpoint_staging import local


@contextmanager
def zero_moments_if_empty(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Let a save allocate the missing state, and remove it again so that saving does not change the next step."""
    empty = [optimizer for optimizer in optimizers if not optimizer.state]
    for optimizer in empty:
        optimizer.zero_grad(set_to_none=True)  # TorchTitan allocates nothing while there are gradients
    try:
        yield
    finally:
        for optimizer in empty:
            optimizer.state.clear()


def has_trained(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether any moment on this rank is not zero."""
    states = (state for optimizer in optimizers for state in optimizer.state.values())
    moments = (value for state in states for name, value in state.items() if name != "step")
    return any(not torch.is_tensor(moment) or bool(local(moment).any()) for moment in moments)


def lacks_moments(keys: Collection[str]) -> bool:
    """Return whether a checkpoint has an optimizer but none of its state, as 0.1.0 could write."""
    return {key.split(".")[1] for key in keys if key.startswith("optimizer.")} == {"param_groups"}
