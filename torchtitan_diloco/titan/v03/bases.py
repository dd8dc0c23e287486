"""`titan.bases` for TorchTitan 0.3: turn job.base into a trainer's config and its TOML values."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC
from torchtitan.models.common import token_dispatcher as dispatch
from torchtitan.models.common.decoder import Decoder

from torchtitan_diloco.config.schema.fields import keys, sections
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.own_code.classes import class_of, hyperparameter_values, is_own, validator_values

_SECTIONS = {"profiling": "profiler", "validation": "validator"}
"""TOML section -> TorchTitan section, where the names differ."""
_OWN = {
    "debug.pace_step_seconds",
    "debug.emulate_bfloat16",
    "debug.dump_sends",
    "debug.inject_faults",
    "debug.structured_logs_mb",
    "optimizer.param_groups",  # TorchTitan's field of that name holds complete optimizers
    "loss.num_chunks",  # if absent, the base's count is reduced to a divisor of the sequence length
}


def call_recipe(name: str, function: Callable[[], Any], parallelism: Any, as_03: bool) -> Any:
    """Return the config that ``function`` makes, whose model does not depend on the other arguments. Raises UserError."""
    config = function()
    _require_usable(name, config)
    return config


def _require_usable(name: str, config: Any) -> None:
    if not isinstance(getattr(config.model_spec, "model", None), Decoder.Config):
        raise UserError(
            f'"{name}" must set model_spec to a model derived from Decoder; for a model of transformers, return any '
            "of TorchTitan's, and set model.hf_config in the file"
        )
    if is_own(config.optimizer):
        return
    if not (config.optimizer.param_groups or config.override.imports):
        raise UserError(f'"{name}" must set optimizer, for instance to default_adamw()')
    if not config.override.imports and any(g.optimizer_name == "Muon" for g in config.optimizer.param_groups):
        raise UserError(
            f'"{name}" has a Muon parameter group; set optimizer.name = "Muon" in the file instead'
        )


def comm_backend(spec: Any) -> str:
    """Return the value of parallelism.expert_parallel_comm_backend for a model spec."""
    backends = {
        dispatch.DeepEPTokenDispatcher.Config: "deepep",
        dispatch.HybridEPTokenDispatcher.Config: "hybridep",
        dispatch.MinimalAsyncEPTokenDispatcher.Config: "minimal_async_ep",
    }
    for _, found, *_ in spec.traverse(tuple(backends)):
        return next(name for kind, name in backends.items() if isinstance(found, kind))
    return "standard"


def values_of(config: Any) -> dict[str, Any]:
    """Return the value of every dotted TOML key that a ``Trainer.Config`` determines."""
    found: dict[str, Any] = {
        "model.name": config.model_spec.name,
        "model.flavor": config.model_spec.flavor,
        "model.hf_assets_path": config.hf_assets_path,
        "parallelism.expert_parallel_comm_backend": comm_backend(config.model_spec),
        "parallelism.enable_async_tensor_parallel": config.compile.enable_async_tensor_parallel,
        "activation_checkpoint.mode": _ac_mode(config.activation_checkpoint),
        "job.print_config": config.debug.print_config,
        "job.save_config_file": config.debug.save_config_file,
    }
    for section, table in sections().items():
        target = getattr(config, _SECTIONS.get(section, section), None)
        if "." not in section and target is not None:
            shared = {f.name for f in fields(table)} & {f.name for f in fields(target)}
            found |= {f"{section}.{name}": getattr(target, name) for name in shared}
    loaders = {"training": config.dataloader, "validation": getattr(config.validator, "dataloader", None)}
    for section, loader in loaders.items():
        names = {f.name for f in fields(loader)} if loader else set()
        for name in names & {"dataset", "dataset_path"}:
            if isinstance(value := getattr(loader, name), str | None):  # a user's loader may take a list
                found[f"{section}.{name}"] = value
        # Without a name, a path that ends in .jsonl would select conversations.
        if loader and is_own(loader):
            found[f"{section}.dataset"] = found.get(f"{section}.dataset") or class_of(loader).__name__
        for name in names & {f.name for f in fields(sections()[f"{section}.dataloader"])}:
            found[f"{section}.dataloader.{name}"] = getattr(loader, name)
    fqns = getattr(config.activation_checkpoint, "force_recompute_mm_shapes_by_fqns", None)
    if fqns is not None:
        found["activation_checkpoint.per_op_sac_force_recompute_mm_shapes_by_fqns"] = fqns
    if found["parallelism.context_parallel_load_balancer"] is None:
        found["parallelism.context_parallel_load_balancer"] = "none"
    if groups := config.optimizer.param_groups:
        found = optimizer_values(groups[-1]) | found  # a user's container may have a field such as lr
    found |= validator_values(config.validator)
    return {key: found[key] for key in keys() if key in found and key not in _OWN}


def optimizer_values(group: Any) -> dict[str, Any]:
    """Return the [optimizer] values of a TorchTitan parameter group."""
    decay = 0.0 if group.optimizer_name == "Adam" else 0.01
    torch_defaults = {"lr": 1e-3, "betas": (0.9, 0.999), "eps": 1e-8, "weight_decay": decay}
    is_adam = group.optimizer_name in ("Adam", "AdamW")
    options = (torch_defaults if is_adam else {}) | group.optimizer_kwargs
    return hyperparameter_values(group.optimizer_name, options)


def _ac_mode(section: Any) -> str:
    # Any other policy recomputes a selection of its own.
    modes = {type(None): "none", FullAC.Config: "full", MemoryBudgetAC.Config: "memory_budget"}
    return next((mode for kind, mode in modes.items() if isinstance(section, kind)), "selective")
