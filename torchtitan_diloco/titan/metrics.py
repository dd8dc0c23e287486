"""TorchTitan's metrics, extended with events, outer-loop scalars and curves that follow restarts, heals and rollbacks."""

import logging
import math
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from math import hypot
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from tensorboard.compat.proto.event_pb2 import Event, SessionLog
from torch.utils.tensorboard import SummaryWriter
from torchtitan.tools import utils

from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.observe.scores import Score, scores, source_fields
from torchtitan_diloco.observe.wandb_run import DISCARDED_TAG, WandbWriter, exported, thinned
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.titan.api import DIMS, LoggerContainer, MetricsProcessor
from torchtitan_diloco.titan.api import metrics as upstream
from torchtitan_diloco.titan.model.loss import last_stage_loss

logger = logging.getLogger(__name__)


class OuterMetrics:
    """Derives outer-loop scalars for TensorBoard and W&B from the events of the slots between two logged steps."""

    def __init__(self) -> None:
        self._sums: Counter[str] = Counter()
        self._means: dict[str, list[float]] = defaultdict(list)
        self._latest: dict[str, dict[int, float]] = defaultdict(dict)  # by fragment

    def add(self, event: Mapping[str, Any]) -> None:
        if event["event"] == "round":
            for name in ("bytes_sent", "bytes_received", "stall_s", "exchange_s"):
                self._sums[f"outer/{name}"] += event.get(name) or 0
            self._sums["outer/failed_slots"] += not (event.get("committed") or event.get("empty"))
            if event.get("committed"):
                self._means["outer/participants"].append(len(event.get("participants", ())))
            for name in event.keys() & {"delta_norm", "update_norm", "total_tokens"}:
                self._latest[name][event.get("fragment", 0)] = event[name]
        elif event["event"] == "consensus" and event.get("js") is None:  # gossip logs its own probes
            for name in ("l2", "cosine", "norm_ratio"):
                if event.get(name) is not None:
                    self._means[f"consensus/{name}"].append(event[name])

    def take(self, estimated_tokens: int) -> dict[str, float]:
        """Return the scalars, if a slot ended since the last call. The estimate is for methods with no global count."""
        if not self._sums:
            return {}
        scalars = {**self._sums, **{name: fmean(values) for name, values in self._means.items()}}
        self._sums.clear()
        self._means.clear()
        for name, values in self._latest.items():
            scalars[f"outer/{name}"] = (
                max(values.values()) if name == "total_tokens" else hypot(*values.values())
            )
        if "total_tokens" not in self._latest:
            scalars["outer/total_tokens_estimate"] = estimated_tokens
        return scalars


class Curves(upstream.TensorBoardLogger):
    """TensorBoard logging with one folder for all incarnations of an island, and one value per step.

    Steps that are trained again, after a restart or a heal, replace what was logged for them before.
    """

    def __init__(self, folder: str, tag: str | None = None) -> None:
        self.folder = folder
        self.tag = tag
        self.writer: SummaryWriter | None = None  # type: ignore[assignment]
        self.first: int | None = None
        """The next write tells readers to drop all values from this step on."""
        self._latest: dict[str, int] = {}  # by metric, the last step that this process has written

    def begin_step(self, step: int) -> None:
        """``step`` is about to be trained, so any values from it on are stale."""
        if not self._latest or step <= max(self._latest.values()):
            self.first = step if self.first is None else min(self.first, step)

    def log(self, metrics: dict[str, object], step: int) -> None:
        self.begin_step(step + 1 if self._latest else step)
        try:
            if self.writer is None:
                self.writer = SummaryWriter(self.folder, max_queue=1000)
            if self.first is not None:
                # What purge_step writes, but without a new file: files of the same second may be read out of order.
                purge = Event(step=self.first, session_log=SessionLog(status=SessionLog.START))
                self.writer._get_file_writer().add_event(purge)
                self._latest = {name: min(last, self.first - 1) for name, last in self._latest.items()}
                self.first = None
            # A heal may return to a step that has been validated already.
            new = {name: value for name, value in metrics.items() if self._latest.get(name, -1) < step}
            for name, value in new.items():
                self.writer.add_scalar(name if self.tag is None else f"{self.tag}/{name}", value, step)
            self._latest |= dict.fromkeys(new, step)
        except OSError as error:
            logger.warning("%s cannot be written (%s); the curves have a gap", self.folder, error.strerror)
            self.writer = None

    def close(self) -> None:
        if self.writer is not None:
            with suppress(OSError):  # already reported
                super().close()


class WandbCurves(upstream.BaseLogger):
    """W&B logging that follows rollbacks. Wraps the logger that ``build`` makes from the W&B environment variables.

    W&B ignores every step below the highest that a run has, and cannot rewind an offline run. So the island continues in a
    new W&B run, which begins with a copy of the surviving steps.
    """

    def __init__(self, writer: WandbWriter, build: Callable[[], upstream.BaseLogger]) -> None:
        self._writer = writer
        self._build = build
        self._history = writer.history()
        self._is_resumed = writer.path.exists()
        self._logger = self._open()

    def _open(self) -> upstream.BaseLogger:
        with exported(self._writer.variables()):
            return self._build()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self._history.add(metrics, step)
        self._logger.log(metrics, step)

    def roll_back(self, step: int) -> None:
        """Continue in a new W&B run if this one has steps after ``step``."""
        steps = self._history.read()
        if not (max(steps) > step if steps else self._is_resumed):  # releases before 0.4.0 kept no history
            return
        wandb = sys.modules.get("wandb")
        if wandb and wandb.run is not None:
            wandb.run.tags = (*(wandb.run.tags or ()), DISCARDED_TAG)
        self._logger.close()
        if wandb:
            wandb.teardown()  # it reads the environment variables only once otherwise
        self._writer.count_rollback()
        self._logger = self._open()
        self._is_resumed = False
        surviving = {at: metrics for at, metrics in steps.items() if at <= step}
        for at, metrics in thinned(surviving).items():
            self._logger.log(metrics, at)
        self._history.replace(surviving)
        logger.info("the curves after step %d continue in a new W&B run", step)

    def close(self) -> None:
        self._history.close()
        self._logger.close()


class IslandMetrics(MetricsProcessor):
    """Also logs the last step, and writes an ``inner`` or ``validation`` event for every loss it logs.

    The trainer calls ``connect`` and ``follow`` once it is built.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(MetricsProcessor.Config):
        """TorchTitan's own fields."""

    def __init__(self, config: Config, **arguments: Any) -> None:
        self.trace: Trace | None = None
        self.last_step = 0
        self.tokens_per_step = 0
        self.has_last_stage: bool | None = None  # None without a pipeline
        self._inner_event: dict[str, Any] | None = None
        self._seconds = 0.0
        self._steps = 0
        self._event_at: float | None = None  # the monotonic time of the latest ``inner`` event
        self._reported_step = 0
        self._begun_step = 0
        self._previous_step = 0  # the one that this job trained before
        self._in_step = False
        self.validation_sample: Callable[[], dict[str, int]] = dict  # a collective, set by the validator
        self._withheld: list[float] | None = None
        self._curves: Curves | None = None
        self._wandb: WandbCurves | None = None
        self._load_step = -1  # checkpoint.load_step, until the first step
        self._outer = OuterMetrics()
        self._group: IslandGroup | None = None
        self._islands = 1
        self._deadline: Callable[[], float | None] = lambda: None
        self._other_rank_writes = False
        super().__init__(config, **arguments)

    def connect(
        self, trace: Trace, last_step: int, tokens_per_step: int, has_last_stage: bool | None
    ) -> None:
        """Start to write events."""
        self.trace = trace
        self.last_step = last_step
        self.tokens_per_step = tokens_per_step
        self.has_last_stage = has_last_stage

    def follow(
        self, trace: Trace, group: IslandGroup, islands: int, deadline: Callable[[], float | None]
    ) -> None:
        """Log outer-loop curves from the events of ``trace``, and add the job's end to ``inner`` events."""
        trace.observers.extend((self._outer.add, self._track_step))
        self._group = group
        self._islands = islands
        self._deadline = deadline

    def _track_step(self, event: dict[str, Any]) -> None:
        if event["event"] in ("join", "heal"):
            self._reported_step = max(self._reported_step, event["step"])

    def should_log(self, step: int) -> bool:
        """Also log the last step, and the step after a jump over a multiple of ``log_freq``."""
        has_passed_multiple = 0 < self._previous_step < step - step % self.config.log_freq
        return bool(super().should_log(step)) or has_passed_multiple or step == self.last_step

    def _build_metric_logger(self, *, config: Config, **arguments: Any) -> upstream.BaseLogger:
        # TorchTitan names the TensorBoard folder after the start time, so every restart would begin a new curve.
        quiet: Any = replace(config, enable_tensorboard=False)  # type: ignore[call-arg]
        rank = dist.get_rank()
        chosen = upstream._get_metrics_rank(**{name: arguments[name] for name in (DIMS, "pp_schedule")})
        writes = config.save_for_all_ranks or rank == chosen
        self._other_rank_writes = chosen != 0 and (config.enable_tensorboard or config.enable_wandb)
        build = partial(super()._build_metric_logger, config=quiet, **arguments)
        run = arguments.get("config_dict") or {}
        if config.enable_wandb and writes and "island" in run:
            writer = WandbWriter(
                Path(arguments["dump_folder"]),
                run["run_name"],
                run["island"]["id"],
                run["semi_sync"]["num_islands"],
                rank if config.save_for_all_ranks else None,
            )
            checkpoint = run.get("checkpoint") or run.get("checkpointer") or {}  # TorchTitan 0.3 and 0.4
            self._wandb = WandbCurves(writer, build)
            self._load_step = checkpoint.get("load_step", -1)
        others = self._wandb or build()
        if not (config.enable_tensorboard and writes):
            return others
        folder = os.path.join(arguments["dump_folder"], config.save_tb_folder)
        if config.save_for_all_ranks:
            folder = os.path.join(folder, f"rank_{rank}")
        container = LoggerContainer()
        container.add_logger(others)
        self._curves = Curves(folder, arguments.get("tag"))
        container.add_logger(self._curves)
        return container

    def log(
        self,
        step: int,
        global_avg_loss: float,
        global_max_loss: float,
        grad_norm: float,
        extra_metrics: dict[str, Any] | None = None,
    ) -> None:
        self.begin_step(step)
        super().log(step, global_avg_loss, global_max_loss, grad_norm, extra_metrics)
        rates = [value for name, value in (extra_metrics or {}).items() if name.startswith("lr")]
        self._inner_event = {
            "step": step,  # the island may continue from another step
            "loss": global_avg_loss if math.isfinite(global_avg_loss) else None,
            "tokens": self.tokens_per_step,
            "lr": rates[0] if rates else None,
        }

    @contextmanager
    def withhold_validation(self) -> Iterator[list[float]]:
        """Collect validation losses in the yielded list instead of logging them."""
        self._withheld = []
        try:
            yield self._withheld
        finally:
            self._withheld = None

    def log_validation(
        self,
        loss: float,
        step: int,
        extra_metrics: dict[str, Any] | None = None,
        *,
        sources: Mapping[str, Score] | None = None,
        weights: Mapping[str, float] | None = None,
    ) -> None:
        if self.has_last_stage is not None:
            local = torch.tensor(loss, device=utils.device_type)
            loss = float(last_stage_loss(local, self.parallel_dims, self.has_last_stage))
        if self._withheld is not None:
            self._withheld.append(loss)
            return
        curves = {f"validation_sources/{name}": score.loss for name, score in (sources or {}).items()}
        super().log_validation(loss, step, curves | (extra_metrics or {}))
        sample = self.validation_sample()
        if self.trace is not None:
            mixture = source_fields(sources or {}) | ({"weights": weights} if weights else {})
            self.trace.event("validation", step=step, **scores(loss), **sample, **mixture)

    def begin_step(self, step: int) -> None:
        """``step`` is about to be trained, perhaps for the second time."""
        self._in_step = True
        if step != self._begun_step:
            self._previous_step = self._begun_step
            self._begun_step = step
        if self._curves is not None:
            self._curves.begin_step(step)
        # Under a method without an outer state, nothing else reports this rollback.
        if self._wandb is not None and step - 1 == self._load_step:
            self._wandb.roll_back(self._load_step)
        self._load_step = -1

    def roll_back(self, step: int) -> None:
        """Forget the steps after ``step`` that have no event yet, including the one under way."""
        self._inner_event = None
        self._seconds = 0.0
        self._event_at = None
        self._reported_step = step
        self._steps = -1 if self._in_step else 0
        self._in_step = False
        if self._wandb is not None:
            self._wandb.roll_back(step)

    def end_step(self, seconds: float) -> None:
        """Write the event of an inner step that took ``seconds`` of wall time, including its exchange."""
        self._steps += 1
        self._in_step = False
        self._seconds += seconds if self._steps else 0.0
        if self._inner_event is not None and self.trace is not None:
            step_s = self._seconds / self._steps
            optional = {"mfu": self._mfu(self._wall_s(step_s)), "deadline": self._deadline()}
            known = {name: value for name, value in optional.items() if value}
            if self._inner_event["step"] - self._reported_step != self._steps:  # the step number jumped
                known["steps"] = self._steps
            self._reported_step = max(self._reported_step, self._inner_event["step"])
            self.trace.event("inner", **self._inner_event, seconds=step_s, **known)
            self._log_outer(self._inner_event["step"])
            self._inner_event = None
            self._seconds = 0.0
            self._steps = 0

    def _wall_s(self, step_s: float) -> float:
        """Return the seconds per step since the previous event. Unlike ``step_s``, they include saves and validations."""
        previous, self._event_at = self._event_at, time.monotonic()
        return step_s if previous is None else (self._event_at - previous) / self._steps

    def _mfu(self, step_s: float) -> float:
        """Return TorchTitan's MFU as a fraction, or 0 where it is unknown: on CPUs and with quantization."""
        if self.has_quantization or not step_s or not self.gpu_peak_flops:
            return 0.0
        peak = self.gpu_peak_flops * self.parallel_dims.world_size
        return self.num_flops_per_token * self.tokens_per_step / step_s / peak

    def _log_outer(self, step: int) -> None:
        """Collective with a pipeline, whose last stage writes the curves while rank 0 has the events."""
        scalars = self._outer.take(step * self.tokens_per_step * self._islands)
        if self._other_rank_writes and self._group is not None:
            scalars = self._group.broadcast(scalars)
        if scalars:
            self.logger.log(scalars, step)
