"""W&B logging that follows rollbacks.

W&B ignores every step below the highest that a run has, and cannot rewind an offline run. So the island continues in a
new W&B run, which begins with a copy of the surviving steps.
"""

import logging
import sys
from collections.abc import Callable
from typing import Any

from torchtitan_diloco.observe.metric_history import MetricHistory, thinned
from torchtitan_diloco.observe.wandb_run import WandbWriter, exported
from torchtitan_diloco.titan.api import metrics as upstream

logger = logging.getLogger(__name__)

DISCARDED = "rolled-back"
"""Tag of a W&B run whose last steps a rollback has discarded."""


class WandbCurves(upstream.BaseLogger):
    """Wraps the logger that ``build`` makes from the W&B environment variables."""

    def __init__(self, writer: WandbWriter, build: Callable[[], upstream.BaseLogger]) -> None:
        self._writer, self._build = writer, build
        self._history = MetricHistory(writer.path.with_suffix(".jsonl"))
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
            wandb.run.tags = (*(wandb.run.tags or ()), DISCARDED)
        self._logger.close()
        if wandb:
            wandb.teardown()  # it reads the environment variables only once otherwise
        self._writer.count_rollback()
        self._logger, self._is_resumed = self._open(), False
        surviving = {at: metrics for at, metrics in steps.items() if at <= step}
        for at, metrics in thinned(surviving).items():
            self._logger.log(metrics, at)
        self._history.replace(surviving)
        logger.info("the curves after step %d continue in a new W&B run", step)

    def close(self) -> None:
        self._history.close()
        self._logger.close()
