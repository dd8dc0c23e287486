"""Generate the catalog of TorchTitan's models and config function values, by TOML key.

``python -m torchtitan_diloco.titan.generate_catalog`` writes the table that `config/schema/catalog.py` reads.
"""

import importlib
import importlib.metadata
import inspect
import json
import pkgutil
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, fields
from functools import partial
from typing import Any
from unittest.mock import patch

from torchtitan_diloco.config.schema.fields import get, keys, sections
from torchtitan_diloco.config.schema.run import ParallelismConfig, RunConfig
from torchtitan_diloco.config.schema.titan_names import (
    CATALOG_ADDITIONS,
    CATALOG_FILE,
    TEXT_MODELS,
    is_user_base,
    text_models,
)
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.model.registry import comm_backend, families, flavors, spec_builder
from torchtitan_diloco.titan.own_code.classes import (
    class_of,
    hyperparameter_values,
    is_own,
    overridden,
    validator_values,
)
from torchtitan_diloco.util.versions import INSTALL_03, INSTALL_04, V04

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


def _v04() -> Any:
    return importlib.import_module("torchtitan_diloco.titan.v04.bases")


def base_functions() -> dict[str, Callable[[], Any]]:
    """Name for job.base -> TorchTitan's function, in the order of its modules."""
    found = {}
    for model in TEXT_MODELS:
        module = importlib.import_module(f"torchtitan.models.{model}.config_registry")
        for name, function in vars(module).items():
            ours = inspect.isfunction(function) and function.__module__ == module.__name__
            if ours and not name.startswith("_") and not inspect.signature(function).parameters:
                found[f"{model}.{name}"] = function
    return found


def base_config(name: str, parallelism: ParallelismConfig | None = None, as_03: bool = False) -> Any:
    """A fresh ``Trainer.Config`` from the function that job.base names.

    On TorchTitan 0.4, the result of `v04.bases.builtin_base` or `call_recipe` for an island with ``parallelism``.
    With ``as_03``, the user's function there gets TorchTitan's flavors as 0.3 defines them.

    Raises:
        UserError: no such function, or a package or file that it needs is missing on this machine.
    """
    if is_user_base(name):
        return _call_user_function(name, parallelism, as_03)
    function = partial(_v04().builtin_base, name, parallelism) if V04 else base_functions().get(name)
    if function is None:
        raise UserError(f'job.base: TorchTitan has no config function "{name}"')
    try:
        return function()
    except (ImportError, ValueError) as e:
        raise UserError(f'job.base = "{name}": {e} (refused by TorchTitan)') from e


def inspected_base(run: RunConfig) -> Any:
    """Like `base_config`, for callers that change nothing in the result. The user's function is called once for all."""
    name = run.job.base
    if not is_user_base(name):
        return base_config(name)
    outcomes = run.base_calls.outcomes
    if name not in outcomes:
        try:
            outcomes[name] = base_config(name)
        except UserError as error:
            outcomes[name] = error
    if isinstance(outcomes[name], UserError):
        raise outcomes[name]
    return outcomes[name]


def _call_user_function(name: str, parallelism: ParallelismConfig | None, as_03: bool) -> Any:
    """Call the user's config function "module:function". Raises UserError if it fails or its result is unusable."""
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan.models.common.decoder import Decoder

    from torchtitan_diloco.titan.own_code.config import call_function

    try:
        function = partial(call_function, name, pkgutil.resolve_name(name))
        if V04:
            return _v04().call_recipe(name, function, parallelism, as_03=as_03)
        config = function()
    except UserError:
        raise
    except ModuleNotFoundError as e:
        if (e.name or "").startswith(("torchtitan.", "torchtitan_recipes")):
            install = INSTALL_03 if V04 else INSTALL_04
            raise UserError(
                f'"{name}" is written for another TorchTitan version ({e}); port it, or run `{install}`'
            ) from e
        raise UserError(
            f'"{name}" cannot be imported ({e}); install it or add its folder to PYTHONPATH'
        ) from e
    except Exception as e:  # the user's code can raise anything
        frame = traceback.extract_tb(e.__traceback__)[-1]
        raise UserError(f'"{name}" failed at {frame.filename}:{frame.lineno}: {type(e).__name__}: {e}') from e
    if not isinstance(getattr(config.model_spec, "model", None), Decoder.Config):
        raise UserError(
            f'"{name}" must set model_spec to a model derived from Decoder; for a model of transformers, return any '
            "of TorchTitan's, and set model.hf_config in the file"
        )
    if is_own(config.optimizer):
        return config
    if not (config.optimizer.param_groups or config.override.imports):
        raise UserError(f'"{name}" must set optimizer, for instance to default_adamw()')
    if not config.override.imports and any(g.optimizer_name == "Muon" for g in config.optimizer.param_groups):
        raise UserError(
            f'"{name}" has a Muon parameter group; set optimizer.name = "Muon" in the file instead'
        )
    return config


def overriding_class(run: RunConfig, component: str) -> str:
    """Return the name of a component's class in the user's function if it overrides a method, and otherwise ""."""
    kind = class_of(getattr(inspected_base(run), component))
    return kind.__name__ if overridden(kind) else ""


def has_unsplit_loader(run: RunConfig) -> bool:
    """Return whether the run trains with a loader of the user's function whose documents an island cannot split."""
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.titan.loaders.upstream import is_splittable

    return not (is_splittable(inspected_base(run).dataloader) or chat_file(run.training))


def shape_of_base(run: RunConfig) -> Shape | None:
    """Return the shape of the user's model, or None if the settings name another one."""
    from torchtitan_diloco.titan.model.shape import shape_of

    spec = inspected_base(run).model_spec
    return shape_of(spec.model) if (run.model.name, run.model.flavor) == (spec.name, spec.flavor) else None


def loads_tokenizer_files(run: RunConfig) -> bool:
    """Return whether the tokenizer of the user's function loads its files as TorchTitan's does."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    kind = class_of(inspected_base(run).tokenizer)
    loads_others = "_load_tokenizer_from_path" in overridden(kind) or "__init__" in overridden(kind)
    return issubclass(kind, HuggingFaceTokenizer) and not loads_others


def values_of(config: Any) -> dict[str, Any]:
    """Return the value of every dotted TOML key that a ``Trainer.Config`` determines."""
    if V04:
        return _v04().values_of(config)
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
        if loader and is_own(loader):  # without a name, a path that ends in .jsonl would select conversations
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
    from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC

    # Any other policy recomputes a selection of its own.
    modes = {type(None): "none", FullAC.Config: "full", MemoryBudgetAC.Config: "memory_budget"}
    return next((mode for kind, mode in modes.items() if isinstance(section, kind)), "selective")


@contextmanager
def without_hardware() -> Iterator[None]:
    """Let config functions run where torchao or their accelerator is missing: models come without the conversion.

    No TOML value depends on the conversion.
    """
    path = "torchtitan_recipes.tests.models.{}" if V04 else "torchtitan.models.{}.config_registry"
    builder = "build_model_config" if V04 else "model_registry"
    modules = [importlib.import_module(path.format(model)) for model in TEXT_MODELS]

    def plain(registry: Callable[..., Any]) -> Callable[..., Any]:
        def build(flavor: str, **options: Any) -> Any:
            options.pop("converters", None)
            if options.get("attn_backend") == "flex_flash":
                del options["attn_backend"]
            return registry(flavor, **options)

        return build

    with ExitStack() as patches:
        for module in modules:
            patches.enter_context(patch.object(module, builder, plain(getattr(module, builder))))
        for kind in _v04().differences.QUANTIZING_TRANSFORMS if V04 else ():
            patches.enter_context(patch.object(kind, "transform", lambda self, model: model))
        yield


def make_table() -> dict[str, Any]:
    """The content of `CATALOG_FILE`, or on TorchTitan 0.4 of `CATALOG_ADDITIONS`. Takes seconds."""
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan_diloco.titan.model.shape import shape_of

    shapes = {}
    for name in text_models():
        module = importlib.import_module(f"torchtitan.models.{name}")
        build = spec_builder(module, ParallelismConfig())
        shapes[name] = {flavor: asdict(shape_of(build(flavor).model)) for flavor in flavors(module)}
    models = {name: list(shapes.get(name, ())) for name in families()}
    version = importlib.metadata.version("torchtitan")
    if V04:
        shared = json.loads(CATALOG_FILE.read_text(encoding="utf-8"))["models"]
        added = {
            name: {f: shapes[name][f] for f in models[name] if f not in shared.get(name, ())}
            for name in models
        }
        return {"torchtitan": version, "shapes": added}
    with without_hardware():
        values = {name: values_of(function()) for name, function in base_functions().items()}
    default = RunConfig()
    decided = [key for key in keys() if any(key in of_one for of_one in values.values())]
    return {
        "torchtitan": version,
        "models": models,
        "shapes": shapes,
        "keys": decided,
        "bases": {
            name: {key: value for key, value in of_one.items() if value != get(default, key)}
            for name, of_one in values.items()
        },
    }


if __name__ == "__main__":
    (CATALOG_ADDITIONS if V04 else CATALOG_FILE).write_text(
        json.dumps(make_table(), indent=1) + "\n", encoding="utf-8"
    )
