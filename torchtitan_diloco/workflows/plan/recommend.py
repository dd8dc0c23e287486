"""Search for the settings that merge the most tokens per second, with a short delay and the least change."""

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.workflows.plan.estimate import fits_gpu, fits_memory
from torchtitan_diloco.workflows.plan.length import Throughput, run_steps, throughput
from torchtitan_diloco.workflows.plan.links import codec_bytes
from torchtitan_diloco.workflows.plan.resources import LESS_GPU_MEMORY, has_hub
from torchtitan_diloco.workflows.plan.scenario import Scenario
from torchtitan_diloco.workflows.plan.shares import Batch, recommend_batches
from torchtitan_diloco.workflows.plan.timing import (
    BLOCKED_SHARE,
    GOOD_UTILIZATION,
    HUB_CPU,
    MERGE_RULE,
    WINDOW,
    ample_interval,
    longest_interval,
    predict,
    saves,
)

Settings = dict[str, Any]
IsValid = Callable[[list[str]], bool]

KEYS = tuple(f"semi_sync.{key}" for key in ("method", "sync_every", "fragments", "overlap", "codec.wire"))
METHOD, SYNC_EVERY, FRAGMENT_COUNT, OVERLAP, WIRE = KEYS
APPLY = "semi_sync.apply"
ASYNC_MODE = "checkpoint.async_mode"
SAVE_INTERVAL = "checkpoint.interval"
MAX_STALENESS = 32
INTERVALS = (20, 30, 40, 50, 100, 200, 500)
CODECS = ("bf16", "int8", "int4")
FRAGMENTS = (4, 10, 20, 50)
OVERLAPS = (0, 1, 2, 4, 9)
"""Tried beside the overlap that just hides the exchange, which may not fit the interval or the memory."""
STREAMS = (8, 16, 32, 64)
FACTORS = range(1, 11)
HUB_CORES = (2, 4, 8, 16, 32)

LONG_DELAY = 0.25
"""A delay above this share of the sync interval misses the target."""
LONG_DECOUPLED_DELAY = 0.5
"""The same with "decoupled", whose delay includes a step of the slowest island. The default grace window covers it."""
SCORE_TOLERANCE = 0.01
DELAY_TOLERANCE = 0.02
"""Smaller relative gains in the score, or gains in the delay's share of the interval, do not justify a larger change."""


@dataclass(frozen=True, slots=True)
class Recommendation(Throughput):
    """``settings`` has all `KEYS`, and ``flags`` the command-line words for what differs from the file.

    The throughput is that under these settings.
    """

    settings: Settings
    flags: list[str]
    notes: list[str] = field(default_factory=list)
    """What does not fit, what the settings need, and what else to try if the target is missed."""
    batches: list[Batch] = field(default_factory=list)

    @property
    def changes(self) -> Settings:
        """The settings that ``flags`` sets."""
        changed = (flag.removeprefix("--") for flag in self.flags[::2])
        return {key: self.settings[key] for key in changed}


@dataclass(frozen=True, slots=True)
class _Candidate:
    """Changes to a scenario, with their result.

    Attributes:
        score: ``Throughput.merged_share``, discounted for skipped syncs. It is negative if an island does not fit its nodes.
        delay_limit: The largest ``delay_share`` that meets the target.
    """

    changes: Settings
    score: float
    delay_share: float
    merged_share: float
    delay_limit: float

    @property
    def tolerance(self) -> float:
        """The difference from this score that counts as a tie."""
        return SCORE_TOLERANCE * (self.score if self.score >= 0 else self.score + 1)

    def may_replace(self, other: "_Candidate") -> bool:
        """Return whether this candidate merges at least as fast as the other, or is the only one of the two that fits."""
        return self.merged_share >= other.merged_share * (1 - 1e-9) or other.score < 0 <= self.score

    @property
    def meets_target(self) -> bool:
        return self.score >= GOOD_UTILIZATION and self.delay_share <= self.delay_limit

    def beats(self, other: "_Candidate") -> bool:
        """Return whether this candidate is enough of a gain to replace one that changes less."""
        if self.meets_target != other.meets_target:
            return self.meets_target
        return self.score >= other.score + other.tolerance


def recommend(scenario: Scenario, is_valid: Callable[[list[str]], bool]) -> Recommendation:
    """Return the current settings if they meet the target, or else the best ones at the shortest H that does.

    Args:
        is_valid: Whether the run's file accepts these command-line settings.
    """
    if any(island.is_implausible for island in scenario.islands):
        note = "No other sync settings were tried, because the step time is unlikely; give --calibrate or --step-s."
        return _recommendation(scenario, {}, [note])
    cheaper_saves = _cheaper_saves(scenario)
    current = _rate(scenario, {})
    least = _rate(scenario, cheaper_saves | _keep_overlap(scenario, is_valid))
    if not least.may_replace(current):
        least = current
    best = least if least.meets_target else _search(scenario, least, cheaper_saves, is_valid)
    slow_rule = (
        0 <= current.score <= best.score < GOOD_UTILIZATION
        and predict(scenario.changed(best.changes)).bottleneck == MERGE_RULE
    )
    if slow_rule:  # a longer H would cost quality and still miss the target
        best = least
    chosen = scenario.changed(best.changes)
    notes = [*_requirements(scenario, best.changes), *_shortfalls(chosen, best)]
    if chosen.config.semi_sync.sync_every > scenario.config.semi_sync.sync_every:
        notes.append("No candidate with the current H meets the targets. A larger H may raise the loss.")
    if slow_rule:
        notes.append("The merge rule is the limit: choose a cheaper one, or see --merge-threads.")
    if current.score < GOOD_UTILIZATION and (cores := _enough_hub_cores(scenario)):
        notes.append(f"A hub with {cores} cores would keep up with the current settings (--merge-threads).")
    if current.score < 0 <= best.score:
        notes.insert(0, "The current settings do not fit the nodes' host memory.")
    if any(fits_gpu(island, scenario.parameters) is False for island in chosen.islands):
        notes.insert(0, f"No sync setting makes the model fit the GPUs; first {LESS_GPU_MEMORY}.")
    return _recommendation(scenario, best.changes, notes)


def _recommendation(scenario: Scenario, changes: Settings, notes: list[str]) -> Recommendation:
    chosen = scenario.changed(changes)
    return Recommendation(
        settings={key: get(chosen.config, key) for key in KEYS} | changes,
        flags=_flags(scenario, changes),
        notes=notes,
        batches=recommend_batches(chosen),
        **asdict(throughput(chosen, predict(chosen))),
    )


def _search(scenario: Scenario, least: _Candidate, fixed: Settings, is_valid: IsValid) -> _Candidate:
    """Return the best candidate. Another method has to be clearly better, and a longer H is the last resort.

    Args:
        least: The current settings with the changes that cost nothing.
        fixed: Changes that all candidates have.
    """
    methods = list(_methods(scenario, is_valid))
    current = _rate(scenario, {})
    best = None
    slower_meets_target = False
    for every in _intervals(scenario):
        for base in methods:
            changes = _candidates(scenario, fixed | base | {SYNC_EVERY: every})
            rated = [_rate(scenario, each) for each in changes]
            slower_meets_target |= any(each.meets_target and not each.may_replace(current) for each in rated)
            candidates = [each for each in rated if each.may_replace(current)]
            if best is None:
                best = _best([least, *candidates], scenario, is_valid) or least
            elif (found := _best(candidates, scenario, is_valid)) and found.beats(best):
                best = found
        # If this H only trades speed against delay, the faster settings stay. A longer H could raise the loss.
        if best and (best.meets_target or (slower_meets_target and best.score >= GOOD_UTILIZATION)):
            break
    return best or least


def _rate(scenario: Scenario, changes: Settings) -> _Candidate:
    changed = scenario.changed(changes)
    timing = predict(changed)
    fits = _fits(changed)
    merged_share = throughput(changed, timing).merged_share
    score = merged_share * timing.interval_s / max(timing.sync_period_s, timing.needed_period_s)
    delay_share = round(timing.delay_share or 0.0, 6)
    delay_limit = LONG_DECOUPLED_DELAY if changed.config.semi_sync.traits.hub_clock else LONG_DELAY
    return _Candidate(changes, score - (not fits), delay_share, merged_share, delay_limit)


def _best(candidates: list[_Candidate], scenario: Scenario, is_valid: IsValid) -> _Candidate | None:
    """Return the valid candidate with the highest score. Near ties go to the shorter delay, and then to the earlier one.

    Only a winner is validated, because that reads the run's file again.
    """
    remaining = list(candidates)
    while remaining:
        pool = [each for each in remaining if each.meets_target] or remaining
        highest = max(pool, key=lambda each: each.score)
        pool = [each for each in pool if each.score >= highest.score - highest.tolerance]
        shortest = min(each.delay_share for each in pool)
        winner = next(each for each in pool if each.delay_share <= shortest + DELAY_TOLERANCE)
        if is_valid(_flags(scenario, winner.changes)):
            return winner
        remaining.remove(winner)
    return None


def _keep_overlap(scenario: Scenario, is_valid: IsValid) -> Settings:
    """Return the setting that keeps the steps which results overwrite, if there are any."""
    if not throughput(scenario, predict(scenario)).overwritten_share:
        return {}
    changes = _rebase(scenario)
    return changes if is_valid(_flags(scenario, changes)) else {}


def _rebase(scenario: Scenario) -> Settings:
    """Return the changes with which the run keeps the steps between a send and its result."""
    sync = scenario.config.semi_sync
    if not sync.traits.hub_clock:
        return {APPLY: "rebase"} if sync.traits.shared_anchor and sync.apply != "rebase" else {}
    changes = {}
    if sync.decoupled.apply != "rebase":
        changes["semi_sync.decoupled.apply"] = "rebase"
    if sync.apply == "rebase":  # "decoupled" accepts this key only at its default
        changes[APPLY] = "overwrite"
    return changes


def _cheaper_saves(scenario: Scenario) -> Settings:
    """Return asynchronous saves if saving helps to miss the target, and a longer interval only if that is not enough."""
    if not _is_slowed_by_saves(scenario):
        return {}
    changes: Settings = {}
    if any(island.config.checkpoint.async_mode == "disabled" for island in scenario.islands):
        asynchronous = scenario.changed({ASYNC_MODE: "async"})
        if _fits(asynchronous) or not _fits(scenario):
            changes[ASYNC_MODE] = "async"
            scenario = asynchronous
    interval = min(ample_interval(scenario), longest_interval(scenario))
    if _is_slowed_by_saves(scenario) and interval > scenario.config.checkpoint.interval:
        changes[SAVE_INTERVAL] = interval
    return changes


def _is_slowed_by_saves(scenario: Scenario) -> bool:
    """Return whether saves cost a run that misses the target more than their share, now or once its syncs are faster."""
    timing = predict(scenario)
    if timing.utilization >= GOOD_UTILIZATION:
        return False
    for island in scenario.islands:
        each = saves(scenario, island)
        if each.blocked_s > BLOCKED_SHARE * island.compute_s or each.write_s > island.compute_s:
            return True
    return timing.saving_loss > BLOCKED_SHARE


def _fits(scenario: Scenario) -> bool:
    return all(fits_memory(island, scenario.parameters) for island in scenario.islands)


def _safeguards(scenario: Scenario, base: Settings) -> Settings:
    """Return the settings without which ``base`` would make the run less safe. Only a change to "decoupled" has any."""
    before, config = scenario.config, scenario.changed(base).config
    if before.semi_sync.traits.hub_clock or not config.semi_sync.traits.hub_clock:
        return {}
    changes: Settings = {}
    if config.semi_sync.outer.adaptive:  # a fixed outer step could apply a stale delta in full
        changes["semi_sync.decoupled.max_staleness"] = MAX_STALENESS
    if all(island.config.data.sources for island in scenario.islands):
        changes["data.assignment"] = "elastic"  # a fast island would repeat its shards
    if not before.transport.traits.uses_hub:
        if before.lighthouse.heartbeat_timeout_s > config.hub.heartbeat_timeout_s:
            changes["hub.heartbeat_timeout_s"] = before.lighthouse.heartbeat_timeout_s
        if before.lighthouse.first_island is not None:
            changes["semi_sync.found"] = "any"
    return changes


def _enough_hub_cores(scenario: Scenario) -> int | None:
    """Return the fewest of ``HUB_CORES`` with which the scenario reaches the target, if any."""
    counts = HUB_CORES if HUB_CPU in predict(scenario).exchange_s else ()
    return next((n for n in counts if _score(replace(scenario, merge_threads=n)) >= GOOD_UTILIZATION), None)


def _requirements(scenario: Scenario, changes: Settings) -> Iterator[str]:
    """Say what the user has to do beyond setting the keys."""
    chosen = scenario.changed(changes).config
    if has_hub(chosen) and not has_hub(scenario.config):
        yield (
            "These settings need a hub. `run` starts one; across sites, set one up on a host that all islands reach "
            "(docs/guides/hub.md), and plan again with its --hub-wan and --merge-threads."
        )
        if chosen.lighthouse.first_island is not None:
            yield "Remove lighthouse.first_island. With a hub, any site can start the run."
    if SAVE_INTERVAL in changes:
        yield "The disk is too slow for the current checkpoint.interval. Check --save-rate before you save less often."
    if changes.get(APPLY) == "overwrite":
        yield f'You can remove {APPLY} instead. "decoupled" has its own key, and keeps the steps of an exchange.'
    for key in changes:
        if any(get(island.config, key) != get(scenario.config, key) for island in scenario.islands):
            yield f"Also change {key} in the [[islands]] tables that set it."


def _shortfalls(chosen: Scenario, best: _Candidate) -> Iterator[str]:
    """Say how the best candidate misses the target, if it does."""
    if best.score < 0:
        yield "No candidate fits the nodes' memory."
    elif best.score < GOOD_UTILIZATION:
        yield f"No candidate merges {GOOD_UTILIZATION:.0%} of the possible tokens without skipping syncs."
    elif not best.meets_target:
        yield f"No candidate is as fast with a delay of at most {best.delay_limit:.0%} of the sync interval."
    if predict(chosen).saving_loss > 1 - GOOD_UTILIZATION:
        yield "Checkpoints need a faster disk (--save-rate), because saving less often would risk hours of work."
    if best.score < GOOD_UTILIZATION:
        yield from _own_intervals(chosen)


def _own_intervals(scenario: Scenario) -> Iterator[str]:
    """Propose an H for each island, balanced by speed and scaled up. No flag can express that."""
    config, islands = scenario.config, scenario.islands
    if not any(island.config.island.own_sync_every for island in islands):
        return
    best, best_score = None, _score(scenario)
    least = max(config.semi_sync.fragment_count, config.semi_sync.overlap + 1)
    for factor in FACTORS:
        every = factor * config.semi_sync.sync_every
        if every > run_steps(scenario, predict(scenario)) or best_score >= GOOD_UTILIZATION:
            break
        scaled, balanced = scenario.changed({"semi_sync.sync_every": every}), []
        for number, island in enumerate(islands):
            own = max(least, round(factor * islands[0].compute_s / island.pace.step_s))
            balanced.append(scaled.changed({"island.own_sync_every": own}).islands[number])
        scaled = replace(scaled, islands=tuple(balanced))
        if (score := _score(scaled)) >= min(best_score + SCORE_TOLERANCE * abs(best_score), GOOD_UTILIZATION):
            best, best_score = scaled, score
    if best:
        yield (
            f"For {predict(best).utilization:.1%} utilization, also set semi_sync.sync_every in the file: "
            f"{best.config.semi_sync.sync_every} for the run, and "
            f"{', '.join(str(island.sync_every) for island in best.islands)} in the [[islands]] tables. "
            "A larger H may raise the loss."
        )


def _score(scenario: Scenario) -> float:
    return _rate(scenario, {}).score


def _intervals(scenario: Scenario) -> list[int]:
    """Return the run's H, and then the longer ones that fit the run, unless islands set their own."""
    now = scenario.config.semi_sync.sync_every
    if any(island.config.island.own_sync_every for island in scenario.islands):
        return [now]
    steps = run_steps(scenario, predict(scenario))
    return [now, *(every for every in INTERVALS if now < every <= steps)]


def _candidates(scenario: Scenario, base: Settings) -> Iterator[Settings]:
    """Add an overlap, a number of fragments and a codec to ``base``. Those that change less come first."""
    sync = scenario.config.semi_sync
    traits = method_traits(base[METHOD])
    streams = not (traits.gossip or traits.per_step)
    fewest_steps = min(island.sync_every for island in scenario.changed(base).islands)
    smaller = [wire for wire in CODECS if codec_bytes(CodecConfig(wire=wire)) < codec_bytes(sync.codec)]
    counts = FRAGMENTS if streams and not sync.module_fqns_per_fragment else ()
    other = [count for count in counts if sync.fragment_count < count <= fewest_steps]
    # Larger fragments keep more threads of a merge rule busy, and need fewer round trips.
    if predict(scenario).bottleneck in (MERGE_RULE, "latency"):
        other += [count for count in reversed(counts) if count < sync.fragment_count]
    for wire, fragments in itertools.product([sync.codec.wire, *smaller], [sync.fragments, *other]):
        changes = base | {FRAGMENT_COUNT: fragments, WIRE: wire}
        overlaps = [sync.overlap]
        if streams and not traits.hub_clock:  # with the hub's clock, islands never wait for a result
            hiding = _hiding_overlaps(scenario.changed(changes))
            overlaps += [*(steps for steps in OVERLAPS if steps < max(hiding)), *hiding]
        for overlap in dict.fromkeys(overlaps):
            if overlap < fewest_steps:
                candidate = changes | {OVERLAP: overlap}
                if not (overlap or traits.hub_clock):  # a blocking exchange has no steps to keep
                    candidate.pop(APPLY, None)
                yield candidate


def _hiding_overlaps(scenario: Scenario) -> list[int]:
    """Return for each island the fewest steps that outlast an exchange."""
    exchange_s = sum(predict(scenario).exchange_s.values())
    return sorted(math.ceil(exchange_s / island.pace.step_s) for island in scenario.islands)


def _methods(scenario: Scenario, is_valid: IsValid) -> Iterator[Settings]:
    """Yield each usable method, with the hub that it needs and the settings that raise its merged tokens at no cost."""
    config = scenario.config
    for method in dict.fromkeys((config.semi_sync.method, "diloco", "decoupled")):
        base: Settings = {METHOD: method}
        if method_traits(method).hub_clock and not config.transport.traits.uses_hub:
            base["transport.kind"] = "hub"
        rebasing = base | _rebase(scenario.changed(base))
        safe = (each | _safeguards(scenario, each) for each in (rebasing, base))
        base = next((each for each in safe if is_valid(_flags(scenario, each))), {})
        if not base:
            continue
        spread = base | {"island.gateways": "per_node"}
        if any(island.job.nodes > 1 for island in scenario.islands) and is_valid(_flags(scenario, spread)):
            base = max(base, spread, key=lambda settings: _rate(scenario, settings).score)
        for streams in STREAMS:
            if WINDOW in predict(scenario.changed(base)).exchange_s:
                base["transport.streams"] = streams
        yield base


def _flags(scenario: Scenario, changes: Settings) -> list[str]:
    """Return the words for the changes that neither the file nor a default already gives."""
    configs = [island.config for island in scenario.islands]
    implied = scenario.implied(changes)
    differing = [
        key
        for key, value in changes.items()
        if any(implied.get(key, get(config, key)) != value for config in configs)
    ]
    # A large model's default fragments follow the sync interval, and its default overlap follows both.
    chosen = scenario.changed(changes).config
    changes = changes | {key: get(chosen, key) for key in (FRAGMENT_COUNT, OVERLAP)}
    for key in (FRAGMENT_COUNT, OVERLAP):
        if (
            key not in differing
            and scenario.implied(changes, differing).get(key, changes[key]) != changes[key]
        ):
            differing.append(key)
    return [word for key in differing for word in (f"--{key}", str(changes[key]))]
