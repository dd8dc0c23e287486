"""Each island's share of the tokens and of the merge weight, and the batch that makes its work count."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import merge_weight
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.shares import low_weight_warning, weights
from torchtitan_diloco.workflows.plan.link import parse_link
from torchtitan_diloco.workflows.plan.links import fragment_count
from torchtitan_diloco.workflows.plan.scenario import (
    Island,
    Scenario,
    build_scenario,
    has_stated_size,
    sequences_per_pass,
)
from torchtitan_diloco.workflows.plan.timing import predict

LEAST_STEPS = 5
"""Steps that accumulation must leave in an island's sync interval. Fewer have not been measured."""


@dataclass(frozen=True, slots=True)
class Share:
    """An island's part in a merge of all islands. ``tokens`` and ``weight`` are shares from 0 to 1."""

    island: int
    ranks: int
    batch_tokens: int
    tokens: float
    weight: float


@dataclass(frozen=True, slots=True)
class Batch:
    """The recommended batch of an island, in sequences. ``sync_every`` is None if the island keeps its interval."""

    island: int
    local_batch_size: int
    accumulation: int
    global_batch_size: int
    sync_every: int | None
    is_current: bool
    assumed_ranks: int | None = None
    """The island's ranks, if the run's file does not determine them."""


def _steps(scenario: Scenario, island: Island) -> int:
    """Return an island's steps per sync interval, whose length the fastest island may set."""
    if not scenario.config.semi_sync.follows_fastest:
        return island.sync_every
    timing = predict(scenario)
    busy = timing.utilizations[scenario.islands.index(island)]
    return max(1, round(timing.interval_s * busy / island.pace.step_s))


def shares(scenario: Scenario) -> list[Share]:
    """Return the islands' shares; none unless the method merges the deltas of several."""
    sync, islands = scenario.config.semi_sync, scenario.islands
    if len(islands) < 2 or not sync.traits.outer_loop:
        return []
    counts = [(steps := _steps(scenario, island), steps * island.pace.tokens) for island in islands]
    total, found = sum(tokens for _, tokens in counts), weights(counts, merge_weight(sync.merge, sync.outer))
    return [
        Share(i, each.job.nodes * each.job.ranks, each.pace.tokens, counts[i][1] / total, found[i])
        for i, each in enumerate(islands)
    ]


def estimated_shares(config: RunConfig, file: Path | None) -> list[Share]:
    """Return ``shares`` for the step times that `plan` assumes, or for equal ones if a site's speed is unknown."""
    for step_s in ((), (1.0,)) if config.islands else ():
        with suppress(UserError):
            return shares(build_scenario(config, [parse_link("1Gbit")], near=file, step_s=step_s))
    return []


def share_warnings(found: Sequence[Share]) -> Iterator[str]:
    for each in found:
        is_smaller = any(other.batch_tokens > each.batch_tokens for other in found)
        if warning := low_weight_warning(each.island, each.weight, each.tokens, has_smaller_batch=is_smaller):
            yield warning


def recommend_batches(scenario: Scenario) -> list[Batch]:
    """Bring each island's batch close to the largest by gradient accumulation, which needs no more GPU memory."""
    sync, batches = scenario.config.semi_sync, []
    largest = max(island.pace.tokens for island in scenario.islands)
    least = LEAST_STEPS if sync.follows_fastest else max(LEAST_STEPS, fragment_count(sync), sync.overlap + 1)
    for number, island in enumerate(scenario.islands if shares(scenario) else ()):
        training, per_pass = island.config.training, sequences_per_pass(island.job)
        now = max(1, round(island.pace.tokens / (per_pass * training.seq_len)))
        passes = _steps(scenario, island) * now
        wanted = max(now, min(round(now * largest / island.pace.tokens), passes // least))
        every = None if wanted == now or sync.follows_fastest else round(passes / wanted)
        assumed = None if has_stated_size(island.job) else island.job.nodes * island.job.ranks
        sizes = training.local_batch_size, wanted, wanted * per_pass
        batches.append(Batch(number, *sizes, every, wanted == now, assumed))
    return batches
