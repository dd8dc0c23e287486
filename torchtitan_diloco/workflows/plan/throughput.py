"""The tokens that reach the model: those that islands train, less those that results overwrite."""

from dataclasses import dataclass

from torchtitan_diloco.workflows.plan.scenario import Island, Scenario
from torchtitan_diloco.workflows.plan.timing import Timing


@dataclass(frozen=True, slots=True)
class Throughput:
    """The rate at which all islands together add to the model.

    Attributes:
        merged_share: The merged tokens over those that the islands could train if they never waited.
        overwritten_share: The share of the trained tokens that results overwrite.
    """

    merged_tokens_per_s: float
    merged_share: float
    overwritten_share: float


def throughput(scenario: Scenario, timing: Timing) -> Throughput:
    possible = trained = overwritten = 0.0
    for island, utilization in zip(scenario.islands, timing.utilizations, strict=True):
        rate = island.pace.tokens / island.pace.step_s
        possible += rate
        trained += rate * utilization
        overwritten += rate * utilization * overwritten_share(island, timing)
    merged = trained - overwritten
    return Throughput(merged, merged / possible, overwritten / trained)


def overwritten_share(island: Island, timing: Timing) -> float:
    """Return the share of an island's steps that it trains between a send and its result, unless it keeps them."""
    sync = island.config.semi_sync
    if sync.keeps_overlap or not sync.traits.has_slots:
        return 0.0
    if sync.traits.hub_clock:  # results apply on arrival, and the next delta has at least one step
        return min(timing.delay_share or 0.0, 1 - 1 / island.sync_every)
    return sync.overlap / island.sync_every
