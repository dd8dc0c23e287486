"""An island's milestones: hard links to the files of its checkpoints, which cost neither memory nor a second write."""

import json
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

from torchtitan_diloco.checkpoint.commit_marker import SEAL, CommitMarker, hashed
from torchtitan_diloco.checkpoint.milestones import (
    DESCRIPTION,
    Content,
    MilestoneWriter,
    global_tensors,
    link_or_copy,
    write_description,
)
from torchtitan_diloco.checkpoint.model_record import RECORD_FILE, TOKENIZER
from torchtitan_diloco.checkpoint.outer import parts_by_tensor
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.runtime import follow, report_only


class IslandMilestones:
    """Turns checkpoints into milestones in a thread, since a file system without hard links needs copies. Rank 0 only.

    ``progress`` converts the island's step to run progress.
    """

    def __init__(self, writer: MilestoneWriter, progress: Callable[[int], int], trace: Trace) -> None:
        self._writer, self._progress, self._trace = writer, progress, trace
        self._thread = ThreadPoolExecutor(1, "milestone")
        self._last: Future[None] | None = None
        self._failed = False

    def offer(self, checkpoint: Path, marker: CommitMarker) -> None:
        """Keep a committed checkpoint's global state if a milestone is due."""
        kept = self._thread.submit(self._keep, self._progress(marker.step), checkpoint, marker)
        self._last = follow("milestone", kept, on_failure=report_only)

    def wait(self) -> None:
        """Block until no checkpoint is being read."""
        if self._last is not None:
            wait([self._last])

    def _keep(self, step: int, checkpoint: Path, marker: CommitMarker) -> None:
        try:
            written = self._writer.offer(step, partial(_link, checkpoint, marker))
        except OSError as error:
            self._failed = True
            why = unwritable(self._writer.folder, error, "checkpoint.folder")
            self._trace.alert("milestone", f"the milestone of step {step} is not saved: {why}")
            return
        if written is not None:
            self._trace.event("milestone", step=marker.step, path=str(written.path), bytes=written.nbytes)
            if self._failed:
                self._failed = False
                self._trace.alert("milestone", "")


def _link(checkpoint: Path, marker: CommitMarker, folder: Path) -> Content:
    description = json.loads((checkpoint / DESCRIPTION).read_bytes()) if DESCRIPTION in marker.files else {}
    if (outer := description.get("outer")) is None:  # the model itself is the global state
        for name in (*marker.files, SEAL):
            link_or_copy(checkpoint / name, folder / name)
        return {**marker.files, SEAL: hashed(folder / SEAL)}, None, None
    parts = parts_by_tensor(description["tensors"])
    files = {
        file: marker.files[file] for name in global_tensors(outer) for file in parts.get(name, {}).values()
    }
    record = {
        n: entry for n, entry in marker.files.items() if n.partition("/")[0] in (RECORD_FILE, TOKENIZER)
    }
    for file in (*files, *record):
        link_or_copy(checkpoint / file, folder / file)
    return {**write_description(folder, description, files), **record}, outer, None
