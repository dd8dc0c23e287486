"""An island's Weights & Biases run: the same one across restarts, and a new one after each rollback.

The new run gets the steps that survive the rollback from a local copy of the metrics.
"""

import json
import logging
import os
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.store.folder import IslandPaths, island_name
from torchtitan_diloco.util.files import Lines, write_whole

logger = logging.getLogger(__name__)

SELECTORS = ("WANDB_RESUME_FROM", "WANDB_FORK_FROM")
"""Variables that select a W&B run by themselves."""

DISCARDED_TAG = "rolled-back"
"""Tag of a W&B run whose last steps a rollback has discarded."""

COPIED_POINTS = 2000
"""Limit on the points that are copied per curve, because the island waits meanwhile."""

Steps = dict[int, dict[str, Any]]
"""Step -> metrics, in ascending order."""


@dataclass(slots=True)
class WandbWriter:
    """A process that logs to W&B. Its runs are in one group with those of the other islands.

    Attributes:
        folder: The island's folder, which stores the identity.
        island: None for the writer of the milestones' scores, which has a folder of its own.
        rank: This rank, if every rank logs.
        rollbacks: The number of W&B runs that it has left after a rollback.
    """

    folder: Path
    run_name: str
    island: int | None
    islands: int = 1
    rank: int | None = None
    rollbacks: int = 0

    @property
    def path(self) -> Path:
        return IslandPaths(self.folder).wandb(self.rank)

    def history(self) -> "MetricHistory":
        return MetricHistory(self.path.with_suffix(".jsonl"))

    def variables(self) -> dict[str, str]:
        """Return the environment variables for TorchTitan's W&B logger. An empty one is to be unset.

        The user's own variables take precedence. An id or a name that several runs would share gets a suffix.
        """
        env = os.environ
        token, group = self._identity()
        writer = "scores" if self.island is None else island_name(self.island)
        writer += "" if self.rank is None else f"-rank-{self.rank}"
        suffix = f"-{writer}" if self.islands > 1 or self.island != 0 or self.rank is not None else ""
        later = f"-rollback-{self.rollbacks}" if self.rollbacks else ""
        name = env.get("WANDB_RUN_NAME") or env.get("WANDB_NAME")
        run_id = env.get("WANDB_RUN_ID")
        variables = {
            "WANDB_RUN_GROUP": env.get("WANDB_RUN_GROUP") or group,
            "WANDB_RUN_NAME": (name + suffix if name else f"{self.run_name}-{writer}") + later,
        }
        if later or not any(map(env.get, SELECTORS)):
            variables["WANDB_RUN_ID"] = (run_id + suffix if run_id else f"{token}-{writer}") + later
            variables["WANDB_RESUME"] = env.get("WANDB_RESUME") or "allow"
        if later:  # the user's variables describe the first run
            variables |= dict.fromkeys(SELECTORS, "") | {"WANDB_RESUME": "allow"}
        return variables

    def count_rollback(self) -> None:
        """Move on to a new W&B run, also for later restarts."""
        token, group = self._identity()
        self.rollbacks += 1
        self._store(token, group)

    def _identity(self) -> tuple[str, str]:
        """Return the id prefix and the group. Job names are reused, so an id derived from one would resume another run."""
        # A missing or damaged file gets a new identity.
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            stored = json.loads(self.path.read_text())
            self.rollbacks = max(self.rollbacks, int(stored.get("rollbacks", 0)))
            return str(stored["token"]), str(stored["group"])
        run_id = os.environ.get(RUN_ID, self.run_name)
        if run_id == self.run_name:
            token = uuid.uuid4().hex[:12]
            group = self.run_name
        else:
            token = uuid.uuid5(uuid.NAMESPACE_OID, run_id).hex[:12]
            group = f"{self.run_name}-{run_id[:8]}"
        self._store(token, group)
        return token, group

    def _store(self, token: str, group: str) -> None:
        identity: dict[str, str | int] = {"token": token, "group": group}
        if self.rollbacks:
            identity["rollbacks"] = self.rollbacks
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            write_whole(self.path, [json.dumps(identity).encode()])
        except OSError as error:
            logger.warning(
                "%s cannot be written (%s); a restart may open another W&B run", self.path, error.strerror
            )


@contextmanager
def exported(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables, and unset the empty ones, for the duration of the block."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    for name in (name for name, value in variables.items() if not value):
        del os.environ[name]
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)


class MetricHistory:
    """The local copy of the metrics sent to W&B, with one JSON line per call of the logger."""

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
        with suppress(OSError), self._path.open("rb") as file:  # nothing may have been logged yet
            for line in file:
                with suppress(ValueError, TypeError):
                    step, metrics = json.loads(line)
                    steps[int(step)] = steps.get(step, {}) | metrics
        return dict(sorted(steps.items()))

    def replace(self, steps: Steps) -> None:
        self.close()
        with suppress(OSError):  # a full disk must not stop the rollback
            write_whole(self._path, (json.dumps(item).encode() + b"\n" for item in steps.items()))

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = None


def thinned(steps: Steps) -> Steps:
    """Keep the last step and at most ``COPIED_POINTS`` of each set of metrics.

    Rare ones, such as validations, thus stay whole.
    """
    groups = defaultdict(list)
    for step, metrics in steps.items():
        groups[frozenset(metrics)].append(step)
    kept = (step for group in groups.values() for step in group[:: len(group) // -COPIED_POINTS])
    return {step: steps[step] for step in sorted(kept)}
