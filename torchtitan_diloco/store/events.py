"""The durable trace of an island: ``events.jsonl`` (append-only) and ``state.json`` (current state)."""

import json
import logging
import os
from collections.abc import Callable
from pathlib import Path
from threading import Lock
from typing import Any, Final

from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.migrations import records as migrations
from torchtitan_diloco.util.files import Lines, write_whole
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

INCARNATION = "TORCHTITAN_DILOCO_INCARNATION"
"""Environment variable with the launcher's incarnation id; if unset, the island generates one."""
FEWER_NODES = "TORCHTITAN_DILOCO_FEWER_NODES"
"""Environment variable with the message of the `fewer_nodes` alert, set by a Slurm job that has lost nodes."""
RESTARTED = "TORCHTITAN_DILOCO_RESTARTED"
"""Environment variable that is not empty if this Slurm job has started the island before."""
TOGETHER = "TORCHTITAN_DILOCO_TOGETHER"
"""Environment variable that is not empty if `run` has started the Lighthouse and all of the run's islands."""
JOBS_LEFT = "DILOCO_JOBS_LEFT"
"""Environment variable with the number of jobs that follow this one in its Slurm chain; unset if that is unknown."""
AWAITS_CORRECTION = "TORCHTITAN_DILOCO_AWAITS_CORRECTION"
"""Environment variable that is not empty if this Slurm job has requeued itself in the phase `ALL_REJECTED`."""
ALL_REJECTED: Final = "all_rejected"
"""The kind of alert, and the phase, of an island that the guard has stopped although the fault may be the run's."""
MILESTONE_COMMAND = "milestone_command"
"""The alert about ``milestones.command``."""
MISSED_STAGE: Final = "missed_stage"
"""The kind of the alert for a run that has ended without a step of a stage."""
MISSING_SOURCE: Final = "missing_source"
"""The kind of alert of an island that lacks a source of the run's mixture, and its phase once it stops for that."""
NO_DATA = "no_data"
"""The kind of alert, and the phase of a `fatal` state, of an island whose loader has ended."""
NOT_JOINED = "not_joined"
"""The alert of a job that could not join the run. Unlike the others it outlasts a restart, until the island joins."""

RUN_ID = "TORCHTITAN_DILOCO_RUN_ID"
"""Environment variable by which a launcher names the run; without it `job.name` does."""


def describe_wait(event: dict[str, Any]) -> str:
    """Format a `waiting` event as "whom (why)"."""
    whom = event.get("for")
    why = str(event.get("brief") or migrations.brief_of_wait(str(event.get("why") or "")))
    names = ", ".join(map(str, whom)) if isinstance(whom, list) else str(whom or "")
    if isinstance(whom, list) and whom:
        names = f"island{'s' * (len(whom) > 1)} {names}"
    return f"{names} ({why})" if names and why else names or why


def write_json(path: Path, value: Any) -> None:
    """Write JSON atomically. Raises OSError."""
    write_whole(path, [f"{json.dumps(value, indent=1)}\n".encode()])


class Trace:
    """Write an island's events and state. Only rank 0 passes ``folder`` and writes.

    ``listener`` and the ``observers`` are called with each event. A failed write never interrupts training and is retried at
    the next event.
    """

    def __init__(self, folder: Path | None, island: int, incarnation: str) -> None:
        self.folder = folder
        self.island = island
        self.incarnation = incarnation
        self.step = 0
        self.cause = ""
        """Written with the state. See ``IslandState.cause``."""
        self.listener: Callable[[dict[str, Any]], None] = lambda event: None
        self.observers: list[Callable[[dict[str, Any]], None]] = []
        self._file = None
        self.unwritten: Callable[[], tuple[int, bytes]] = lambda: (0, b"")
        """Returns the events that a full disk has refused so far, also after ``close``; see ``Lines.unwritten``."""
        self._state: dict[str, Any] | None = None  # not yet written to state.json
        self._warned, self._writing = False, Lock()
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = Lines(IslandPaths(folder).events)
            self.unwritten = self._file.unwritten

    def event(self, event: str, **fields: Any) -> None:
        if self._file is None:
            return
        head = {
            "t": time.time(),
            "event": event,
            "island": self.island,
            "incarnation": self.incarnation,
            "step": self.step,
        }
        self._file.write(json.dumps({**head, **fields}) + "\n")
        self._write_state()
        for notify in (self.listener, *self.observers):
            notify({**head, **fields})

    def alert(self, kind: str, message: str, source: str = "", **fields: Any) -> None:
        """Have `run`, `status`, the dashboard and /metrics show an alert, until an empty one of the same kind or a restart.

        ``source`` is "hub" for an alert that the island only passes on.
        """
        if message and self.folder is not None:
            logger.warning("island %d: %s", self.island, message)
        self.event("alert", kind=kind, message=message, **({"source": source} if source else {}), **fields)

    def state(self, state: str, reason: str = "", phase: str = "") -> None:
        """Record ``state`` ("running", "done", "resume" or "fatal") and the ``phase`` in which the island stopped."""
        if self.folder is None:
            return
        if state == "resume":  # the exit code is 0, and TorchTitan says that training has completed
            logger.warning("island %d has not finished and can be resumed: %s", self.island, reason)
        self._write_state(
            {
                "state": state,
                "reason": reason,
                "phase": phase,
                "cause": self.cause,
                "step": self.step,
                "island": self.island,
                "incarnation": self.incarnation,
                "pid": os.getpid(),
                "t": time.time(),
            }
        )

    def _write_state(self, state: dict[str, Any] | None = None) -> None:
        """Write ``state``; with None, retry a failed write."""
        with self._writing:
            self._state = state or self._state
            if self._state is None or self.folder is None:
                return
            path = IslandPaths(self.folder).state
            try:
                write_json(path, self._state)
            except OSError as error:
                if not self._warned:
                    logger.warning(
                        "%s; until then the file keeps its previous state", unwritable(path, error)
                    )
                self._warned = True
            else:
                self._state, self._warned = None, False

    def close(self) -> None:
        self._write_state()
        if self._file is not None:
            self._file.close()
            self._file = None
