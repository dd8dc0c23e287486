"""Train the tiny model with our trainer (one island) or TorchTitan's, for bitwise comparison."""

import contextlib
import hashlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from tests.helpers import tiny
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig, TransportConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.outer.fragments import whole_model
from torchtitan_diloco.titan.api import CheckpointManager, Trainer
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.metrics import IslandMetrics
from torchtitan_diloco.trainer import DiLoCoTrainer


def config_of(method: str | None, folder: Path, *, sync_every: int = 1000, **options: Any) -> Any:
    """Configuration of TorchTitan's own trainer (``method`` None), or of ours, one island over the memory transport.

    If ``checkpoint`` is a dictionary, it holds the fields of that section.
    """
    if isinstance(options.get("checkpoint"), dict):
        manager = CheckpointManager if method is None else IslandCheckpointManager
        options["checkpoint"] = manager.Config(enable=True, keep_latest_k=0, **options["checkpoint"])
    if method is None:
        return tiny.tiny_trainer_config(dump_folder=str(folder), **options)
    return tiny.tiny_trainer_config(
        DiLoCoTrainer.Config,
        dump_folder=str(folder),
        metrics=IslandMetrics.Config(
            log_freq=options.pop("metrics.log_freq", 1), disable_color_printing=True
        ),
        transport=TransportConfig(kind="memory"),
        semi_sync=SemiSyncConfig(method=method, sync_every=sync_every),
        **options,
    )


@contextlib.contextmanager
def signals_kept() -> Iterator[None]:
    """Restore the test runner's signal handlers, which our trainer replaces."""
    before = {number: signal.getsignal(number) for number in DrainFlag.SIGNALS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def without_final_sleep() -> Iterator[None]:
    """Skip the two seconds at the end of TorchTitan's loop. Other modules and threads keep the real ``time.sleep``."""
    with mock.patch("torchtitan.trainer.time", wraps=time) as clock:
        clock.sleep = lambda seconds: None
        yield


def run_to_the_end(config: Any) -> dict[str, Any]:
    """Train through the trainer's own loop: the logged losses and gradient norms, and a digest of the final weights."""
    with signals_kept():
        trainer: Trainer = tiny.build_trainer(config)
        logged: list[tuple[float, float]] = []
        log = trainer.metrics_processor.log

        def recording(
            step: int, average: float, largest: float, norm: float, *more: Any, **named: Any
        ) -> None:
            logged.append((float(average), float(norm)))
            log(step, average, largest, norm, *more, **named)

        trainer.metrics_processor.log = recording  # type: ignore[method-assign]
        with without_final_sleep():
            trainer.train()
        weights = weights_digest(trainer.model_parts)
        trainer.close()
    return {"logged": logged, "weights": weights, "steps": trainer.step, "class": type(trainer).__name__}


def weights_digest(model_parts: Any) -> str | None:
    """Return a digest of the whole model on rank 0, and None on the other ranks."""
    parameters = IslandParameters(model_parts, IslandGroup(60))
    (fragment,) = whole_model(list(parameters.specs.values()))
    flat = parameters.snapshot(fragment)
    return None if flat is None else hashlib.sha256(flat.numpy().tobytes()).hexdigest()


def run_case(
    *, method: str | None, folder: str, options: dict[str, Any], sync_every: int = 1000
) -> dict[str, Any]:
    """``run_to_the_end`` as a case of a world of several ranks."""
    return run_to_the_end(config_of(method, Path(folder), sync_every=sync_every, **options))
