"""The hub's durable state: immutable tensor files, a manifest that names a consistent set of them, and a journal.

Files:
    epoch              epoch of the latest hub on this folder; a hub that reads a different one stops
    journal.jsonl      one checksummed line per finalized slot, synced before islands see the outcome
    state.json         checksummed manifest: run spec, outer state, and files with length and checksum
    incarnations.json  the incarnation log
    parts/             anchor and momentum of each fragment, one file per version
    milestones/        links to the files of earlier states
    discarded/         the manifest, journal and parts from before each rollback

The journal may contain commits whose tensors were never saved. The hub replays them from the result log. In case that
fails, the journal also lists the islands that may hold them.

Journal lines are numbered and the manifest records their count, so lost lines are detected. Losing whole trailing lines
written after the last manifest is indistinguishable from a killed hub. The hub then resumes from its stored state, and
islands with newer state upload it when they join.
"""

import json
import logging
import os
import secrets
import shutil
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
import xxhash

from torchtitan_diloco.errors import OtherRelease, Resumable, UserError, unwritable
from torchtitan_diloco.hub.remote_tensor import digest_of
from torchtitan_diloco.hub.storage.island_records import IncarnationLog
from torchtitan_diloco.hub.storage.journal import JournalIndex, WriteQueue, checked, with_checksum
from torchtitan_diloco.hub.storage.tensor_files import RESIDUAL, HubMilestones, TensorFiles, fragment_of
from torchtitan_diloco.net.hub_commands import AmendmentEntry
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of, rollbacks_of, since
from torchtitan_diloco.outer.registry import MissingPlugin, PluginError
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.folder import DISCARDED, HubPaths
from torchtitan_diloco.store.hub_state import FORMAT, NewerFormat, current_manifest
from torchtitan_diloco.store.milestones import Milestone, link_or_copy, list_milestones, set_aside_after
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.util.files import sync, write_whole
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)


class Fenced(Exception):
    """Another hub was started on the same state; this one must stop."""


@dataclass(frozen=True, slots=True)
class DiskPolicy:
    """How the hub trades memory, disk traffic and recovery time.

    See ``hub.save_interval_s``, ``hub.write_backlog_mb`` and ``[milestones]``.
    """

    save_interval_s: float = 0.0
    backlog_bytes: int = 4096 << 20
    milestone_interval: int = 0
    milestones_kept: int = 0
    milestone_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The persisted run: spec, outer state, slot records in order, and error feedback (see ``Merger.residuals``)."""

    spec: RunSpec
    state: OuterState
    records: Sequence[SlotRecord] = ()
    residuals: Mapping[str, torch.Tensor] = field(default_factory=dict)
    step: int | None = field(default=None, kw_only=True)
    """Run progress; without it, the state cannot become a milestone."""
    is_final: bool = field(default=False, kw_only=True)
    """Whether the run has ended with this state, which makes it a milestone."""


@dataclass(frozen=True, slots=True)
class StoredState(Snapshot):
    """State loaded from disk, including records of slots that the outer state does not reflect.

    ``members`` lists the islands present at the last finalized slot; they may hold newer state.
    """

    members: tuple[int, ...] = ()


class Store:
    """The hub's storage. This base class persists nothing.

    Attributes:
        epoch: Higher than that of any earlier hub, even if its folder was lost.
        writes: The queue through which ``commit`` and ``incarnations`` write.
        incarnations: Incarnation log, including entries from earlier hubs.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.writes = WriteQueue()
        self.incarnations = IncarnationLog()

    def unwritten(self) -> list[torch.Tensor]:
        """List the tensors that pending saves hold."""
        return []

    def offload(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return an equal tensor that takes disk space instead of memory, if there is a disk. Raises OSError."""
        return tensor

    def needs_save(self, step: int, state: OuterState) -> bool:
        """Note the run's progress, and return whether the milestones need a save regardless of the save interval."""
        return False

    def needs_record(self, settings: Mapping[str, Any]) -> bool:
        """Whether the milestones need the model record of an island with these settings."""
        return False

    def keep_record(self, record: ModelRecord | None) -> None:
        """Set the model record of the next milestones."""

    def milestones(self) -> list[Milestone]:
        """List the hub's milestones, oldest first."""
        return []

    def read_milestone(self, milestone: Milestone) -> Snapshot:
        """Load one of ``milestones``, on the workers if there are any. Blocks. Raises UserError."""
        raise UserError("this hub stores nothing; set hub.dir")

    def wait_for_save(self) -> str:
        """Block until the latest snapshot, or a later one, is written. Return why that has failed, or ""."""
        return ""

    def failures(self) -> dict[str, str]:
        """Describe what is currently not saved, by kind."""
        return {}

    def load_requests(self) -> list[AmendmentEntry]:
        """Return the operator's amendments. Raises UserError."""
        return []

    def save_requests(self, entries: Sequence[AmendmentEntry]) -> None:
        """Replace the operator's amendments, through ``writes``. Raises Fenced, or UserError if the write fails."""

    def load(self) -> StoredState | None:
        return None

    def commit(self, record: SlotRecord, members: Sequence[int]) -> None:
        """Durably record a finalized slot. Raises Fenced, or UserError if the write fails."""

    def save(self, run: Snapshot, at_once: bool = False) -> None:
        """Save a snapshot incrementally in the background. ``at_once`` ignores the save interval. Raises Fenced."""

    def close(self) -> None:
        """Wait for pending saves. Raises UserError if the last one failed."""


class FileStore(Store):
    """A store in a folder. Tensors are saved once per ``every`` committed versions."""

    def __init__(
        self, folder: Path, every: int = 1, parts: TensorFiles | None = None, disk: DiskPolicy | None = None
    ) -> None:
        """Open the store. ``parts`` defaults to tensor files in the same folder. Raises UserError if it is unusable."""
        super().__init__()
        self._folder = folder
        self._every = every
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._parts = parts or TensorFiles(HubPaths(folder).parts)
            # Use the clock too: islands reject a lower epoch, even from a hub with an empty folder.
            self.epoch = max(self._last_epoch() + 1, int(time.time()))
            # If two hubs start at once, the one whose nonce remains in the file wins.
            self._mine = f"{self.epoch} {secrets.token_hex(8)}\n"
            write_whole(HubPaths(folder).epoch, [self._mine.encode()])
            self.incarnations = IncarnationLog(folder, self._check_epoch, self.writes)
            self._index = JournalIndex(HubPaths(folder).journal)
            self._count = self._index.count
            self._journal = open(HubPaths(folder).journal, "ab")  # noqa: SIM115 - open as long as the hub is
        except OSError as error:
            raise unwritable(folder, error, "hub.dir") from None
        disk = disk or DiskPolicy()
        self._milestones = HubMilestones(
            folder, self._parts, disk.milestone_interval, disk.milestones_kept, disk.milestone_tokens
        )
        self._had_milestones = bool(self.milestones())
        self._step: int | None = None  # of the next manifest
        self._is_final = False  # likewise
        self._tokens = 0  # likewise
        self._versions = -1  # committed versions in the last save that was asked for
        self._generation = 0  # of that save, and so of the journal's next line
        self._published_generation = 0  # of the manifest on the disk
        self._asked = self._attempted = 0  # counts of saves
        self._pending: dict[str, Any] | None = None  # the next manifest
        self._unwritten: dict[str, tuple[str, torch.Tensor]] = {}  # file -> tensor's name, and tensor
        self._writing: list[str] = []  # files of the save in progress
        self._condition = threading.Condition()
        self._closed = False
        self._fault: BaseException | None = None
        self._unsaved: UserError | None = None  # why the last save has failed
        self._known: dict[str, dict[str, Any]] = {}  # files that are there, as the manifest describes them
        self._thread = start_thread("hub-store", self._run, on_failure=self._fail)

    def _last_epoch(self) -> int:
        path = HubPaths(self._folder).epoch
        try:
            return int(path.read_bytes().split()[0])
        except FileNotFoundError:
            return 0
        except (ValueError, IndexError):
            raise UserError(
                f"{path} is damaged; remove it, and make sure that no other hub runs there"
            ) from None

    def _check_epoch(self) -> None:
        try:
            found = HubPaths(self._folder).epoch.read_bytes()
        except OSError as error:
            raise unwritable(self._folder, error, "hub.dir") from None
        if found != self._mine.encode():
            who = found.decode(errors="replace").partition(" ")[0]
            raise Fenced(f"another hub, epoch {who}, was started on {self._folder}")

    def load_requests(self) -> list[AmendmentEntry]:
        path = HubPaths(self._folder).amendments
        try:
            return msgspec.json.decode(path.read_bytes(), type=list[AmendmentEntry])
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            raise UserError(
                f"{path} cannot be used: {error}; remove it, and repeat any pending `amend`"
            ) from None

    def save_requests(self, entries: Sequence[AmendmentEntry]) -> None:
        content = msgspec.json.encode(entries)

        def write() -> None:
            self._check_epoch()
            try:
                write_whole(HubPaths(self._folder).amendments, [content])
            except OSError as error:
                raise unwritable(self._folder, error, "hub.dir") from None

        self.writes.submit(write)

    def load(self) -> StoredState | None:
        """Raises UserError naming the file that is damaged."""
        manifest = HubPaths(self._folder).state
        if not manifest.exists():
            if self._index.count or self.milestones():
                logger.warning(
                    "the hub has lost its state: %s is missing; waiting for an island to upload it", manifest
                )
            return None  # the islands will bootstrap the run from their own state
        try:
            data = current_manifest(json.loads(checked(manifest.read_bytes())), self._folder)
            spec = RunSpec.from_json(data["terms"])
            state = spec.blank()
            self._parts.of(spec)
            tensors = {name: self._parts.read(name, entry) for name, entry in data["files"].items()}
            state.restore(data["state"], tensors, digest_of)
            residuals = {name: t for name, t in tensors.items() if name.startswith(RESIDUAL)}
            records = {r.slot: r for r in map(SlotRecord.from_stored, data["records"])}
            if self._count < data["journal"]:
                raise ValueError(
                    f"it expects {data['journal']} lines of {HubPaths.journal}, whose end is missing ({self._count})"
                )
            is_needed = lambda slot: slot >= state.slot or slot in records
            lines = self._index.lines(state.generation, is_needed)  # a rollback repeats slot numbers
        except (MissingPlugin, PluginError) as error:
            raise UserError(f"{manifest} needs a plug-in: {error}") from error
        except (NewerFormat, OtherRelease) as error:
            raise UserError(
                f"{manifest} is from a newer version ({error}); upgrade torchtitan-diloco"
            ) from error
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise UserError(
                f"{manifest} cannot be used: {error}; restore the folder from a copy, or move it away and start the hub "
                "without it: islands upload the run's state on joining"
            ) from error
        self._known = {entry["file"]: entry for entry in data["files"].values()}
        self._parts.keep(self._known)
        self._versions = state.turn
        self._generation = self._published_generation = state.generation
        members = () if state.rollbacks else tuple(range(spec.islands))
        for line in lines:
            record = SlotRecord.from_stored(line["record"])
            members = tuple(line["members"])
            if is_needed(record.slot):
                records[record.slot] = record
        return StoredState(spec, state, sorted(records.values(), key=lambda r: r.slot), residuals, members)

    def needs_record(self, settings: Mapping[str, Any]) -> bool:
        return self._milestones.needs_record(settings)

    def keep_record(self, record: ModelRecord | None) -> None:
        self._milestones.record = record

    def milestones(self) -> list[Milestone]:
        return list_milestones(self._milestones.folder)

    def read_milestone(self, milestone: Milestone) -> Snapshot:
        try:
            if milestone.hub is None or milestone.outer is None:
                raise ValueError("an island has written it")
            spec = RunSpec.from_json(milestone.hub["spec"])
            state = spec.blank()
            state.restore(milestone.outer, self._milestones.tensors(milestone), digest_of)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise UserError(
                f"the milestone {milestone.path} cannot be used: {error}; choose another"
            ) from error
        return Snapshot(spec, state, step=milestone.step)

    def failures(self) -> dict[str, str]:
        found = {"state": str(self._unsaved or ""), "milestone": self._milestones.failure}
        return {kind: why for kind, why in found.items() if why}

    def commit(self, record: SlotRecord, members: Sequence[int]) -> None:
        line = {"number": self._count, "record": record.to_stored(), "members": list(members)}
        if self._generation:
            line["generation"] = self._generation
        self.writes.submit(partial(self._append, line))
        self._count += 1

    def _append(self, line: dict[str, Any]) -> None:
        self._check_epoch()
        try:
            self._journal.write(with_checksum(line) + b"\n")
            self._journal.flush()
            os.fsync(self._journal.fileno())
        except OSError as error:
            raise unwritable(self._folder, error, "hub.dir") from None
        self._check_epoch()  # a hub that was started meanwhile may have read the journal without this line

    def needs_save(self, step: int, state: OuterState) -> bool:
        return self._milestones.crosses(step, state.merged_tokens, state.amendments)

    def save(self, run: Snapshot, at_once: bool = False) -> None:
        self.writes.submit(self._check_epoch)
        versions = run.state.turn
        self._generation = run.state.generation
        if not at_once and self._versions >= 0 and 0 <= versions - self._versions < self._every:
            return
        if self._versions < 0 < versions:
            logger.warning(
                "the hub has lost its state, or hub.dir has changed: it continues from an island's state at slot %d, "
                "with %s",
                run.state.slot,
                "the milestones in its folder"
                if self._had_milestones
                else "no earlier milestone to roll back to",
            )
        self._versions = versions
        files = {}
        with self._condition:
            if self._fault is not None:
                raise self._fault
            for name, tensor in {**run.state.tensors(), **run.residuals}.items():
                held = run.state.states[fragment_of(name)]
                # Where two histories meet in the same anchor, their momentum may differ.
                history = xxhash.xxh3_64_hexdigest((held.lineage + held.digest).encode())
                files[name] = f"{name}-v{held.version}-{history}.safetensors"
                if files[name] not in self._known:
                    self._unwritten[files[name]] = name, tensor
            self._step = run.step
            self._asked = self._asked + 1
            self._is_final = run.is_final
            self._tokens = run.state.merged_tokens
            self._pending = {
                "format": FORMAT,
                "epoch": self.epoch,
                "terms": run.spec.to_json(),
                "state": run.state.describe(),
                "files": files,
                "records": [record.to_stored() for record in run.records],
                "journal": self._count,
            }
            self._release()
            self._condition.notify_all()

    def wait_for_save(self) -> str:
        with self._condition:
            asked = self._asked
            self._condition.wait_for(lambda: self._attempted >= asked or self._fault is not None)
        return str(self._fault or self._unsaved or "")

    def unwritten(self) -> list[torch.Tensor]:
        with self._condition:
            return [tensor for _, tensor in self._unwritten.values()] if self._fault is None else []

    def offload(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._parts.offload(tensor)

    def _release(self) -> None:
        """Release the tensors that neither the save in progress nor the next one needs."""
        needed = {*self._writing, *(self._pending["files"].values() if self._pending else ())}
        self._unwritten = {file: what for file, what in self._unwritten.items() if file in needed}

    def _run(self) -> None:
        taken = 0
        while True:
            with self._condition:
                self._writing = []
                self._attempted = taken
                self._condition.notify_all()
                self._release()
                self._condition.wait_for(lambda: self._pending is not None or self._closed)
                if self._pending is None:
                    return
                manifest = self._pending
                self._pending = None
                step = self._step
                is_final = self._is_final
                tokens = self._tokens
                taken = self._asked
                # Begin with the fragment that is replaced next.
                slot = manifest["state"]["slot"]
                count = len(manifest["state"]["fragments"])
                self._writing = sorted(self._unwritten, key=lambda file: (fragment_of(file) - slot) % count)
            try:
                for file in self._writing:
                    self._write(file, *self._unwritten[file])
                self._publish(manifest)
                self._unsaved = None
                if step is not None:
                    self._milestones.offer(step, manifest, is_final, tokens)
            except (OSError, UserError) as error:
                # The previous snapshot is intact, and the journal records the missing commits.
                named = error if isinstance(error, UserError) else unwritable(self._folder, error, "hub.dir")
                self._unsaved = named
                logger.error(
                    "the state of slot %d is not saved: %s", manifest["state"]["slot"], self._unsaved
                )

    def _fail(self, error: BaseException) -> None:
        """End the waits for a save, and make the next save raise the error, which stops the hub."""
        with self._condition:
            self._fault = error
            self._condition.notify_all()

    def _write(self, file: str, name: str, tensor: torch.Tensor) -> None:
        entry = self._parts.write(file, name, tensor)
        with self._condition:
            self._known[file] = entry
            self._unwritten.pop(file, None)

    def _publish(self, manifest: dict[str, Any]) -> None:
        """Write the manifest, then delete the files of earlier versions."""
        manifest["files"] = {name: self._known[file] for name, file in manifest["files"].items()}
        self.writes.wait()  # for the journal lines that the manifest counts
        self._check_epoch()
        if rollbacks := since(rollbacks_of(manifest["state"]), self._published_generation):
            _keep_state(self._folder, self._parts, rollbacks[-1].generation)
        write_whole(HubPaths(self._folder).state, [with_checksum(manifest)])
        discard_milestones(self._folder, rollbacks)
        self._published_generation = generation_of(manifest["state"])
        kept = {entry["file"] for entry in manifest["files"].values()}
        with self._condition:
            if self._pending is not None:
                kept |= set(self._pending["files"].values())
            gone = self._known.keys() - kept
            self._known = {file: entry for file, entry in self._known.items() if file not in gone}
        self._parts.remove(gone)

    def close(self) -> None:
        with self._condition:
            self._closed = True
            self._condition.notify_all()
        self._thread.join()
        self.writes.close()
        with suppress(OSError):  # a failed write may still be buffered; no island saw that slot
            self._journal.close()
        if self._unsaved is not None:
            raise self._unsaved


def _keep_state(folder: Path, parts: TensorFiles, generation: int) -> None:
    """Link the stored state into ``discarded/<generation>/``, from which another hub can be started. Raises OSError.

    This keeps the state that a rollback replaces. A worker with a disk of its own keeps its files there,
    in ``milestones/workers/discarded-<generation>``.
    """
    hub = HubPaths(folder)
    aside = HubPaths(hub.discarded / str(generation))
    if aside.state.exists() or not hub.state.exists():
        return
    aside.path.mkdir(parents=True, exist_ok=True)
    for entry in json.loads(hub.state.read_bytes())["files"].values():
        if (source := hub.parts / entry["file"]).exists():
            link_or_copy(source, aside.parts / source.name)
            sync(aside.parts)
        else:
            parts.pin(source.name, f"{DISCARDED}-{generation}", source.name)
    shutil.copyfile(hub.journal, aside.journal)
    sync(aside.journal)
    link_or_copy(hub.state, aside.state)  # last, so that it marks a complete copy
    for path in (aside.path, hub.discarded):
        sync(path)


def discard_milestones(folder: Path, rollbacks: Sequence[Rollback]) -> None:
    """Move aside the hub's milestones that the rollbacks discard. Raises OSError.

    A hub that was restored from a backup learns of earlier rollbacks only now, and keeps the milestones made since.
    """
    kept = HubPaths(folder).milestones
    for rollback in rollbacks:
        newer = [
            each.path
            for each in list_milestones(kept)
            if each.outer and generation_of(each.outer) >= rollback.generation
        ]
        set_aside_after(kept, rollback.step, rollback.slot, spare=newer)


def report_failed_write(error: BaseException) -> None:
    """Report a write that nobody waits for. A worker that is lost, or that serves a newer hub, is no defect."""
    if isinstance(error, Resumable | Fenced):
        logger.warning("%s", error)
    else:
        report_only(error)
