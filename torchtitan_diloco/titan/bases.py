"""Turn job.base into a trainer's config and its TOML values.

A built-in base keeps the values that it has in 0.3, from the catalog. Its recipe is called only for what no TOML key
expresses: model conversions, the attention backend, the loss, parameter groups and the chat loader.
"""

import importlib
import re
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import fields, replace
from functools import partial
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from torchtitan.distributed import activation_remat, context_parallel
from torchtitan.models.common.decoder import Decoder

from torchtitan_diloco.config.schema.fields import keys, sections
from torchtitan_diloco.config.schema.run import ParallelismConfig
from torchtitan_diloco.config.schema.titan_names import text_models
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.inner_optim import implementation_of, optimizer_values
from torchtitan_diloco.titan.installed import internals, settings
from torchtitan_diloco.titan.model.flavors import (
    DISPATCHERS,
    ModelSpec,
    configs_in,
    restore_flavor,
    seed_routing_tables,
    set_context_length,
    sharding_options,
)
from torchtitan_diloco.titan.own_code.classes import HYPERPARAMETERS, is_own, validator_values

BALANCERS = {
    "headtail": context_parallel.HeadTailCPLoadBalancer,
    "ptrr": context_parallel.PTRRFlexAttentionCPLoadBalancer,
}

_NEEDS_RECIPE = re.compile(
    r"\.sft_|_(varlen_attn|flex|flex_flash|dist_gemm|nvfp4|mxfp8|ce_loss|param_groups|mtp|hybridep)$"
)
_VARLEN = ("llama3.llama3_debugmodel_varlen_attn", "qwen3.sft_qwen3_8b_math")


def builtin_base(name: str, parallelism: ParallelismConfig | None) -> Any:
    """Return the result of `call_recipe` for a built-in base, or None if its TOML values describe it fully."""
    if not _NEEDS_RECIPE.search(name):
        return None
    family, _, function = name.partition(".")
    module = importlib.import_module(f"torchtitan_recipes.tests.models.{family}")
    return call_recipe(name, getattr(module, function), parallelism, varlen=name in _VARLEN)


def call_recipe(
    name: str,
    function: Callable[[], Any],
    parallelism: ParallelismConfig | None,
    varlen: bool = True,
    as_03: bool = True,
) -> Any:
    """Return the fields of the config that ``function`` makes, its ``model_spec``, and itself as ``original``.

    A trainer's config does not name its flavor, and its sharding is fixed when the flavor is built. The flavor tables are
    therefore wrapped during the call, to record the name and to apply the island's ``parallelism``. With ``as_03``, they
    also build each flavor as 0.3 defines it. Raises UserError.
    """
    sharding = sharding_options(parallelism) if parallelism else {}
    built: list[tuple[str, str, int]] = []
    shardings = []
    undo = ExitStack()

    def build(family: str, flavor: str, original: Any, length: int, **options: Any) -> Any:
        given = options["parallelism"]
        options["parallelism"] = replace(given, **sharding)
        shardings.append(sharding_options(options["parallelism"]))
        if not varlen and options.get("attn_backend") == "varlen":
            options["attn_backend"] = "flex"
        model = original(**options)
        if getattr(model, "first_moe", None):
            # A recipe also passes ``given`` to its trainer's config, which checks that the experts' sharding fits it.
            undo.callback(setattr, given, "expert_parallel_degree", given.expert_parallel_degree)
            given.expert_parallel_degree = options["parallelism"].expert_parallel_degree
        if as_03:
            restore_flavor(ModelSpec(family, flavor, model))
        else:
            seed_routing_tables(model)
        built.append((family, flavor, length))
        return model

    tables = {
        family: importlib.import_module(f"torchtitan.models.{family}").MODEL_FLAVORS
        for family in text_models()
    }
    originals = {family: dict(table) for family, table in tables.items()}
    for family, table in tables.items():
        table |= {
            flavor: (partial(build, family, flavor, *entry), entry[1]) for flavor, entry in table.items()
        }
    try:
        with undo:
            config = function()
    finally:
        for family, table in tables.items():
            table |= originals[family]
    _require_usable(name, config)
    family, flavor, length = built[-1] if built else (config.model._owner.__name__, "custom", 0)
    for key in ("enable_sequence_parallel", "expert_parallel_degree") if sharding and not built else ():
        if sharding[key] != getattr(config.parallelism, key):
            raise UserError(
                f'parallelism.{key}: is built into the model of "{name}"; change it in that function'
            )
    recipe_length = config.model.max_context_length
    set_context_length(config.model, max(length, recipe_length))
    values = {f.name: getattr(config, f.name) for f in fields(config)}
    return SimpleNamespace(
        **values,
        original=config,
        recipe_length=recipe_length,
        shardings=shardings or [sharding_options(config.parallelism)],
        model_spec=ModelSpec(family, flavor, config.model),
    )


def _require_usable(name: str, config: Any) -> None:
    if not isinstance(config.model, Decoder.Config):
        raise UserError(f'"{name}" must set model to one derived from Decoder')
    container = config.optim.optimizer
    if not (container.optimizers or is_own(container) or config.override.imports):
        raise UserError(f'"{name}" must set optimizer')
    settings.require_supported(config, f'"{name}"')
    if getattr(config.optim, graph := f"enable_{settings.GRAPH}"):
        raise UserError(
            f'"{name}" sets optim.{graph}, but islands must be able to replace the learning rate; unset it'
        )


def comm_backend(spec: ModelSpec) -> str:
    """Return the value of parallelism.expert_parallel_comm_backend for a model spec."""
    return next((name for name, kind in DISPATCHERS.items() if configs_in(spec, kind)), "standard")


def remat_mode(policy: Any) -> str:
    """Return the value of activation_checkpoint.mode for a policy."""
    return (
        "none"
        if policy is None
        else "full"
        if isinstance(policy, activation_remat.FullActivationRematConfig)
        else "selective"
    )


def values_of(base: Any) -> dict[str, Any]:
    """Return the value of every dotted TOML key that a result of `call_recipe` determines."""
    targets = {name: getattr(base, name) for name in ("training", "parallelism", "metrics", "comm", "debug")}
    targets |= {
        "profiling": base.profiler,
        "validation": base.validator,
        "checkpoint": base.checkpointer,
        "lr_scheduler": base.optim.lr_scheduler,
        "activation_checkpoint": base.activation_remat,
    }
    found = {
        f"{section}.{f.name}": getattr(target, f.name)
        for section, target in targets.items()
        for f in fields(sections()[section])
        if hasattr(target, f.name)
    }
    found |= settings.moved_values(base)
    p, length, container = base.parallelism, found["training.seq_len"], base.optim.optimizer
    for group in container.optimizers[-1:]:
        found |= optimizer_values(group) | {"optimizer.implementation": implementation_of(group)}
    found |= {
        f"optimizer.{key}": getattr(container, key) for key in HYPERPARAMETERS if hasattr(container, key)
    }
    rows, rest = divmod(base.training.num_tokens_per_microbatch_per_dp_rank, length)
    if rest:
        raise UserError("its num_tokens_per_microbatch_per_dp_rank must be a multiple of max_context_length")
    pipelined, balancer = p.pipeline_parallel_degree > 1, p.context_parallel_load_balancer
    found |= validator_values(base.validator) | {
        "compile.enable": bool(attrgetter(internals.COMPILED_REGIONS)(base.model)),
        "job.print_config": base.debug.print_config,
        "job.save_config_file": base.debug.save_config_file,
        "model.name": base.model_spec.name,
        "model.flavor": base.model_spec.flavor,
        "model.hf_assets_path": base.hf_assets_path,
        "training.dataset": "",
        "training.local_batch_size": rows * (p.num_pp_microbatches if pipelined else 1),
        "training.global_batch_size": base.training.num_tokens_per_train_step // length,
        "training.max_norm": float(base.optim.max_norm),
        "training.gc_freq": base.garbage_collector.gc_freq,
        "training.gc_debug": base.garbage_collector.debug,
        "parallelism.pipeline_parallel_microbatch_size": rows if pipelined else 1,
        "parallelism.module_fqns_per_model_part": p.pipeline_parallel_module_fqns_per_model_part,
        "parallelism.enable_fsdp_symm_mem": p.fsdp_symm_mem_scope is not None,
        "parallelism.expert_parallel_comm_backend": comm_backend(base.model_spec),
        "parallelism.context_parallel_load_balancer": next(
            (name for name, kind in BALANCERS.items() if isinstance(balancer, kind.Config)), "none"
        ),
        "activation_checkpoint.mode": remat_mode(base.activation_remat),
        "checkpoint.enable": base.checkpointer is not None,
        "validation.enable": base.validator is not None,
        "comm.mode": "default" if base.comm.backend == "default" else "fake_backend",
    }
    return {key: found[key] for key in keys() if key in found}
