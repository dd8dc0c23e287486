"""Read the step times and the phases of the syncs from a real run, for `plan --calibrate`."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import transport_traits
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.goodput import Pace
from torchtitan_diloco.observe.reading import Event, EventTail
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.sync_phases import gateways_of, has_phases, usual_phases
from torchtitan_diloco.store.folder import ANY_ISLAND, IslandPaths, RunPaths, island_of
from torchtitan_diloco.workflows.plan.links import merge_rules
from torchtitan_diloco.workflows.plan.model_size import parameters_and_flops
from torchtitan_diloco.workflows.plan.phases import HOST_COPIES
from torchtitan_diloco.workflows.plan.scenario import (
    Island,
    Scenario,
    has_stated_size,
    measured_twin,
    tokens_per_step,
)

_BATCH_KEYS = ("training.seq_len", "training.local_batch_size", "training.global_batch_size")
_RECALIBRATE = "calibrate with a run of the same model, batch and island size, or give --step-s"
LEAST_SYNCS = 3
"""A median of this many leaves out a job's first sync, which is slower."""


@dataclass(frozen=True, slots=True)
class TimedSyncs:
    """The syncs of one job, with the event of its start. ``config`` is None if the run's folder has none."""

    start: records.Start
    rounds: Sequence[records.Round]
    config: RunConfig | None


@dataclass(frozen=True, slots=True)
class Measured:
    """What an island's events tell. ``syncs`` is None if no job has timed enough of them."""

    pace: Pace
    syncs: TimedSyncs | None


def measure_islands(run: Path) -> dict[int, Measured]:
    """Read each island that has trained in a run's or an island's folder. Raises UserError if none has."""
    found = {}
    config = _stored_config(run)
    for folder in (run.resolve(), *RunPaths(run).island_folders().values()):
        number = island_of(folder)
        try:
            events = list(EventTail(IslandPaths(folder).events).read())
        except OSError as error:
            if folder.is_dir():
                raise UserError(f"--calibrate: cannot read {error.filename}: {error.strerror}") from None
            continue
        if number is not None and (pace := _pace(events)):
            found[number] = Measured(pace, _latest_syncs(events, config))
    if not found:
        raise UserError(
            f"--calibrate: {run} has no {ANY_ISLAND.events} with two logged steps; give the folder of a run that has "
            "trained, such as outputs/quickstart"
        )
    return found


def _latest_syncs(events: Iterable[Event], config: RunConfig | None) -> TimedSyncs | None:
    """Return the syncs of the latest job that has timed enough. Earlier jobs may have had other nodes."""
    lines = (msgspec.json.encode(event) for event in events if event["event"] in ("start", "round"))
    jobs: list[tuple[records.Start, list[records.Round]]] = []
    for event in records.decode(b"".join(line + b"\n" for line in lines))[0]:
        if isinstance(event, records.Start):
            jobs.append((event, []))
        elif jobs and isinstance(event, records.Round) and has_phases(event):
            jobs[-1][1].append(event)
    timed = (
        TimedSyncs(start, rounds, config) for start, rounds in reversed(jobs) if len(rounds) >= LEAST_SYNCS
    )
    return next(timed, None)


def with_measured_syncs(scenario: Scenario, measured: Mapping[int, Measured]) -> Scenario:
    """Let each island's phases take as long as they did for it, or for an island with the same site and size."""
    syncs = {number: each.syncs for number, each in measured.items() if each.syncs}
    jobs = [island.job for island in scenario.islands]
    islands = []
    for number, island in enumerate(scenario.islands):
        twin = measured_twin(jobs, number, syncs)
        islands.append(island if twin is None else _calibrated(scenario, island, syncs[twin]))
    return replace(scenario, islands=tuple(islands))


def _calibrated(scenario: Scenario, island: Island, syncs: TimedSyncs) -> Island:
    """Compare the measured phases with the prediction for the measured settings, so that other settings still count."""
    planned = scenario.work_of(island)
    sync = syncs.config.semi_sync if syncs.config else planned.sync
    participants = statistics.median_high(len(event.participants) for event in syncs.rounds)
    gateways = gateways_of(syncs.rounds[-1])
    work = replace(
        planned,
        sync=replace(sync, num_islands=max(1, participants)),
        transport=transport_traits(syncs.start.transport),
        values=scenario.parameters / max(1, syncs.start.fragments),
        ranks=max(planned.ranks, gateways),
        gateways=gateways,
    )
    usual = usual_phases(syncs.rounds)
    predicted = {phase: seconds for phase, seconds in work.phase_s().items() if seconds}
    if work.has_gpus:  # the events have only the host's side of these copies, with its lead over the GPU
        predicted = {phase: seconds for phase, seconds in predicted.items() if phase not in HOST_COPIES}
    if not work.transport.uses_hub and merge_rules(sync) != {
        "mean"
    }:  # the events include what `merging` adds
        del predicted["merge"]
    scales = {phase: usual.get(phase, 0.0) / seconds for phase, seconds in predicted.items()}
    island = replace(island, phase_scales=scales)
    # Over a hub the download follows the upload, whereas peers send and receive at once.
    nbytes = statistics.median(
        e.bytes_sent + e.bytes_received * work.transport.uses_hub for e in syncs.rounds
    )
    if work.transport == planned.transport and nbytes and "wire" in usual:
        return replace(island, wire_rate=nbytes / usual["wire"] / work.connecting_gateways)
    return island


def check_calibration(run: Path, measured: Mapping[int, Measured], scenario: Scenario) -> list[str]:
    """Raise UserError if ``run`` trained another model or batch. Return warnings about what is uncertain."""
    warnings = []
    config = _stored_config(run)
    if config is None:
        warnings.append(
            f"{run} has no usable {RunPaths.config}, so it is assumed to have trained the same model"
        )
    elif (parameters := parameters_and_flops(config)[0]) != scenario.parameters:
        raise UserError(
            f"--calibrate: {run} trained a model of {parameters:,} parameters, not {scenario.parameters:,}; {_RECALIBRATE}"
        )
    for number, island in enumerate(scenario.islands):
        if number not in measured:
            continue
        whose = f"island {number} of {run}"
        if measured[number].syncs is None and scenario.config.semi_sync.traits.shared_anchor:
            warnings.append(
                f"{whose} has timed fewer than {LEAST_SYNCS} syncs in a job, so their phases are estimates"
            )
        if config is not None and number < config.semi_sync.num_islands:
            own = for_island(config, number)
            for key in _BATCH_KEYS:
                if (used := get(own, key)) != (wanted := get(island.config, key)):
                    raise UserError(f"--calibrate: {whose} had {key} = {used}, not {wanted}; {_RECALIBRATE}")
        if (tokens := measured[number].pace.tokens) != (planned := tokens_per_step(island.job)):
            difference = f"{whose} trained {tokens:,} tokens per step, not {planned:,}"
            if has_stated_size(island.job):
                raise UserError(f"--calibrate: {difference}; {_RECALIBRATE}")
            warnings.append(
                f"{difference}; the plan uses the measured batch, so set the island's ranks to match"
            )
    return warnings


def _stored_config(run: Path) -> RunConfig | None:
    folder = run.resolve().parent if IslandPaths(run).events.exists() else run
    try:
        return load_config(RunPaths(folder).config).with_model().config
    except UserError:
        return None


def _pace(events: Iterable[Event]) -> Pace | None:
    """Return the median step time without stalls, at the latest batch size. Each job's first step is skipped."""
    times: dict[int, list[float]] = {}
    previous, stalled, tokens = None, 0.0, 0
    for event in events:
        if event["event"] == "start":
            previous = None
        elif event["event"] == "round":
            stalled += event.get("stall_s") or 0
        elif event["event"] == "inner":
            if previous is not None and event["step"] > previous:
                # `seconds` is the mean since the previous event, including stalls.
                steps = event.get("steps") or event["step"] - previous
                seconds = (event.get("seconds") or 0) - stalled / steps
                if seconds > 0 and (event.get("tokens") or 0) > 0:
                    tokens = event["tokens"]
                    times.setdefault(tokens, []).append(seconds)
            previous, stalled = event["step"], 0.0
    return Pace(statistics.median(times[tokens]), tokens) if times else None
