"""An island's milestones: hard links to the files of its checkpoints, which cost neither memory nor a second write."""

import json
import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.observe.milestone_publishers import ALERT
from torchtitan_diloco.observe.reading import Event, latest_event
from torchtitan_diloco.outer.history.lineage import first_step
from torchtitan_diloco.store.commit_marker import CommitMarker, complete_checkpoints, hashed
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import IslandPaths, StepPaths
from torchtitan_diloco.store.migrations.checkpoints import recipients_of
from torchtitan_diloco.store.milestone_progress import ancestry, note_elsewhere
from torchtitan_diloco.store.milestones import (
    Content,
    Milestone,
    MilestoneWriter,
    global_tensors,
    link_or_copy,
    list_milestones,
    move_aside,
    write_description,
)
from torchtitan_diloco.store.outer_state import parts_by_tensor
from torchtitan_diloco.util.runtime import follow, report_only


class IslandMilestones:
    """Turns checkpoints into milestones in a thread, since a file system without hard links needs copies. Rank 0 only.

    Args:
        progress: Converts the island's step to run progress.
        last_step: Returns the island's step at which the run ends. The milestone of that step waits for ``keep_final``.
        publisher: The island that publishes the milestones, if it is another one.
        keeps_marks: Whether the island keeps the milestones of token marks, which a hub does otherwise.
    """

    def __init__(
        self,
        writer: MilestoneWriter,
        progress: Callable[[int], int],
        trace: Trace,
        last_step: Callable[[], float] = lambda: math.inf,
        publisher: int | None = None,
        keeps_marks: bool = False,
    ) -> None:
        self._writer, self._progress, self._trace = writer, progress, trace
        self._last_step = last_step
        self._publisher = publisher
        self._keeps_marks = keeps_marks
        self._thread = ThreadPoolExecutor(1, "milestone")
        self._last: Future[None] | None = None
        self._failed = False
        self._lacks_publisher = False

    def offer(self, checkpoint: Path, marker: CommitMarker) -> None:
        """Keep a committed checkpoint's global state if a milestone is due."""
        if marker.step < self._last_step():  # at that step, the final slots may still be missing
            self._submit(self._progress(marker.step), checkpoint, marker, is_final=False)

    def keep_final(self, step: int) -> None:
        """Keep the checkpoint of the ``step`` at which the island has finished, at any interval, and wait for that."""
        for checkpoint, marker in complete_checkpoints(self._writer.folder.parent)[:1]:
            if marker.step == step:
                self._submit(self._progress(step), checkpoint, marker, is_final=True)
        self.wait()

    def keep_earlier_final(self) -> None:
        """Keep the newest checkpoint if an earlier job has finished the run with it. Call before this job saves.

        That job may have found the disk full, and releases before 1.0 did not protect the final model from a longer run.
        """
        newest = complete_checkpoints(self._writer.folder.parent)[:1]
        if not newest or self._trace.folder is None:
            return
        checkpoint, marker = newest[0]
        latest = latest_event(IslandPaths(self._trace.folder).events, _is_save_or_finish)
        if not (latest and latest["event"] == "end" and latest["step"] == marker.step):
            return
        # A longer run may convert the island's own step to another step than the finished run did.
        copies = [one.step for one in list_milestones(self._writer.folder) if _is_copy(one, marker)]
        self._submit(max(copies, default=self._progress(marker.step)), checkpoint, marker, is_final=True)
        self.wait()

    def wait(self) -> None:
        """Block until no checkpoint is being read."""
        if self._last is not None:
            wait([self._last])

    def _submit(self, step: int, checkpoint: Path, marker: CommitMarker, is_final: bool) -> None:
        kept = self._thread.submit(self._keep, step, checkpoint, marker, is_final)
        self._last = follow("milestone", kept, on_failure=report_only)

    def _keep(self, step: int, checkpoint: Path, marker: CommitMarker, is_final: bool) -> None:
        try:
            is_described = StepPaths.description in marker.files
            description = json.loads(StepPaths(checkpoint).description.read_bytes()) if is_described else {}
            if is_final:
                self._discard_earlier_state(step, marker, description.get("outer"))
            fill = partial(_link, checkpoint, marker, description)
            outer = description.get("outer")
            tokens = description.get("own", {}).get("run_tokens", {}).get("merged")
            marks = range(0)
            if self._keeps_marks and outer and tokens:
                marks = self._writer.due_marks(step, tokens, outer)
            written = self._writer.offer(step, fill, is_final, first_step(outer), tokens, marks)
        except OSError as error:
            self._failed = True
            why = unwritable(self._writer.folder, error, "checkpoint.folder")
            self._trace.alert("milestone", f"the milestone of step {step} is not saved: {why}")
            return
        if written is not None or is_final:  # a job after the run's end has cleared the previous job's alert
            self._watch_publisher(step, description)
        if written is not None:
            self._trace.event("milestone", step=marker.step, path=str(written.path), bytes=written.nbytes)
            if self._failed:
                self._failed = False
                self._trace.alert("milestone", "")

    def _discard_earlier_state(
        self, step: int, marker: CommitMarker, final: Mapping[str, Any] | None
    ) -> None:
        """Make way for the final state. A token budget can end at a step that was saved before the final slots."""
        for one in list_milestones(self._writer.folder):
            is_same = ancestry(one.outer) == ancestry(final) if final else _is_copy(one, marker)
            if one.step == step and not is_same:
                move_aside([one.path])

    def _watch_publisher(self, step: int, description: Mapping[str, Any]) -> None:
        """Raise an alert while the run makes milestones without the island that runs the command."""
        if self._publisher is None or (outer := description.get("outer")) is None:
            return
        recipients = recipients_of(description)
        if recipients is None:  # the island from which this one has loaded the state knows
            return
        is_absent = self._publisher not in recipients
        if not is_absent:
            note_elsewhere(self._writer.folder, step, outer)
        if is_absent or self._lacks_publisher:
            fields: dict[str, Any] = {"absent_publisher": self._publisher} if is_absent else {}
            text = (
                f"island {self._publisher}, which publishes the milestones, was not in the run at step {step}; "
                "unless it catches up, run "
                f"`torchtitan-diloco publish FILE --island {self._trace.island}` at this island's site, or change "
                "milestones.island"
            )
            self._trace.alert(ALERT, text if is_absent else "", **fields)
        self._lacks_publisher = is_absent


def _is_save_or_finish(event: Event) -> bool:
    """A job that finds the run finished by others ends with 0 tokens, and may hold an earlier model."""
    return event["event"] == "checkpoint" or (event["event"] == "end" and bool(event.get("tokens")))


def _is_copy(milestone: Milestone, marker: CommitMarker) -> bool:
    """Return whether a milestone has the files of a checkpoint. Each of them has its own description."""
    linked = milestone.files.keys() - {StepPaths.description, StepPaths.commit_marker}
    return all(milestone.files[name] == marker.files.get(name) for name in linked)


def _link(checkpoint: Path, marker: CommitMarker, description: Mapping[str, Any], folder: Path) -> Content:
    if (outer := description.get("outer")) is None:  # the model itself is the global state
        for name in (*marker.files, StepPaths.commit_marker):
            link_or_copy(checkpoint / name, folder / name)
        return {**marker.files, StepPaths.commit_marker: hashed(StepPaths(folder).commit_marker)}, None, None
    parts = parts_by_tensor(description["tensors"])
    files = {
        file: marker.files[file] for name in global_tensors(outer) for file in parts.get(name, {}).values()
    }
    record = {
        n: entry
        for n, entry in marker.files.items()
        if n.partition("/")[0] in (StepPaths.model_record, StepPaths.tokenizer)
    }
    for file in (*files, *record):
        link_or_copy(checkpoint / file, folder / file)
    return {**write_description(folder, description, files), **record}, outer, None
