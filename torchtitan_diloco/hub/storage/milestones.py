"""The hub's milestones: hard links to the tensor files of a saved state.

A worker with a disk of its own keeps its links there, in ``milestones/workers/<name>``, and the hub's folder has only the
description.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
import xxhash

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.hub.storage.tensor_files import PINNED, TensorFiles
from torchtitan_diloco.outer.history.origin import first_step
from torchtitan_diloco.outer.identity import Identity, changed, identity_in
from torchtitan_diloco.outer.spec import FINGERPRINT
from torchtitan_diloco.store.commit_marker import hashed
from torchtitan_diloco.store.folder import ANY_STEP, DISCARDED, MILESTONES, HubPaths, step_name
from torchtitan_diloco.store.milestones import (
    Content,
    Milestone,
    MilestoneWriter,
    link_or_copy,
    milestones,
    read_milestone,
    write_description,
)
from torchtitan_diloco.store.model_record import ModelRecord

logger = logging.getLogger(__name__)


class HubMilestones:
    """Writes and reads the milestones in the hub's folder ``root``.

    Attributes:
        failure: Why the milestone that is due is not saved; "" if none is outstanding.
        record: The model record that an island has sent, or that the newest milestone has.
    """

    def __init__(self, root: Path, parts: TensorFiles, interval: int, keep: int) -> None:
        self.folder, self.failure = HubPaths(root).milestones, ""
        self._root, self._parts, self._writer = root, parts, MilestoneWriter(self.folder, interval, keep)
        self._step = 0
        self.record: ModelRecord | None = None
        for newest in milestones(self.folder)[-1:]:
            with suppress(UserError):  # an island sends it again
                self.record = ModelRecord.read(newest.path, newest.files, "hub.dir")

    def needs_record(self, identity: Identity) -> bool:
        return self.record is None or bool(changed(self.record.identity, identity))

    def crosses(self, step: int) -> bool:
        """Note the run's progress, and return whether it has entered another interval or gone back. Does no I/O."""
        before, self._step, interval = self._step, step, self._writer.interval
        return bool(interval) and (step // interval != before // interval or step < before)

    def offer(self, step: int, manifest: Mapping[str, Any], is_final: bool = False) -> None:
        """Keep the state that was just saved if a milestone is due. After a failure, the next save tries again."""
        try:
            fill = partial(self._link, step, manifest)
            written = self._writer.offer(step, fill, is_final, first_step(manifest["state"]))
        except OSError as error:
            why = unwritable(self.folder, error, "hub.dir")
            self.failure = f"the milestone of step {step} is not saved: {why}"
            logger.error("%s", self.failure)
            return
        self.failure = ""
        if written is not None and written.hub and written.hub["remote"]:
            with suppress(OSError, ValueError):  # the workers' files stay until the next milestone
                paths = (*self.folder.glob(ANY_STEP), *self.folder.glob(f"{DISCARDED}/*"))
                hubs = [read_milestone(path).hub for path in paths]
                self._parts.keep_pinned([Path(hub["remote"]).name for hub in hubs if hub and hub["remote"]])

    def _link(self, step: int, manifest: Mapping[str, Any], folder: Path) -> Content:
        state, spec = manifest["state"], manifest["terms"]
        entries = {
            name: entry for name, entry in manifest["files"].items() if not name.startswith("residual.")
        }
        sources = {name: HubPaths(self._root).parts / entry["file"] for name, entry in entries.items()}
        remote = ""
        if not all(source.exists() for source in sources.values()):
            # The name is unique, because a rollback can bring the run to the same step again.
            names = "".join(entry["file"] for entry in entries.values())
            remote = f"{PINNED}/{step_name(step)}-{xxhash.xxh3_64_hexdigest(names.encode())}"
        tensors = {}
        for name, source in sources.items():
            file = f"{name}.safetensors"
            if remote:
                tensors[file] = self._parts.pin(source.name, Path(remote).name, file)
            else:
                link_or_copy(source, folder / file)
                tensors[file] = hashed(folder / file)
        description = {"outer": state, "own": {"layout": spec["settings"].get(FINGERPRINT, "")}}
        hub = {"spec": spec, "entries": entries, "remote": remote}
        files = write_description(folder, description, tensors)
        record = self.record if identity_in(spec["settings"]) else None
        return {**files, **(record.write(folder) if record else {})}, state, hub

    def tensors(self, milestone: Milestone) -> dict[str, torch.Tensor]:
        """Read a milestone's tensors, on the workers if there are any. Raises OSError or ValueError.

        Temporary files back them, because the memory still holds the current state.
        """
        assert milestone.hub is not None
        place = milestone.hub["remote"] or milestone.path.relative_to(self.folder)
        return {
            name: self._parts.offload(
                self._parts.read(name, {**entry, "file": f"../{MILESTONES}/{place}/{name}.safetensors"})
            )
            for name, entry in milestone.hub["entries"].items()
        }
