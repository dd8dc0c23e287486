"""Warn of a boolean key that the user has changed, although the rest of the file leaves it nothing to act on."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.errors import Finding


@dataclass(frozen=True, slots=True)
class Need:
    """Some keys have an effect only if a condition holds, which ``wording`` names."""

    keys: tuple[str, ...]
    wording: str
    is_met: Callable[[RunConfig], object]


def _anywhere(config: RunConfig, key: str) -> list[object]:
    """Return a key's values in the run and in the [[islands]] tables, since one file serves all islands."""
    return [get(config, key), *(table.settings[key] for table in config.islands if key in table.settings)]


def may_have_experts(config: RunConfig) -> bool:
    shape = flavor_shape(config.model.name, config.model.flavor)
    return shape is None or bool(shape.experts) or is_user_base(config.job.base)


def _validates_with_a_loader(config: RunConfig) -> bool:
    names_data = config.validation.dataset_path or config.validation.dataset != RunConfig().validation.dataset
    return bool(names_data or not config.data.held_out or is_user_base(config.job.base))


NEEDS = (
    Need(
        ("checkpoint.initial_load_model_only", "checkpoint.initial_load_amendments"),
        "checkpoint.initial_load_path",
        lambda c: any(_anywhere(c, "checkpoint.initial_load_path")),
    ),
    Need(("debug.moe_force_load_balance",), "a mixture of experts", may_have_experts),
    Need(
        ("parallelism.enable_sequence_parallel",),
        "tensor parallelism",
        lambda c: set(_anywhere(c, "parallelism.tensor_parallel_degree")) != {1},
    ),
    Need(
        ("activation_checkpoint.visualize_memory_budget_pareto",),
        'activation_checkpoint.mode = "memory_budget"',
        lambda c: "memory_budget" in _anywhere(c, "activation_checkpoint.mode"),
    ),
    Need(
        ("activation_checkpoint.preserve_rng_state", "activation_checkpoint.debug"),
        "activation checkpointing",
        lambda c: set(_anywhere(c, "activation_checkpoint.mode")) != {"none"},
    ),
    Need(
        ("quantize.linear.float8.emulate",),
        '"quantize.linear.float8" in model.converters',
        lambda c: any(_anywhere(c, "model.converters")),
    ),
    Need(
        ("metrics.save_for_all_ranks",),
        "metrics.enable_tensorboard or metrics.enable_wandb",
        lambda c: (
            any(_anywhere(c, "metrics.enable_tensorboard") + _anywhere(c, "metrics.enable_wandb"))
            or is_user_base(c.job.base)
        ),
    ),
    Need(
        ("validation.dataloader.persistent_workers", "validation.dataloader.pin_memory"),
        "a validation.dataset for TorchTitan's loader",
        _validates_with_a_loader,
    ),
    Need(
        ("validation.dataloader.persistent_workers",),
        "validation.dataloader.num_workers",
        lambda c: any(_anywhere(c, "validation.dataloader.num_workers")),
    ),
    Need(
        ("debug.deterministic_warn_only",),
        "debug.deterministic",
        lambda c: any(_anywhere(c, "debug.deterministic")),
    ),
    Need(
        ("debug.emulate_bfloat16",),
        'optimizer.name = "Muon"',
        lambda c: "Muon" in _anywhere(c, "optimizer.name"),
    ),
    Need(
        ("island.exchange_frozen",),
        "model.freeze",
        lambda c: c.model.freeze or c.job.base,  # a function can freeze parameters too
    ),
)


def idle_switches(config: RunConfig, written: Collection[str]) -> list[Finding]:
    schema = RunConfig()
    return [
        Finding(f"{key}: has no effect without {need.wording}", "remove it")
        for need in NEEDS
        for key in need.keys
        if key in written and get(config, key) != get(schema, key) and not need.is_met(config)
    ]
