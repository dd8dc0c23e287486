"""The [[islands]] tables: one layer of settings each, over those that all islands share."""

from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from torchtitan_diloco.config.parsing.deferred import Deferred
from torchtitan_diloco.config.parsing.layers import Layer, Where
from torchtitan_diloco.config.parsing.reader import Reader, dotted
from torchtitan_diloco.config.parsing.suggestions import near_item_keys, unknown_item_key
from torchtitan_diloco.config.parsing.toml_text import Path as KeyPath
from torchtitan_diloco.config.parsing.values import describe
from torchtitan_diloco.config.schema.fields import kinds, put
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.config.validation.consistency import OWN_KEY, why_shared
from torchtitan_diloco.config.validation.errors import Problems

KEY = "islands"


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
    problems: Problems, written: Any, lines: dict[KeyPath, int], otherwise: Where | None = None
) -> list[Island]:
    """Read the tables in order, adding errors to ``problems``."""
    if not isinstance(written, list):
        got = describe(written)
        problems.add(
            lines.get((KEY,), otherwise), KEY, f"must be an array of tables, written [[islands]], got {got}"
        )
        return []
    found = []
    taken: set[int] = set()
    nameless: list[IslandTable] = []
    for i, entry in enumerate(written):
        root: KeyPath = (KEY, i)
        layer = Layer()
        reader = Reader(problems, layer, lines, otherwise=otherwise, root=root, refusal=why_shared)
        values = None
        if isinstance(entry, dict):
            own = {name: value for name, value in entry.items() if name in kinds(IslandTable)}
            typos = {name: _suggestion(name, value, root) for name, value in entry.items() if name not in own}
            for name, message in typos.items():
                if message:
                    reader.problem((*root, name), message)
            reader.read({name: entry[name] for name, message in typos.items() if not message})
            values = reader.fields(IslandTable, own, root)
        else:
            reader.problem(root, f"must be a table, written [[islands]], got {describe(entry)}")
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
    _check(problems, found)
    return found


def _suggestion(name: str, value: Any, root: KeyPath) -> str:
    """Return a suggestion if the key resembles an island table key, which is likelier than a run setting."""
    if (
        name in kinds(RunConfig)
        or isinstance(value, dict)
        or not near_item_keys(name, dotted(root), IslandTable)
    ):
        return ""
    return unknown_item_key(name, dotted(root), IslandTable)


def for_island(config: RunConfig, number: int) -> RunConfig:
    """The configuration of one island of a run, from that of the run as a whole. KeyError if there is no such table."""
    own = deepcopy(config)
    own.island.id = number
    if config.islands:
        table = {table.id: table for table in config.islands}[number]
        own.island.name = table.name or own.island.name
        for key, value in table.settings.items():
            put(own, OWN_KEY.get(key, key), deepcopy(value))
    return own


def island_configs(config: RunConfig) -> list[RunConfig]:
    """Return the configuration of each [[islands]] table, or only ``config`` if there are none."""
    return [for_island(config, number) for number in config.table_ids] or [config]


def _check(problems: Problems, islands: list[Island]) -> None:
    first: dict[int, str] = {}
    for i, island in enumerate(islands):
        key, where, number = f"{KEY}[{i}].id", island.layer.where.get("id"), island.table.id
        if number in first:
            problems.add(
                where, key, f"({number}) is already that of {first[number]}; give each island its own"
            )
        first.setdefault(number, f"{KEY}[{i}]")
        if number < 0:
            island.layer.bad.add("island.id")  # already reported for the table
