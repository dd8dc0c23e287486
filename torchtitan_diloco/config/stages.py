"""The [[stages]] of a configuration: their rules, and the plan that they describe."""

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import StageTable
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.outer.history.amendments import SYNC_EVERY
from torchtitan_diloco.outer.history.in_effect import require_exchange
from torchtitan_diloco.outer.history.stages import Plan, PlannedStage
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock

_FILE_ENDING = re.compile(r"(/\*+)*(\.(bin|idx|ds|npy))?$")
_GENERATED_ENDING = re.compile(r"(\.auto-[0-9a-f]{8}|\.with-bos|\.cut)+/*$")
"""What `tokenizer.rename_corpora` sets."""


def plan_of(config: RunConfig) -> Plan:
    """Return the stages as islands exchange them. A source of weight 0 is left out, so adding one changes no stage."""
    plan = []
    for table in config.stages:
        weights = {name: weight for name, weight in _weights_by_name(table).items() if weight}
        stage = PlannedStage(at_tokens=table.at_tokens, weights=weights)
        if table.lr_scale is not None:
            stage["lr_scale"] = table.lr_scale
        if table.sync_every is not None:
            stage["sync_every"] = table.sync_every
        plan.append(stage)
    return plan


def tables_of(plan: Plan, config: RunConfig) -> list[StageTable]:
    """Return the tables that would give this plan to the sources of ``config``. Any other source is left out."""
    names = stage_names(config.data.paths)
    return [
        StageTable(
            at_tokens=Count(stage["at_tokens"]),
            weights={name: stage["weights"].get(name, 0.0) for name in names},
            lr_scale=stage.get("lr_scale"),
            sync_every=stage.get("sync_every"),
        )
        for stage in plan
    ]


def source_names(paths: Sequence[str]) -> list[str]:
    """Name each corpus by the shortest end of its path that is unique, since sites keep corpora in different folders."""
    pieces = [Path(_FILE_ENDING.sub("", path)).parts for path in paths]
    for depth in range(1, max(map(len, pieces), default=0) + 1):
        names = [Path(*piece[-depth:]).as_posix() for piece in pieces]
        if len(set(names)) == len(names):
            return names
    return [f"{index}-{Path(path).name}" for index, path in enumerate(paths)]


def stage_names(paths: Sequence[str]) -> list[str]:
    """Like `source_names`, without the endings that follow the tokenizer and other settings."""
    return source_names([_GENERATED_ENDING.sub("", path) for path in paths])


def _weights_by_name(table: StageTable) -> dict[str, float]:
    return {_GENERATED_ENDING.sub("", name): weight for name, weight in table.weights.items()}


def broken_stages(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each violated rule."""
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
    for i, table in enumerate(config.stages):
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
        for message in _wrong_names(table, stage_names(config.data.paths)):
            yield (f"stages[{i}].weights", "data.sources"), message
        for message in _too_short(table, config):
            yield (f"stages[{i}].sync_every", SYNC_EVERY, "semi_sync.fragments", "semi_sync.overlap"), message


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


def _wrong_names(table: StageTable, names: Sequence[str]) -> Iterator[str]:
    given = _weights_by_name(table)
    if unknown := [name for name in given if name not in names]:
        yield f"{_listed(unknown)} names no source; the sources are {_listed(names)}"
    elif missing := [name for name in names if name not in given]:
        yield f"lacks {_listed(missing)}; name every source, with 0 for one that the stage does not read"
    elif len(given) < len(table.weights):
        yield "names a source twice; keep one of the names"


def _listed(names: Sequence[str]) -> str:
    return ", ".join(json.dumps(name, ensure_ascii=False) for name in names)
