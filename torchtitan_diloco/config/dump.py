"""Writes a resolved configuration as TOML, for the run folder."""

from collections.abc import Iterable
from copy import deepcopy
from dataclasses import fields, is_dataclass
from functools import reduce
from typing import Any

import tomli_w

from torchtitan_diloco.config.parsing.expansion import escape_paths
from torchtitan_diloco.config.parsing.values import WrongValue, check_value
from torchtitan_diloco.config.schema.fields import get, keys, kinds
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.outer.identity import Identity
from torchtitan_diloco.outer.plugin_options import is_option

ABSENT = "none"
"""Stands for an absent value where leaving the key out would mean something else."""


def to_toml(config: RunConfig) -> str:
    """The configuration as TOML: every key. Loading it gives an equal configuration.

    Absent keys are written as "none", since a key left out would come from job.base or a default. With [[islands]],
    island.id is left out: the command line selects the island.
    """
    config = deepcopy(config)
    escape_paths(config)
    document = _plain(config)
    drop_unwritable(document, config)
    if config.islands:
        del document["island"]["id"]
    else:
        del document["islands"]
    return tomli_w.dumps(document)


def drop_unwritable(document: dict[str, Any], config: RunConfig) -> None:
    """Remove the values that only the user's job.base can give, such as its optimizer's name. It gives them again."""
    for key, kind in keys().items() if is_user_base(config.job.base) else ():
        *parents, leaf = key.split(".")
        table = reduce(lambda node, name: node.get(name, {}), parents, document)
        value = get(config, key)
        if isinstance(value, dict) or (isinstance(value, list) and any(map(is_dataclass, value))):
            continue  # no base gives tables
        try:
            check_value(kind, ABSENT if value is None else value)
        except WrongValue:
            table.pop(leaf, None)


def _plain(value: Any) -> Any:
    if isinstance(value, IslandTable):
        return _island(value)
    if is_dataclass(value) and not isinstance(value, type):
        table: type = type(value)
        named = ((f.name, getattr(value, f.name)) for f in fields(value) if f.compare)  # only settings
        optional = {name for name, kind in kinds(table).items() if kind.optional}
        return {
            name: ABSENT if v is None else _plain(v)
            for name, v in named
            if (v is not None and v != {}) or name in optional
        }
    if isinstance(value, dict):  # a plug-in's options, whose defaults need not be None
        return {name: ABSENT if v is None else v for name, v in value.items()}
    if isinstance(value, list):
        return [_plain(v) for v in value]
    return value


def _island(table: IslandTable) -> dict[str, Any]:
    own = {name: getattr(table, name) for name in kinds(IslandTable)}
    document = {name: value for name, value in own.items() if value is not None}
    for key in (*(k for k in keys() if k in table.settings), *filter(is_option, table.settings)):
        *parents, leaf = key.split(".")
        node = document
        for part in parents:
            node = node.setdefault(part, {})
        value = table.settings[key]
        node[leaf] = ABSENT if value is None else _plain(value)
    return document


def shown(value: Any) -> str:
    """A value as TOML would write it; "(absent)" for what has no value."""
    if value is None:
        return "(absent)"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return f"[{', '.join(map(shown, value))}]"
    if is_dataclass(value):
        explicit = {
            f.name: getattr(value, f.name) for f in fields(value) if getattr(value, f.name) != f.default
        }
        return f"{{{', '.join(f'{name} = {shown(held)}' for name, held in explicit.items())}}}"
    return f'"{value}"' if isinstance(value, str) else str(value)


def describe_changes(names: Iterable[str], trained: Identity, now: Identity) -> str:
    """Say how the named values of a model's identity have changed."""
    return "; ".join(f"{name} was {shown(trained[name])} and is {shown(now[name])}" for name in names)
