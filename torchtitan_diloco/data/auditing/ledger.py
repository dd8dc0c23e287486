"""Record of sample usage: ``island-<id>/ledger.jsonl``, append-only, and ``reading.json`` beside it.

Every island records every committed slot with the samples of *all* its participants, as their headers gave them, so one
surviving disk is enough. Entries are chained by lineage: a run that resumes from an older checkpoint leaves entries behind
that are on no chain any more, and ``audit`` skips them. Lines are JSON objects with ``t`` (epoch seconds) and ``kind``:

- ``start``: an incarnation begins. seed, sources (name -> path, samples, shards, and the stored parts
  of a divided corpus), holds. slots is false where a sample
  counts once its inner step is done: with method "none", whose entries ``commit`` are its checkpoints, numbered by step.
- ``head``: the island's position after it joined or healed. lineage, slot, tokens_total, positions, and with elastic
  data the table of leases. Leases appear in all entries as streams do (see ``outer.samples.leases``).
- ``commit``: a slot. lineage, parent (lineage before), slot, tokens_total, consumed and skipped (island -> stream ->
  [from, to)), members (island -> shards it holds), and optionally skip_cause and mixture (the id of the amendment
  whose weights apply).
- ``dropped``: read and trained on, but no longer part of this island's weights. lineage, streams, cause.
- ``fork``: the island's history has lost against another. slot: its entries from that slot on are not the run's.
- ``rollback``: the island follows a rollback. generation, step, slot, lineage, positions (see ``outer.history.rollback``).

``reading.json`` is overwritten after every inner step: lineage, and streams -> [from, to) read since its last entry.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from torchtitan_diloco.data.auditing.history import committed_ends, is_entry
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util import write_behind
from torchtitan_diloco.util.files import InPlaceFile, Lines

Ranges = Mapping[str, tuple[int, int]]
"""Stream -> [from, to)."""


class Ledger:
    """Writes one island's ledger. One process writes it at a time."""

    def __init__(self, folder: Path, island: int, clock: Callable[[], float] = time.time) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.island, self._clock = island, clock
        self._path = IslandPaths(folder).ledger
        self._reading_path = IslandPaths(folder).reading
        self._open: dict[str, tuple[int, int]] = {}
        self._lineage = ""
        self._file = Lines(self._path)
        self._reading = InPlaceFile(self._reading_path)

    def begin(self, description: Mapping[str, Any], holds: Mapping[str, str]) -> None:
        """Record a new incarnation, and the uncommitted reads of the previous one."""
        left = read_reading(self._reading_path)
        self._write("start", **description, holds=dict(holds))
        if left is not None and left["streams"]:
            missed = "its slot was committed" if description.get("slots", True) else "its next checkpoint"
            self._write("dropped", **left, cause=f"island {self.island} stopped before {missed}")
        self.read({})

    def head(
        self, lineage: str, slot: int, tokens_total: int, positions: Mapping[str, int], leases: Any = None
    ) -> None:
        """Record the island's position after it joined or healed."""
        self._lineage = lineage
        values = {
            "lineage": lineage,
            "slot": slot,
            "tokens_total": tokens_total,
            "positions": dict(positions),
        }
        self._write("head", **values, **({"leases": leases} if leases else {}))

    def roll_back(self, rollback: Rollback) -> None:
        """Record a rollback, which discards the uncommitted reads as well."""
        place = {"step": rollback.step, "slot": rollback.slot, "lineage": rollback.lineage}
        self._write("rollback", generation=rollback.generation, **place, positions=rollback.positions)
        self.read({})

    def fork(self, slot: int) -> None:
        """Record that the run has abandoned the island's commits from ``slot`` on."""
        self._write("fork", slot=slot)

    def read(self, streams: Ranges) -> None:
        """Record all samples trained on since the last committed slot, replacing the previous record."""
        self._open = dict(streams)
        text = json.dumps({"lineage": self._lineage, "streams": self._open}, separators=(",", ":")) + "\n"
        self._reading.write(text.encode())

    def drop(self, cause: str) -> None:
        """Record that the uncommitted reads are no longer part of the weights."""
        if self._open:
            self._write("dropped", lineage=self._lineage, streams=self._open, cause=cause)
        self.read({})

    def commit(
        self,
        *,
        slot: int,
        parent: str,
        lineage: str,
        tokens_total: int,
        consumed: Mapping[int, Ranges],
        skipped: Mapping[int, Ranges],
        members: Mapping[int, Mapping[str, str]],
        skip_cause: str = "",
        mixture: str = "",
    ) -> None:
        """Record a committed slot, which finalizes this island's reads."""
        self._write(
            "commit",
            slot=slot,
            parent=parent,
            lineage=lineage,
            tokens_total=tokens_total,
            consumed=dict(sorted(consumed.items())),
            skipped=dict(sorted(skipped.items())),
            members=dict(sorted(members.items())),
            **({"skip_cause": skip_cause} if skip_cause and any(skipped.values()) else {}),
            **({"mixture": mixture} if mixture else {}),
        )
        self._lineage = lineage
        self.read({})

    def reached(self) -> dict[str, int]:
        """Return the furthest position of each stream known to this island."""
        write_behind.flush()
        ends: dict[str, int] = {}
        for entry in filter(None, _entries(self._path)):
            if entry["kind"] == "rollback":  # what was read beyond its positions is unread again
                ends = {}
            dropped = [(name, end) for name, (_, end) in entry.get("streams", {}).items()]
            for name, end in (*entry.get("positions", {}).items(), *dropped, *committed_ends(entry)):
                ends[name] = max(end, ends.get(name, 0))
        return ends

    def close(self) -> None:
        self._file.close()
        self._reading.close()

    def _write(self, kind: str, **values: Any) -> None:
        line = {"t": self._clock(), "kind": kind, "island": self.island, **values}
        self._file.write(json.dumps(line, separators=(",", ":")) + "\n")


def read_ledger(path: Path) -> tuple[list[dict[str, Any]], int]:
    """Return (entries in file order, number of unreadable lines). Raises OSError."""
    lines = list(_entries(path))
    entries = [entry for entry in lines if entry is not None]
    return entries, len(lines) - len(entries)


class LedgerReader:
    """Reads the ledgers of one run, and holds each commit once although every island records it."""

    def __init__(self) -> None:
        self._commits: dict[str, dict[str, Any]] = {}  # by lineage

    def read(self, path: Path) -> tuple[list[Mapping[str, Any]], int]:
        """Return what ``read_ledger`` does. Raises OSError."""
        lines = [entry and self._shared(entry) for entry in _entries(path)]
        entries = [entry for entry in lines if entry]
        return entries, len(lines) - len(entries)

    def _shared(self, entry: dict[str, Any]) -> Mapping[str, Any]:
        if entry["kind"] != "commit":
            return entry
        first = self._commits.setdefault(entry["lineage"], entry)
        if first is entry or first != entry | {"t": first["t"], "island": first["island"]}:
            return entry
        return _RepeatedCommit(first, entry["t"], entry["island"])


class _RepeatedCommit(Mapping[str, Any]):
    """A commit that differs from an entry in memory only in its time and in the island that has recorded it."""

    __slots__ = ("_first", "_island", "_t")

    def __init__(self, first: Mapping[str, Any], t: float, island: int) -> None:
        self._first = first
        self._t = t
        self._island = island

    def __getitem__(self, key: str) -> Any:
        if key == "t":
            return self._t
        return self._island if key == "island" else self._first[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._first)

    def __len__(self) -> int:
        return len(self._first)


def _entries(path: Path) -> Iterator[dict[str, Any] | None]:
    """Yield the entry of each line, or None if it is unreadable."""
    members = None
    with open(path, encoding="utf-8", errors="replace") as file:
        for line in filter(str.strip, file):
            try:
                entry = json.loads(line)
                if not is_entry(str(entry["kind"]), entry):
                    raise ValueError
            except (ValueError, TypeError, KeyError, RecursionError):
                yield None
                continue
            # An audit holds a whole ledger, so entries share the keys and members that every slot repeats.
            if "members" in entry:
                members = entry["members"] = members if entry["members"] == members else entry["members"]
            yield {sys.intern(key): value for key, value in entry.items()}


def read_reading(path: Path) -> dict[str, Any] | None:
    """``lineage`` and ``streams`` of a ``reading.json``; None where there is none or it is damaged."""
    try:
        first = path.read_text(encoding="utf-8").partition("\n")[0]
        value = json.loads(first)
        if not is_entry("reading", value):
            return None
        return {"lineage": value["lineage"], "streams": value["streams"]}
    except (OSError, ValueError, TypeError, RecursionError):
        return None


def ranges(before: Mapping[str, int], positions: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """Return the range from the old to the new position of each stream that moved."""
    return {
        name: (before.get(name, 0), end)
        for name, end in sorted(positions.items())
        if end > before.get(name, 0)
    }
