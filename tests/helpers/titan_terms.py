"""Lets tests describe a tiny trainer in TorchTitan 0.3's terms where 0.4 or 0.5 is installed."""

from typing import Any

from torchtitan.components.optim import AdamW, OptimizersContainer

from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.engine import MetricsProcessor
from torchtitan_diloco.titan.inner_optim import Optim
from torchtitan_diloco.titan.installed import internals
from torchtitan_diloco.titan.model.flavors import set_context_length

_RENAMED = {
    "activation_checkpoint": "activation_remat",
    "training.max_norm": "optim.max_norm",
    "training.gc_freq": "garbage_collector.gc_freq",
}


def default_adamw(**options: Any) -> Any:
    return OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", foreach=False, **options)])


def trainer_config(cls: Any, *, model_spec: Any, optimizer: Any, **fields: Any) -> Any:
    set_context_length(model_spec.model, 2048)
    fields.setdefault("metrics", MetricsProcessor.Config())  # 0.5's own has no `log`, which tests record
    return cls(model=model_spec.model, optim=Optim.Config(optimizer=optimizer), **fields)


def renamed(settings: dict[str, Any]) -> dict[str, Any]:
    """Translate dotted fields of a trainer's config."""
    new = {_RENAMED.get(name, name): value for name, value in settings.items()}
    length, batch = new["training.seq_len"], new.pop("training.local_batch_size")
    rows = new.pop("parallelism.pipeline_parallel_microbatch_size", 1)
    if new.get("parallelism.pipeline_parallel_degree", 1) == 1:
        rows = batch
    if spec := new.pop("model_spec", None):
        new = {"model": spec.model, "model_name": spec.name} | new  # first, since it holds the length in 0.5
    new["training.num_tokens_per_train_step"] = max(-1, new.pop("training.global_batch_size", -1) * length)
    return new | {
        "training.num_tokens_per_microbatch_per_dp_rank": rows * length,
        "parallelism.num_pp_microbatches": batch // rows,
    }


def fit_model(config: Any) -> None:
    set_context_length(config.model, config.training.seq_len)
    assign(config.model, internals.COMPILED_REGIONS, [])
