"""The time that checkpoints take from an island's training."""

import math
from dataclasses import dataclass

from torchtitan_diloco.config.state_size import checkpoint_size, inner_state
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.plan.scenario import COPY_RATE, Island, Scenario

HEADROOM = 2
"""A recommended interval lasts this many saves, since shared file systems are often slower than usual."""
BLOCKED_SHARE = 0.01
"""A recommended interval loses at most this share of the time to the saves that block training."""
LONGEST_PERIOD_S = 3600
"""A recommended interval lasts at most this long, because a crash can lose all work since the last checkpoint."""


@dataclass(frozen=True, slots=True)
class Saves:
    """An island's checkpoints. The times are per sync interval.

    Attributes:
        count: Saves per sync interval.
        write_s: Time of writing. A save waits for the previous one, so the interval cannot be shorter.
        blocked_s: Time in which training waits for the disk or, if it saves asynchronously, for the copy to the host.
    """

    nbytes: float = 0.0
    count: float = 0.0
    write_s: float = 0.0
    blocked_s: float = 0.0


def saves(scenario: Scenario, island: Island) -> Saves:
    config = island.config
    if not config.checkpoint.enable:
        return Saves()
    nbytes = checkpoint_size(config, scenario.parameters)
    count = island.sync_every / config.checkpoint.interval
    write_s = count * nbytes / scenario.save_rate
    if config.checkpoint.async_mode == "disabled":
        return Saves(nbytes, count, write_s, write_s)
    shard = resources.shard_size(config, scenario.parameters, island.job.nodes * island.job.ranks)
    return Saves(nbytes, count, write_s, count * inner_state(config, shard) / COPY_RATE)


def load_s(scenario: Scenario, island: Island) -> float:
    """Return the time in which a job loads and verifies its checkpoint, which is one pass at the rate of saving."""
    return saves(scenario, island).nbytes / scenario.save_rate


def longest_interval(scenario: Scenario) -> int:
    """Return the largest ``checkpoint.interval`` at which every island saves within ``LONGEST_PERIOD_S``."""
    sync = scenario.config.semi_sync
    leading = min if sync.follows_fastest else max
    steps = int(LONGEST_PERIOD_S / leading(island.pace.step_s for island in scenario.islands))
    return steps // sync.sync_every * sync.sync_every or steps


def ample_interval(scenario: Scenario) -> int:
    """Return a ``checkpoint.interval``, as a multiple of ``sync_every``, at which no island's saves matter."""
    fastest_s = min(scenario.compute_times)
    steps = 1.0
    for island in scenario.islands:
        each = saves(scenario, island)
        period_s = fastest_s if scenario.config.semi_sync.traits.hub_clock else island.compute_s
        needed_s = max(HEADROOM * each.write_s, each.blocked_s / BLOCKED_SHARE)
        steps = max(steps, island.config.checkpoint.interval * needed_s / period_s)
    every = scenario.config.semi_sync.sync_every
    return math.ceil(steps / every) * every
