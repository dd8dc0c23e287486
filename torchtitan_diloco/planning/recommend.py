"""Search for the settings that keep the GPUs busy with the least change to the optimization."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.outer import CodecConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.planning.batches import Batch, recommend_batches
from torchtitan_diloco.planning.estimate import fits_gpu, fits_memory
from torchtitan_diloco.planning.gpu_memory import LESS_GPU_MEMORY
from torchtitan_diloco.planning.length import run_steps
from torchtitan_diloco.planning.saving import BLOCKED_SHARE, ample_interval
from torchtitan_diloco.planning.scenario import Scenario
from torchtitan_diloco.planning.timing import GOOD_UTILIZATION, HUB_CPU, MERGE_RULE, WINDOW, predict
from torchtitan_diloco.planning.traffic import codec_bytes, fragment_count

Settings = dict[str, Any]

KEYS = tuple(f"semi_sync.{key}" for key in ("method", "sync_every", "fragments", "overlap", "codec.wire"))
INTERVALS = (20, 50, 100, 200, 500)
CODECS = ("bf16", "int8", "fp4_e3m0")
FRAGMENTS = (4, 10, 20)
OVERLAPS = (1, 2, 4, 9)
STREAMS = (8, 16, 32, 64)
FACTORS = range(1, 11)
HUB_CORES = (2, 4, 8, 16, 32)


@dataclass(frozen=True, slots=True)
class Recommendation:
    """``settings`` has all `KEYS`, and ``flags`` the command-line words for what differs from the file."""

    settings: Settings
    flags: list[str]
    utilization: float
    bottleneck: str
    notes: list[str] = field(default_factory=list)
    """What does not fit, and what else to try if the target is missed."""
    batches: list[Batch] = field(default_factory=list)


def recommend(scenario: Scenario, is_valid: Callable[[list[str]], bool]) -> Recommendation:
    """Return the first candidate that fits and is limited by compute, or else the best one.

    Args:
        is_valid: Whether the run's file accepts these command-line settings.
    """
    fewer_saves = _fewer_saves(scenario)
    best = fewer_saves
    current_score = _score(scenario)
    best_score = _score(scenario.changed(best))
    for changes in (fewer_saves | each for each in _candidates(scenario, is_valid)):
        if best_score >= GOOD_UTILIZATION:
            break
        score = _score(scenario.changed(changes))
        # A later candidate costs more model quality, so it has to be clearly better.
        if score >= min(best_score + 0.01, GOOD_UTILIZATION) and is_valid(_flags(scenario, changes)):
            best, best_score = changes, score
    chosen = scenario.changed(best)
    slow_rule = (
        0 <= current_score <= best_score < GOOD_UTILIZATION and predict(chosen).bottleneck == MERGE_RULE
    )
    if slow_rule:  # a longer H would cost quality and still miss the target
        best, chosen = fewer_saves, scenario.changed(fewer_saves)
    timing = predict(chosen)
    settings = {key: get(chosen.config, key) for key in KEYS} | best
    notes = [] if best_score >= GOOD_UTILIZATION else [_shortfall(chosen), *_own_intervals(chosen)]
    if slow_rule:
        notes.append("The merge rule is the limit: choose a cheaper one, or see --merge-threads.")
    if current_score < GOOD_UTILIZATION and (cores := _enough_hub_cores(scenario)):
        notes.append(f"A hub with {cores} cores would keep up with the current settings (--merge-threads).")
    if best and current_score < 0 <= best_score:
        notes.insert(0, "The current settings do not fit the nodes' host memory.")
    if any(fits_gpu(island, scenario.parameters) is False for island in chosen.islands):
        notes.insert(0, f"No sync setting makes the model fit the GPUs; first {LESS_GPU_MEMORY}.")
    return Recommendation(
        settings,
        _flags(scenario, best),
        timing.utilization,
        timing.bottleneck,
        notes,
        recommend_batches(chosen),
    )


def _fewer_saves(scenario: Scenario) -> Settings:
    """Return a longer ``checkpoint.interval`` if saving helps to miss the target. It does not change the model."""
    timing = predict(scenario)
    if timing.utilization >= GOOD_UTILIZATION or timing.saving_loss <= BLOCKED_SHARE:
        return {}
    return {"checkpoint.interval": ample_interval(scenario)}


def _enough_hub_cores(scenario: Scenario) -> int | None:
    """Return the fewest of ``HUB_CORES`` with which the scenario reaches the target, if any."""
    counts = HUB_CORES if HUB_CPU in predict(scenario).exchange_s else ()
    return next((n for n in counts if _score(replace(scenario, merge_threads=n)) >= GOOD_UTILIZATION), None)


def _shortfall(scenario: Scenario) -> str:
    if _score(scenario) < 0:
        return "No candidate fits the nodes' memory."
    return f"No candidate reaches the target of {GOOD_UTILIZATION:.0%} utilization without skipping syncs."


def _own_intervals(scenario: Scenario) -> Iterator[str]:
    """Propose an H for each island, balanced by speed and scaled up. No flag can express that."""
    config, islands = scenario.config, scenario.islands
    if not any(island.config.island.own_sync_every for island in islands):
        return
    best, best_score = None, _score(scenario)
    least = max(fragment_count(config.semi_sync), config.semi_sync.overlap + 1)
    for factor in FACTORS:
        every = factor * config.semi_sync.sync_every
        if every > run_steps(scenario, predict(scenario)) or best_score >= GOOD_UTILIZATION:
            break
        scaled, balanced = scenario.changed({"semi_sync.sync_every": every}), []
        for number, island in enumerate(islands):
            own = max(least, round(factor * islands[0].compute_s / island.pace.step_s))
            balanced.append(scaled.changed({"island.own_sync_every": own}).islands[number])
        scaled = replace(scaled, islands=tuple(balanced))
        if (score := _score(scaled)) >= min(best_score + 0.01, GOOD_UTILIZATION):
            best, best_score = scaled, score
    if best:
        yield (
            f"For {predict(best).utilization:.1%}, also set semi_sync.sync_every in the file: "
            f"{best.config.semi_sync.sync_every} for the run, and "
            f"{', '.join(str(island.sync_every) for island in best.islands)} in the [[islands]] tables. "
            "A larger H may raise the loss."
        )


def _score(scenario: Scenario) -> float:
    """Return the utilization, discounted for skipped syncs. It is negative if an island does not fit its nodes."""
    timing = predict(scenario)
    fits = all(fits_memory(island, scenario.parameters) for island in scenario.islands)
    return timing.utilization * timing.interval_s / timing.sync_period_s - (not fits)


def _candidates(scenario: Scenario, is_valid: Callable[[list[str]], bool]) -> Iterator[Settings]:
    """Vary the fragments first, then the overlap, the codec and the method, and H last."""
    sync = scenario.config.semi_sync
    steps = run_steps(scenario, predict(scenario))
    longer = [every for every in INTERVALS if sync.sync_every < every <= steps]
    if any(island.config.island.own_sync_every for island in scenario.islands):
        longer = []
    smaller = [wire for wire in CODECS if codec_bytes(CodecConfig(wire=wire)) < codec_bytes(sync.codec)]
    counts = () if sync.module_fqns_per_fragment else FRAGMENTS
    other = [count for count in counts if count > fragment_count(sync)]
    if predict(scenario).bottleneck == MERGE_RULE:  # larger fragments keep more threads busy
        other += [count for count in reversed(counts) if count < fragment_count(sync)]
    for every, base, wire, overlap, fragments in itertools.product(
        [sync.sync_every, *longer],
        _methods(scenario, is_valid),
        [sync.codec.wire, *smaller],
        [sync.overlap, *(steps for steps in OVERLAPS if steps > sync.overlap)],
        [sync.fragments, *other],
    ):
        streaming = overlap > 0 or fragments > 1
        traits = method_traits(base["semi_sync.method"])
        if fragments <= every and overlap < every and not (streaming and (traits.gossip or traits.per_step)):
            yield base | dict(zip(KEYS[1:], (every, fragments, overlap, wire), strict=True))


def _methods(scenario: Scenario, is_valid: Callable[[list[str]], bool]) -> Iterator[Settings]:
    """Yield each usable method, with the connections and gateways that speed it up without changing its results."""
    config = scenario.config
    for method in dict.fromkeys((config.semi_sync.method, "diloco", "decoupled")):
        base: Settings = {"semi_sync.method": method}
        if method_traits(method).hub_clock and not config.transport.traits.uses_hub:
            base["transport.kind"] = "hub"
        if not is_valid(_flags(scenario, base)):
            continue
        spread = base | {"island.gateways": "per_node"}
        if any(island.job.nodes > 1 for island in scenario.islands) and is_valid(_flags(scenario, spread)):
            base = max(base, spread, key=lambda settings: _score(scenario.changed(settings)))
        for streams in STREAMS:
            if WINDOW in predict(scenario.changed(base)).exchange_s:
                base["transport.streams"] = streams
        yield base


def _flags(scenario: Scenario, changes: Settings) -> list[str]:
    configs = [island.config for island in scenario.islands]
    differing = (
        key for key, value in changes.items() if any(get(config, key) != value for config in configs)
    )
    return [word for key in differing for word in (f"--{key}", str(changes[key]))]
