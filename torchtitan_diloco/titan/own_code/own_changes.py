"""Name what an island wraps, replaces or changes in the config of the user's function."""

import re
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.titan.generate_catalog import inspected_base
from torchtitan_diloco.titan.own_code.classes import class_of, is_own
from torchtitan_diloco.util.versions import V04


def change_notes(run: RunConfig, config: Any) -> list[Finding]:
    """Compare an island's trainer config with what the function of job.base has returned."""
    base = inspected_base(run)
    wrapped = []
    values = []
    found = []
    for path, theirs, ours in _differences(base.original if V04 else base, config, ""):
        if not (is_dataclass(theirs) and is_dataclass(ours)):
            values.append(path)
        elif isinstance(ours, type(theirs)):
            wrapped.append(f"{path or 'the trainer'} ({_name(theirs)})")
        else:
            message = f"job.base: {path} is {_name(ours)} instead of the function's {_name(theirs)}"
            found.append(Finding(message, severity="warning" if is_own(theirs) else "note"))
    for subject, names in (
        ("the island adds its behaviour to", wrapped),
        ("the file or the plug-in changes", values),
    ):
        if names:
            found.append(Finding(f"job.base: {subject} {', '.join(dict.fromkeys(names))}", severity="note"))
    return list(dict.fromkeys(found))


def _differences(theirs: Any, ours: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted path and both values of each difference in type or value. Items of a list share its path."""
    if is_dataclass(theirs) and isinstance(ours, type(theirs)):
        if type(ours) is not type(theirs):
            yield path, theirs, ours
        for name in (field.name for field in fields(theirs)):
            below = f"{path}.{name}".lstrip(".")
            yield from _differences(getattr(theirs, name, None), getattr(ours, name, None), below)
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for one, other in zip(theirs, ours, strict=True):
            yield from _differences(one, other, path)
    elif _text(theirs) != _text(ours):
        yield path, theirs, ours


def _text(value: Any) -> str:
    """Describe a value without addresses, since each call of the function makes its own closures."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def _name(config: Any) -> str:
    return class_of(config).__name__
