"""Read the scores in the files that ``milestones.command`` leaves. A flaw in one score or file does not lose the others."""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from torchtitan_diloco.observe.views.tables import printable

MOST_BYTES = 16 << 20
"""The limit on all JSON files of one command. lm-eval's results include each task's configuration."""
MOST_SCORES = 10_000
NAME_LIMIT = 200  # characters
FORM = 'write an object such as {"hellaswag": 0.41}, or lm-eval\'s results'

Scores = dict[str, float | None]


class _Entry(NamedTuple):
    """A score as a file gives it. ``is_part`` marks a subtask of a group."""

    name: str
    value: Any
    shots: float | None = None
    is_part: bool = False


class _Harness(msgspec.Struct):
    """The results of lm-eval. A task's metrics have keys of the form "metric,filter"."""

    results: dict[str, dict[str, Any]]
    group_subtasks: dict[str, list[str]] = {}
    shots: dict[str, Any] = msgspec.field(default_factory=dict, name="n-shot")

    def entries(self) -> Iterator[_Entry]:
        """Yield all but the standard errors."""
        subtasks = {task for tasks in self.group_subtasks.values() for task in tasks}
        for task, metrics in self.results.items():
            shots = self._shots_of(task)
            for key, value in metrics.items():
                metric, has_filter, _ = key.partition(",")
                if has_filter and not metric.endswith("_stderr") and value != "N/A":
                    yield _Entry(f"{task}/{key.removesuffix(',none')}", value, shots, task in subtasks)

    def _shots_of(self, task: str) -> float | None:
        """A group has no number of its own, so it takes that of its first subtask."""
        for _ in range(len(self.group_subtasks)):
            if task in self.shots or not self.group_subtasks.get(task):
                break
            task = self.group_subtasks[task][0]
        shots = self.shots.get(task)
        return shots if isinstance(shots, float) else None


def read_scores(folder: Path) -> tuple[Scores, list[str]]:
    """Return the sound scores in all JSON files below ``folder``, and what is wrong with the others.

    It reads all files because lm-eval adds the time to the name that it is given. Groups come before their subtasks, since
    some views show only the first scores.
    """
    entries: list[_Entry] = []
    problems = []
    left = MOST_BYTES
    for file in sorted(filter(Path.is_file, folder.rglob("*.json"))):
        try:
            if (size := file.stat().st_size) > left:
                raise ValueError(f"the files exceed {MOST_BYTES >> 20} MiB")
            left -= size
            for entry in _parse(file.read_bytes()):
                if flaw := _flaw(entry):
                    problems.append(f"{file}: {flaw}")
                else:
                    entries.append(entry._replace(name=printable(entry.name)))
        except OSError as error:
            problems.append(f"{file}: {error.strerror}")
        except ValueError as error:
            problems.append(f"{file}: {error}")
    entries.sort(key=lambda entry: entry.is_part)
    if len(entries) > MOST_SCORES:
        problems.append(
            f"there are more than {MOST_SCORES:,} scores, so those from {entries[MOST_SCORES].name} on are lost"
        )
    return _by_name(entries[:MOST_SCORES]), problems


def _parse(text: bytes) -> list[_Entry]:
    """Raises ValueError if the file has no known form."""
    try:
        content = json.loads(text, parse_int=float)  # unlike msgspec, it reads the NaN that Python writes
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON: {error}") from error
    if not isinstance(content, dict):
        raise ValueError("it holds no JSON object")
    if not isinstance(content.get("results"), dict):
        return [_Entry(name, value) for name, value in content.items()]
    if not (entries := list(msgspec.convert(content, _Harness).entries())):
        raise ValueError("its results have no score in lm-eval's form")
    return entries


def _flaw(entry: _Entry) -> str:
    if not entry.name.strip() or len(entry.name) > NAME_LIMIT:
        return f"a name is empty or longer than {NAME_LIMIT} characters"
    return "" if isinstance(entry.value, float | None) else f"the score {entry.name!r} is not a number"


def _by_name(entries: Sequence[_Entry]) -> Scores:
    """Tell scores of one name apart by their shots, and otherwise by a number."""
    shots = defaultdict(set)
    for entry in entries:
        shots[entry.name].add(entry.shots)
    scores: Scores = {}
    seen = Counter[str]()
    for entry in entries:
        has_shots = len(shots[entry.name]) > 1 and entry.shots is not None
        name = f"{entry.name} ({entry.shots:g}-shot)" if has_shots else entry.name
        seen[name] += 1
        if seen[name] > 1:
            name = f"{name} ({seen[name]})"
        is_finite = entry.value is not None and math.isfinite(entry.value)
        scores[name] = entry.value if is_finite else None
    return scores
