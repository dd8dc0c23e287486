"""The TOML section for milestones."""

from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_diloco.config.schema.markers import KEPT
from torchtitan_diloco.config.schema.ranges import AT_LEAST_0, SECONDS, at_least


@dataclass(kw_only=True, slots=True)
class MilestonesConfig:
    """[milestones]: snapshots of the global state that outlive the checkpoints (docs/guides/long-runs.md#milestones)"""

    interval: Annotated[int, AT_LEAST_0] = 0
    """Steps of the run between two milestones; 0 = none. The hub keeps its first state at or after each multiple of the
    interval. An island keeps the global state from its first checkpoint at or after that step. Both keep the final state,
    even with 0."""
    keep: Annotated[int, at_least(2, 0), KEPT] = 6
    """Number of milestones kept beside the final models; older ones are spaced further apart. 0 = all."""
    command: list[str] = field(default_factory=list)
    """Program and arguments, run without a shell for each new milestone, with `DILOCO_MILESTONE_PATH` and
    `DILOCO_MILESTONE_STEP` in its environment. The hub runs it if it holds the model, and otherwise one island does."""
    island: Annotated[int, AT_LEAST_0] = 0
    """The island that runs the command if no hub does."""
    timeout_s: Annotated[float, SECONDS] = 21600.0
    """Seconds after which the command is killed."""
