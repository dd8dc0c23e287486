"""A local copy of the metrics sent to W&B, from which a new W&B run gets the steps that survive a rollback."""

import json
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.util.files import Lines, write_whole

POINTS = 2000
"""Limit on the points that are copied per curve, because the island waits meanwhile."""

Steps = dict[int, dict[str, Any]]
"""Step -> metrics, in ascending order."""


class MetricHistory:
    """One JSON line per call of the logger."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: Lines | None = None

    def add(self, metrics: Mapping[str, Any], step: int) -> None:
        numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
        with suppress(OSError):  # the disk may be full; the copy then has a gap
            self._file = self._file or Lines(self._path)
            self._file.write(json.dumps([step, numbers]) + "\n")

    def read(self) -> Steps:
        """Return the latest values of each step. Damaged lines are left out."""
        steps: Steps = {}
        with suppress(OSError), self._path.open("rb") as file:
            for line in file:
                with suppress(ValueError, TypeError):
                    step, metrics = json.loads(line)
                    steps[int(step)] = steps.get(step, {}) | metrics
        return dict(sorted(steps.items()))

    def replace(self, steps: Steps) -> None:
        self.close()
        with suppress(OSError):
            write_whole(self._path, (json.dumps(item).encode() + b"\n" for item in steps.items()))

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = None


def thinned(steps: Steps) -> Steps:
    """Keep the last step and at most ``POINTS`` of each set of metrics, so that rare ones like validations stay whole."""
    groups = defaultdict(list)
    for step, metrics in steps.items():
        groups[frozenset(metrics)].append(step)
    kept = (step for group in groups.values() for step in group[:: len(group) // -POINTS])
    return {step: steps[step] for step in sorted(kept)}
