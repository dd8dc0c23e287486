"""Open an island's sources as its run knows them, without the retired ones."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.data.divided.index import EVERYTHING, is_divided
from torchtitan_diloco.data.joined import Samples
from torchtitan_diloco.data.reading.samples import Identities, keep_open, reopen
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, StepPaths
from torchtitan_diloco.store.migrations.defaults import resolved_choices
from torchtitan_diloco.store.model_record import ModelRecord

CORPORA = "corpora"
"""The key of the `Identities` in the settings of a model record. Records from before 0.6.0 lack it."""
_ORIGIN = "checkpoint.initial_load_path"

Placement = Literal["blocks", "end"]
"""``data.held_out_from``, which loading a file never leaves at "auto"."""
Settings = Mapping[str, Any]


def open_sources(config: RunConfig) -> dict[str, Samples]:
    """Open and check the island's sources, by path. Raises UserError, and for suspect files only in a new run."""
    known = retired_sources(config)
    opened = {}
    keep_open({})
    for source in config.data.sources:
        require_share(source)
        try:
            samples = reopen(source, config.model.hf_assets_path, config.training.seq_len, known)
        except UserError as error:
            raise type(error)(f"{error}{_retirement_hint(config, source)}") from error
        if source.weight and (suspicions := getattr(samples, "suspicions", "")) and is_new(config):
            raise UserError(suspicions)
        opened[source.path] = samples
    return opened


def require_share(source: DataSource) -> None:
    """Raise UserError for a divided corpus of which the table does not say what the site stores."""
    if not source.share and is_divided(source.path):
        raise UserError(
            f"data.sources.share: is not set, but {source.path} is a divided corpus; give this island the share that "
            f'`plan` proposes, or "{EVERYTHING}" if its site stores everything'
        )


def _retirement_hint(config: RunConfig, source: DataSource) -> str:
    if not source.weight:
        return (
            "\nA source of weight 0 may be absent only if a checkpoint here records it; in a new run or a branch, "
            "remove its table"
        )
    if len(config.data.sources) > 1 and not is_new(config):
        return "\nTo continue without this source, set weight = 0 in its table (docs/guides/data.md#retire-a-source)"
    return ""


def identities(opened: Mapping[str, Samples]) -> dict[str, Any]:
    return {path: {"digest": one.digest, "sequences": len(one)} for path, one in opened.items()}


def retired_sources(config: RunConfig) -> Identities:
    """Return the sources of weight 0 whose files are not needed, because a checkpoint here identifies them."""
    paths = {source.path for source in config.data.sources if not source.weight}
    found: dict[str, Any] = {}
    for settings in (*saved_settings(config), *origin_settings(config)) if paths else ():
        if CORPORA in settings and settings["training"]["seq_len"] == config.training.seq_len:
            found = {path: one for path, one in settings[CORPORA].items() if path in paths} | found
    return found


def added_sources(config: RunConfig, now: Identities) -> list[str]:
    """Return the paths of the sources with weight that the island's checkpoint does not know."""
    record = resumed_record(config)
    saved = record.settings.get(CORPORA, now) if record else now
    digests = {one["digest"] for one in saved.values()}
    return [one.path for one in config.data.sources if one.weight and now[one.path]["digest"] not in digests]


def is_new(config: RunConfig) -> bool:
    """Return whether nothing here shows that the run has begun."""
    islands = _island_folders(config).values()
    has_ledger = any(os.path.exists(IslandPaths(folder).ledger) for folder in islands)
    return not has_ledger and next(saved_settings(config), None) is None


def held_out_placement(config: RunConfig) -> Placement:
    return "end" if config.data.held_out_from == "end" else "blocks"


def recorded_placement(settings: Settings) -> Placement:
    placement: Placement = resolved_choices(settings)["data.held_out_from"]
    return placement


def saved_settings(config: RunConfig) -> Iterator[Settings]:
    """Yield the settings in the newest checkpoint of this island, and then of the others in its run folder."""
    for number in dict.fromkeys([config.island.id, *_island_folders(config)]):
        with suppress(OSError):  # another island may be deleting a checkpoint
            if record := resumed_record(replace(config, island=replace(config.island, id=number))):
                yield record.settings


def _island_folders(config: RunConfig) -> dict[int, Path]:
    with suppress(OSError, UserError):
        return RunPaths(run_folder(config)).island_folders()
    return {}


def origin_settings(config: RunConfig) -> Iterator[Settings]:
    """Yield the settings of the run that this one branches from. Only one island may have its checkpoint."""
    paths = [config.checkpoint.initial_load_path, *(table.settings.get(_ORIGIN) for table in config.islands)]
    for folder in map(Path, filter(None, paths)):
        with suppress(OSError, UserError):  # the island that loads it reports damage
            if record := ModelRecord.read(folder, {}, _ORIGIN, tokenizer=False):
                yield record.settings
            elif StepPaths(folder).description.exists():
                yield {}
