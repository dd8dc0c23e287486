"""A branch's file while it is being derived from that of its run."""

from collections.abc import Callable, Iterator, Set
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from torchtitan_diloco.config.load import ConfigError, load_again
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.parsing.toml_text import Path as KeyPath
from torchtitan_diloco.config.resolved import ABSENT, Resolved
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.util.files import mode_of_copy
from torchtitan_diloco.workflows.init.branch.keys import KEYS, OUTSIDE_DESTINATIONS, Treatment
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.run.launch import DEVICE_DEFAULTS

Table = dict[str, Any]

_ALWAYS_WRITTEN = ("model.name", "data.sources.weight", *DEVICE_DEFAULTS)
"""These keys mean something even at their defaults."""


class BranchDraft(Draft):
    """A draft that begins as the run's file, without the keys that are left out. Only derived keys can change.

    Args:
        scratch: A private folder, through which the draft is resolved.

    Attributes:
        run: The run's settings.
    """

    def __init__(self, run: Resolved, output: Path, scratch: Path) -> None:
        super().__init__(run.text, output)
        self.run = run.config
        self.mode = mode_of_copy(run.path, output.parent)
        self._written_paths = run.written_paths
        self._trial = scratch / output.name
        self._comments.clear()  # they explain the run's values
        if "syncer" in self._document:  # the earlier name of [hub]
            self._document["hub"] = self._document.pop("syncer") | self._document.get("hub", {})
        for key in KEYS[Treatment.LEAVE_OUT]:
            self._leave_out(key)

    def _leave_out(self, key: str) -> None:
        name = key.rpartition(".")[2]
        values = [table.pop(name) for table, _ in self.written(key)]
        if key in OUTSIDE_DESTINATIONS and any(values):
            self.remarks.append(
                f"It has no {key}, because {OUTSIDE_DESTINATIONS[key]}. You can give it its own in {self.output}."
            )

    def as_written(self, path: str) -> str:
        """Return a path of the run's settings before its variables were expanded."""
        return self._written_paths.get(path, path)

    def resolve(self) -> Resolved:
        """Return the branch's settings so far. Raises UserError."""
        return self.load(self._trial)

    def written(self, key: str) -> Iterator[tuple[Table, RunConfig]]:
        """Yield each table that has a value for a dotted key, with the run's settings that include this value."""
        *sections, name = key.split(".")
        islands = [(table, for_island(self.run, table["id"])) for table in self.get("islands", [])]
        for table, config in [(self._document, self.run), *islands]:
            for section in sections:
                table = table.get(section, {})
            if name in table:
                yield table, config

    def put(self, key: str, value: Any, comment: str = "") -> None:
        """Set a key in the shared settings."""
        _require_derived(key)
        super().put(key, value, comment)

    def replace(self, key: str, value: Any, comment: str = "") -> None:
        """Set a key for all islands, even those that have had a value of their own."""
        self.drop(key)
        self.put(key, value, comment)

    def drop(self, key: str) -> None:
        """Remove a key from the shared settings and from every island's."""
        _require_derived(key)
        for table, _ in self.written(key):
            del table[key.rpartition(".")[2]]

    def change(self, key: str, convert: Callable[[Any], Any]) -> None:
        """Convert each value that the file gives to a key."""
        _require_derived(key)
        name = key.rpartition(".")[2]
        for table, _ in self.written(key):
            if table[name] != ABSENT:
                table[name] = convert(table[name])

    def drop_defaults(self) -> None:
        """Remove the keys without which the branch has the same settings."""
        whole = self.resolve()
        dropped: set[KeyPath] = set()

        def is_needless(keys: list[KeyPath]) -> bool:
            text = tomli_w.dumps(_without(self._document, dropped.union(keys)))
            try:
                return load_again(replace(whole, text=text), None).config == whole.config
            except ConfigError:
                return False

        def drop_among(keys: list[KeyPath]) -> None:
            """Most keys have their defaults, so a bisection needs far fewer loads than one for each."""
            if is_needless(keys):
                dropped.update(keys)
            elif half := len(keys) // 2:
                drop_among(keys[:half])
                drop_among(keys[half:])

        drop_among([path for path in _key_paths(self._document) if not self._is_meant(path)])
        self._document = _without(self._document, dropped)

    def _is_meant(self, path: KeyPath) -> bool:
        """Return whether `put` has set a key, or it stays for another reason."""
        key = ".".join(part for part in path if isinstance(part, str)).removeprefix("islands.")
        return path in self._comments or key in _ALWAYS_WRITTEN


def _require_derived(key: str) -> None:
    assert key in KEYS[Treatment.DERIVE], f"keys.py does not declare that {key} is derived"


def _is_array_of_tables(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _key_paths(table: Table, path: KeyPath = ()) -> Iterator[KeyPath]:
    """Yield the path of each value in a table and in those below it."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _key_paths(value, (*path, name))
        elif _is_array_of_tables(value):
            for index, item in enumerate(value):
                yield from _key_paths(item, (*path, name, index))
        else:
            yield (*path, name)


def _without(table: Table, dropped: Set[KeyPath], path: KeyPath = ()) -> Table:
    """Copy a table without some of its `_key_paths`, and without the tables that are then empty."""
    kept: Table = {}
    for name, value in table.items():
        if isinstance(value, dict):
            if rest := _without(value, dropped, (*path, name)):
                kept[name] = rest
        elif _is_array_of_tables(value):
            kept[name] = [_without(item, dropped, (*path, name, index)) for index, item in enumerate(value)]
        elif (*path, name) not in dropped:
            kept[name] = value
    return kept
