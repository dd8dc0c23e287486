"""The TorchTitan classes that we extend, with one interface whichever version is installed."""

import logging
import math
from typing import TYPE_CHECKING, Any

import torch
from torchtitan import config as titan_config
from torchtitan.config.override import derive
from torchtitan.distributed import utils as dist_utils
from torchtitan.models.common.rope import ComplexRoPE, CosSinRoPE

from torchtitan_diloco.island.tensors import model_parameters
from torchtitan_diloco.util.versions import TITAN_03, require_supported_pair

require_supported_pair()

if TYPE_CHECKING or TITAN_03:
    from torchtitan.components import metrics
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.dataloader import BaseDataLoader, DataloaderExhaustedError
    from torchtitan.components.metrics import LoggerContainer, MetricsProcessor
    from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer
    from torchtitan.components.validate import BaseValidator, Validator
    from torchtitan.distributed import ParallelDims
    from torchtitan.protocols.model_spec import ModelSpec
    from torchtitan.protocols.module import Module
    from torchtitan.tools.logging import init_logger
    from torchtitan.trainer import Trainer
else:
    # Grain warns at import that JAX is missing.
    logging.getLogger("absl").addFilter(lambda record: "jax profiler" not in str(record.msg))
    # TorchTitan warns of its own default at each copy of a config.
    logging.getLogger("torchtitan.components.checkpointer.base").addFilter(
        lambda record: "initial_load_model_only=True has no effect" not in str(record.msg)
    )

    from torchtitan.components.data.loader import DataloaderExhaustedError
    from torchtitan.components.optim import LRSchedulersContainer, OptimizersContainer
    from torchtitan.components.validator import BaseValidator
    from torchtitan.distributed import ParallelismContext as ParallelDims
    from torchtitan.models.base.module import Module
    from torchtitan.observability import metrics
    from torchtitan.observability.logging import init_logger

    from torchtitan_diloco.titan.checkpoint.stored_format import CheckpointManager
    from torchtitan_diloco.titan.engine import BaseDataLoader, MetricsProcessor, Trainer, Validator
    from torchtitan_diloco.titan.loggers import Loggers as LoggerContainer
    from torchtitan_diloco.titan.model.flavors import ModelSpec

DATA_PARALLEL = "batch" if TITAN_03 else "dp"
"""Name of the mesh whose ranks read different data."""
DIMS = "parallel_dims" if TITAN_03 else "parallelism_context"
"""Keyword by which TorchTitan passes a `ParallelDims`."""
METRICS_LOGGER = "" if TITAN_03 else metrics.__name__
"""Name of the logger of TorchTitan's metrics."""

__all__ = [
    "DATA_PARALLEL",
    "DIMS",
    "BaseDataLoader",
    "BaseValidator",
    "CheckpointManager",
    "ComplexRoPE",
    "CosSinRoPE",
    "DataloaderExhaustedError",
    "LRSchedulersContainer",
    "LoggerContainer",
    "MetricsProcessor",
    "ModelSpec",
    "Module",
    "OptimizersContainer",
    "ParallelDims",
    "Trainer",
    "Validator",
    "backward_passes",
    "collect_skipped_garbage",
    "derive",
    "gradient_norm",
    "init_logger",
    "local_batch_size",
    "metrics",
]


def local_batch_size(trainer: Trainer) -> int:
    """Return the sequences of one data-parallel rank in one gradient accumulation step."""
    training = trainer.config.training
    if TITAN_03:
        return training.local_batch_size
    return trainer.num_pp_microbatches * training.num_tokens_per_microbatch_per_dp_rank // training.seq_len


def gradient_norm(trainer: Trainer) -> torch.Tensor:
    """Return the norm of the island's gradients on the device, without changing finite ones. All ranks must call it."""
    parameters = list(model_parameters(trainer.model_parts))
    dims = trainer.parallel_dims
    if TITAN_03:
        return dist_utils.clip_grad_norm_(
            parameters,
            math.inf,
            foreach=True,
            pp_mesh=dims.get_optional_mesh("pp"),
            ep_enabled=dims.ep_enabled,
        )
    return trainer.engine.optim.gradient_clipper.clip_grad_norm_(
        parameters, math.inf, parallelism_context=dims
    )


def backward_passes(trainer: Trainer) -> int:
    """Return the gradient accumulation steps in one call of ``forward_backward_step``."""
    return 1 if TITAN_03 else trainer.gradient_accumulation_steps


def batches_per_step(trainer: Trainer) -> int:
    """Return the number of batches that a step draws from the loader."""
    microbatches = trainer.num_pipeline_parallel_microbatches if TITAN_03 else trainer.num_pp_microbatches
    return int(trainer.gradient_accumulation_steps * microbatches)


def collect_skipped_garbage(trainer: Trainer, step: int, target: int) -> None:
    """Run a garbage collection that a jump from ``step`` to ``target`` skips. TorchTitan turns Python's own off."""
    collector = trainer.gc_handler if TITAN_03 else trainer.engine.garbage_collector
    due = target - target % collector.gc_freq
    if due > step:
        collector.run(due)


def config_of_command_line() -> Any:
    """Call the config function and apply the flags, as ``torchtitan.train`` does."""
    return titan_config.ConfigManager().parse_args() if TITAN_03 else titan_config.ConfigLoader().load()
