"""Turn dotted TOML keys into a validated configuration."""

import copy
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from torchtitan_diloco.config.defaults import KEYS
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig

Settings = dict[str, Any]
"""Values by dotted TOML key."""


def with_settings(base: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the tables of a TOML file, with ``settings`` applied."""
    tables = copy.deepcopy(dict(base))
    for key, value in settings.items():
        *path, name = key.split(".")
        table = tables
        for part in path:
            table = table.setdefault(part, {})
        table[name] = value
    return tables


def recipe_tables(file: Path) -> dict[str, Any]:
    """Return the tables of a recipe, with the defaults that depend on its settings written out.

    Its callers make short runs on one corpus, so the stages, the further sources and the exports are left out.
    """
    resolved = load_config(file, defaults=RunDefaults())
    schema = RunConfig()
    unset = {key: get(resolved.config, key) for key in sorted(KEYS - resolved.written)}
    values = {key: value for key, value in unset.items() if value != get(schema, key)}
    tables = with_settings(tomllib.loads(file.read_text()), values)
    tables.get("milestones", {}).pop("export", None)
    if tables.pop("stages", None):
        del tables["data"]["sources"][1:]
        del tables["data"]["temperature"], tables["data"]["max_epochs"]
    return tables


def run_config(settings: Mapping[str, Any], base: Mapping[str, Any] | None = None) -> RunConfig:
    """Apply ``settings`` to the tables of a TOML file, and validate the result as the trainer would. Raises UserError."""
    with tempfile.NamedTemporaryFile(suffix=".toml") as file:
        tomli_w.dump(with_settings(base or {}, settings), file)
        file.flush()
        return load_config(file.name).config


def section(name: str, settings: Mapping[str, Any]) -> Settings:
    return {f"{name}.{key}": value for key, value in settings.items()}


def within(name: str, settings: Mapping[str, Any]) -> Settings:
    """Return the settings of one section, without its name. This undoes `section`."""
    prefix = f"{name}."
    return {key.removeprefix(prefix): value for key, value in settings.items() if key.startswith(prefix)}


def semi_sync_config(settings: Mapping[str, Any]) -> SemiSyncConfig:
    """Validate dotted [semi_sync] keys as the trainer would. Raises UserError."""
    # The caller supplies its own transport; the hub is named because every method accepts it.
    return run_config({"transport.kind": "hub"} | section("semi_sync", settings)).semi_sync
