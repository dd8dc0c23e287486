"""Read parsed TOML into `Layer` objects, reporting every key that is unknown, wrong, retired or not allowed there.

`Reader` reads the sections of the schema. Three kinds of table need more: each [[islands]] table is a layer of its own,
over the one that all islands share; TorchTitan v0.2's [fault_tolerance] is translated to our settings; and a plug-in's
options are checked once the settings that name the plug-in are known.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from dataclasses import MISSING, dataclass, field, fields
from typing import Any

from torchtitan_diloco.config.folders import follow_pin
from torchtitan_diloco.config.parsing.layers import Layer, Where, place
from torchtitan_diloco.config.parsing.titan_02 import (
    FAULT_TOLERANCE_MOVED,
    FAULT_TOLERANCE_RETIRED,
    HARMLESS,
    MOVED,
    NAME_MODULES,
    RENAMED_MODULES,
    RETIRED,
    SUBSTITUTES,
    Deferred,
    Moved,
    depends_on_others,
)
from torchtitan_diloco.config.parsing.toml_text import Path as KeyPath
from torchtitan_diloco.config.parsing.values import (
    WrongValue,
    check_value,
    describe_value,
    near_item_keys,
    nearest_choice,
    parse_text,
    unknown_item_key,
    unknown_key,
    unknown_section,
)
from torchtitan_diloco.config.schema.fields import (
    Kind,
    is_array_of_tables,
    keys,
    kinds,
    put,
    required,
    schema_name,
    sections,
)
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.config.traits import transport_options
from torchtitan_diloco.config.validation.consistency import OWN_KEY, why_shared
from torchtitan_diloco.config.validation.errors import Problems
from torchtitan_diloco.config.validation.ranges import TABLE_RANGES
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.optim.registry import outer_optimizer
from torchtitan_diloco.outer.registry import OPTION_TABLES, OUTER, build_options, is_option, options_in

Refusal = Callable[[str], str | None]
"""Key -> reason it is not allowed here, or None."""

Problem = tuple[Where | None, str, str]
"""A location, a key and a message."""

ISLANDS = "islands"

_PLACEHOLDERS: dict[str, type] = {"str": str, "int": int, "numbers": dict}
"""The types of the required keys in arrays of tables."""

FAULT_TOLERANCE = "fault_tolerance"
_DEFAULT_SYNC_STEPS = 5
"""TorchTitan v0.2's default for ``fault_tolerance.sync_steps``."""


def dotted(path: KeyPath) -> str:
    """Return a path as messages show it, such as ``data.sources[0].path``."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text


class Reader:
    """Fills one layer from the parts of a document.

    Args:
        lines: Line of every path of the document; a path without one is at ``otherwise``.
        root: Path of the table that holds the sections: () for a file, ("islands", 0) for an island's table.
    """

    def __init__(
        self,
        problems: Problems,
        layer: Layer,
        lines: dict[KeyPath, int],
        *,
        otherwise: Where | None = None,
        root: KeyPath = (),
        refusal: Refusal = lambda key: None,
    ) -> None:
        self.problems = problems
        self.layer = layer
        self.lines = lines
        self.otherwise = otherwise
        self.root = root
        self.refusal = refusal
        self.notes: list[str] = []
        self.renamed: dict[str, str] = {}
        """Key -> the old name under which it was written."""
        self.deferred: list[Deferred] = []
        """Settings to check once all others are known."""

    def at(self, path: KeyPath) -> Where | None:
        """Return the location of a path or its nearest enclosing table."""
        found = (self.lines[path[:n]] for n in range(len(path), 0, -1) if path[:n] in self.lines)
        return next(found, self.otherwise)

    def key(self, path: KeyPath) -> str:
        """Return the schema's name for a path of the document."""
        return schema_name(dotted(path[len(self.root) :]))

    def place(self, path: KeyPath) -> str:
        where = self.at(path)
        return f"{self.problems.file}:{where}" if isinstance(where, int) else str(where)

    def problem(self, path: KeyPath, message: str) -> None:
        self.problems.add(self.at(path), dotted(path), message)
        self.layer.bad.add(self.key(path))

    def read(self, written: dict[str, Any], path: KeyPath | None = None) -> None:
        """Recursively read the table at ``path`` (default: the root)."""
        path = self.root if path is None else path
        for name, value in written.items():
            here = (*path, name)
            key = self.key(here)
            if key in MOVED:
                self.moved(here, value, MOVED[key])
            elif key in RETIRED and not isinstance(value, dict):
                self.retired(key, here, value)
            elif is_option(key):
                self.option(key, here, value)
            elif key in sections() or key in OPTION_TABLES or _has_old_keys(key):
                if isinstance(value, dict):
                    self.read(value, here)
                else:
                    self.problem(here, f"must be a table, written [{key}], got {describe_value(value)}")
            elif key in keys():
                self.named_value(key, here, value)
            elif key in RETIRED or (path and self.key(path) in RETIRED):
                remedy = RETIRED.get(key) or RETIRED[self.key(path)]
                self.problem(here, f"gone in TorchTitan 0.3: {remedy}")
            else:
                self.unknown(key, here, value)

    def named_value(self, key: str, here: KeyPath, value: object) -> None:
        """Like ``value``, and remember a name other than the schema's for later messages."""
        name = dotted(here[len(self.root) :])
        if name != key and key in self.layer.values:
            self.problem(here, f"is given a second time, as {key}; keep one of them")
            return
        self.value(key, here, value)
        if name != key:
            self.renamed[key] = name

    def value(self, key: str, here: KeyPath, value: object) -> None:
        """Validate and store the value of a schema key."""
        why = self.refusal(key)
        if why:
            self.problem(here, f"cannot differ between islands: {why}")
        elif key in self.renamed:
            self.problem(here, f"is given a second time, as {self.renamed[key]}; keep one of them")
        elif is_array_of_tables(key):
            item = keys()[key].item
            assert item is not None and item.table is not None
            self.layer.put(key, self.tables(item.table, value, here), self.at(here))
        else:
            try:
                checked = check_value(keys()[key], self.substitute(here, value) or value)
                if key in NAME_MODULES and checked is not None:
                    checked = self.renamed_modules(here, checked)
                # Normalize v0.2's default [] to None, so that rules, islands and trainers agree.
                absent = keys()[key].optional and checked == []
                self.layer.put(key, None if absent else checked, self.at(here))
            except WrongValue as e:
                if depends_on_others(key, value):
                    self.defer(key, here, value, str(e))
                else:
                    self.problem(here, str(e))

    def option(self, key: str, here: KeyPath, value: object) -> None:
        """Store a plug-in's option, which `convert_options` checks once the plug-in is known."""
        if why := self.refusal(key):
            self.problem(here, f"cannot differ between islands: {why}")
        else:
            self.layer.put(key, value, self.at(here))

    def tables(self, table: type, value: object, path: KeyPath) -> list[Any]:
        """Entries of an array of tables, as instances of the dataclass ``table``."""
        key = dotted(path)
        if not isinstance(value, list):
            self.problem(path, f"must be an array of tables, written [[{key}]], got {describe_value(value)}")
            return []
        entries = []
        for i, entry in enumerate(value):
            here = (*path, i)
            values = None
            if isinstance(entry, dict):
                values = self.fields(table, entry, here)
            else:
                self.problem(here, f"must be a table, written [[{key}]], got {describe_value(entry)}")
            if values is None:
                # Keep a placeholder, so that later indexes stay correct.
                values = {name: _PLACEHOLDERS[kinds(table)[name].base]() for name in required(table)}
                self.layer.bad |= {self.key(path), *(self.key((*here, name)) for name in values)}
            entries.append(table(**values))
        return entries

    def fields(self, table: type, written: dict[str, Any], path: KeyPath) -> dict[str, Any] | None:
        """Values of the dataclass ``table`` among ``written``; None where one without a default is missing or wrong."""
        values: dict[str, Any] = {}
        for name, value in written.items():
            here = (*path, name)
            if name not in kinds(table):
                self.problem(here, unknown_item_key(name, dotted(path), table))
                continue
            where = self.at(here)
            if where is not None:
                self.layer.where[self.key(here)] = where
            try:
                values[name] = check_value(kinds(table)[name], value)
            except WrongValue as e:
                self.problem(here, str(e))
        missing = [name for name in required(table) if name not in written]
        for name in missing:
            allowed = TABLE_RANGES.get(table, {}).get(name)
            remedy = f"; it must be {allowed.wording}" if allowed else ""
            self.problems.add(self.at(path), dotted((*path, name)), f"is missing{remedy}")
        if missing:
            self.layer.bad.add(self.key(path))
        return values if all(name in values for name in required(table)) else None

    def substitute(self, here: KeyPath, value: object) -> str | None:
        """Return the equivalent of an unsupported value and note it, or return None."""
        pattern, used = SUBSTITUTES.get(self.key(here), ("", None))
        if not (used and isinstance(value, str) and re.fullmatch(pattern, value)):
            return None
        self.note(here, f'is read as "{used}" instead of "{value}"; speed and memory use may differ')
        return used

    def retired(self, key: str, here: KeyPath, value: object) -> None:
        if self.substitute(here, value):
            return
        if any(type(v) is type(value) and v == value for v in HARMLESS.get(key, ())):
            self.note(here, "has no effect: TorchTitan 0.3 has no such setting", "remove it")
        elif depends_on_others(key, value):
            self.defer(key, here, value, f"gone in TorchTitan 0.3: {RETIRED[key]}")
        else:
            self.problem(here, f"gone in TorchTitan 0.3: {RETIRED[key]}")

    def defer(self, key: str, here: KeyPath, value: object, mistake: str) -> None:
        at = f"{dotted(here)} at {self.place(here)}"
        self.deferred.append(Deferred(key, value, self.at(here), mistake, at))

    def renamed_modules(self, here: KeyPath, names: list[Any]) -> list[Any]:
        """Names of modules, also in lists of lists, as TorchTitan 0.3 has them."""
        found: list[Any] = []
        for name in names:
            if isinstance(name, list):
                found.append(self.renamed_modules(here, name))
                continue
            found.append(RENAMED_MODULES.get(name, name))
            if found[-1] != name:
                self.note(here, f'holds "{name}", which is "{found[-1]}" now')
        return found

    def moved(self, here: KeyPath, value: Any, to: Moved) -> None:
        """Take the value of a key with an old name."""
        old = dotted(here)
        value = self.substitute(here, value) or value
        try:
            value = check_value(Kind(base=to.base), value) if to.base else value
            if to.only and value not in to.only:
                allowed = " or ".join(f'"{v}"' for v in to.only)
                raise WrongValue(f'must be {allowed} ({to.new}), got "{value}"')
        except WrongValue as e:
            self.problem(here, str(e))
            return
        if to.new in self.layer.values:
            self.problem(here, f"is {to.new} now, which is also set; remove the old key")
            return
        self.value(to.new, here, value / to.divisor if to.divisor != 1 else value)
        self.renamed[to.new] = old
        self.note(here, f"is {to.new} now")

    def note(self, here: KeyPath, text: str, remedy: str = "update it") -> None:
        key = dotted(here)
        self.notes.append(Finding(f"{key} at {self.place(here)} {text}", remedy, severity="note", key=key))

    def unknown(self, key: str, here: KeyPath, value: object) -> None:
        is_table = isinstance(value, dict) or (
            isinstance(value, list) and bool(value) and isinstance(value[0], dict)
        )
        if not is_table:
            self.problem(here, unknown_key(key))
            return
        message, meant = unknown_section(key)
        self.problem(here, message)
        if meant not in sections() or not isinstance(value, dict):
            return
        for name in value:
            if f"{meant}.{name}" not in keys() and f"{meant}.{name}" not in sections():
                self.problem((*here, name), unknown_key(f"{meant}.{name}"))


def _has_old_keys(key: str) -> bool:
    """Whether a table outside the schema contains retired or moved v0.2 keys."""
    return any(old.startswith(f"{key}.") for old in (*RETIRED, *MOVED))


@dataclass(slots=True)
class Island:
    """A parsed [[islands]] table and its settings."""

    table: IslandTable
    layer: Layer
    where: Where | None
    """Where the table begins."""
    notes: list[str] = field(default_factory=list)
    deferred: list[Deferred] = field(default_factory=list)

    def world(self) -> int | None:
        """Return the island's world size, or None if unspecified."""
        return None if self.table.ranks is None else self.table.nodes * self.table.ranks


def read_islands(
    problems: Problems, written: object, lines: dict[KeyPath, int], otherwise: Where | None = None
) -> list[Island]:
    """Read the [[islands]] tables in order, adding errors to ``problems``."""
    if not isinstance(written, list):
        got = describe_value(written)
        problems.add(
            lines.get((ISLANDS,), otherwise),
            ISLANDS,
            f"must be an array of tables, written [[islands]], got {got}",
        )
        return []
    found = []
    taken: set[int] = set()
    nameless: list[IslandTable] = []
    for i, entry in enumerate(written):
        root: KeyPath = (ISLANDS, i)
        layer = Layer()
        reader = Reader(problems, layer, lines, otherwise=otherwise, root=root, refusal=why_shared)
        values = None
        if isinstance(entry, dict):
            own = {name: value for name, value in entry.items() if name in kinds(IslandTable)}
            typos = {
                name: _island_key_suggestion(name, value, root)
                for name, value in entry.items()
                if name not in own
            }
            for name, message in typos.items():
                if message:
                    reader.problem((*root, name), message)
            reader.read({name: entry[name] for name, message in typos.items() if not message})
            values = reader.fields(IslandTable, own, root)
        else:
            reader.problem(root, f"must be a table, written [[islands]], got {describe_value(entry)}")
        table = IslandTable(**(values or {"id": 0}), settings=layer.values)
        if values is None:
            nameless.append(table)
        else:
            taken.add(table.id)
        found.append(Island(table, layer, reader.at(root), reader.notes, reader.deferred))
    # Keep placeholders for tables without an id, so that later indexes stay correct.
    free = (number for number in range(len(found)) if number not in taken)
    for table, number in zip(nameless, free, strict=False):
        table.id = number
    _check_island_ids(problems, found)
    return found


def _island_key_suggestion(name: str, value: object, root: KeyPath) -> str:
    """Return a suggestion if the key resembles an island table key, which is likelier than a run setting."""
    is_section = name in kinds(RunConfig) or isinstance(value, dict)
    if is_section or not near_item_keys(name, dotted(root), IslandTable):
        return ""
    return unknown_item_key(name, dotted(root), IslandTable)


def _check_island_ids(problems: Problems, islands: list[Island]) -> None:
    first: dict[int, str] = {}
    for i, island in enumerate(islands):
        key = f"{ISLANDS}[{i}].id"
        where = island.layer.where.get("id")
        number = island.table.id
        if number in first:
            problems.add(
                where, key, f"({number}) is already that of {first[number]}; give each island its own"
            )
        first.setdefault(number, f"{ISLANDS}[{i}]")
        if number < 0:
            island.layer.bad.add("island.id")  # already reported for the table


def for_island(config: RunConfig, number: int) -> RunConfig:
    """The configuration of one island of a run, from that of the run as a whole. KeyError if there is no such table."""
    own = deepcopy(config)
    own.island.id = number
    if config.islands:
        table = {table.id: table for table in config.islands}[number]
        own.island.name = table.name or own.island.name
        for key, value in table.settings.items():
            put(own, OWN_KEY.get(key, key), deepcopy(value))
    own.data.apply_share()
    follow_pin(own)
    return own


def island_configs(config: RunConfig) -> list[RunConfig]:
    """Return the configuration of each [[islands]] table, or only ``config`` if there are none."""
    return [for_island(config, number) for number in config.table_ids] or [config]


def read_fault_tolerance(reader: Reader, written: object) -> None:
    """Translate [fault_tolerance] into the reader's layer. Call after reading the other sections."""
    here = (*reader.root, FAULT_TOLERANCE)
    if not isinstance(written, dict):
        reader.problem(here, f"must be a table, written [{FAULT_TOLERANCE}], got {describe_value(written)}")
        return
    enable = written.get("enable")
    if not isinstance(enable, bool):
        what = "is missing" if enable is None else f"must be true or false, got {describe_value(enable)}"
        reader.problem(
            (*here, "enable"),
            f"{what}; true converts the table to [semi_sync], and false ignores it",
        )
    known = [f"{FAULT_TOLERANCE}.enable", *FAULT_TOLERANCE_MOVED, *FAULT_TOLERANCE_RETIRED]
    for name, value in written.items():
        key = f"{FAULT_TOLERANCE}.{name}"
        path = (*here, name)
        if key not in known:
            near = nearest_choice(key, known)
            reader.problem(path, f"unknown key; did you mean {near}?" if near else "unknown key")
        elif key in FAULT_TOLERANCE_MOVED and enable:
            reader.moved(path, value, FAULT_TOLERANCE_MOVED[key])
        elif key in FAULT_TOLERANCE_RETIRED and enable:
            harmless, remedy = FAULT_TOLERANCE_RETIRED[key]
            if type(value) is type(harmless) and value == harmless:
                reader.note(path, "has no effect: it matches the current behaviour", "remove it")
            else:
                reader.problem(path, remedy)
    if enable is False:
        reader.note(here, 'is switched off (enable = false): semi_sync.method = "none" unless it is written')
        if "semi_sync.method" not in reader.layer.values:
            reader.layer.put("semi_sync.method", "none", reader.at((*here, "enable")))
    elif enable:
        _apply_v02_defaults(reader, written)


def _apply_v02_defaults(reader: Reader, written: dict[str, Any]) -> None:
    """Apply v0.2's defaults to an enabled [fault_tolerance] table."""
    here = (*reader.root, FAULT_TOLERANCE)
    if "semi_sync_method" not in written and "semi_sync.method" not in reader.layer.values:
        reader.layer.put("semi_sync.method", "sync", reader.at(here))
        reader.note(
            here, 'has no semi_sync_method: semi_sync.method = "sync", which averages gradients in every step'
        )
    if "sync_steps" not in written and "semi_sync.sync_every" not in reader.layer.values:
        reader.layer.put("semi_sync.sync_every", _DEFAULT_SYNC_STEPS, reader.at(here))
        reader.note(here, f"leaves sync_steps to its default: semi_sync.sync_every = {_DEFAULT_SYNC_STEPS}")
    total = reader.layer.values.get("training.global_batch_size", -1)
    islands = reader.layer.values.get("semi_sync.num_islands", 1)
    if total > 0 and islands > 1 and total % islands == 0:
        key = ("training", "global_batch_size")
        reader.layer.put("training.global_batch_size", total // islands, reader.at((*reader.root, *key)))
        reader.note(
            (*reader.root, *key),
            f"({total}) counted all islands with [{FAULT_TOLERANCE}]; it is read as {total // islands} per island",
            "write that value when you move to [semi_sync]",
        )


class OptionText(str):
    """An option from the command line, whose type is not known yet."""


def declared_options(setting: str, name: str) -> type | None:
    """Import a plug-in and return its dataclass of options, if any. Raises ValueError if the plug-in is unusable."""
    options = outer_optimizer(name).options if setting == OUTER else transport_options(name)
    try:
        if options and any(
            (kind.item or kind).base in ("table", "numbers") for kind in kinds(options).values()
        ):
            raise TypeError("a field is a dataclass or a dict")
    except (TypeError, ValueError, NameError) as error:
        raise ValueError(
            f'the plug-in "{name}" has an option of an unsupported type ({error}); use bool, int, float, str, '
            "Literal, a list of one of these, or one of these | None"
        ) from error
    return options


def default_options(table: str, options: type | None) -> dict[str, Any]:
    """Return the defaults by dotted key. They are compared too, since two versions of a plug-in may differ in them."""
    if options is None:
        return {}
    return {
        f"{table}.{each.name}": each.default if each.default_factory is MISSING else each.default_factory()
        for each in fields(options)
        if each.name not in required(options)
    }


def convert_options(table: str, options: type | None, owner: str, layer: Layer) -> Iterator[Problem]:
    """Give a layer's options their types, and remove the invalid ones. ``owner`` names the plug-in in messages."""
    known: dict[str, Kind] = kinds(options) if options else {}
    for name, value in options_in(layer.values, table).items():
        key = f"{table}.{name}"
        try:
            if options is None or not known:
                raise WrongValue(f"{owner} has no options; remove it")
            if name not in known:
                raise WrongValue(unknown_item_key(name, table, options))
            is_text = isinstance(value, OptionText)
            layer.values[key] = (
                parse_text(known[name], str(value)) if is_text else check_value(known[name], value)
            )
        except WrongValue as error:
            del layer.values[key]
            layer.bad.add(key)
            yield layer.where.get(key), key, str(error)


def suggest_options(table: str, options: type, layers: Sequence[Layer], problems: Problems) -> None:
    """Add the options to the suggestions for unknown keys beside their table, which were reported before the import."""
    section = table.rpartition(".")[0]
    for key in {key for layer in layers for key in layer.bad if key.rpartition(".")[0] == section}:
        problems.reword(key, unknown_key(key), unknown_key(key, kinds(options)))


def broken_options(table: str, options: type, owner: str, layers: Sequence[Layer]) -> Iterator[Problem]:
    """Yield the missing options of one island, or else the error of the dataclass's ``__post_init__``."""
    values = {name: value for layer in layers for name, value in options_in(layer.values, table).items()}
    if any(key.startswith(table) for layer in layers for key in layer.bad):
        return
    missing = [name for name in required(options) if name not in values]
    for name in missing:
        yield None, f"{table}.{name}", f"is missing; {owner} needs it"
    try:
        if not missing:
            build_options(options, values)
    except (ValueError, AssertionError) as error:
        message = str(error) or f"{owner} refuses these values"
        names = sorted(values, key=lambda name: name not in message)  # it usually names the option
        places = (place(f"{table}.{name}", layers) for name in names)
        yield next(filter(None, places), None), table, message
