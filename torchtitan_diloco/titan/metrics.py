"""TorchTitan's metrics, extended with events, logging of the last step and a single TensorBoard folder."""

import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torchtitan.tools import utils

from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.observe.scores import Score, scores, source_fields
from torchtitan_diloco.observe.wandb_run import WandbWriter
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.titan.api import DIMS, LoggerContainer, MetricsProcessor, metrics
from torchtitan_diloco.titan.curves import Curves
from torchtitan_diloco.titan.model.pipeline import last_stage_loss
from torchtitan_diloco.titan.outer_metrics import OuterMetrics
from torchtitan_diloco.titan.wandb_curves import WandbCurves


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
        self.trace, self.last_step = trace, last_step
        self.tokens_per_step, self.has_last_stage = tokens_per_step, has_last_stage

    def follow(
        self, trace: Trace, group: IslandGroup, islands: int, deadline: Callable[[], float | None]
    ) -> None:
        """Log outer-loop curves from the events of ``trace``, and add the job's end to ``inner`` events."""
        trace.observers.extend((self._outer.add, self._track_step))
        self._group, self._islands, self._deadline = group, islands, deadline

    def _track_step(self, event: dict[str, Any]) -> None:
        if event["event"] in ("join", "heal"):
            self._reported_step = max(self._reported_step, event["step"])

    def should_log(self, step: int) -> bool:
        """Also log the last step, and the step after a jump over a multiple of ``log_freq``."""
        has_passed_multiple = 0 < self._previous_step < step - step % self.config.log_freq
        return bool(super().should_log(step)) or has_passed_multiple or step == self.last_step

    def _build_metric_logger(self, *, config: Config, **arguments: Any) -> metrics.BaseLogger:
        # TorchTitan names the TensorBoard folder after the start time, so every restart would begin a new curve.
        quiet: Any = replace(config, enable_tensorboard=False)  # type: ignore[call-arg]
        rank = dist.get_rank()
        chosen = metrics._get_metrics_rank(**{name: arguments[name] for name in (DIMS, "pp_schedule")})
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
            self._wandb, self._load_step = WandbCurves(writer, build), checkpoint.get("load_step", -1)
        logger = self._wandb or build()
        if not (config.enable_tensorboard and writes):
            return logger
        folder = os.path.join(arguments["dump_folder"], config.save_tb_folder)
        if config.save_for_all_ranks:
            folder = os.path.join(folder, f"rank_{rank}")
        container = LoggerContainer()
        container.add_logger(logger)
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
            self.trace.event(
                "validation", step=step, **scores(loss), **sample, **source_fields(sources or {})
            )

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
        self._inner_event, self._seconds, self._reported_step = None, 0.0, step
        self._steps, self._in_step = -1 if self._in_step else 0, False
        if self._wandb is not None:
            self._wandb.roll_back(step)

    def end_step(self, seconds: float) -> None:
        """Write the event of an inner step that took ``seconds`` of wall time, including its exchange."""
        self._steps, self._in_step = self._steps + 1, False
        self._seconds += seconds if self._steps else 0.0
        if self._inner_event is not None and self.trace is not None:
            step_s = self._seconds / self._steps
            optional = {"mfu": self._mfu(step_s), "deadline": self._deadline()}
            known = {name: value for name, value in optional.items() if value}
            if self._inner_event["step"] - self._reported_step != self._steps:  # the step number jumped
                known["steps"] = self._steps
            self._reported_step = max(self._reported_step, self._inner_event["step"])
            self.trace.event("inner", **self._inner_event, seconds=step_s, **known)
            self._log_outer(self._inner_event["step"])
            self._inner_event, self._seconds, self._steps = None, 0.0, 0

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
