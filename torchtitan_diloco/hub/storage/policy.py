"""How the hub trades memory, disk traffic and recovery time."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DiskPolicy:
    """See ``hub.save_interval_s``, ``hub.write_backlog_mb`` and ``[milestones]``."""

    save_interval_s: float = 0.0
    backlog_bytes: int = 4096 << 20
    milestone_interval: int = 0
    milestones_kept: int = 0
