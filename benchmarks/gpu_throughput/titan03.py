"""The names of `titan`, which documents them, for TorchTitan 0.3."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.trainer import Trainer

from benchmarks.gpu_throughput.job import SEQ_LEN, Job, is_stub, set_common_fields


def config_of(job: Job, *, is_fault_tolerant: bool = False) -> Any:
    if is_fault_tolerant:
        from torchtitan.experiments.torchft.llama3 import model_registry
        from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel as recipe
    else:
        from torchtitan.models.llama3 import model_registry
        from torchtitan.models.llama3.config_registry import llama3_debugmodel as recipe

    config = recipe()
    config.model_spec = model_registry(job.flavor)
    model = config.model_spec.model
    model.layers = model.layers[: job.layers]
    # TorchTitan's fault-tolerant trainer cannot use the chunked loss.
    config.loss = CrossEntropyLoss.Config(global_vocab_size=model.vocab_size)
    config.dataloader.dataset_path = job.text
    config.training.local_batch_size = job.batch
    config.training.seq_len = SEQ_LEN
    config.training.disable_cuda_graphs = not job.has_graphs
    config.lr_scheduler.warmup_steps = 200
    config.activation_checkpoint = None
    config.compile.enable = not is_stub()
    config.profiler.enable_profiling = False
    config.checkpoint.interval = 500
    set_common_fields(config)
    return config


def reading_ahead(config: Any) -> Any:
    config.dataloader.num_workers = 1
    return config


def wrap_passes(wrapper: Callable[[Callable[[], Any], Any], Any]) -> None:
    run = Trainer.forward_backward_step
    Trainer.forward_backward_step = lambda trainer, **batch: wrapper(partial(run, trainer, **batch), trainer)


def result_of(loss: torch.Tensor) -> Any:
    return loss


def step_of(trainer: Any) -> int:
    return trainer.step


def flops_per_token(trainer: Any) -> int:
    return trainer.metrics_processor.num_flops_per_token
