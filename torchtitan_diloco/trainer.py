"""TorchTitan's trainer, extended with a semi-synchronous method.

TorchTitan does all the training. Through its hooks, this class joins the run after loading a checkpoint, runs each inner step
through the method, drains between inner steps, paces steps for benchmarks, and writes the event trace.
"""

import logging
import os
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco import semi_sync
from torchtitan_diloco.errors import HubUnavailable, Rejected, Resumable, RunEnded
from torchtitan_diloco.island.accelerator import require_allocated_gpus, spare_cores, starved_job
from torchtitan_diloco.island.fault_injection import StepInjector
from torchtitan_diloco.island.frozen import checksum_of_frozen, marked_without_frozen
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import drain_flag, outlast_signals
from torchtitan_diloco.island.lifecycle.walltime import Walltime
from torchtitan_diloco.island.muon import choose_products, create_stage_groups
from torchtitan_diloco.island.slow_ranks import SlowRankWatch
from torchtitan_diloco.island.step_checks import LearningCheck, StepSkipper
from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.observe.reading import HUB
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.kernels import tiles
from torchtitan_diloco.outer.samples import assignment
from torchtitan_diloco.outer.spec import FROZEN, identity_settings
from torchtitan_diloco.semi_sync.data.end_of_data import leave_without_data
from torchtitan_diloco.semi_sync.guard.loss import COMPARED_STEPS
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop, global_model
from torchtitan_diloco.store.events import FEWER_NODES, INCARNATION, NOT_JOINED, Trace
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import (
    DIMS,
    METRICS_LOGGER,
    DataloaderExhaustedError,
    ParallelDims,
    backward_passes,
    batches_per_step,
    collect_skipped_garbage,
    gradient_norm,
    local_batch_size,
)
from torchtitan_diloco.titan.checkpoint.branch import BranchRecord, start_branch
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.checkpoint.model_check import record_model
from torchtitan_diloco.titan.checkpoint.optimizer_state import keep_hyperparameters, keep_state_precision
from torchtitan_diloco.titan.checkpoint.selection import LoadStepCheck
from torchtitan_diloco.titan.cuda_graphs import GraphSafeTrainer
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.loaders.upstream import (
    FoldedData,
    count_batches,
    ending_together,
    first_digest,
    partition_training_data,
    skip_merged_batches,
)
from torchtitan_diloco.titan.lr_schedule import (
    ScheduleScale,
    apply_schedule,
    hold_at_end,
    move_schedule,
    require_lambda_schedule,
)
from torchtitan_diloco.titan.method_setup import (
    build_setup,
    early_download,
    ends_run,
    restore_method,
    start_fields,
    start_reporter,
)
from torchtitan_diloco.titan.metrics import IslandMetrics
from torchtitan_diloco.titan.model import outputs
from torchtitan_diloco.titan.model.identity import architecture
from torchtitan_diloco.titan.model.loss import last_stage_loss
from torchtitan_diloco.titan.model.outputs_in_trainer import complete_outputs
from torchtitan_diloco.titan.own_code.checks import write_check
from torchtitan_diloco.titan.own_code.classes import overridden
from torchtitan_diloco.titan.step_losses import StepLosses, island_sum, own_share
from torchtitan_diloco.titan.trainer_config import IslandTrainerConfig
from torchtitan_diloco.util import write_behind
from torchtitan_diloco.util.logs import without_message

logger = logging.getLogger(__name__)

Batch = tuple[dict[str, torch.Tensor], torch.Tensor]

GROUP_TIMEOUT_S = 3600.0
"""Ranks synchronize every few seconds while waiting for other islands, so this timeout only catches a dead rank."""
ON_CPU = (
    "note: on a CPU, the island replaces the attention kernel by SDPA, turns off CUDA graphs, offloading and pinned "
    "memory, and computes in float32 unless the file sets training.mixed_precision_param"
)


class _TrainingComplete(BaseException):
    """Exits TorchTitan's loop on a single-rank island, skipping rank 0's two-second wait for other ranks."""


@dataclass(slots=True)
class TrainTimeout:
    """Applies ``comm.train_timeout_seconds`` after the first step of a process, whatever that step's number.

    TorchTitan applies it at ``loaded_step + 1`` only, which an island skips when it heals or catches up.
    """

    seconds: float
    dims: ParallelDims
    loaded_step: int = 0
    warmed_up: bool = False
    """Whether this process has trained a step, and so is past compilation and lazy initialization."""
    applied: bool = False

    def between_steps(self, step: int) -> None:
        """Call on all ranks, after the checkpoint and the validation of ``step``."""
        if self.warmed_up and not self.applied:
            self.applied = True
            if step != self.loaded_step + 1:
                dist_utils.set_pg_timeouts(timeout=timedelta(seconds=self.seconds), **{DIMS: self.dims})


class DiLoCoTrainer(GraphSafeTrainer):
    """Trainer for one rank of an island.

    Every rank builds one, and calls ``train`` and then ``close`` from its main thread. A signal or the walltime only
    sets ``drain``. The ranks agree on that flag between inner steps, so they all stop and save at the same step.

    ``step`` counts the island's own inner steps. The method can move it in either direction, as in a heal or a rollback,
    and the learning-rate schedule follows.

    Args:
        config: The island's settings, as from ``configure.trainer_config``.

    Attributes:
        method: The semi-synchronous method that ``semi_sync.method`` selects.
        group: Collectives among the island's ranks.
        trace: The island's event log, which only rank 0 writes.
        drained: Whether the island has stopped before the end of the run.
        finished: Whether ``train`` has completed the run.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(IslandTrainerConfig):
        """Declared here so that it builds this trainer."""

    config: Config
    metrics_processor: IslandMetrics
    step: int
    ntokens_seen: int
    gradient_accumulation_steps: int

    def __init__(self, config: Config) -> None:
        self.started = time.time()
        self.drain = drain_flag()
        self.drained = False
        self.finished = False
        require_allocated_gpus()
        is_adapted = cpu.adapt_config(config, config.written)
        if config.base_notes and os.environ.get("RANK") == "0":
            logger.info("\n".join([*config.base_notes, *([ON_CPU] if is_adapted else [])]))
        folded = None
        if config.loader_ranks:
            folded = FoldedData(config.loader_ranks, config.island.id, config.semi_sync.num_islands)
            config.dataloader = folded.intercept(config.dataloader)
        identity = architecture(config.model_spec)  # before TorchTitan adapts the config to the job
        config.agreement |= outputs.outputs_as_settings(config)  # while the device is still empty
        with without_message("Pipeline Parallel loss is not visible", METRICS_LOGGER):
            super().__init__(config)
        cpu.adapt_model(self.model_parts)
        if self.device.type != "cpu":
            tiles.use_cores(spare_cores())
        outlast_signals(self.dataloader)
        self._rank_data = folded or partition_training_data(self)
        if folded and config.checkpoint.enable:
            self.checkpointer.states[DATALOADER] = folded
        require_lambda_schedule(self.lr_schedulers)
        self._optimizer_changes = keep_hyperparameters(self.optimizers.optimizers)
        for optimizer in self.optimizers.optimizers:
            keep_state_precision(optimizer)
        choose_products(self.optimizers.optimizers, config.emulate_bfloat16)
        self.train_timeout = TrainTimeout(config.comm.train_timeout_seconds, self.parallel_dims)
        self.group = IslandGroup(GROUP_TIMEOUT_S)
        if self.parallel_dims.pp_enabled:
            create_stage_groups(self.optimizers.optimizers, self.group)
        self.incarnation = self.group.broadcast(os.environ.get(INCARNATION) or uuid.uuid4().hex[:12])
        folder = Path(config.dump_folder)
        self.trace = self._open_trace(folder)
        self.record = record_model(config, identity, self.tokenizer, with_files=self.group.rank == 0)
        config.agreement |= identity_settings(self.record.identity)
        self.trial = StepInjector(config.pace_step_seconds, folder if config.inject_faults else None)
        self.slow_ranks = SlowRankWatch(self.group, self.trace, self.device)
        dims = self.parallel_dims
        training = config.training
        sequences = local_batch_size(self) * dims.dp_replicate * dims.dp_shard
        self.tokens_per_step = self.gradient_accumulation_steps * sequences * training.seq_len
        self._batch_scale = 1
        setup = build_setup(self, self.group, self.trace, self.drain, self.started)
        self._setup = setup
        self._exchanged = setup.parameters
        setup.on_rollback = self._roll_back
        setup.pack_record = self.record.pack
        self._build_guards(setup)  # before the method, which reads ``setup.losses``
        self.method = semi_sync.make_method(setup)
        # The LR schedule was built for the run's steps. From here on, the loop counts the island's steps.
        hold_at_end(self.lr_schedulers, config.lr_scheduler.total_steps or training.steps)
        self._lr_scale = ScheduleScale(self.lr_schedulers)
        training.steps = self.method.last_step() or training.steps
        self.walltime = self._watch_walltime(folder) if self.group.is_gateway else None
        self._connect_components(setup, last_step=training.steps)
        self.reporter = start_reporter(config, setup.run_id, self.trace)

    def _open_trace(self, folder: Path) -> Trace:
        trace = Trace(folder if self.group.rank == 0 else None, self.config.island.id, self.incarnation)
        trace.event("start", **start_fields(self.config))
        trace.state("running")
        if notice := os.environ.get(FEWER_NODES):
            trace.alert("fewer_nodes", notice)
        if notice := starved_job():
            trace.alert("few_cores", notice)
        return trace

    def _build_guards(self, setup: semi_sync.Setup) -> None:
        guard = setup.config.guard
        replica = setup.replica
        self._passes: list[tuple[dict[str, Any], torch.Tensor]] = []  # the current step's batches and losses
        self._losses: StepLosses | None = None
        if setup.config.traits.outer_loop and guard.judges_loss:
            self._losses = StepLosses(self, partial(self._global_model, setup), self._heartbeat)
            setup.losses = self._losses
        skips = guard.skip_bad_steps and not setup.config.traits.per_step
        assert replica is not None
        self._skipper = StepSkipper(replica, self.device) if skips else None
        interval = setup.sync_every or setup.config.sync_every
        uses_graphs = not self.config.training.disable_cuda_graphs
        self._learning = LearningCheck(replica, self.group, interval, uses_graphs)
        self._writes = write_check(self, replica, self.group)

    def _watch_walltime(self, folder: Path) -> Walltime:
        """Have the island drain early enough to judge its loss and save before the job ends."""
        checkpoint = self.config.checkpoint
        specs = self._exchanged.specs | self._exchanged.omitted
        each = getattr(checkpoint, "bytes_per_parameter", 20) if checkpoint.enable else 0
        nbytes = int(each * sum(spec.numel for spec in specs.values()))
        steps = 0
        anchor = 0
        if self._losses:
            # The guard's last comparison loads the anchors, and scores some batches with both models.
            steps = 2 * COMPARED_STEPS
            anchor = sum(spec.numel for spec in self._exchanged.specs.values()) * torch.float32.itemsize
        walltime = Walltime(
            self.config.walltime, folder, checkpoint_bytes=nbytes, compared_steps=steps, anchor_bytes=anchor
        )
        self.trace.listener = walltime.learn
        self.drain.due = walltime.due
        self._setup.tokens_ahead = lambda: walltime.steps_left() * self.tokens_per_step
        return walltime

    def _connect_components(self, setup: semi_sync.Setup, last_step: int) -> None:
        """Connect the method to the components that TorchTitan has built before it existed."""
        has_last_stage = self.pp_has_last_stage if self.parallel_dims.pp_enabled else None
        self.metrics_processor.connect(self.trace, last_step, self.tokens_per_step, has_last_stage)
        deadline = lambda: self.walltime.end if self.walltime else None
        self.metrics_processor.follow(self.trace, self.group, self.config.semi_sync.num_islands, deadline)
        if isinstance(self.checkpointer, IslandCheckpointManager):
            self.checkpointer.record = self.record
            self.checkpointer.ends_run = partial(ends_run, self.method, setup)
            if isinstance(self.method, OuterLoop):
                self.checkpointer.allocate_outer = self.method.allocate
                setup.early_download = early_download(self.config.transport, self.method)
                self.checkpointer.early_download = setup.early_download
            record = BranchRecord(self.method, setup)

            def outer_state() -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
                state = marked_without_frozen(self.method.state(), setup.parameters)
                return record.added_to(state, self.step)

            self.checkpointer.connect(outer_state, self.method.checkpoint_revision, self.trace, self.drain)
            milestones = self.config.milestones
            is_elsewhere = milestones.actions and milestones.island != self.config.island.id
            publisher = (
                milestones.island if is_elsewhere and not self.config.transport.traits.uses_hub else None
            )
            last = lambda: self.config.training.steps
            self.checkpointer.keep_milestones(milestones, self.method.progress, last, publisher)
        if isinstance(setup.feed, CorpusDataLoader):
            setup.feed.on_mixture = lambda weights: self.trace.event("mixture", weights=weights)
            setup.feed.batches_per_step = batches_per_step(self)
            if self.trace.folder is not None:
                setup.feed.open_log(self.trace.folder)
        if self.config.validator.enable:
            self.validator.connect(partial(self._validating, setup), last_step, self.group, self.drain)
            if isinstance(setup.feed, CorpusDataLoader):
                self.validator.weights = setup.feed.fixed_weights()

    # ---- TorchTitan's hooks ----------------------------------------------------------------------------------------

    def batch_generator(self, data_iterable: Iterable[Batch]) -> Iterator[Batch]:
        """Join the run and return the batches. Called once, between loading the checkpoint and the first step."""
        self.trace.step = self.step
        self.train_timeout.loaded_step = self.step
        self._exchanged.masters.follow_all()  # the checkpoint may have had the weights alone
        apply_schedule(self.lr_schedulers)
        if counted := self._setup.batches:
            data_iterable = count_batches(self, counted, data_iterable, self._rank_data)
        if isinstance(self.checkpointer, IslandCheckpointManager):
            self.step = start_branch(self.checkpointer, self.method, self._setup, self.step)
            self.step = restore_method(
                self.checkpointer, self.method, self.step, self.config.training.steps, self.group.is_gateway
            )
            self._follow_budget()
            self.checkpointer.keep_earlier_final_milestone()
        # Frozen parameters are never exchanged, so the join checks that all islands have loaded the same ones.
        if self._exchanged.omitted:
            self.config.agreement[FROZEN] = checksum_of_frozen(self._exchanged)
        complete_outputs(self, self.group)
        asked, is_loaded = getattr(self.checkpointer, "asked_step", (-1, False))
        self._load_step = LoadStepCheck(
            self.trace, self.method, asked, is_loaded, self.config.semi_sync.sync_every
        )
        self._identify_batches()
        was_complete = self._is_complete()
        try:
            if self.group.any(self.drain.is_set()):
                raise Resumable("asked to stop before it had entered the run")
            self._require_state_to_serve()
            self.drain.doing = "membership wait"
            self._continue_after(self.method.join(self.step))
            if getattr(self.checkpointer, "has_only_final_model", False) and not self._is_complete():
                raise Resumable(
                    "the finished run is rolled back; the next job loads this island's last full checkpoint"
                )
            self._load_step.joined(self.step)
            # If only an exchange or a heal was left, no step follows after which TorchTitan would save.
            if not was_complete and self.step >= self.config.training.steps:
                self.checkpointer.save(self.step, last_step=True)
        except RunEnded as ended:
            self._end_without_training(str(ended))
        except Resumable as stopped:
            if isinstance(stopped, HubUnavailable):  # that hub cannot raise an alert about this site
                self.trace.alert(NOT_JOINED, f"its job could not join the run: {stopped}")
            self._ensure_drain(stopped)
            self._stop_early(saved=True)  # this job has not trained, so its checkpoint still stands
        if self.config.validator.enable:
            self.validator.previous_step = self.step
            # TorchTitan validates only after a step.
            if not (was_complete or self.drained) and self._is_complete():
                self.validator.validate(self.model_parts, self.step)
        self.drain.doing = "inner step"
        batches = self.slow_ranks.timed(super().batch_generator(data_iterable))
        may_end = self.config.base_notes or not getattr(self.config.dataloader, "infinite", True)
        if may_end and not isinstance(self.dataloader, CorpusDataLoader):
            return ending_together(batches, batches_per_step(self), self.group.any)
        return batches

    def should_continue_training(self) -> bool:
        """Stop and save if any rank is asked to drain. TorchTitan calls this before each step."""
        has_ended = self.drained or self._is_complete()
        if not has_ended:
            self._follow_batch_scale()
        if not has_ended and self._setup.batches:
            skip_merged_batches(self._setup.batches, self._setup, self._heartbeat)
        if not has_ended and self.group.any(self.drain.is_set()):
            self._stop_early()
        if not self.drained and super().should_continue_training():
            self.train_timeout.between_steps(self.step)
            return True
        # The exception would also skip whatever the user's ``train`` does after TorchTitan's.
        if self.group.size == 1 and "train" not in overridden(type(self)):
            raise _TrainingComplete
        return False

    def train_step(self, data_iterator: Iterator[Batch]) -> None:
        """Take one inner step on the batches of ``data_iterator``, and then exchange whatever is due."""
        with nullcontext() if self.device.type == "cpu" else write_behind.deferring():
            self._step_and_exchange(data_iterator)

    def _step_and_exchange(self, data_iterator: Iterator[Batch]) -> None:
        self.drain.raise_failure()
        began = time.monotonic()
        self.trace.step = self.step
        try:
            self._continue_after(self.method.inner_step(self.step, partial(self._attempt, data_iterator)))
        except DataloaderExhaustedError:
            self._stop_without_data()
            if "train" not in overridden(type(self)):  # TorchTitan would log that training has completed
                raise _TrainingComplete from None
            raise
        self._load_step.trained(self.step)
        self.trial.after_step(began, model_parameters(self.model_parts))
        try:
            self._continue_after(self.method.after_inner_step(self.step, self.tokens_per_step))
        except Resumable as stopped:
            self._ensure_drain(stopped)  # ``should_continue_training`` then saves this step
        self._note_merged_tokens()
        self.slow_ranks.after_step(time.monotonic() - began)
        self.metrics_processor.end_step(time.monotonic() - began)

    def forward_backward_step(self, **batch: Any) -> torch.Tensor:
        loss: torch.Tensor = super().forward_backward_step(**batch)
        self._learning.after_backward(self.step)
        if self._losses or self._skipper:
            self._record_pass(batch, own_share(self, loss))
        for _ in range(backward_passes(self)):
            self.method.after_backward()
        if self.parallel_dims.pp_enabled and self.metrics_processor.should_log(self.step):
            return last_stage_loss(loss, self.parallel_dims, self.pp_has_last_stage)
        return loss

    def train(self) -> None:
        """Load the checkpoint, join the run, and train until the run ends or the island drains. Raises UserError."""
        try:
            with suppress(_TrainingComplete):
                super().train()
        except Rejected as error:
            changes = (f"In this job, {change}" for change in self._optimizer_changes)
            raise type(error)(". ".join((str(error), *changes, self._restart_point()))) from None
        self.finished = self._is_complete()

    def close(self) -> None:
        """Leave the run and close the logs. Works after a failure too, even one in the constructor."""
        if hasattr(self, "group"):
            self.group.part()
        if hasattr(self, "method"):
            # First, because the job may be killed while it offers the final model to late islands.
            if self.finished and isinstance(self.checkpointer, IslandCheckpointManager):
                self.checkpointer.keep_final_milestone(self.step)
            self.method.leave("done" if self.finished else "drain" if self.drained else "failure")
            if self.finished:
                copies = self.parallel_dims.tp * self.parallel_dims.pp  # ranks that see the same tokens
                self.trace.event("end", tokens=self.ntokens_seen * self.group.size // copies)
                self.trace.state("done")
        super().close()  # waits for a save that is under way
        if hasattr(self, "_setup") and isinstance(self._setup.feed, CorpusDataLoader):
            self._setup.feed.close_log()
        if hasattr(self, "trace"):
            self.trace.close()
        if reporter := getattr(self, "reporter", None):
            reporter.close(sys.exception())

    def _is_complete(self) -> bool:
        return self.step >= self.config.training.steps and self.method.complete()

    # ---- helpers ---------------------------------------------------------------------------------------------------

    def _note_merged_tokens(self) -> None:
        if isinstance(self.method, OuterLoop) and isinstance(self.checkpointer, IslandCheckpointManager):
            loop = self.method.loop
            if loop.budget:
                self.checkpointer.note_merged(loop.run_tokens.merged, loop.live_config.agreed)

    def _identify_batches(self) -> None:
        """Let the join refuse an island that begins with another's batches from the user's loader. Call on all ranks.

        Only an island's first job has to look at a batch for that.
        """
        config = self.config
        batches = self._setup.batches
        is_partitioned = self._rank_data is not None and not config.loader_ranks
        if batches is None or is_partitioned or not (config.base_notes and config.shared_data):
            return
        if config.semi_sync.num_islands == 1 or config.semi_sync.traits.standalone:
            return
        settings = self.record.settings
        if self.step == 0 or getattr(self.checkpointer, "began_with", None):
            digest = first_digest(batches.peek(), config.training.seq_len)
            if digest := self.group.broadcast(digest):
                settings[assignment.RECORDED_FIRST_SEQUENCE] = assignment.FirstSequence(
                    island=config.island.id, digest=digest, loader_ranks=config.loader_ranks
                )
        if recorded := settings.get(assignment.RECORDED_FIRST_SEQUENCE):
            config.agreement[assignment.FIRST_SEQUENCE] = recorded

    def _attempt(self, data_iterator: Iterator[Batch], step: int) -> None:
        """Run TorchTitan's training step. The method calls this again if it discards the step."""
        if step != self.step:  # the island caught up with the run
            move_schedule(self.lr_schedulers, step - 1)
            self.step = step
            self.trace.step = step
        self.metrics_processor.begin_step(step)
        seen = self.ntokens_seen
        self._passes = []
        tolerance: AbstractContextManager[None] = nullcontext()
        if self._skipper:
            tolerance = self._skipper.tolerating_logged_loss(step, self.metrics_processor.should_log(step))
        self._learning.before_step(step)
        if self._writes:
            self._writes.before_step()
        try:
            with tolerance:
                super().train_step(data_iterator)
        except semi_sync.Discarded:
            self.ntokens_seen = seen
            raise
        finally:  # the samples of a step that has failed are of the most interest
            if isinstance(self._setup.feed, CorpusDataLoader):
                self._setup.feed.log_step(step)
        if not self.train_timeout.warmed_up and isinstance(self.checkpointer, IslandCheckpointManager):
            self.checkpointer.reserve_copy()  # the optimizer's state exists now
        self.train_timeout.warmed_up = True
        self._learning.after_step(step, self._skipper.is_skipping if self._skipper else False)
        if self._writes:
            self._writes.after_step(has_waited=self._learning.is_inspecting)
        if self._skipper:
            self._skipper.end_step()
            if self.metrics_processor.should_log(step):  # logging has waited for the device
                self._report_skipped_steps()

    def _record_pass(self, batch: dict[str, Any], share: torch.Tensor) -> None:
        """Show the guards a step's loss after its last backward pass, before the update."""
        self._passes.append((batch, share))
        if len(self._passes) * backward_passes(self) < self.gradient_accumulation_steps:
            return
        batches, shares = zip(*self._passes, strict=True)
        total = island_sum(self, sum(shares[1:], shares[0]))
        if self._losses:
            self._losses.add(batches, total)
        if self._skipper:
            self._skipper.judge(total, gradient_norm(self))

    def _report_skipped_steps(self) -> None:
        if self._skipper and (count := self._skipper.take_count()):
            self.trace.event("skip", count=count)
            if self.group.is_gateway:
                logger.warning(
                    "skipped %d steps with an abnormal loss or gradient norm, up to step %d", count, self.step
                )

    def _restart_point(self) -> str:
        """Say where the next job continues if this one exits without saving."""
        saved: int | None = self.train_timeout.loaded_step
        if isinstance(self.checkpointer, IslandCheckpointManager):
            saved = self.checkpointer.latest_step(self.train_timeout.loaded_step)
        where = "before the rollback" if saved is None else f"of step {saved}"
        own = "the initial weights" if saved == 0 else f"this island's checkpoint {where}"
        return (
            f"A restart loads {own}, or a newer global model if a hub or another island holds one. "
            "It then skips ahead to the run's current step"
        )

    def _roll_back(self, rollbacks: Sequence[Rollback], step: int) -> None:
        """See ``Setup.on_rollback``."""
        if isinstance(self.checkpointer, IslandCheckpointManager):
            self.checkpointer.roll_back(rollbacks, step)
        self.metrics_processor.roll_back(step)
        if isinstance(self._setup.feed, CorpusDataLoader):
            self._setup.feed.report_mixture_again()  # `status` discards a mixture of the undone steps
        self.ntokens_seen = self.ntokens_seen * step // max(1, self.step)

    def _global_model(self, setup: semi_sync.Setup, reach: float = 0.0) -> AbstractContextManager[None]:
        self.checkpointer.maybe_wait_for_staging()  # an asynchronous save may still be reading the local parameters
        return global_model(self.method, setup, reach)

    @contextmanager
    def _validating(self, setup: semi_sync.Setup) -> Iterator[None]:
        """Hold the global model. Peers that do not keep pace wait for a slow validation as they do for a slow step."""
        awaited: AbstractContextManager[None] = nullcontext()
        if isinstance(self.method, OuterLoop) and not setup.config.keep_pace:
            awaited = self.method.loop.busy_with("validation")
        with awaited, self._global_model(setup):
            yield

    def _heartbeat(self) -> None:
        """Show the island's watchdog and the hub that the loop is making progress between two steps."""
        self.drain.is_set()  # the watchdog counts these polls
        if isinstance(self.method, OuterLoop):
            self.method.keep_alive()

    def _continue_after(self, step: int) -> None:
        """Continue after ``step``. The learning rate follows the run's progress, not the island's step count."""
        has_own_pace = self.config.island.own_sync_every is not None or self.config.token_budget
        if step != self.step or has_own_pace:
            collect_skipped_garbage(self, self.step, step)
            self.step = step
            self.trace.step = step
            move_schedule(self.lr_schedulers, self.method.schedule_step(step))
            self._follow_budget()
        self._lr_scale.set(self.method.lr_scale())

    def _follow_batch_scale(self) -> None:
        """Give the next step the batch of the run's stage. Call on all ranks, between two steps."""
        scale = self.method.batch_scale()
        if scale == self._batch_scale:
            return
        if self.has_captured_whole_step:
            self.drain.request(
                "a stage has changed the batch, for which the next job captures a new CUDA graph"
            )
        self.gradient_accumulation_steps = self.gradient_accumulation_steps // self._batch_scale * scale
        self.tokens_per_step = self.tokens_per_step // self._batch_scale * scale
        self.metrics_processor.tokens_per_step = self.tokens_per_step
        self._batch_scale = self.drain.batch_scale = scale
        if isinstance(self._setup.feed, CorpusDataLoader):
            self._setup.feed.batches_per_step = batches_per_step(self)

    def _follow_budget(self) -> None:
        """Move the last step to where the token budget ends. The island may be past it when it learns of it."""
        if self.config.token_budget:
            last = max(self.step, self.method.last_step() or 0)
            self.config.training.steps = last
            self.metrics_processor.last_step = last
            if self.config.validator.enable:
                self.validator.last_step = last

    def _ensure_drain(self, why: Resumable) -> None:
        """Request a drain for ``why``, unless a rank already has a drain reason. Call on all ranks."""
        if not self.group.any(self.drain.is_set()):
            self.drain.request(str(why))
            self.trace.cause = HUB if isinstance(why, HubUnavailable) else ""

    def _require_state_to_serve(self) -> None:
        """Raise RunEnded if the island has finished, and its checkpoint lacks what a late peer would fetch."""
        if not getattr(self.checkpointer, "has_only_final_model", False):
            return
        if not (self.checkpointer.has_weights and isinstance(self.method, OuterLoop)):
            raise RunEnded(
                f"the run is finished, and its model is in the checkpoint of step {self.step}; "
                "checkpoint.load_step goes back to an earlier one"
            )

    def _end_without_training(self, reason: str) -> None:
        """Report the island as done, which ends its Slurm chain, although it has not joined the run."""
        self.drained = True
        self.method.leave("drain")
        if self.group.is_gateway:
            logger.warning("%s", reason)
        self.trace.event("end", tokens=0)
        self.trace.state("done", reason)

    def _stop_without_data(self) -> None:
        """Save the last step, and leave the run to the other islands. Call on all ranks."""
        self._continue_after(self.step - 1)  # TorchTitan cancels the step, and would save nothing
        self.drained = True
        self._report_skipped_steps()

        def save() -> None:
            if self.step > 0 and (why := self.checkpointer.save_for_drain(self.step)):  # type: ignore[attr-defined]
                logger.warning("step %d is not saved: %s", self.step, why)

        leave_without_data(
            self.method, self._setup, self.step, save, self.walltime.end if self.walltime else None
        )

    def _stop_early(self, saved: bool = False) -> None:
        """Record the reason, leave the run and save a checkpoint unless already ``saved``. Call on all ranks."""
        # A signal may have reached only some ranks, and only the gateway watches the walltime.
        asked = self.group.all_gather((self.drain.reason, self.drain.phase, self.drain.is_planned))
        reason, phase, is_planned = next(one for one in asked if one[0])
        self.drained = True
        self._report_skipped_steps()
        deadline = self.walltime and self.walltime.end
        self.trace.event("drain", reason=reason, phase=phase, deadline=deadline, is_planned=is_planned)
        # This state remains if the process is killed during the save.
        self.trace.state(
            "resume", reason if saved else f"{reason}; step {self.step} has yet to be saved", phase
        )

        def save() -> None:
            needs_save = not saved and self.step > 0
            why = needs_save and self.checkpointer.save_for_drain(self.step)  # type: ignore[attr-defined]
            self.trace.state(
                "resume", f"{reason}; step {self.step} is not saved: {why}" if why else reason, phase
            )

        # The method resolves its deltas in flight, and chooses whether to save or to leave first.
        self.method.save_and_leave(save, self.walltime.end if self.walltime else None)
