"""The mixture of a configuration: its sources' names, the plan that its [[stages]] describe, and their rules."""

import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import BY_TOKENS, DataSource, StageTable
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.history.amendments import STAGE_SETTINGS, SYNC_EVERY
from torchtitan_diloco.outer.history.in_effect import require_exchange
from torchtitan_diloco.outer.history.stages import Plan, Stage
from torchtitan_diloco.outer.history.weights import (
    NAMED_SOURCES,
    ROUNDING,
    Weight,
    is_share,
    total_share,
    weighed,
)
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock

_FILE_ENDING = re.compile(r"(/\*+)*(\.(bin|idx|ds|npy))?$")
_GENERATED_ENDING = re.compile(r"(\.auto-[0-9a-f]{8}|\.with-bos|\.cut)+/*$")
"""What `tokenizer.rename_corpora` sets."""


def written_plan(config: RunConfig) -> Plan:
    """Return the stages of a file.

    A stage that lists a number for every source with weight replaces the mixture. Its sources of weight 0 are left out,
    so that adding one changes no stage.
    """
    plan = []
    for table, weights in _with_weights(config):
        listed = _weights_by_name(table)
        is_complete = weighed(weights).keys() <= listed.keys() and not any(map(is_share, listed.values()))
        keeps_others = not is_complete or bool(config.data.max_epochs)
        stage = Stage(
            at_tokens=table.at_tokens,
            weights=listed if keeps_others else weighed(listed),
            keeps_others=keeps_others,
            lr_scale=table.lr_scale,
            sync_every=table.sync_every,
            batch_scale=table.batch_scale,
        )
        plan.append(stage)
    return plan


def _with_weights(config: RunConfig) -> Iterator[tuple[StageTable, dict[str, Weight]]]:
    """Yield each stage with the written weights of all sources during it, among which may be "tokens"."""
    sources = config.data.sources
    weights = {name: source.weight for name, source in zip(stage_names(sources), sources, strict=True)}
    for table in config.stages:
        weights = weights | _weights_by_name(table)
        yield table, weights


def tables_of(plan: Plan, config: RunConfig) -> list[StageTable]:
    """Return the tables that would give this plan to the sources of ``config``. Any other source is left out."""
    names = stage_names(config.data.sources)
    tables = []
    for stage in plan:
        given = stage.weights if stage.keeps_others else stage.applied_to(dict.fromkeys(names, 0.0))
        table = StageTable(
            at_tokens=Count(stage.at_tokens),
            weights={name: given[name] for name in names if name in given},
            lr_scale=stage.lr_scale,
            sync_every=stage.sync_every,
            batch_scale=stage.batch_scale,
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


def _weights_by_name(table: StageTable) -> dict[str, Weight]:
    return {_GENERATED_ENDING.sub("", name): weight for name, weight in (table.weights or {}).items()}


def broken_stages(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each violated rule of the stages, the sources' names and shares, and the caps."""
    yield from _broken_names(config.data.sources)
    yield from _broken_shares(config)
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
    for i, (table, weights) in enumerate(_with_weights(config)):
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
        for message in _wrong_weights(table, stage_names(config.data.sources), weights):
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


def _broken_shares(config: RunConfig) -> Iterator[Broken]:
    sources = config.data.sources
    keys = tuple(f"data.sources[{i}].weight" for i, source in enumerate(sources) if is_share(source.weight))
    if not keys:
        return
    weights = {name: source.weight for name, source in zip(stage_names(sources), sources, strict=True)}
    # A branch may begin within a stage whose shares leave nothing for numbers that a later stage needs.
    is_within_stages = bool(config.stages) and not config.checkpoint.initial_load_model_only
    for message in wrong_shares(weights, kept=weights if is_within_stages else ()):
        yield keys, message


def _broken_caps(config: RunConfig) -> Iterator[Broken]:
    if config.data.max_epochs is None or not config.data.sources:
        return
    key = "data.max_epochs"
    if not (config.training.tokens or config.training.cooldown_tokens):
        yield (key, "training.tokens"), "limits the epochs within a budget; set training.tokens"
    if not config.data.shared:
        yield (key, "data.shared"), "needs the same sources at all islands; set data.shared = true"


def low_temperature(config: RunConfig) -> Iterator[Finding]:
    """Yield a finding for a temperature below 1. Papers often state its inverse, and some call that the temperature."""
    temperature = config.data.temperature or 1
    lists = [config.data.sources, *(table.settings.get("data.sources", []) for table in config.islands)]
    if temperature < 1 and any(source.weight == BY_TOKENS for sources in lists for source in sources):
        yield Finding(
            f"data.temperature: {temperature:g} samples by tokens^{1 / temperature:.3g}, so small sources get even less "
            "than their share by size",
            f"for a paper's exponent of {temperature:g}, write its inverse, {1 / temperature:.3g}",
        )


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


def _wrong_weights(table: StageTable, names: Sequence[str], weights: Mapping[str, Weight]) -> Iterator[str]:
    given = _weights_by_name(table)
    if unknown := [name for name in given if name not in names]:
        if len(names) <= NAMED_SOURCES:
            yield f"{_listed(unknown)} names no source; the sources are {_listed(names)}"
        else:
            nearest = difflib.get_close_matches(unknown[0], names, cutoff=0)
            yield f"{_listed(unknown)} names no source; the nearest names are {_listed(nearest)}"
    elif len(given) < len(table.weights or ()):
        yield "names a source twice; keep one of the names"
    elif given and not any(weights.values()):
        yield "leaves no source with a weight; give at least one a weight above 0"
    elif given:
        yield from wrong_shares(weights, kept=weights.keys() - given.keys())


def wrong_shares(weights: Mapping[str, Weight], kept: Collection[str] = ()) -> Iterator[str]:
    """Yield a message if the shares exceed 100%, leave a rest that no source takes, or leave nothing for a number.

    Args:
        kept: The sources that a stage does not list. Its shares may leave them nothing.
    """
    total = total_share(weights.values())
    shares = {name: weight for name, weight in weighed(weights).items() if is_share(weight)}
    others = [name for name in weighed(weights) if name not in shares]
    listed = ", ".join(f"{name} {share}" for name, share in shares.items())
    if total > 1 + ROUNDING:
        yield f"the shares add up to {100 * total:g}% ({listed}); lower them to at most 100%"
    elif shares and total < 1 - ROUNDING and not others:
        yield (
            f"the shares add up to {100 * total:g}% ({listed}), and no other source takes the rest; raise them to 100%, "
            "or give one source a number"
        )
    elif total >= 1 - ROUNDING and (idle := [name for name in others if name not in kept]):
        yield f"the shares add up to 100% ({listed}), which leaves nothing for {_listed(idle)}; lower them, or write 0 there"


def _listed(names: Sequence[str]) -> str:
    return ", ".join(json.dumps(name, ensure_ascii=False) for name in names)
