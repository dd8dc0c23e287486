"""The length of a run, which follows from its throughput if it has a token budget."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.views.completion import minor_clock
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.scenario import Island, Scenario, build_scenario
from torchtitan_diloco.workflows.plan.timing import Timing


@dataclass(frozen=True, kw_only=True, slots=True)
class Throughput:
    """The rate at which tokens reach the model: those that all islands train, less those that results overwrite.

    Attributes:
        merged_share: The merged tokens over those that the islands could train if they never waited.
        overwritten_share: The share of the trained tokens that results overwrite.
        delay_s: Time from sending a fragment to applying its result. None if the islands share no anchor.
        delay_share: The delay as a share of the time between two syncs of a fragment.
    """

    utilization: float
    bottleneck: str
    merged_tokens_per_s: float
    merged_share: float
    overwritten_share: float
    delay_s: float | None
    delay_share: float | None


def throughput(scenario: Scenario, timing: Timing) -> Throughput:
    possible = trained = overwritten = 0.0
    for island, utilization in zip(scenario.islands, timing.utilizations, strict=True):
        rate = island.pace.tokens / island.pace.step_s
        possible += rate
        trained += rate * utilization
        overwritten += rate * utilization * overwritten_share(island, timing)
    merged = trained - overwritten
    return Throughput(
        utilization=timing.utilization,
        bottleneck=timing.bottleneck,
        merged_tokens_per_s=merged,
        merged_share=merged / possible,
        overwritten_share=overwritten / trained,
        delay_s=timing.delay_s,
        delay_share=timing.delay_share,
    )


def overwritten_share(island: Island, timing: Timing) -> float:
    """Return the share of an island's steps that it trains between a send and its result, unless it keeps them."""
    sync = island.config.semi_sync
    if sync.keeps_overlap or not sync.traits.has_slots:
        return 0.0
    if sync.traits.hub_clock:  # results apply on arrival, and the next delta has at least one step
        return min(timing.delay_share or 0.0, 1 - 1 / island.sync_every)
    return sync.overlap / island.sync_every


def own_tokens(config: RunConfig) -> int | None:
    """Return the tokens that a run with a budget trains on. A branch's budget also counts those of its origin."""
    return config.training.cooldown_tokens or config.training.tokens


def intervals(scenario: Scenario, timing: Timing, island: Island) -> float:
    """Return the number of sync intervals until an island finishes. It differs only for islands that train alone."""
    config = scenario.config
    if (tokens := own_tokens(config)) is None:
        return config.training.steps / config.semi_sync.sync_every
    if config.semi_sync.traits.standalone:
        return tokens / (island.sync_every * island.pace.tokens)
    return tokens / (timing.interval_s * throughput(scenario, timing).merged_tokens_per_s)


def run_steps(scenario: Scenario, timing: Timing) -> float:
    """Return the run progress at which the last island finishes."""
    if scenario.config.training.tokens is None:
        return scenario.config.training.steps
    longest = max(intervals(scenario, timing, island) for island in scenario.islands)
    return longest * scenario.config.semi_sync.sync_every


def clock_warnings(scenario: Scenario) -> Iterator[str]:
    config = scenario.config
    if config.semi_sync.follows_fastest and config.training.tokens is None:
        yield from minor_clock({i: (x.pace.step_s, x.pace.tokens) for i, x in enumerate(scenario.islands)})


def estimated_clock_warnings(config: RunConfig, file: Path | None) -> list[str]:
    """Return ``clock_warnings`` from the step times that `plan` assumes; none if a site's speed is unknown."""
    if config.semi_sync.follows_fastest and config.training.tokens is None and config.islands:
        with suppress(UserError):  # a site's profile or speed is unknown
            return list(clock_warnings(build_scenario(config, [parse_link("1Gbit")], near=file)))
    return []
