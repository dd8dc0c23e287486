"""TorchTitan's checkpoint manager, extended with atomic commits, verification and outer state.

``step-N/`` holds TorchTitan's DCP files (model, inner optimizer, schedule and data position; read only by this island), the
outer state (``outer.json`` and safetensors; identical on every island), the model record and the commit marker.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.state_dict_saver import AsyncSaveResponse
from torchtitan.components.checkpointer import DATALOADER, MODEL, OPTIMIZER, TRAIN_STATE
from torchtitan.components.checkpointer import dcp as upstream
from torchtitan.components.checkpointer.dcp import AsyncMode
from torchtitan.tools import filesystem

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.errors import Absent, UserError, unwritable
from torchtitan_diloco.exchange.hub_client.state_transfer import EarlyDownload
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.store import rollbacks
from torchtitan_diloco.store.branch_point import RECORD
from torchtitan_diloco.store.commit_marker import CommitMarker, Files, broken
from torchtitan_diloco.store.dcp_metadata import accept_newer_metadata, first_failure, stored_keys
from torchtitan_diloco.store.disk_space import space_shortage
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import MILESTONES, RunPaths, step_name
from torchtitan_diloco.store.migrations.checkpoints import lacks_moments
from torchtitan_diloco.store.milestones import MilestoneWriter
from torchtitan_diloco.store.outer_state import Allocate, OuterParts, State
from torchtitan_diloco.titan.checkpoint.fused_weights import keep_qkv_sharded
from torchtitan_diloco.titan.checkpoint.kept_copy import KeptCopy
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones
from torchtitan_diloco.titan.checkpoint.model_check import check_resume
from torchtitan_diloco.titan.checkpoint.optimizer_state import has_trained, zero_moments_if_empty
from torchtitan_diloco.titan.checkpoint.saving import Ranks, Save, Saving, VerifyingReader, hashing_writer
from torchtitan_diloco.titan.checkpoint.selection import (
    DCP_FILE,
    OUTER_FILE,
    Choice,
    Damaged,
    choose_checkpoint,
    files_of_rank,
    is_purged,
    require_none_before,
)
from torchtitan_diloco.titan.checkpoint.warm_start import WarmStart, names_in
from torchtitan_diloco.titan.loaders.upstream import RankData
from torchtitan_diloco.titan.own_code.classes import overridden
from torchtitan_diloco.util.runtime import follow, report_only

logger = logging.getLogger(__name__)


OUTER = "outer"
"""Name of the outer state, alongside TorchTitan's state names."""

_CONSOLIDATE = "consolidate_safetensors_files_on_every_rank"


class IslandCheckpointManager(WarmStart):
    """Checkpoint manager of an island. The trainer calls ``connect`` once it has built the method."""

    @dataclass(kw_only=True, slots=True)
    class Config(WarmStart.Config):
        """TorchTitan's checkpoint settings, extended."""

        load: Literal["auto", "required", "optional"] = "auto"
        """Behaviour when there is no complete checkpoint to resume from.

        Fail ("required"), start from scratch ("optional"), or fail only if the island has saved before ("auto").
        """

        allow_missing: list[str] = field(default_factory=list)
        """States that may be missing in a checkpoint that is loaded."""

        slow_save_s: float = 300.0
        """Seconds after which an unfinished save is reported, with the ranks that are still writing."""

        bytes_per_parameter: float = 20.0
        """Expected size of a checkpoint; see `config.state_size.checkpoint_size`."""

    _config: Config

    def __init__(self, config: Config, **arguments: Any) -> None:
        self.outer_state: Callable[[], State] = lambda: ({}, {})
        self.taken: Callable[[], int] = lambda: 0
        self.allocate_outer: Allocate | None = None
        """Gives the tensors that the outer state is read into."""
        self.early_download: EarlyDownload | None = None
        self._read_outer: dict[int, State | None] = {}  # by step, from its verification until it is restored
        self._has_loaded = False
        # A user's methods may read or change the files in ways of their own.
        self._hashes_in_passing = not overridden(type(self))
        self.trace: Trace | None = None
        self._drain_at: int | None = None
        self._saved = (0, 0)  # step and heal count of the last save
        self._step = 0  # last step passed to ``save``, or the loaded step
        self._last = False
        self._rolled_back = False  # and not saved since
        self._is_requested = False
        self._writer: MilestoneWriter | None = None
        self._merged: int | None = None  # the run's tokens after the last step
        self.asked_step = (-1, False)
        """``load_step``, and whether this incarnation has loaded it."""
        self.has_hub = False
        """Whether a hub keeps the model, so that the island can continue after a purge of its checkpoints."""
        self.lost = ""
        """After such a purge, the error to raise unless the hub does have the model."""
        self.ends_run: Callable[[int, Path], bool] = lambda step, folder: False
        """Whether a checkpoint is the last one of the run, at the length that the run now has."""
        self.has_only_final_model = False
        """Whether the run is finished, and its last checkpoint has no optimizer state."""
        self.has_weights = True
        """False if that checkpoint is in Hugging Face's format, which is not loaded."""
        accept_newer_metadata()
        keep_qkv_sharded(arguments["model_parts"])
        super().__init__(config, **arguments)
        if not self.enable:
            return
        if filesystem.is_remote(self.folder):
            raise UserError("checkpoint.folder: has to be a folder of a file system, not a URL")
        self._config = config
        self._asked: dict[str, Any] = {
            "load_step": -1,
            "exclude_from_loading": sorted(config.exclude_from_loading),
        }
        self._choice = Choice(None, True)
        self._ranks = Ranks()
        self._parts = OuterParts(lends_files=True)
        self.pg = self._ranks.group  # TorchTitan's group times out after 30 minutes
        self._saving = Saving(
            self._ranks,
            self._parts,
            keep=self.keep_latest_k,
            slow_s=config.slow_save_s,
            delete=self._delete,
            event=lambda event, **fields: self.trace.event(event, **fields) if self.trace else None,
        )
        self._finisher = ThreadPoolExecutor(1, "checkpoint")
        if self.async_mode != AsyncMode.DISABLED:
            self.stager = KeptCopy()

    def connect(
        self, outer_state: Callable[[], State], taken: Callable[[], int], trace: Trace, drain: DrainFlag
    ) -> None:
        """``outer_state`` returns the state to save, which is empty on ranks without one. ``taken`` counts the heals."""
        self.outer_state = outer_state
        self.taken = taken
        self.trace = trace
        for name in ("dcp_save", "maybe_wait_for_saving", "maybe_wait_for_staging"):
            setattr(self, name, drain.watch(getattr(self, name), "checkpoint write"))

    def keep_milestones(
        self,
        config: MilestonesConfig,
        progress: Callable[[int], int],
        last_step: Callable[[], float] = lambda: math.inf,
        publisher: int | None = None,
    ) -> None:
        """Make milestones of the checkpoints; see ``IslandMilestones``. Call after ``connect``."""
        if not self.enable:
            return
        folder = Path(self.folder) / MILESTONES
        self._writer = writer = MilestoneWriter(folder, config.interval, config.keep, config.tokens or 0)
        if self._ranks.rank == 0 and self.trace is not None:
            self._saving.milestones = IslandMilestones(
                writer, progress, self.trace, last_step, publisher, keeps_marks=not self.has_hub
            )

    def note_merged(self, tokens: int, amendments: Sequence[Amendment]) -> None:
        """Save after this step if the run has passed a token mark, whose milestone needs a checkpoint. Call on all ranks."""
        before = tokens if self._merged is None else self._merged
        self._merged = tokens
        if self._writer and not self.has_hub and self._writer.marks_between(before, tokens, amendments):
            self.request_save()

    def keep_final_milestone(self, step: int) -> None:
        """Make a milestone of the run's final checkpoint, which is saved synchronously."""
        if self.enable and not self.load_only and self._saving.milestones is not None:
            self._saving.milestones.keep_final(step)

    def keep_earlier_final_milestone(self) -> None:
        """See ``IslandMilestones.keep_earlier_final``."""
        if self.enable and not self.load_only and self._saving.milestones is not None:
            self._saving.milestones.keep_earlier_final()

    def latest_step(self, loaded: int) -> int | None:
        """Return the step of this job's latest save, or else ``loaded``. Return None after a rollback without a save."""
        return None if self._rolled_back else self._saved[0] or loaded

    def request_save(self) -> None:
        """Save after the current step, whatever the interval. Call on all ranks."""
        self._is_requested = True

    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        if curr_step == 0 or self._saved == (curr_step, self.taken()):  # the step was aborted
            return False
        if self._rolled_back and curr_step != self._drain_at and not last_step:
            # Save soon, because no checkpoint may be left, but do not replace the one that the run returned to.
            return curr_step > self._step and not self.load_only
        # An island that catches up with the run may jump over the step at which it would have saved.
        due = curr_step // self.interval > self._step // self.interval or curr_step == self._drain_at
        due = due or self._is_requested
        return bool(super()._should_save(curr_step, last_step)) or (due and not self.load_only)

    def save(self, curr_step: int, last_step: bool = False) -> bool:
        saved = bool(super().save(curr_step, last_step))
        self._step = curr_step
        self._is_requested = False
        return saved

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        if not self._should_save(curr_step, last_step):
            return False
        self.maybe_wait_for_saving()  # the previous save uses the same group
        if not self._is_finite():
            # Saving could prune the last checkpoint from which the island can resume.
            logger.warning("step %d is not saved: the model has values that are not finite", curr_step)
            return False
        self._last = last_step
        with zero_moments_if_empty(self.states[OPTIMIZER].optimizers):
            try:
                saved = bool(super()._save(curr_step, last_step))
            except OSError:
                if not self._saving.has_freed_space:
                    raise
                saved = bool(super()._save(curr_step, last_step))
        self._saved = (curr_step, self.taken())
        self._rolled_back = False
        return saved

    def dcp_save(
        self,
        state_dict: dict[str, Any],
        checkpoint_id: str,
        async_mode: AsyncMode,
        enable_garbage_collection: bool = False,
        to_hf: bool = False,
    ) -> Any:
        """Save into a temporary folder that becomes the checkpoint once it is fully on disk.

        A returned future completes at that point. Raises OSError if the run's final checkpoint cannot be written.
        """
        state = self.outer_state()
        there = [name for name in self.states if name in state_dict]
        save = Save(
            step=int(checkpoint_id.rpartition("-")[2]),
            target=Path(checkpoint_id),
            state=state,
            states=(MODEL, *there, *([OUTER] if state[0].keys() - {RECORD} else [])),
            readers=self._readers(),
            asked=self._asked,
            last=self._last,
            record=self.record if self._ranks.rank == 0 else None,
        )
        self._saving.begin(save)
        if async_mode != AsyncMode.DISABLED:
            durable = self._save_in_background(state_dict, save)
            staged: Future[None] = Future()
            staged.set_result(None)
            return durable if async_mode == AsyncMode.ASYNC else AsyncSaveResponse(staged, durable)
        if to_hf:
            self._fit_shards(state_dict)
        written: Future[None] = Future()
        try:
            writer = hashing_writer(save.folder, save.hashes) if self._hashes_in_passing else None
            with _on_checkpoint_group(self.pg, writer=writer):
                super().dcp_save(state_dict, str(save.folder), async_mode, enable_garbage_collection, to_hf)
            written.set_result(None)
        except CheckpointException as error:  # raised on all ranks
            written.set_exception(error)
        self._saving.finish(save, written)
        self._ranks.tell(None)  # wait here for rank 0's pruning, not in the next step's collectives
        return None

    def _save_in_background(self, state_dict: dict[str, Any], save: Save) -> Future[None]:
        """Stage the state and write it on a thread. DCP's child process would die of a job-wide SIGTERM."""
        # Copying ahead would make the writer's thread create a context on GPU 0.
        writer = hashing_writer(save.folder, save.hashes, per_thread_copy_ahead=0)
        written: Any = dcp.async_save(
            state_dict, storage_writer=writer, process_group=self.pg, async_stager=self.stager
        )
        finished = self._finisher.submit(self._saving.finish, save, written)
        return follow("checkpoint", finished, on_failure=report_only)  # the next save raises the error

    def _purge_stale_checkpoints(self, **_: Any) -> None:
        """Defer pruning, since a save in progress may still fail."""

    def _delete(self, path: Path) -> None:
        if self.purge_thread is not None and self.purge_thread.is_alive():
            self.purge_queue.put(str(path))
        else:
            filesystem.rmtree(path)

    def _readers(self) -> int:
        """Count the ranks that read distinct data."""
        dims = getattr(self.states[TRAIN_STATE], "parallel_dims", None)
        return self._ranks.size // (dims.tp * dims.pp) if dims is not None else self._ranks.size

    def reserve_copy(self) -> None:
        """Prepare the host memory of asynchronous saves while the island trains."""
        if self.enable and not self.load_only and isinstance(self.stager, KeptCopy):
            self.stager.reserve(self._trained_tensors())

    def _trained_tensors(self) -> list[torch.Tensor]:
        tensors = [t for part in self.states[MODEL].model for t in (*part.parameters(), *part.buffers())]
        for optimizer in self.states[OPTIMIZER].optimizers:
            tensors += [t for state in optimizer.state.values() for t in state.values() if torch.is_tensor(t)]
        return tensors

    @torch.no_grad()
    def _is_finite(self) -> bool:
        """Return whether all parameters, buffers and moments are finite on all ranks. Collective."""
        tensors = self._trained_tensors()
        held = [t for t in map(local_shard, tensors) if t.is_floating_point() and t.numel()]
        # A finite sum implies finite terms, so one device synchronization checks all tensors.
        sums = [t.sum(dtype=torch.float32) for t in held]
        finite = bool(torch.stack([s.to(sums[0].device) for s in sums]).isfinite().all()) if sums else True
        return all(self._ranks.collect(finite or all(bool(t.isfinite().all()) for t in held)))

    def save_for_drain(self, step: int) -> str:
        """Save ``step`` regardless of the interval and wait for it. Return "" on success, else the reason."""
        if not self.enable or self.load_only:
            return "checkpoint.load_only is on" if self.enable else "checkpoint.enable is off"
        self._drain_at = step
        self.save(step)  # no-op if already saved
        self.maybe_wait_for_saving()
        if self._saved != (step, self.taken()):
            return "the model has values that are not finite"
        if self._saving.durable != step and self._saving.has_freed_space:
            self._saved = (0, 0)
            self.save(step)
            self.maybe_wait_for_saving()
        return "" if self._saving.durable == step else self._saving.refusal

    def _close(self) -> None:
        finisher = getattr(self, "_finisher", None)
        if finisher is not None:
            finisher.shutdown()  # waits for the save that is under way
            if self._saving.milestones is not None:
                self._saving.milestones.wait()
        super()._close()

    def _load(self, step: int = -1) -> bool:
        """Load a checkpoint. ``step`` and ``exclude_from_loading`` apply only to the first incarnation given them.

        Raises UserError if the checkpoint lacks a state, or a required checkpoint is missing.
        """
        self._asked["load_step"] = step
        folder = Path(self.folder)
        discarded = self._on_rank_zero(lambda run: rollbacks.discarded_on_request(run, folder)) or ()
        # An island that followed the rollback while it trained has not had the setting yet, and must not repeat it.
        is_done = step >= 0 and self._on_rank_zero(lambda _: rollbacks.has_returned_to(folder, step))
        asked = self._asked | {"load_step": -1} if is_done else self._asked
        choice = self._choose(folder, asked, discarded)
        if choice.seal is None or not self._hashes_in_passing:  # otherwise choosing has loaded it
            self._load_choice(choice)
        return self._has_loaded

    def _load_choice(self, choice: Choice) -> None:
        """Load a candidate, or the initial weights. Raises Damaged on all ranks."""
        self._choice = choice
        try:
            self._has_loaded = self._load_states(choice)
        except Damaged:
            self._read_outer.clear()
            for optimizer in self.states[OPTIMIZER].optimizers:  # an earlier checkpoint may have no moments
                optimizer.state.clear()
            raise

    def _load_states(self, choice: Choice) -> bool:
        folder = Path(self.folder)
        step = self._asked["load_step"]
        self.asked_step = step, choice.is_asked
        marker = choice.seal
        if marker is not None and (record := self.record) is not None:
            self._on_rank_zero(lambda _: check_resume(record, folder / step_name(marker.step), marker.files))
        if marker is not None and not marker.is_resumable:
            return self._load_final_model(marker)
        self.exclude_from_loading = list(self._config.exclude_from_loading) if choice.excludes else []
        if marker is not None and marker.step > 0:
            self.exclude_from_loading += self._missing_states(marker.step, marker.states)
        if self._ranks.rank == 0 and not self.load_only:
            parameters = sum(p.numel() for p in model_parameters(self.states[MODEL].model))
            nbytes = int(parameters * self._config.bytes_per_parameter)
            if words := space_shortage(folder, nbytes, self.keep_latest_k):
                logger.warning("%s", words)
        # Without the trainer's state, the island starts at step 0 and has no use for the outer state.
        if marker is not None and choice.unverified and TRAIN_STATE not in self.exclude_from_loading:
            self._verify_outer(marker.step, choice.unverified)
        loaded = bool(super()._load(-1))
        request = lambda run: rollbacks.request_for_load_step(run, folder, step)
        is_rollback = choice.goes_back and not self.load_only and self._on_rank_zero(request)
        if marker is not None and choice.goes_back and not is_rollback and self.trace is not None:
            self.trace.event("rewind", step=marker.step)
        optimizers = self.states[OPTIMIZER].optimizers
        if not any(self._ranks.collect(has_trained(optimizers))):
            for optimizer in optimizers:  # as when it was saved, so that the learning rate warms up again
                optimizer.state.clear()
        self._step = 0 if marker is None else marker.step
        trainer = self.states[TRAIN_STATE]
        if marker is not None and hasattr(trainer, "ntokens_seen"):  # counted per rank
            trainer.ntokens_seen = trainer.ntokens_seen * marker.readers // self._readers()
        return loaded

    def _verify_outer(self, step: int, files: Files) -> None:
        """Read the outer state, which verifies it, and keep it for ``restore_outer``. Raises Damaged on all ranks."""
        folder = Path(self._create_checkpoint_id(step))
        damage = ""
        if self._ranks.rank == 0:
            try:
                self._read_outer[step] = self._read_while_downloading(folder)
            except (UserError, OSError) as error:
                names = [name for name in files if name.endswith(OUTER_FILE)]
                damage = broken(folder, files, names) or str(error)
        if damage := self._ranks.tell(damage):
            raise Damaged(damage)

    def _read_while_downloading(self, folder: Path) -> State | None:
        """Read the outer state, having begun to download the hub's if the checkpoint is outdated."""
        # A job that rolls the run back is about to discard the hub's state.
        island = self.trace.folder if self.trace else None
        rolls_back = self._choice.goes_back or (island is not None and has_pending_request(island))
        early = None if rolls_back else self.early_download
        described = self._parts.read(folder, tensors=False) if early else None
        if not (early and described and OUTER in described[0]):
            return self._parts.read(folder, allocate=self.allocate_outer)
        early.start(described[0][OUTER])
        return self._parts.read(folder, allocate=self.allocate_outer, on_read=early.loaded)

    def _load_final_model(self, marker: CommitMarker) -> bool:
        """Load the step and the weights of a finished run that has saved only its model."""
        self.has_only_final_model = True
        self.has_weights = ".metadata" in marker.files
        self.exclude_from_loading = [name for name in self.states if name != MODEL]
        trainer = self.states[TRAIN_STATE]  # a user's trainer may have further entries
        trainer.load_state_dict(trainer.state_dict() | {"step": marker.step, "ntokens_seen": 0})
        self._step = marker.step
        return self.has_weights and bool(super()._load(-1))

    def _choose(self, folder: Path, asked: dict[str, Any], discarded: Collection[Path]) -> Choice:
        load = self._config.load
        loader = self._load_choice if self._hashes_in_passing else None
        try:
            choice = choose_checkpoint(
                folder, asked, load == "required", self._ranks, self._delete, discarded, self.ends_run, loader
            )
            if choice.seal is None and load == "auto" and self.trace is not None:
                require_none_before(folder, self.trace.folder, self._ranks)
        except Absent as error:
            may_heal = self.has_hub and load == "auto" and asked["load_step"] == -1
            if not (may_heal and self._on_rank_zero(lambda _: is_purged(folder))):
                raise
            self.lost = f"{error}. The hub does not have this island's latest model either"
            return Choice(None, True)
        return choice

    def roll_back(self, known: Sequence[Rollback], step: int) -> None:
        """Move aside the checkpoints and milestones that rollbacks discard. ``step`` is the last one that survives."""
        if not self.enable or self.load_only:
            return
        self.maybe_wait_for_saving()
        if self._saving.milestones is not None:
            self._saving.milestones.wait()
        for path in self._on_rank_zero(lambda _: rollbacks.discard(Path(self.folder), known)) or ():
            if self._ranks.rank == 0:
                logger.info("the rollback discards %s", path)
        if step < self._step:
            self._rolled_back = True
            self._step = step
            self._saved = (0, 0)

    def _on_rank_zero[T](self, call: Callable[[Path], T]) -> T | None:
        """Return ``call(run folder)`` on all ranks, or None without a trace. Raises UserError on all ranks."""
        result: T | UserError | None = None
        if self._ranks.rank == 0 and self.trace is not None and self.trace.folder is not None:
            try:
                result = call(RunPaths.of_island(self.trace.folder).path)
            except UserError as error:
                result = error
            except OSError as error:
                result = unwritable(Path(error.filename or self.folder), error)
        result = self._ranks.tell(result)
        if isinstance(result, UserError):
            raise result
        return result

    def _find_load_step(self, folder: str = "") -> int:
        if folder:
            return int(super()._find_load_step(folder))
        return -1 if self._choice.seal is None else self._choice.seal.step

    def _missing_states(self, step: int, there: tuple[str, ...]) -> list[str]:
        """Return the TorchTitan states missing from the checkpoint. Raises UserError unless they are allowed to be."""
        lacking = [name for name in self.states if name not in (*there, *self.exclude_from_loading)]
        self._allow(step, lacking)
        return lacking

    def _allow(self, step: int, lacking: list[str]) -> None:
        refused = [name for name in lacking if name not in self._config.allow_missing]
        if refused:
            names = ", ".join(f'"{name}"' for name in refused)
            raise UserError(
                f"checkpoint.folder: the checkpoint of step {step} lacks {names}; set checkpoint.allow_missing = [{names}] "
                "to resume anyway, or choose another job.name, or another checkpoint.load_step"
            )
        for name in lacking:
            logger.warning("the checkpoint of step %d lacks %r, which is reinitialized", step, name)

    def dcp_load(self, state_dict: dict[str, Any], checkpoint_id: str, *arguments: Any, **named: Any) -> None:
        """Load the DCP files. Raises UserError on all ranks if the model, optimizer or data does not match.

        Raises Damaged on all ranks if one of the files that have yet to be verified is.
        """
        keys: set[str] = set()
        with suppress(UserError, AttributeError, ImportError):  # the load reports unreadable metadata
            if OPTIMIZER in state_dict or DATALOADER in state_dict:
                keys = names_in(checkpoint_id)
            if OPTIMIZER in state_dict and lacks_moments(keys):
                del state_dict[OPTIMIZER]
        data = state_dict.get(DATALOADER)
        if self.began_with is None and isinstance(data, RankData) and not data.keep_parts(keys):
            del state_dict[DATALOADER]
        files = {name: entry for name, entry in self._choice.unverified.items() if name.endswith(DCP_FILE)}
        reader = None
        if files:
            reader = VerifyingReader(
                Path(checkpoint_id), files_of_rank(files, self._ranks), self._ranks.collect
            )
        try:
            with _on_checkpoint_group(self.pg, reader=reader):
                super().dcp_load(state_dict, checkpoint_id, *arguments, **named)
        except AssertionError as error:
            if "dp_degree is inconsistent" not in str(error):  # as TorchTitan's loaders word it
                raise
            raise _unfit_loader(checkpoint_id, str(error)) from error
        except CheckpointException as error:
            if reader and reader.damage:
                raise Damaged(reader.damage) from None
            stored_keys(checkpoint_id, "checkpoint.folder")  # raises if the metadata is the cause
            rank, what = first_failure(error)
            if f"{DATALOADER}." in what:
                raise _unfit_loader(checkpoint_id, what) from error
            raise UserError(
                f"checkpoint.folder: {checkpoint_id} does not fit this model, optimizer and data (rank {rank}: {what}); "
                "restore the previous settings, or choose another job.name"
            ) from error

    def restore_outer(
        self,
        step: int,
        restore: Callable[[dict[str, Any], dict[str, torch.Tensor]], None],
        tensors: bool,
        required: bool,
        allocate: Allocate | None = None,
    ) -> None:
        """Call ``restore`` with the outer state of ``step`` (and its tensors, where this rank needs them).

        Raises UserError if the state does not match, is damaged, or is missing though ``required``.
        """
        if self.early_download:  # it must not map a tensor from its file while ``restore`` reads that tensor
            self.early_download.stop()
        saved = self._read_outer.pop(step, None)
        if saved is None and self.enable:
            saved = self._parts.read(Path(self._create_checkpoint_id(step)), tensors, allocate)
        if saved is None or saved[0].keys() == {RECORD}:
            if required:
                self._allow(step, [OUTER])
            return
        try:
            restore(*saved)
        except (ValueError, KeyError) as error:
            raise UserError(
                f"checkpoint.folder: the outer state of {step_name(step)} does not fit: {error}"
            ) from error


@contextmanager
def _on_checkpoint_group(
    group: dist.ProcessGroup | None,
    writer: dcp.StorageWriter | None = None,
    reader: dcp.StorageReader | None = None,
) -> Iterator[None]:
    """Pass ``group`` to the DCP calls that TorchTitan's checkpoint manager makes within the context.

    TorchTitan passes no group to its synchronous saves and loads. Ranks would wait for each other's disks in an NCCL
    collective, under the training timeout. ``writer`` and ``reader`` go to the calls for which TorchTitan has none.
    """
    namespace = vars(upstream)
    before = {name: namespace[name] for name in ("dcp", _CONSOLIDATE)}

    def save(*arguments: Any, storage_writer: dcp.StorageWriter | None = None, **named: Any) -> Any:
        return dcp.save(*arguments, storage_writer=storage_writer or writer, process_group=group, **named)

    bound = {"save": save, "load": partial(dcp.load, storage_reader=reader, process_group=group)}
    namespace["dcp"] = SimpleNamespace(**vars(dcp) | bound)
    namespace[_CONSOLIDATE] = partial(before[_CONSOLIDATE], process_group=group)
    try:
        yield
    finally:
        namespace.update(before)


def _unfit_loader(checkpoint_id: str, reason: str) -> UserError:
    return UserError(
        f"checkpoint.folder: the data position in {checkpoint_id} does not fit this loader or number of ranks "
        f"({reason.rstrip('.')}); restore the previous ones, or read the data from its beginning with "
        'checkpoint.exclude_from_loading = ["dataloader"]. With data.loader_ranks, your own loader resumes on any '
        "number of ranks"
    )
