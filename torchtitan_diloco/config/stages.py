"""The mixture of a configuration: its sources' names, the plan that its [[stages]] describe, and their rules."""

import difflib
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import DataSource, StageTable
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.outer.history.amendments import STAGE_SETTINGS, SYNC_EVERY
from torchtitan_diloco.outer.history.in_effect import require_exchange
from torchtitan_diloco.outer.history.stages import NAMED_SOURCES, Plan, PlannedStage
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock

_FILE_ENDING = re.compile(r"(/\*+)*(\.(bin|idx|ds|npy))?$")
_GENERATED_ENDING = re.compile(r"(\.auto-[0-9a-f]{8}|\.with-bos|\.cut)+/*$")
"""What `tokenizer.rename_corpora` sets."""


def written_plan(config: RunConfig) -> Plan:
    """Return the stages as far as the file alone decides them. ``source_weights.plan_of`` adds all their weights.

    A stage that lists every source with weight replaces the mixture. Its sources of weight 0 are left out, so that
    adding one changes no stage.
    """
    plan = []
    for table, kept in _with_kept_sources(config):
        listed = _weights_by_name(table)
        weights = {name: weight for name, weight in listed.items() if weight}
        stage = PlannedStage(at_tokens=table.at_tokens, weights=weights)
        if kept or config.data.max_epochs:
            stage["listed"] = listed
        if table.lr_scale is not None:
            stage["lr_scale"] = table.lr_scale
        if table.sync_every is not None:
            stage["sync_every"] = table.sync_every
        if table.batch_scale is not None:
            stage["batch_scale"] = table.batch_scale
        plan.append(stage)
    return plan


def _with_kept_sources(config: RunConfig) -> Iterator[tuple[StageTable, set[str]]]:
    """Yield each stage with the names of the sources that have weight before it, and that it does not list."""
    sources = config.data.sources
    weighed = {name for name, source in zip(stage_names(sources), sources, strict=True) if source.weight}
    for table in config.stages:
        listed = _weights_by_name(table)
        kept = weighed - listed.keys()
        yield table, kept
        weighed = kept | {name for name, weight in listed.items() if weight}


def tables_of(plan: Plan, config: RunConfig) -> list[StageTable]:
    """Return the tables that would give this plan to the sources of ``config``. Any other source is left out."""
    names = stage_names(config.data.sources)
    tables = []
    for stage in plan:
        given = stage.get("listed", dict.fromkeys(names, 0.0) | stage["weights"])
        table = StageTable(
            at_tokens=Count(stage["at_tokens"]),
            weights={name: given[name] for name in names if name in given},
            lr_scale=stage.get("lr_scale"),
            sync_every=stage.get("sync_every"),
            batch_scale=stage.get("batch_scale"),
        )
        tables.append(table)
    return tables


def source_names(sources: Sequence[DataSource]) -> list[str]:
    """Return the name of each source in validations."""
    return _names(sources, [source.path for source in sources if not source.name])


def stage_names(sources: Sequence[DataSource]) -> list[str]:
    """Like `source_names`, without the endings that follow the tokenizer and other settings."""
    return _names(sources, [_GENERATED_ENDING.sub("", source.path) for source in sources if not source.name])


def _names(sources: Sequence[DataSource], unnamed_paths: Sequence[str]) -> list[str]:
    derived = iter(names_of_paths(unnamed_paths))
    return [source.name or next(derived) for source in sources]


def names_of_paths(paths: Sequence[str]) -> list[str]:
    """Name each corpus by the shortest end of its path that is unique, since sites keep corpora in different folders."""
    pieces = [Path(_FILE_ENDING.sub("", path)).parts for path in paths]
    for depth in range(1, max(map(len, pieces), default=0) + 1):
        names = [Path(*piece[-depth:]).as_posix() for piece in pieces]
        if len(set(names)) == len(names):
            return names
    return [f"{index}-{Path(path).name}" for index, path in enumerate(paths)]


def _weights_by_name(table: StageTable) -> dict[str, float]:
    return {_GENERATED_ENDING.sub("", name): weight for name, weight in (table.weights or {}).items()}


def broken_stages(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each violated rule of the stages, the sources' names and the caps."""
    yield from _broken_names(config.data.sources)
    yield from _broken_caps(config)
    if not config.stages:
        return
    training = config.training
    if not (training.tokens or training.cooldown_tokens):
        yield (
            ("stages", "training.tokens"),
            "count the merged tokens, so they need a budget; set training.tokens",
        )
    if not config.semi_sync.traits.shared_anchor:
        method = config.semi_sync.method
        yield (
            ("stages", "semi_sync.method"),
            f'are not supported with semi_sync.method = "{method}", which has no amendments',
        )
    if not config.data.shared:
        yield ("stages", "data.shared"), "need the same sources at all islands; set data.shared = true"
    if not config.data.sources:
        yield ("stages", "data.sources"), "need [[data.sources]]; add a source or remove them"
        return
    earlier = 0
    for i, (table, kept) in enumerate(_with_kept_sources(config)):
        threshold = f"stages[{i}].at_tokens"
        if table.at_tokens <= earlier:
            yield (
                (threshold,),
                f"({table.at_tokens:,}) must be above that of the stage before it ({earlier:,})",
            )
        elif training.tokens and table.at_tokens >= training.tokens:
            yield (
                (threshold, "training.tokens"),
                f"({table.at_tokens:,}) must be below training.tokens ({training.tokens:,}), or the stage never begins",
            )
        earlier = table.at_tokens
        if not (table.weights or table.lr_scale or table.sync_every or table.batch_scale):
            yield (
                (threshold, *(f"stages[{i}].{key}" for key in STAGE_SETTINGS)),
                "begins a stage that changes nothing; give it weights, lr_scale, sync_every or batch_scale",
            )
        for message in _wrong_weights(table, stage_names(config.data.sources), kept):
            yield (f"stages[{i}].weights", "data.sources"), message
        for message in _too_short(table, config):
            yield (f"stages[{i}].sync_every", SYNC_EVERY, "semi_sync.fragments", "semi_sync.overlap"), message


def _broken_names(sources: Sequence[DataSource]) -> Iterator[Broken]:
    names = stage_names(sources)
    for i, source in enumerate(sources):
        key = f"data.sources[{i}].name"
        rivals = [k for k, name in enumerate(names) if name == source.name and (k < i or not sources[k].name)]
        if rivals:
            yield (
                (key,),
                f"({_listed([source.name])}) is already the name of data.sources[{rivals[0]}]; give another",
            )
        elif _GENERATED_ENDING.search(source.name):
            yield (key,), f"({_listed([source.name])}) has an ending that stages ignore; remove it"


def _broken_caps(config: RunConfig) -> Iterator[Broken]:
    if config.data.max_epochs is None or not config.data.sources:
        return
    key = "data.max_epochs"
    if not (config.training.tokens or config.training.cooldown_tokens):
        yield (key, "training.tokens"), "limits the epochs within a budget; set training.tokens"
    if not config.data.shared:
        yield (key, "data.shared"), "needs the same sources at all islands; set data.shared = true"


def _too_short(table: StageTable, config: RunConfig) -> Iterator[str]:
    """Judge a stage's sync interval as the islands will."""
    semi_sync = config.semi_sync
    has_clock = 1 <= semi_sync.fragments <= min(semi_sync.sync_every, config.island_sync_every)
    if table.sync_every is None or not has_clock:  # other rules report the latter
        return
    clock = SlotClock(semi_sync.sync_every, ENDLESS, semi_sync.fragments, config.island.own_sync_every)
    try:
        changes = {SYNC_EVERY: [semi_sync.sync_every, table.sync_every]}
        require_exchange(changes, 0, clock, semi_sync.overlap, config.training.steps)
    except ValueError as error:
        yield str(error)


def _wrong_weights(table: StageTable, names: Sequence[str], kept: set[str]) -> Iterator[str]:
    given = _weights_by_name(table)
    if unknown := [name for name in given if name not in names]:
        if len(names) <= NAMED_SOURCES:
            yield f"{_listed(unknown)} names no source; the sources are {_listed(names)}"
        else:
            nearest = difflib.get_close_matches(unknown[0], names, cutoff=0)
            yield f"{_listed(unknown)} names no source; the nearest names are {_listed(nearest)}"
    elif len(given) < len(table.weights or ()):
        yield "names a source twice; keep one of the names"
    elif given and not (kept or any(given.values())):
        yield "leaves no source with a weight; give at least one a weight above 0"


def _listed(names: Sequence[str]) -> str:
    return ", ".join(json.dumps(name, ensure_ascii=False) for name in names)
