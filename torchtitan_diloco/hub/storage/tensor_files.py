"""The tensor files that the hub's manifest names, and the milestones, which are hard links to those of a saved state.

The files are immutable, one for each version of each part, and have a checksum.
"""

import logging
import shutil
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
import xxhash

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer import tensor_files
from torchtitan_diloco.outer.digest import Checksum
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.lineage import first_step
from torchtitan_diloco.outer.spec import FINGERPRINT, MANIFEST, identity_differences, identity_in
from torchtitan_diloco.outer.tensor_files import mapped_copy
from torchtitan_diloco.store.commit_marker import hashed
from torchtitan_diloco.store.folder import ANY_STEP, DISCARDED, MILESTONES, HubPaths, step_name
from torchtitan_diloco.store.milestones import (
    Content,
    Milestone,
    MilestoneWriter,
    link_or_copy,
    list_milestones,
    read_milestone,
    write_description,
)
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord
from torchtitan_diloco.util.files import DIRECT_BYTES, sync, write_whole

logger = logging.getLogger(__name__)

CHECKSUM = "xxh3_128"
RESIDUAL = "residual."
"""Prefix of the tensors that hold error feedback."""
PINNED = "workers"
"""Subfolder of a worker's milestone folder."""


class TensorFiles:
    """Tensor files in a local folder. A manifest entry holds a file's name and length and the tensor's checksum."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError."""
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def of(self, spec: RunSpec) -> None:
        """Set the run that the files belong to."""

    def read(self, name: str, entry: Mapping[str, Any]) -> torch.Tensor:
        """Raises ValueError naming the file that is missing or damaged."""
        path = self._folder / entry["file"]
        try:
            with open(path, "rb") as file:
                tensor, _ = tensor_files.read(name, iter(lambda: file.read(tensor_files.PIECE), b""))
        except (ValueError, OSError) as error:
            raise ValueError(f"{path} is damaged: {error}") from error
        if checksum(tensor) != entry[CHECKSUM]:
            raise ValueError(f"{path} is damaged: it does not match its checksum")
        return tensor

    def write(self, file: str, name: str, tensor: torch.Tensor) -> dict[str, Any]:
        """Write a tensor durably and return its manifest entry. Raises OSError."""
        # Only a restart reads the state again, so it must not push the result log out of the page cache.
        is_direct = tensor.nbytes >= DIRECT_BYTES
        write_whole(self._folder / file, tensor_files.write(name, tensor), direct=is_direct)
        return {"file": file, "bytes": tensor_files.length(name, tensor), CHECKSUM: checksum(tensor)}

    def offload(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return an equal tensor that a temporary file backs. Raises OSError."""
        return mapped_copy(tensor, self._folder)

    def remove(self, files: Collection[str]) -> None:
        for file in files:
            (self._folder / file).unlink(missing_ok=True)

    def keep(self, files: Collection[str]) -> None:
        """Remove every file not in ``files``."""
        self.remove([path.name for path in self._folder.iterdir() if path.name not in files])

    def pin(self, file: str, milestone: str, target: str) -> tuple[int, str]:
        """Keep a file for a milestone of a hub on another machine, and return its size and hash. Raises OSError."""
        path = self._pinned / milestone / target
        link_or_copy(self._folder / file, path)
        for folder in (path.parent, self._pinned):
            sync(folder)
        return hashed(path)

    def keep_pinned(self, names: Collection[str]) -> None:
        """Remove the pinned files of every milestone not in ``names``."""
        for path in self._pinned.glob(ANY_STEP):
            if path.name not in names:
                shutil.rmtree(path, ignore_errors=True)

    @property
    def _pinned(self) -> Path:
        return self._folder.parent / MILESTONES / PINNED


def checksum(tensor: torch.Tensor) -> str:
    running = Checksum()  # xxhash's one-shot functions may hold the GIL, which would stall the event loop
    running.add(tensor.numpy())
    return running.hex()


def fragment_of(name: str) -> int:
    """Parse the fragment index from a tensor or file name: anchor.3, momentum.3, residual.3[0:10]."""
    digits = name.partition(".")[2]
    return int(digits[: next((i for i, c in enumerate(digits) if not c.isdigit()), len(digits))])


class HubMilestones:
    """Writes and reads the milestones in the hub's folder ``root``.

    A worker with a disk of its own keeps its links there, in ``milestones/workers/<name>``, and the hub's folder has only
    the description.

    Attributes:
        failure: Why the milestone that is due is not saved; "" if none is outstanding.
        record: The model record that an island has sent, or that the newest milestone has.
    """

    def __init__(self, root: Path, parts: TensorFiles, interval: int, keep: int, tokens: int = 0) -> None:
        self.folder = HubPaths(root).milestones
        self.failure = ""
        self._root = root
        self._parts = parts
        self._writer = MilestoneWriter(self.folder, interval, keep, tokens)
        self._step = 0
        self._tokens = 0
        self.record: ModelRecord | None = None
        for newest in list_milestones(self.folder)[-1:]:
            with suppress(UserError):  # an island sends it again
                self.record = ModelRecord.read(newest.path, newest.files, "hub.dir")

    def needs_record(self, settings: Mapping[str, Any]) -> bool:
        """Whether the record of a new job with these settings replaces ``record``.

        Any job may bring another learning-rate schedule. Only a file from before a source was added is known to be older.
        """
        if self.record is None or identity_differences(self.record.identity, identity_in(settings)):
            return True
        recorded = {each["digest"] for each in self.record.settings.get(CORPORA, {}).values()}
        return not recorded > set(settings.get(MANIFEST, ()))

    def crosses(self, step: int, tokens: int, amendments: Sequence[Amendment]) -> bool:
        """Note the run's progress, and return whether it has entered another interval, passed a token mark or gone back.

        It does no I/O.
        """
        interval = self._writer.interval
        before = self._step
        self._step = step
        marks = self._writer.marks_between(self._tokens, tokens, amendments)
        self._tokens = tokens
        return bool(marks or (interval and (step // interval != before // interval or step < before)))

    def offer(self, step: int, manifest: Mapping[str, Any], is_final: bool = False, tokens: int = 0) -> None:
        """Keep the state that was just saved if a milestone is due. After a failure, the next save tries again."""
        try:
            fill = partial(self._link, step, manifest)
            state = manifest["state"]
            marks = self._writer.due_marks(step, tokens, state)
            written = self._writer.offer(step, fill, is_final, first_step(state), tokens, marks)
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
        state = manifest["state"]
        spec = manifest["terms"]
        entries = {name: entry for name, entry in manifest["files"].items() if not name.startswith(RESIDUAL)}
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
