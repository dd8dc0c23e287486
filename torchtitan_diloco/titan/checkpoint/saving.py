"""Write a checkpoint with a hash of each file: add the outer state, hash, commit, rename and prune.

The files of the distributed checkpoint (DCP) are hashed while they are written, and verified while they are read, which
saves a pass over them.
"""

import io
import logging
import os
import re
import shutil
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import xxhash
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystem
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, ReadItem
from torch.futures import Future as TorchFuture

from torchtitan_diloco.errors import NO_ROOM, refused_by_disk, unwritable
from torchtitan_diloco.store.commit_marker import (
    CommitMarker,
    Files,
    HashingReader,
    checkpoints,
    complete_checkpoints,
    hashed,
    publish,
    set_aside,
    write_marker,
)
from torchtitan_diloco.store.folder import DISCARDED, UNFINISHED
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.outer_state import OuterParts, State
from torchtitan_diloco.store.rollbacks import discard_lost, discarded_checkpoints
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones
from torchtitan_diloco.util.files import files_below
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

OF_RANK = re.compile(r"__(\d+)_")
"""Prefix of DCP's per-rank file names."""


class Ranks:
    """A gloo group of the island's ranks for checkpointing, usable from any thread, with a timeout for slow disks.

    A single rank works without torch.distributed.
    """

    def __init__(self) -> None:
        distributed = dist.is_available() and dist.is_initialized()
        self.rank = dist.get_rank() if distributed else 0
        self.size = dist.get_world_size() if distributed else 1
        # A group is unusable after a timeout, which defaults to 30 minutes.
        self.group: Any = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if distributed else None

    def collect(self, value: Any) -> list[Any]:
        """All-gather ``value``."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, group=self.group)
        return values

    def tell(self, value: Any) -> Any:
        """Broadcast ``value`` from rank 0."""
        box = [value]
        if self.size > 1:
            dist.broadcast_object_list(box, src=0, group=self.group)
        return box[0]


@dataclass(kw_only=True)
class Save:
    """A save in progress.

    Attributes:
        state: The outer state, on the rank that holds it.
        last: Whether this is the run's final save.
        record: The model record, on rank 0.
        hashes: The size and hash of each file that this rank has hashed while writing it.
    """

    step: int
    target: Path
    state: State
    states: tuple[str, ...]
    readers: int
    asked: Mapping[str, Any]
    last: bool
    record: ModelRecord | None = None
    hashes: dict[str, tuple[int, str]] = field(default_factory=dict)
    began: float = field(default_factory=time.monotonic)
    over: threading.Event = field(default_factory=threading.Event)

    @property
    def folder(self) -> Path:
        """The temporary folder being written."""
        return self.target.with_name(f"{UNFINISHED}{self.target.name}")

    def hash_of(self, name: str) -> tuple[int, str]:
        """Return a file's size and hash. It is read back unless it was hashed while it was written. Raises OSError."""
        path = self.folder / name
        known = self.hashes.get(name)
        return known if known and known[0] == path.stat().st_size else hashed(path)


class Saving:
    """Coordinate saves across ranks.

    Args:
        keep: Number of checkpoints to retain; 0 = all.
        slow_s: Interval in seconds at which an unfinished save is reported.
        delete: Deletes a folder, possibly asynchronously.
        event: Writes to the island's event log.
    """

    def __init__(
        self,
        ranks: Ranks,
        parts: OuterParts,
        *,
        keep: int,
        slow_s: float,
        delete: Callable[[Path], None],
        event: Callable[..., None],
    ) -> None:
        self.durable: int | None = None
        """Step of this incarnation's last durable save; the same on all ranks."""
        self.has_freed_space = False
        """Whether disk space was freed after the last failed save; the same on all ranks."""
        self.refusal = ""
        """Reason for the last failed save; set on rank 0."""
        self.milestones: IslandMilestones | None = None
        """Is offered every committed checkpoint; set on rank 0."""
        self._ranks = ranks
        self._parts = parts
        self._keep = keep
        self._slow_s = slow_s
        self._delete = delete
        self._event = event
        self._count = 0

    def begin(self, save: Save) -> None:
        """Prepare a save. Call on all ranks, before any of them writes to its folder."""
        if self.durable == save.step:  # the step is saved again, with other state
            self.durable = None
        if self._ranks.rank == 0 and save.folder.exists():
            logger.warning("%s was interrupted and will be rewritten", save.folder)
            shutil.rmtree(save.folder, ignore_errors=True)
        start_thread("save-watch", self._watch, save, on_failure=report_only)
        self._ranks.tell(None)  # or rank 0 would take a faster rank's files for those of an interrupted save

    def finish(self, save: Save, written: "Future[Any]") -> None:
        """Wait for TorchTitan's writes, then commit the checkpoint. Call on all ranks, from any thread.

        An OSError is logged and training continues, unless this is the final save. Other errors propagate.
        """
        files: dict[str, tuple[int, str]] = {}
        failed: BaseException | None = None
        try:
            if save.state[0]:
                files |= self._parts.write(save.folder, save.state)
            if save.record is not None:
                files |= save.record.write(save.folder)
            written.result()
            files |= {name: save.hash_of(name) for name in self._own(save.folder) - files.keys()}
        except (Exception, CheckpointException) as error:  # noqa: BLE001 - raised below, once all ranks know
            wait([written])  # let writers finish before the folder is removed
            failed = refused_by_disk(error) or error
        results = self._ranks.collect((files, failed if isinstance(failed, OSError | None) else repr(failed)))
        problem = next((why for _, why in results if why is not None), None)
        if problem is None:
            problem = self._ranks.tell(self._publish(save, [files for files, _ in results]))
        save.over.set()
        if problem is None:
            self.durable = save.step
            self._count += 1
            self._prune(save.target.parent)
            return
        if self._ranks.rank == 0:
            self._abort(save, problem)
        if not isinstance(problem, OSError):
            raise failed or RuntimeError(f"another rank could not save step {save.step}: {problem}")
        self.has_freed_space = self._ranks.tell(self._free_space(save.target.parent, problem))
        if save.last:
            problem.filename = str(save.target)  # report where space is needed
            raise problem

    def _own(self, folder: Path) -> set[str]:
        """Return the files this rank hashes: its own, plus the shared files on rank 0."""
        names = (str(path.relative_to(folder)) for path in files_below(folder))
        return {
            name
            for name in names
            if self._ranks.rank == int(found[1] if (found := OF_RANK.match(name)) else 0)
        }

    def _publish(self, save: Save, files: list[dict[str, tuple[int, str]]]) -> OSError | None:
        """Commit and rename the checkpoint on rank 0; return the error, if any."""
        if self._ranks.rank != 0:
            return None
        try:
            newest = max((marker.number for _, marker in complete_checkpoints(save.target.parent)), default=0)
            marker = CommitMarker(
                step=save.step,
                number=newest + 1,
                files={name: entry for of_one in files for name, entry in sorted(of_one.items())},
                states=save.states,
                readers=save.readers,
                asked=save.asked,
            )
            write_marker(save.folder, marker)
            if self.milestones is not None and save.target.exists():  # it may be reading that folder
                self.milestones.wait()
            if replaced := publish(save.folder, save.target):
                self._delete(replaced)
        except OSError as error:
            return error
        if save.state[0]:
            self._parts.are_in(save.target, save.state, marker.files)
        seconds = time.monotonic() - save.began
        logger.info("step %d is on the disk: %.3f GB in %.1f s", save.step, marker.nbytes / 1e9, seconds)
        details = {"path": str(save.target), "seconds": seconds, "bytes": marker.nbytes}
        self._event("checkpoint", step=save.step, **details, durable=True)
        if save.state[0]:
            self._discard_lost(save.target.parent)
        if self.milestones is not None:
            self.milestones.offer(save.target, marker)
        return None

    def _discard_lost(self, folder: Path) -> None:
        """Discard what a lost fork has left. That waits for a checkpoint of the winner, so that the island always has one."""
        before = self.milestones.wait if self.milestones else lambda: None
        try:
            for path in discard_lost(folder, before=before):
                logger.info(
                    "%s is discarded, because its history has lost against one with more tokens", path
                )
        except OSError as error:  # retried after the next save, and the commands leave these out meanwhile
            logger.warning("%s", unwritable(folder, error, "checkpoint.folder"))

    def _prune(self, folder: Path) -> None:
        """Delete all but the newest ``keep`` checkpoints, and incomplete ones after ``keep`` successful saves."""
        if self._ranks.rank != 0 or not self._keep:
            return
        found = checkpoints(folder)
        complete = [one for one in found if one.seal]
        resumable = next((one for one in complete if one.seal and one.seal.is_resumable), None)
        old = [one for one in complete[self._keep :] if one is not resumable]
        if self._count >= self._keep:
            for one in found[len(complete) :]:
                logger.warning("%s is deleted: it was not complete (%s)", one.path, one.why_not)
                old.append(one)
        for one in old:
            with suppress(OSError):  # retried after the next save
                self._delete(set_aside(one.path))

    def _free_space(self, folder: Path, refused: OSError) -> bool:
        """On a full disk, delete discarded checkpoints, or else the oldest one, and then retain one fewer. Rank 0 only."""
        if self._ranks.rank != 0 or refused.errno not in NO_ROOM or not self._keep:
            return False
        if self._delete_discarded(folder):
            return True
        held = min(self._keep, len(complete_checkpoints(folder)))
        if held < 2:
            return False
        self._keep = held - 1
        # Delete synchronously: the next save needs the space.
        self._delete = partial(shutil.rmtree, ignore_errors=True)
        self._report(
            f"the oldest checkpoint in {folder} is deleted to fit the next one, and the number kept is {self._keep} "
            "from now on; free some space, or lower checkpoint.keep_latest_k"
        )
        self._prune(folder)
        return True

    def _delete_discarded(self, folder: Path) -> bool:
        """Delete the checkpoints that rollbacks have discarded, the newest one last. Return whether any is gone."""
        found = discarded_checkpoints(folder)
        deleted = False
        for path in found[1:] or found:
            shutil.rmtree(path, ignore_errors=True)
            if not path.exists():
                deleted = True
                self._report(f"{path}, which a rollback has discarded, is deleted to fit the next checkpoint")
        return deleted

    def _abort(self, save: Save, reason: OSError | str) -> None:
        why = unwritable(save.target, reason, "checkpoint.folder") if isinstance(reason, OSError) else reason
        is_full = getattr(reason, "errno", None) in NO_ROOM
        if is_full and not self._keep and discarded_checkpoints(save.target.parent):
            why = f"{why}; {save.target.with_name(DISCARDED)} holds checkpoints that a rollback has discarded"
        self.refusal = str(why)
        self._report(f"step {save.step} is not saved: {why}")
        shutil.rmtree(save.folder, ignore_errors=True)  # free space for the next save

    def _report(self, message: str) -> None:
        logger.error("%s", message)
        self._event("error", kind="checkpoint", message=message)

    def _watch(self, save: Save) -> None:
        """Report the ranks that still have files open during a slow save."""
        while not save.over.wait(self._slow_s):
            so_far = f"step {save.step} is not on the disk after {time.monotonic() - save.began:.0f} s"
            if _writes_in(save.folder.resolve()):
                logger.warning(
                    "%s: rank %d on %s still writes", so_far, self._ranks.rank, socket.gethostname()
                )
            if self._ranks.rank == 0:
                self._report(f"{so_far}; see the log for the ranks that are still writing")


def _writes_in(folder: Path) -> bool:
    """Whether this process, or one of its children, has a file open there."""
    process = psutil.Process()
    open_files = (file for one in (process, *process.children()) for file in one.open_files())
    return any(folder in Path(file.path).parents for file in open_files)


def hashing_writer(folder: Path, hashes: dict[str, tuple[int, str]], **options: Any) -> dcp.FileSystemWriter:
    """Return DCP's writer, made to add the size and hash of each file that it closes to ``hashes``, by name."""
    writer = dcp.FileSystemWriter(folder, **options)
    writer.fs = _HashingFileSystem(hashes)
    return writer


class _HashingFileSystem(FileSystem):
    def __init__(self, hashes: dict[str, tuple[int, str]]) -> None:
        self._hashes = hashes

    @contextmanager
    def create_stream(self, path: str | os.PathLike[str], mode: str) -> Iterator[io.IOBase]:
        with _HashingFile(io.FileIO(path, mode)) as file:
            yield file
        self._hashes[Path(path).name] = file.size, file.state.hexdigest()


class _HashingFile(io.BufferedWriter):
    def __init__(self, raw: io.FileIO) -> None:
        super().__init__(raw)
        self.state = xxhash.xxh3_128()
        self.size = 0

    def write(self, data: Any) -> int:
        count = super().write(data)
        self.state.update(data)
        self.size += count
        return count


class VerifyingReader(dcp.FileSystemReader):
    """Loads a rank's tensors from the ``files`` that it verifies in the same pass, and all else once all are intact.

    A rank verifies the files that it has written, so with an unchanged number of ranks it needs all of their bytes anyway.
    Pickled objects and other ranks' files wait for the result. After damage, the loaded tensors hold arbitrary values.

    Args:
        collect: All-gathers a value among the ranks that load.

    Attributes:
        damage: The first damaged file of any rank, and its fault. The load fails on all ranks if there is one.
    """

    def __init__(self, folder: Path, files: Files, collect: Callable[[str], Sequence[str]]) -> None:
        super().__init__(folder)
        self.damage = ""
        self._folder = folder
        self._files = files
        self._collect = collect

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> TorchFuture[None]:
        tensors: dict[str, dict[tuple[int, int], list[ReadItem]]] = {
            name: defaultdict(list) for name in self._files
        }
        later = []
        for item in plan.items:
            stored = self.storage_data[item.storage_index]
            if item.type != LoadItemType.BYTE_IO and stored.relative_path in tensors:
                tensors[stored.relative_path][stored.offset, stored.length].append(item)
            else:
                later.append(item)
        faults = (self._read_file(name, tensors[name], planner, later) for name in self._files)
        own = next(filter(None, faults), "")
        self.damage = next(filter(None, self._collect(own)), "")
        if self.damage:
            raise ValueError(self.damage)
        return super().read_data(replace(plan, items=later), planner)

    def _read_file(
        self,
        name: str,
        tensors: Mapping[tuple[int, int], list[ReadItem]],
        planner: LoadPlanner,
        later: list[ReadItem],
    ) -> str:
        """Load tensors, given by offset and length, in the file's order. Return its fault, or "" if it is intact."""
        try:
            with HashingReader(self._folder / name) as file:
                for (offset, length), items in sorted(tensors.items()):
                    file.skip_to(offset)
                    try:
                        self._load(file.read(length), items, planner)
                    except Exception:  # noqa: BLE001 - raised by the second attempt, unless damage is the cause
                        later += items
                is_intact = file.finish() == self._files[name]
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
        return "" if is_intact else f"{name} does not match its hash"

    def _load(self, content: bytes, items: list[ReadItem], planner: LoadPlanner) -> None:
        """Have DCP's reader load one stored tensor from its bytes."""
        index = items[0].storage_index
        reader = dcp.FileSystemReader(self._folder)
        reader.fs = _InMemory(content)
        reader.storage_data = {index: replace(self.storage_data[index], offset=0)}
        reader.read_data(LoadPlan(items), planner).wait()


class _InMemory(FileSystem):
    """Gives every file the same content."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    @contextmanager
    def create_stream(self, path: str | os.PathLike[str], mode: str) -> Iterator[io.IOBase]:
        yield io.BytesIO(self._content)
