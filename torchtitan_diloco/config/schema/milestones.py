"""The TOML section for milestones."""

from dataclasses import dataclass


@dataclass(kw_only=True, slots=True)
class MilestonesConfig:
    """[milestones]: snapshots of the global state that outlive the checkpoints (docs/guides/long-runs.md#milestones)"""

    interval: int = 0
    """Steps of the run between two milestones; 0 = none. The hub keeps its first state at or after each multiple of the
    interval. An island keeps the global state from its first checkpoint at or after that step. The hub keeps the final
    state at any interval."""
    keep: int = 6
    """Number of milestones kept; older ones are spaced further apart. 0 = all."""
