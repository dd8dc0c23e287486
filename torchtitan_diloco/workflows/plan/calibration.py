"""Read the step times of a real run, and check that they apply to the planned one."""

import statistics
from collections.abc import Iterable
from pathlib import Path

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.goodput import Pace
from torchtitan_diloco.observe.reading import Event, EventTail
from torchtitan_diloco.store.folder import ANY_ISLAND, IslandPaths, RunPaths, island_of
from torchtitan_diloco.workflows.plan.model_size import parameters_and_flops
from torchtitan_diloco.workflows.plan.scenario import Scenario, has_stated_size, tokens_per_step

BATCH = ("training.seq_len", "training.local_batch_size", "training.global_batch_size")
REMEDY = "calibrate with a run of the same model, batch and island size, or give --step-s"


def measured_paces(run: Path) -> dict[int, Pace]:
    """Return the pace of each island that has trained in a run's or an island's folder. Raises UserError if none has."""
    paces = {}
    for folder in (run.resolve(), *RunPaths(run).island_folders().values()):
        number = island_of(folder)
        try:
            pace = _pace(EventTail(IslandPaths(folder).events).read())
        except OSError as error:
            if folder.is_dir():
                raise UserError(f"--calibrate: cannot read {error.filename}: {error.strerror}") from None
            continue
        if pace and number is not None:
            paces[number] = pace
    if not paces:
        raise UserError(
            f"--calibrate: {run} has no {ANY_ISLAND.events} with two logged steps; give the folder of a run that has "
            "trained, such as outputs/quickstart"
        )
    return paces


def check_calibration(run: Path, paces: dict[int, Pace], scenario: Scenario) -> list[str]:
    """Raise UserError if ``run`` trained another model or batch. Return warnings about what is uncertain."""
    warnings, config = [], _stored_config(run)
    if config is None:
        warnings.append(
            f"{run} has no usable {RunPaths.config}, so it is assumed to have trained the same model"
        )
    elif (parameters := parameters_and_flops(config)[0]) != scenario.parameters:
        raise UserError(
            f"--calibrate: {run} trained a model of {parameters:,} parameters, not {scenario.parameters:,}; {REMEDY}"
        )
    for number, island in enumerate(scenario.islands):
        if number not in paces:
            continue
        whose = f"island {number} of {run}"
        if config is not None and number < config.semi_sync.num_islands:
            own = for_island(config, number)
            for key in BATCH:
                if (used := get(own, key)) != (wanted := get(island.config, key)):
                    raise UserError(f"--calibrate: {whose} had {key} = {used}, not {wanted}; {REMEDY}")
        if (tokens := paces[number].tokens) != (planned := tokens_per_step(island.job)):
            difference = f"{whose} trained {tokens:,} tokens per step, not {planned:,}"
            if has_stated_size(island.job):
                raise UserError(f"--calibrate: {difference}; {REMEDY}")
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
                seconds = (event.get("seconds") or 0) - stalled / (
                    event.get("steps") or event["step"] - previous
                )
                if seconds > 0 and (event.get("tokens") or 0) > 0:
                    tokens = event["tokens"]
                    times.setdefault(tokens, []).append(seconds)
            previous, stalled = event["step"], 0.0
    return Pace(statistics.median(times[tokens]), tokens) if times else None
