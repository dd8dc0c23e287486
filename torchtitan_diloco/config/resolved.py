"""The result of loading a configuration, and its form as TOML for the run folder and for messages."""

from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import reduce
from pathlib import Path
from typing import Any

import tomli_w

from torchtitan_diloco.config.parsing.expansion import escape_paths, require_expanded
from torchtitan_diloco.config.parsing.values import WrongValue, check_value
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.fields import get, keys, kinds
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULTS, ConfigError
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.registry import is_option
from torchtitan_diloco.outer.spec import Identity

ABSENT = "none"
"""Stands for an absent value where leaving the key out would mean something else."""


def base_origin(config: RunConfig) -> str:
    """Return the origin of the values that job.base gives."""
    return f"base {config.job.base}"


def written_keys(config: RunConfig, origins: Mapping[str, str]) -> frozenset[str]:
    """Return the keys whose origin is the file or the command line."""
    unwritten = {*DEFAULTS, base_origin(config)}
    return frozenset(key for key, origin in origins.items() if origin not in unwritten)


@dataclass(slots=True)
class Resolved:
    """A configuration with where each value comes from."""

    config: RunConfig
    """The selected island's configuration, or the run's if none of the [[islands]] is selected."""
    origins: dict[str, str]
    """Dotted key -> one of `DEFAULTS`, "base NAME", "FILE:LINE" or "command line"; for every key."""
    path: Path
    """The file as given."""
    notes: list[str]
    """Non-fatal notes for the user."""
    expanded: frozenset[str] = frozenset()
    """Path settings in which ``~`` or a variable was expanded."""
    written_paths: dict[str, str] = field(default_factory=dict)
    """Each path that was expanded -> its written form."""
    weights_at: tuple[int, ...] = ()
    """The islands that begin with pretrained weights, which the selected island's configuration alone does not show."""
    defaults: RunDefaults = field(default_factory=RunDefaults)
    """The defaults that the run keeps, whether or not the file overrides them."""
    overrides: tuple[str, ...] = ()
    """The command line's words."""
    text: str = field(default="", repr=False)
    """The file's content. With ``overrides``, it can be loaded again."""
    unread_sources: tuple[Finding, ...] = ()
    """What [data] says in vain, because all [[islands]] tables replace its sources. `config` no longer shows that."""
    missing_weights: tuple[Finding, ...] = ()
    """The sources without a weight beside one that has a number, unless the run or its origin is known to have begun."""

    @property
    def written(self) -> frozenset[str]:
        """The keys that the user set, as opposed to defaults and values from job.base."""
        return written_keys(self.config, self.origins)

    def with_model(self) -> "Resolved":
        """Return self. Raises ConfigError if no model was chosen explicitly."""
        named = (self.origins[key] not in DEFAULTS for key in ("model.name", "model.flavor"))
        if not self.config.job.base and not any(named):
            raise ConfigError(
                [
                    f"{self.path}: model.name, model.flavor: neither is given, and job.base is not set; choose which "
                    f'model to train, for instance [model] name = "{self.config.model.name}", flavor = '
                    f'"{self.config.model.flavor}", or name your own config function with job.base = "module:function"'
                ]
            )
        return self

    def one_island(self) -> "Resolved":
        """Return self, checked for use by one island on this machine.

        Raises UserError if none of the [[islands]] is selected, or a path of the island needs an unset variable.
        """
        if self.config.islands and self.origins["island.id"] != COMMAND_LINE:
            ids = ", ".join(str(table.id) for table in self.config.islands)
            raise UserError(
                f"island.id: {self.path} has [[islands]]; select one: --island.id N (there are {ids})"
            )
        require_expanded(self.config)
        return self


def to_toml(config: RunConfig) -> str:
    """Return the configuration as TOML, with every key. Loading it gives an equal configuration.

    Absent keys are written as "none", since a key left out would come from job.base or a default. With [[islands]],
    island.id is left out: the command line selects the island.
    """
    config = deepcopy(config)
    config.data.sources = [replace(one, share="") if one.divided else one for one in config.data.sources]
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
    if not is_user_base(config.job.base):
        return
    for key, kind in keys().items():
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


def shown(value: object) -> str:
    """Return a value as TOML would write it, or "(absent)" for None."""
    if value is None:
        return "(absent)"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return f"[{', '.join(map(shown, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{shown(name)} = {shown(held)}' for name, held in value.items())}}}"
    if is_dataclass(value):
        explicit = {
            f.name: getattr(value, f.name) for f in fields(value) if getattr(value, f.name) != f.default
        }
        return f"{{{', '.join(f'{name} = {shown(held)}' for name, held in explicit.items())}}}"
    return f'"{value}"' if isinstance(value, str) else str(value)


def describe_changes(names: Iterable[str], trained: Identity, now: Identity) -> str:
    """Describe how the named values of a model's identity have changed."""
    return "; ".join(f"{name} was {shown(trained[name])} and is {shown(now[name])}" for name in names)
