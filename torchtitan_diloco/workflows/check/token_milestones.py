"""Refuse a ``milestones.tokens`` whose milestones, which are never pruned, would fill the disk."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.state_size import outer_state
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.util.files import nearest_there
from torchtitan_diloco.util.units import size

KEY = "milestones.tokens"
MOST_MILESTONES = 10_000
"""More are refused on any machine. A forgotten suffix gives millions."""
SUGGESTED_MILESTONES = 20


def _own_tokens(config: RunConfig) -> int:
    """Return the budget. That of a branch, as ``as_branch`` resolves it, counts from its origin."""
    return config.training.cooldown_tokens or config.training.tokens or 0


def _remedy(config: RunConfig) -> str:
    example = max(1, _own_tokens(config) // SUGGESTED_MILESTONES)
    return f'give more tokens, such as {example:_} for {SUGGESTED_MILESTONES} milestones; a suffix works too, as in "500B"'


def too_many_milestones(config: RunConfig) -> Iterator[Finding]:
    """Yield a finding for a value that is a slip on any machine."""
    every = config.milestones.tokens
    if not every:
        return
    count = _own_tokens(config) // every
    if count > MOST_MILESTONES or every < config.training.local_batch_size * config.training.seq_len:
        yield Finding(
            f"{KEY}: {every:,} asks for {count:,} milestones, which are never pruned",
            _remedy(config),
        )


def too_large_milestones(config: RunConfig, parameters: int, folder: Path) -> Iterator[Finding]:
    """Yield an error if a new run's milestones do not fit in the free space of the ``folder`` that will hold them."""
    every = config.milestones.tokens
    count = _own_tokens(config) // every if every else 0
    needed = count * outer_state(config, parameters)
    free = shutil.disk_usage(nearest_there(folder)).free
    if needed > free:
        yield Finding(
            f"{KEY}: its {count:,} milestones are never pruned, and take {size(needed)}, but {size(free)} are free for "
            f"{folder}",
            _remedy(config),
            severity="error",
        )
