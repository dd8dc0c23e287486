"""Configure and observe TorchTitan's trainers. `titan03` has the same names for TorchTitan 0.3."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.observability.profiler import Profiler
from torchtitan.training_engine import TrainingEngine

from benchmarks.gpu_throughput.job import SEQ_LEN, Job, is_stub, set_common_fields
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.engine import loss_as_result
from torchtitan_diloco.titan.installed import internals, settings
from torchtitan_diloco.titan.loaders.grain_loader import text_loader

result_of = loss_as_result


def config_of(job: Job, *, is_fault_tolerant: bool = False) -> Any:
    """Return the config that all arms share, for TorchTitan's plain trainer or its TorchFT trainer."""
    if is_fault_tolerant:
        from torchtitan.experiments.torchft.llama3 import build_model_config
        from torchtitan_recipes.tests.torchft.llama3 import llama3_torchft_debugmodel as recipe
    else:
        from torchtitan.models.llama3 import build_model_config
        from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel as recipe

    config = recipe(seq_len=SEQ_LEN)
    model = build_model_config(
        job.flavor, seq_len=SEQ_LEN, attn_backend="flex", parallelism=config.parallelism
    )
    model.layers = model.layers[: job.layers]
    if is_stub():
        assign(model, internals.COMPILED_REGIONS, [])
    config.model = model
    config.loss = CrossEntropyLoss.Config(global_vocab_size=model.vocab_size)
    config.dataloader = text_loader("c4_test", job.text)
    config.training.num_tokens_per_microbatch_per_dp_rank = job.batch * SEQ_LEN
    setattr(config.training, f"disable_{settings.GRAPH}s", not job.has_graphs)
    config.optim.lr_scheduler.warmup_steps = 200
    config.activation_remat = None
    config.profiler = Profiler.Config()
    set_common_fields(config)
    return config


def reading_ahead(config: Any) -> Any:
    """Return a config whose loader does not tokenize in the training thread. Grain's has a thread of its own."""
    return config


def wrap_passes(wrapper: Callable[[Callable[[], Any], Any], Any]) -> None:
    """Have ``wrapper(run, trainer)`` run the forward and backward passes. Here, ``trainer`` is the training engine."""
    run = TrainingEngine.forward_backward
    TrainingEngine.forward_backward = lambda engine, **batch: wrapper(partial(run, engine, **batch), engine)


def step_of(engine: Any) -> int:
    """Return the step in progress."""
    return engine.num_completed_steps + 1


@cache
def flops_per_token(engine: Any) -> int:
    return internals.flops_per_token(engine)
