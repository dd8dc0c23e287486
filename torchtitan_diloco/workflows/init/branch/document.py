"""A branch's file while it is being derived from that of its run."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.resolved import ABSENT, Resolved
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.workflows.init.draft import Draft

Table = dict[str, Any]


class BranchDraft(Draft):
    """A draft that begins as the run's file. Its changes reach the [[islands]] tables too.

    Attributes:
        run: The run's settings.
        weights: The branch's weight for each of the run's sources, once they are set.
    """

    def __init__(self, run: Resolved, output: Path) -> None:
        super().__init__(run.text, output)
        self.run = run.config
        self.weights: list[float] = []
        self._comments.clear()  # they explain the run's values
        if "syncer" in self._document:  # the earlier name of [hub]
            self._document["hub"] = self._document.pop("syncer") | self._document.get("hub", {})

    def written(self, key: str) -> Iterator[tuple[Table, RunConfig]]:
        """Yield each table that has a value for a dotted key, with the run's settings that include this value."""
        *sections, name = key.split(".")
        islands = [(table, for_island(self.run, table["id"])) for table in self.get("islands", [])]
        for table, config in [(self._document, self.run), *islands]:
            for section in sections:
                table = table.get(section, {})
            if name in table:
                yield table, config

    def drop(self, key: str) -> None:
        """Remove a key from the shared settings and from every island's."""
        for table, _ in self.written(key):
            del table[key.rpartition(".")[2]]

    def change(self, key: str, convert: Callable[[Any], Any]) -> None:
        """Convert each value that the file gives to a key."""
        name = key.rpartition(".")[2]
        for table, _ in self.written(key):
            if table[name] != ABSENT:
                table[name] = convert(table[name])
