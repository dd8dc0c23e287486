"""The plug-in registry, and valid names for settings such as the method and codec. Does not import torch.

A third party's name is known once its module has registered it in this process, or where its package declares the module
as an entry point: group ``torchtitan_diloco.`` + the setting, name = the registered one, for instance in its pyproject.toml

    [project.entry-points."torchtitan_diloco.semi_sync.method"]
    custom = "my_package.custom"     # holds @register_semi_sync("custom")

A plug-in declares its own settings as a dataclass, and users write them in an ``options`` table.
"""

import sys
import traceback
from collections.abc import Collection, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Any, Literal

import msgspec

from torchtitan_diloco.errors import UserError

METHOD = "semi_sync.method"
TRANSPORT = "transport.kind"
WIRE = "semi_sync.codec.wire"
OUTER = "semi_sync.outer.name"
MERGE = "semi_sync.merge.method"

SHIPPED: dict[str, tuple[str, ...]] = {
    METHOD: ("none", "sync", "local_sgd", "diloco", "decoupled", "gossip"),
    TRANSPORT: ("gloo", "memory", "hub", "spool"),
    WIRE: ("fp32", "bf16", "int8", "int4", "fp4_e3m0", "topk", "topk_2bit"),
    OUTER: ("sgd", "adamw"),
    MERGE: ("mean", "rda", "iso_c", "iso_c_fast", "ties", "dare", "fisher"),
}
"""Setting -> built-in names."""

WIRE_SETTINGS: dict[str, tuple[str, ...]] = {
    "fp32": (),
    "bf16": ("stochastic",),
    "int8": ("block", "stochastic"),
    "int4": ("block", "stochastic"),
    "fp4_e3m0": ("block", "stochastic"),
    "topk": ("density", "stochastic"),
    "topk_2bit": ("density",),
}
"""Built-in codec -> supported settings."""

LARGEST_BLOCK = 65536
"""Maximum number of values per scale. Built-in codecs require an even number."""

Shape = Literal["constant", "linear", "cosine"]
"""Shape of the outer learning-rate schedule."""

EXTENSIBLE = frozenset({METHOD, TRANSPORT, WIRE, OUTER, MERGE})
"""Settings whose names third parties can add to."""

OPTION_TABLES = {"semi_sync.outer.options": OUTER, "transport.options": TRANSPORT}
"""Table of options -> the setting that names its plug-in."""

_added: dict[str, set[str]] = {setting: set() for setting in EXTENSIBLE}
_modules: dict[tuple[str, str], str] = {}
"""(setting, name) -> the module whose import has registered the name."""


class PluginError(ValueError):
    """A plug-in cannot be imported, or its options or state differ from those of the run."""


class MissingPlugin(UserError):
    """The hub or a worker lacks the run's outer optimizer."""


class Registry[Entry]:
    """The implementations that one of the ``EXTENSIBLE`` settings selects by name.

    Args:
        noun: What an entry is called in error messages.
        error: Raised for an unknown name.
    """

    def __init__(self, setting: str, noun: str, error: type[Exception] = ValueError) -> None:
        self._setting = setting
        self._noun = noun
        self._error = error
        self.entries: dict[str, Entry] = {}

    def register(self, name: str, entry: Entry, *, built_in: bool = False) -> None:
        self.entries[name] = entry
        if not built_in:
            add(self._setting, name)

    def find(self, name: str) -> Entry:
        """Return an entry, importing its plug-in if necessary. The error for an unknown name lists the known ones."""
        if name not in self.entries:
            _load_declared(self._setting, name)
        if name not in self.entries:
            known = ", ".join(sorted(self.entries))
            raise self._error(f'{self._setting}: "{name}" is not a {self._noun}; registered are {known}')
        return self.entries[name]


def add(setting: str, name: str) -> None:
    """Make a name valid for the setting."""
    _added[setting].add(name)
    callers = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    modules = (frame.f_globals.get("__name__") for frame in callers if frame.f_code.co_name == "<module>")
    _modules[setting, name] = next(modules, None) or "__main__"


def registered_by(setting: str) -> dict[str, str]:
    """Map the names that third parties have added in this process to their modules, or to "__main__"."""
    modules = {name: _modules[setting, name] for name in _added[setting]}
    return {name: module for name, module in modules.items() if not module.startswith("torchtitan_diloco.")}


def is_known(setting: str, name: str) -> bool:
    """Return whether the name is currently valid for the setting."""
    if name in SHIPPED[setting]:
        return True
    # Scanning the installed packages is slow, so do it only for unknown names.
    return setting in EXTENSIBLE and (name in _added[setting] or name in _declared(setting))


def module_of_plugin(setting: str, name: str) -> str:
    """Return the module that an entry point declares for a name, or "" if there is none."""
    if name in SHIPPED[setting]:
        return ""
    return next((entry.module for entry in _scanned(setting, *sys.path) if entry.name == name), "")


def installed(setting: str) -> dict[str, str]:
    """Map the plug-in names that this process can use to their packages, or to "" if they have no entry point."""
    entries = _scanned(setting, *sys.path)
    return dict.fromkeys(_added[setting], "") | {e.name: e.dist.name if e.dist else "" for e in entries}


def require_outer_optimizer(name: str, package: str, available: Collection[str], where: str) -> None:
    """Raise MissingPlugin unless an outer optimizer is built in, or is among the ``available`` plug-ins."""
    if name in SHIPPED[OUTER] or name in available:
        return
    missing = f"the package {package}" if package else "a package with an entry point for it"
    raise MissingPlugin(
        f'the run uses the outer optimizer "{name}", which is a plug-in; install {missing} {where}'
    )


@cache
def _scanned(setting: str, *search_path: str) -> tuple[EntryPoint, ...]:
    """Scan the installed packages once per search path."""
    return tuple(entry_points(group=_group(setting)))


def _load_declared(setting: str, name: str) -> None:
    """Import the entry point declared for the name, if any, so that it registers itself."""
    for entry in entry_points(group=_group(setting), name=name):
        entry.load()


def import_plugin(setting: str, name: str) -> None:
    """Like ``_load_declared``, but raises PluginError for any error in the plug-in's module."""
    try:
        if name not in SHIPPED[setting] and name not in _added[setting] and name in installed(setting):
            _load_declared(setting, name)
    except Exception as error:
        raise PluginError(
            f'the plug-in "{name}" cannot be imported ({type(error).__name__}: {error}); correct the package '
            f"{installed(setting)[name]}, or install what it lacks"
        ) from error


def _declared(setting: str) -> set[str]:
    return {entry.name for entry in entry_points(group=_group(setting))}


def _group(setting: str) -> str:
    return f"torchtitan_diloco.{setting}"


def is_option(key: str) -> bool:
    """Whether a dotted key lies in one of the ``OPTION_TABLES``."""
    return key.rpartition(".")[0] in OPTION_TABLES


def options_in(settings: Mapping[str, Any], table: str) -> dict[str, Any]:
    """Select the options of one table from dotted keys, by their own names."""
    return {key.rpartition(".")[2]: v for key, v in settings.items() if key.rpartition(".")[0] == table}


def require_dataclass(options: type | None) -> None:
    if options is not None and not (is_dataclass(options) and isinstance(options, type)):
        raise TypeError(f"options must be a class with the decorator @dataclass, got {options!r}")


def build_options(options: type | None, values: Mapping[str, Any]) -> Any:
    """Return an instance of a plug-in's dataclass, or None if it has none. Raises ValueError."""
    known = {field.name for field in fields(options)} if options else set()
    if unknown := sorted(values.keys() - known):
        raise ValueError(f"there is no option {unknown[0]}; install one version of the plug-in everywhere")
    return msgspec.convert(values, options) if options else None
