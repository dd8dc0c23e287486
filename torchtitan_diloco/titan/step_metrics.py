"""Make TorchTitan's metrics log each step at once, to loggers that two switches select. 0.4 does both itself."""

import logging
from dataclasses import dataclass, replace
from typing import Any

import torch
from torchtitan.observability import metrics, structured_logger

from torchtitan_diloco.titan.loggers import Loggers

LOGGERS = {"enable_tensorboard": metrics.TensorBoardLogger, "enable_wandb": metrics.WandBLogger}
"""Keys of [metrics], with the logger that each selects."""


class SteppedWandB(metrics.WandBLogger):
    """Gives W&B the training step as its own step, so that it drops the steps that a restart trains again."""

    @dataclass(kw_only=True, slots=True)
    class Config(metrics.WandBLogger.Config):
        """Declared here so that it builds this logger."""

    def log(self, values: dict[str, Any], step: int) -> None:
        prefix = f"{self.tag}/" if self.tag else ""
        row = {prefix + name: value for name, value in values.items()}
        self.wandb.log(row | {"trainer/step": step}, step=step)


class StepMetrics(metrics.MetricsProcessor):
    """Logs each step at once, through ``log`` and ``logger``.

    TorchTitan would emit a step during the next one, when a sync has used its loss and the island may be at another step.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(metrics.MetricsProcessor.Config):
        enable_tensorboard: bool = False
        enable_wandb: bool = False

    num_flops_per_token: int

    def __init__(self, config: Config, **arguments: Any) -> None:
        # The two switches select among TorchTitan's loggers, and any other logger is the user's.
        known = [kind.Config for kind in LOGGERS.values()]
        others = [each for each in config.loggers if type(each) not in known]
        super().__init__(replace(config, loggers=others), **arguments)  # type: ignore[call-arg]
        self.logger = self._build_metric_logger(config=config, **arguments)
        self.loggers.append(self.logger)

    def _build_metric_logger(self, *, config: Any, **arguments: Any) -> Any:
        kinds = LOGGERS | {"enable_wandb": SteppedWandB}
        wanted = [kind.Config() for key, kind in kinds.items() if getattr(config, key)]
        try:
            # Only TorchTitan's constructor knows which ranks write, and where.
            return Loggers(
                wanted and metrics.MetricsProcessor(replace(config, loggers=wanted), **arguments).loggers
            )
        except Exception:  # as in earlier versions, training goes on if W&B is unreachable
            logging.getLogger(__name__).exception("the curves are not written")
            return Loggers()

    def log_async(self, step: int, *values: torch.Tensor, extra_metrics: Any = None, **named: Any) -> None:
        scalars = named.get("trace_scalars") or {}
        structured_logger.log_trace_scalar({name: value.item() for name, value in scalars.items()})
        self.log(step, *map(float, values), extra_metrics=extra_metrics)

    def log(self, step: int, *values: Any, **named: Any) -> None:
        flops = self.num_flops_per_token * self.ntokens_since_last_log
        super().log_async(step, *values, **named, num_flops=flops)
        self.flush()
