"""Command-line settings: ``--section.key value``, ``--section.key=value``, ``--flag``, ``--no-section.flag``."""

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, is_dataclass
from typing import Any

from torchtitan_diloco.config.parsing.titan_02 import (
    FAULT_TOLERANCE_MOVED,
    FAULT_TOLERANCE_RETIRED,
    MOVED,
    RETIRED,
)
from torchtitan_diloco.config.parsing.values import unknown_key
from torchtitan_diloco.config.schema.fields import keys, schema_name, sections
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.registry import OPTION_TABLES, is_option


@dataclass(frozen=True, slots=True)
class Override:
    """One setting from the command line: a key with its text, or a mistake to report."""

    key: str
    text: str = ""
    mistake: str = ""


def take_config_file(argv: Sequence[str]) -> tuple[str, list[str]]:
    """Split a trainer's arguments into the file of ``--job.config_file`` and the rest, which are overrides.

    Raises:
        UserError: no file, or more than one.
    """
    files: list[str] = []
    rest: list[str] = []
    tokens = iter(argv)
    for token in tokens:
        name, equals, value = token.partition("=")
        if name.replace("-", "_") != "__job.config_file":
            rest.append(token)
        elif equals:
            files.append(value)
        else:
            files.append(next(tokens, ""))
    if not files or not files[0]:
        raise UserError("command line: --job.config_file FILE.toml is missing")
    if len(files) > 1:
        raise UserError(f"command line: --job.config_file is given {len(files)} times; give it once")
    return files[0], rest


def as_arguments(overrides: Mapping[str, Any] | Sequence[str], prefix: str = "") -> list[str]:
    """Write a dictionary of settings as command-line arguments. Its keys may be dotted, nested or both.

    A list of arguments is returned unchanged. Raises UserError for anything else.
    """
    if not isinstance(overrides, Mapping):
        if (overrides and isinstance(overrides, str)) or not all(isinstance(word, str) for word in overrides):
            raise UserError(
                'overrides: give a dictionary such as {"training.steps": 10}, or a list of strings'
            )
        return list(overrides)
    arguments = []
    for key, value in overrides.items():
        if isinstance(value, Mapping):
            arguments += as_arguments(value, f"{prefix}{key}.")
        else:
            arguments.append(f"--{prefix}{key}={_as_text(value)}")
    return arguments


def _as_text(value: Any) -> str:
    """Write a value as on the command line."""
    if isinstance(value, list | tuple):
        return json.dumps(value, default=lambda item: asdict(item) if is_dataclass(type(item)) else str(item))
    return str(value)


def parse_overrides(argv: Sequence[str]) -> Iterator[Override]:
    """The settings of a command line in order; a later one for the same key wins."""
    index = 0
    while index < len(argv):
        token = argv[index]
        index += 1
        if not token.startswith("--") or token == "--":
            remedy = (
                f"write --{token}" if is_bare_setting(token) else "settings are written --section.key value"
            )
            yield Override(token, mistake=f"unexpected argument; {remedy}")
            continue
        name, equals, value = token[2:].partition("=")
        key, negated = _resolve(name)
        following = argv[index] if index < len(argv) else None
        has_value = following is not None and not following.startswith("--")
        mistake = _mistake(key)
        if mistake:
            # Skip the option's value, to avoid a second error.
            index += bool(not equals and has_value)
            yield Override(key, mistake=mistake)
        elif negated:
            wrong = f"takes no value; write --{key} true or --{key} false" if equals else ""
            yield Override(key, "false", mistake=wrong)
        elif equals:
            yield Override(key, value)
        elif not has_value and (is_option(key) or keys()[key].base == "bool"):
            yield Override(key, "true")
        elif has_value:
            index += 1
            yield Override(key, str(following))
        else:
            yield Override(key, mistake="a value is missing")


def is_bare_setting(word: str) -> bool:
    """Return whether an argument is a setting without its dashes, as torchtune and Hydra write it: training.steps=10."""
    return bool(re.match(r"\w+(\.[\w-]+)+=", word)) and not os.path.exists(word)


def _resolve(name: str) -> tuple[str, bool]:
    """Dotted key meant by an option, and whether it is the negated form of a boolean."""
    key = schema_name(name.replace("-", "_"))
    if key in keys() or is_option(key):
        return key, False
    if is_option(key.removeprefix("no_")):
        return key.removeprefix("no_"), True
    section, _, leaf = key.rpartition(".")
    for candidate in (key.removeprefix("no_"), f"{section}.{leaf.removeprefix('no_')}"):
        if candidate != key and candidate in keys() and keys()[candidate].base == "bool":
            return candidate, True
    return key, False


def _mistake(key: str) -> str:
    if key in keys() or is_option(key):
        return ""
    if key == "job.config_file":
        return "the file is given already; remove this"
    moved = (MOVED | FAULT_TOLERANCE_MOVED).get(key)
    if moved:
        return f"is {moved.new} now; write --{moved.new}"
    if key in FAULT_TOLERANCE_RETIRED:
        return f"cannot be honoured: {FAULT_TOLERANCE_RETIRED[key][1]}"
    if key == "fault_tolerance.enable":
        return "choose the method instead: --semi_sync.method"
    for retired in (key, key.split(".")[0]):
        if retired in RETIRED:
            return f"gone in TorchTitan 0.3: {RETIRED[retired]}"
    if key in sections() or key in OPTION_TABLES:
        return f"is a section; settings are written --{key}.KEY value"
    return unknown_key(key)
