"""A plug-in's own settings. It declares them as a dataclass, and users write them in an ``options`` table."""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import msgspec

from torchtitan_diloco.outer.registry import OUTER, TRANSPORT

TABLES = {"semi_sync.outer.options": OUTER, "transport.options": TRANSPORT}
"""Table of options -> the setting that names its plug-in."""


def is_option(key: str) -> bool:
    """Whether a dotted key lies in one of the ``TABLES``."""
    return key.rpartition(".")[0] in TABLES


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
