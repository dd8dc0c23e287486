"""The [[stages]] of a configuration: their rules, and their weights in the order of the sources."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import StageTable
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import Broken

_FILE_ENDING = re.compile(r"(/\*+)*(\.(bin|idx|ds|npy))?$")
_GENERATED_ENDING = re.compile(r"(\.auto-[0-9a-f]{8}|\.with-bos|\.cut)+/*$")
"""What `tokenizer.rename_corpora` sets."""


@dataclass(frozen=True, slots=True)
class Stage:
    """A part of a run, which begins when ``at_tokens`` are merged.

    Attributes:
        weights: One for each of the island's sources, in their order.
        lr_scale: None = unchanged, as for ``sync_every``.
    """

    at_tokens: int
    weights: tuple[float, ...]
    lr_scale: float | None = None
    sync_every: int | None = None


def stages_of(config: RunConfig) -> list[Stage]:
    """Return the stages of one island's valid configuration, in order. Before the first, the sources' own weights apply."""
    names = stage_names(config.data.paths)
    stages = []
    for table in config.stages:
        given = _weights_by_name(table)
        weights = tuple(given[name] for name in names)
        stages.append(Stage(table.at_tokens, weights, table.lr_scale, table.sync_every))
    return stages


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
