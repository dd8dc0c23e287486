"""Shell-style expansion of ``~`` and environment variables in path settings.

The syntax is ``~``, ``~user``, ``$NAME``, ``${NAME}``, ``${NAME:-default}``, ``${NAME-default}`` and ``${NAME:?message}``.
A backslash makes a following ``$``, ``~`` or backquote literal. There is no command substitution, globbing or word
splitting.

One file describes several sites and the hub, so a variable may be unset on a machine that never uses the path. Loading
keeps such a path as `Unexpanded`. Each command then calls `require_expanded` for the settings that it uses.
"""

import os
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.diloco import MirrorConfig
from torchtitan_diloco.config.schema.fields import get, put
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.validation.errors import ConfigError, without_secrets
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.store.migrations.paths import exists_literally

DUMP_FOLDER = "job.dump_folder"
ISLAND_OUTPUTS = (
    "checkpoint.folder",
    "metrics.save_tb_folder",
    "profiling.save_traces_folder",
    "profiling.save_memory_snapshot_folder",
    "comm.save_traces_folder",
    "job.save_config_file",
)
"""Paths that are relative to the island's folder unless absolute."""
ISLAND_PATHS = (
    DUMP_FOLDER,
    *ISLAND_OUTPUTS,
    "model.hf_assets_path",
    "training.dataset_path",
    "validation.dataset_path",
    "parallelism.pipeline_parallel_schedule_csv",
    "checkpoint.initial_load_path",
    "data.sources",
    "transport.ca_file",
    "transport.token_file",
    "transport.dir",
)
HUB_PATHS = (
    "hub.cert",
    "hub.key",
    "hub.tokens",
    "hub.dir",
    "hub.spools",
    "hub.mirrors",
    "hub.worker_secret",
    "alerts.webhook_file",
    "alerts.ping_file",
)
SLURM_PATHS = ("slurm.image", "slurm.python")
PATHS = (*ISLAND_PATHS, *HUB_PATHS, *SLURM_PATHS, "model.hf_config")
"""All settings that hold paths. The dump folder is first, because `ISLAND_OUTPUTS` are looked up below it."""
_SOURCE_PATHS = ("path", "prepare_from")

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_TOKEN = re.compile(
    rf"""\\(?P<escaped>[$~`])
    | \$(?P<bare>{_NAME})
    | \$\{{(?P<braced>{_NAME})(?P<operator>:?[-?]|(?=\}}))
    | (?P<unsupported>`|\$[({{\[$!?\#*@0-9-])
    | .""",
    re.VERBOSE | re.DOTALL,
)
_MAX_DEPTH = 8
_SYNTAX = Finding(
    r"only ~, $NAME, ${NAME} and ${NAME:-default} are expanded, and commands are never run",
    r"write \$ for a literal $",
)


class Unexpanded(str):
    """A path, as written, that cannot be expanded on this machine."""

    reason = Finding("")


class Malformed(Unexpanded):
    """A path, as written, that cannot be expanded on any machine."""


class UnsupportedSyntax(ValueError):
    """The text uses command substitution or another shell feature that is not expanded."""


class Undefined(ValueError):
    """The text names a variable or user that does not exist on this machine."""


@dataclass(slots=True)
class Expansion:
    """The result of `expand_paths`."""

    changed: set[str] = field(default_factory=set)
    """Settings whose value differs from the written one, for the run or for any island."""
    notes: list[str] = field(default_factory=list)
    written: dict[str, str] = field(default_factory=dict)
    """Each expanded path -> its written form."""


def expand_paths(config: RunConfig) -> Expansion:
    """Expand all paths in place, including those in [[islands]] tables.

    A path that exists under its literal name is kept, so that the run in it resumes.
    """
    result = Expansion()

    def convert(key: str, dump_folder: str, path: str) -> str:
        expanded = _try_expand(path)
        if expanded == path and not isinstance(expanded, Unexpanded):
            return path
        run = Path(dump_folder) / config.job.name
        if exists_literally(path, run, is_dump_folder=key == DUMP_FOLDER, is_in_island=key in ISLAND_OUTPUTS):
            note = Finding(
                f'{key}: "{path}" exists under this literal name and is not expanded',
                "move it to use the expanded path",
                severity="note",
            )
            if note not in result.notes:
                result.notes.append(note)
            return path
        if expanded != path:
            result.changed.add(key)
            result.written[expanded] = path
        return expanded

    _convert_paths(config, convert)
    return result


def escape_paths(config: RunConfig) -> None:
    """Escape all paths in place, so that `expand_paths` restores them."""
    _convert_paths(config, lambda _key, _folder, path: as_written(path))


def as_written(path: str) -> str:
    """Return the text that loads as ``path``."""
    return str(path) if isinstance(path, Unexpanded) else escape(path)


def path_items(config: RunConfig, keys: Collection[str] = PATHS) -> Iterator[tuple[str, str]]:
    """Yield (setting, path) for each path in ``keys``, ignoring [[islands]] tables."""
    for key in keys:
        value = get(config, key)
        for i, item in enumerate(value if isinstance(value, list) else [value]):
            if isinstance(item, DataSource):
                yield from ((f"{key}[{i}].{name}", getattr(item, name)) for name in _SOURCE_PATHS)
            elif isinstance(item, MirrorConfig):
                yield f"{key}[{i}].dir", item.dir
            elif item is not None:
                yield key, item


def unexpanded(config: RunConfig, keys: Collection[str] = PATHS) -> list[str]:
    """Return one message for each path in ``keys`` that could not be expanded on this machine."""
    return [
        Finding(
            without_secrets(f'{key}: cannot expand "{path}": {path.reason.message}'),
            path.reason.remedy,
        )
        for key, path in path_items(config, keys)
        if isinstance(path, Unexpanded)
    ]


def island_paths(config: RunConfig) -> list[str]:
    """Return the path settings that this island uses."""
    unused = {
        "transport.dir": config.transport.traits.uses_sockets,
        "validation.dataset_path": not config.validation.enable,
        "training.dataset_path": bool(config.data.sources),
    }
    return [key for key in ISLAND_PATHS if not unused.get(key)]


def hub_paths(config: RunConfig) -> list[str]:
    """Return the path settings that the hub uses."""
    return [*HUB_PATHS, *([] if config.hub.dir else [DUMP_FOLDER])]


def require_expanded(config: RunConfig, keys: Collection[str] | None = None) -> None:
    """Raise ConfigError if a path in ``keys`` (default: `island_paths`) could not be expanded on this machine."""
    if problems := unexpanded(config, island_paths(config) if keys is None else keys):
        raise ConfigError(problems)


def _try_expand(path: str) -> str:
    try:
        expanded = expand(path)
        os.fsencode(expanded)
        return expanded
    except UnicodeEncodeError as error:
        kept = Unexpanded(path)
        kept.reason = Finding(f"the locale limits file names to {error.encoding}", "set PYTHONUTF8=1")
        return kept
    except (Undefined, UnsupportedSyntax) as error:
        kept = Unexpanded(path) if isinstance(error, Undefined) else Malformed(path)
        kept.reason = Finding.of(error)
        return kept


def _convert_paths(config: RunConfig, convert: Callable[[str, str, str], str]) -> None:
    """Replace each path with ``convert(setting, dump folder, path)``."""
    for key in PATHS:
        put(config, key, _map(partial(convert, key, config.job.dump_folder), get(config, key)))
        for settings in (table.settings for table in config.islands if key in table.settings):
            dump_folder = settings.get(DUMP_FOLDER, config.job.dump_folder)
            settings[key] = _map(partial(convert, key, dump_folder), settings[key])


def _map(convert: Callable[[str], str], value: Any) -> Any:
    if isinstance(value, list):
        return [_map(convert, item) for item in value]
    if isinstance(value, DataSource):
        return replace(value, path=convert(value.path), prepare_from=convert(value.prepare_from))
    if isinstance(value, MirrorConfig):
        return replace(value, dir=_map(convert, value.dir))
    return value and convert(value)


@dataclass(frozen=True, slots=True)
class _Variable:
    source: str
    name: str
    operator: str = ""
    argument: tuple["str | _Variable", ...] = ()


def expand(text: str) -> str:
    """Expand ``text`` in the environment of this process. Values of variables are not expanded again.

    Raises:
        UnsupportedSyntax: see the module's docstring.
        Undefined: an unknown user, or an unset or empty variable without a default.
    """
    return _evaluate(_parse(text)[0])


def escape(text: str) -> str:
    """Return the text that `expand` turns into ``text``."""
    return re.sub(r"[$~`]", r"\\\g<0>", text)


def double_quoted(text: str) -> str:
    """Return one bash word in which only the variables of ``text`` are active. Raises UnsupportedSyntax."""
    pieces = (
        part.source if isinstance(part, _Variable) else re.sub(r'[\\"$`]', r"\\\g<0>", part[-1])
        for part in _parse(text)[0]
    )
    return f'"{"".join(pieces)}"'


def required_variables(text: str) -> str:
    """Return a bash word whose expansion fails if ``text`` needs an unset or empty variable; "" if it has no variables."""
    checks = _checks(_parse(text)[0])
    return checks and f'"{checks}"'


def _checks(parts: tuple[str | _Variable, ...]) -> str:
    variables = (part for part in parts if isinstance(part, _Variable))
    return "".join(f"${{{each.name}{each.operator or ':?'}{_checks(each.argument)}}}" for each in variables)


def _parse(text: str, at: int = 0, depth: int = 0) -> tuple[tuple[str | _Variable, ...], int]:
    """Split into variables and single, possibly escaped, characters. Inside ``${``, stop after the closing brace."""
    parts: list[str | _Variable] = []
    while token := _TOKEN.match(text, at):
        at = token.end()
        # Bash has separate quoting rules inside braces, so quotes are not accepted there.
        if token["unsupported"] or depth > _MAX_DEPTH or (depth and token[0][0] in "\"'\\{("):
            raise UnsupportedSyntax(_SYNTAX)
        if depth and token[0] == "}":
            return tuple(parts), at
        if token["braced"]:
            argument, at = _parse(text, at, depth + 1)
            parts.append(_Variable(text[token.start() : at], token["braced"], token["operator"], argument))
        else:
            parts.append(_Variable(token[0], token["bare"]) if token["bare"] else token[0])
    if depth:
        raise UnsupportedSyntax(Finding('"${" is not closed', 'add "}"'))
    return tuple(parts), at


def _evaluate(parts: tuple[str | _Variable, ...]) -> str:
    text = "".join(_value(part) if isinstance(part, _Variable) else part[-1] for part in parts)
    if parts[:1] != ("~",):
        return text
    expanded = text if "\0" in text else os.path.expanduser(text)
    if expanded == text:
        raise Undefined(
            Finding(f"there is no home directory {text.partition('/')[0]}", "correct the user name")
        )
    return expanded


def _value(variable: _Variable) -> str:
    value = os.environ.get(variable.name)
    if value or (value == "" and variable.operator in ("-", "?")):
        return value
    if variable.operator.endswith("-"):
        return _evaluate(variable.argument)
    # An empty $SCRATCH would turn $SCRATCH/runs into /runs.
    raise Undefined(
        Finding(
            f"the environment variable {variable.name} is {'not set' if value is None else 'empty'}",
            f"export it, or give a default as ${{{variable.name}:-default}}",
        )
    )
