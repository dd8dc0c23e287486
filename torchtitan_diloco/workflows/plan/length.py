"""The length of a run, which follows from the islands' speeds if it has a token budget."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.views.budget import minor_clock
from torchtitan_diloco.workflows.plan.link import parse_link
from torchtitan_diloco.workflows.plan.scenario import Island, Scenario, build_scenario
from torchtitan_diloco.workflows.plan.throughput import throughput
from torchtitan_diloco.workflows.plan.timing import Timing


def intervals(scenario: Scenario, timing: Timing, island: Island) -> float:
    """Return the number of sync intervals until an island finishes. It differs only for islands that train alone."""
    config = scenario.config
    if config.training.tokens is None:
        return config.training.steps / config.semi_sync.sync_every
    if config.semi_sync.traits.standalone:
        return config.training.tokens / (island.sync_every * island.pace.tokens)
    return config.training.tokens / (timing.interval_s * throughput(scenario, timing).merged_tokens_per_s)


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
        with suppress(UserError):
            return list(clock_warnings(build_scenario(config, [parse_link("1Gbit")], near=file)))
    return []
