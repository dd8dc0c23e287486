"""Schema introspection: every dotted key with its kind and default, and every section."""

import types
import typing
from collections.abc import Iterator
from dataclasses import MISSING, asdict, dataclass, fields, is_dataclass, replace
from functools import cache
from operator import attrgetter
from typing import Any, Literal, get_args, get_origin, get_type_hints

from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.outer.history.weights import Weight
from torchtitan_diloco.outer.registry import OPTION_TABLES, is_option


@dataclass(frozen=True, slots=True)
class Kind:
    """The type of a key. ``optional`` = may be absent (None); TOML itself has no null."""

    base: Literal["bool", "int", "float", "str", "choice", "list", "numbers", "table"]
    optional: bool = False
    choices: tuple[str, ...] = ()
    item: "Kind | None" = None
    table: type | None = None
    exponent: bool = False
    """Whether an integer may be written as a float or with a suffix, such as 2.5e12 or "2.5T"."""
    has_shares: bool = False
    """Whether a number, or each one in a table, may be a share such as "30%"."""


def kind_of(annotation: Any) -> Kind:
    """Kind of a field annotation of the schema; TypeError for one the loader could not check."""
    origin, args = get_origin(annotation), get_args(annotation)
    if annotation == Weight:
        return Kind(base="float", choices=(BY_TOKENS,), has_shares=True)
    if origin in (types.UnionType, typing.Union):
        if get_origin(args[0]) is Literal and type(None) not in args:  # a keyword, or a list or an integer
            return replace(kind_of(args[1]), choices=get_args(args[0]))
        (inner,) = (a for a in args if a is not type(None))
        return replace(kind_of(inner), optional=True)
    if annotation is Count:
        return Kind(base="int", exponent=True)
    if origin is Literal:
        return Kind(base="choice", choices=args)
    if origin is list:
        return Kind(base="list", item=kind_of(args[0]))
    if annotation in (dict[str, float], dict[str, Weight]):
        return Kind(base="numbers", has_shares=args[1] == Weight)
    if is_dataclass(annotation) and isinstance(annotation, type):
        return Kind(base="table", table=annotation)
    names: dict[Any, Literal["bool", "int", "float", "str"]] = {
        bool: "bool",
        int: "int",
        float: "float",
        str: "str",
    }
    if annotation in names:
        return Kind(base=names[annotation])
    raise TypeError(f"no check for fields of type {annotation!r}")


@cache
def kinds(table: type) -> dict[str, Kind]:
    """Map a table's keys to their kinds, in order, excluding free-form settings (`IslandTable`, plug-in options)."""
    hints = get_type_hints(table)
    return {f.name: kind_of(hints[f.name]) for f in fields(table) if not f.metadata.get("free")}


@cache
def required(table: type) -> tuple[str, ...]:
    """Keys of a table that have no default."""
    return tuple(f.name for f in fields(table) if f.default is MISSING and f.default_factory is MISSING)


def _walk(table: type, prefix: str) -> Iterator[tuple[str, Kind]]:
    for name, kind in kinds(table).items():
        path = f"{prefix}.{name}" if prefix else name
        yield path, kind
        if kind.base == "table":
            assert kind.table is not None
            yield from _walk(kind.table, path)


@cache
def keys() -> dict[str, Kind]:
    """Every key that holds a value, dotted ("semi_sync.outer.lr"), in schema order."""
    return {path: kind for path, kind in _walk(RunConfig, "") if kind.base != "table"}


@cache
def sections() -> dict[str, type]:
    """Every table, dotted ("semi_sync.outer")."""
    return {path: kind.table for path, kind in _walk(RunConfig, "") if kind.table is not None}


def entry_tables() -> list[type]:
    """The classes of the entries of the arrays of tables."""
    return [kind.item.table for kind in keys().values() if kind.item and kind.item.table]


def declared[Marker](marker: type[Marker], table: type = RunConfig) -> dict[str, Marker]:
    """Return the fields' annotations of one class, such as their ranges, by dotted key or section and in schema order."""
    found = {}
    for name, kind in kinds(table).items():
        for each in getattr(table.__annotations__[name], "__metadata__", ()):
            if isinstance(each, marker):
                found[name] = each
        if kind.table:
            found |= {f"{name}.{key}": each for key, each in declared(marker, kind.table).items()}
    return found


def schema_name(path: str) -> str:
    """Return the schema's name of a dotted key or section. Stored files and queued jobs may call the hub "syncer"."""
    section, dot, rest = path.partition(".")
    return f"hub{dot}{rest}" if section == "syncer" else path


def get(config: RunConfig, path: str) -> Any:
    """Value of a dotted key; KeyError when there is none."""
    if is_option(path):
        table, _, name = path.rpartition(".")
        return attrgetter(table)(config)[name]
    if path not in keys():
        raise KeyError(path)
    return attrgetter(path)(config)


def put(config: RunConfig, path: str, value: Any) -> None:
    """Set a dotted key; KeyError when there is none. The value is not checked."""
    if is_option(path):
        table, _, name = path.rpartition(".")
        attrgetter(table)(config)[name] = value
        return
    if path not in keys():
        raise KeyError(path)
    *parents, leaf = path.split(".")
    node: Any = config
    for part in parents:
        node = getattr(node, part)
    setattr(node, leaf, value)


def options(config: RunConfig) -> dict[str, Any]:
    """Return the options of the configuration's plug-ins by dotted key. They are not among the ``keys``."""
    return {
        f"{table}.{name}": value
        for table in OPTION_TABLES
        for name, value in attrgetter(table)(config).items()
    }


def as_data(section: Any) -> dict[str, Any]:
    """Like ``asdict``, without the empty tables of options."""
    return asdict(section, dict_factory=lambda pairs: dict(pair for pair in pairs if pair != ("options", {})))


def items(config: RunConfig) -> Iterator[tuple[str, Any]]:
    """(dotted key, value) of a configuration, in schema order; list items of tables as "data.sources[0].path"."""
    last_keys = {path.rpartition(".")[0]: path for path in keys()}
    table_after = {last_keys[table.rpartition(".")[0]]: table for table in OPTION_TABLES}
    for path in keys():
        yield from leaves(path, get(config, path))
        if table := table_after.get(path):  # a plug-in's options follow the keys of its section
            yield from ((f"{table}.{name}", value) for name, value in attrgetter(table)(config).items())


def leaves(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """(dotted key, value) of one key; of an array of tables the keys of its entries, and those an island has set."""
    if is_option(path) or not is_array_of_tables(path):
        yield path, value
        return
    for i, entry in enumerate(value):
        table: type = type(entry)
        for name in kinds(table):
            yield f"{path}[{i}].{name}", getattr(entry, name)
        for key, own in getattr(entry, "settings", {}).items():
            for leaf, held in leaves(key, own):
                yield f"{path}[{i}].{leaf}", held


def is_array_of_tables(path: str) -> bool:
    """Whether a dotted key is written [[so]]."""
    item = keys()[path].item
    return item is not None and item.table is not None
