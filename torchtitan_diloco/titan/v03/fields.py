"""Translate a run's settings into the component configs of TorchTitan 0.3."""

from dataclasses import dataclass, fields, replace
from typing import Any

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.metrics import MetricsProcessor
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig
from torchtitan.components.validate import Validator
from torchtitan.config.configs import (
    CommConfig,
    CompileConfig,
    DebugConfig,
    ParallelismConfig,
    TrainingConfig,
)
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC
from torchtitan.hf_datasets.text_datasets import DATASETS, HuggingFaceTextDataLoader
from torchtitan.tools.profiler import Profiler

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.data.reading.chat import chat_file, chat_files, open_conversations
from torchtitan_diloco.island.muon import Muon, split_group
from torchtitan_diloco.titan.generate_catalog import values_of
from torchtitan_diloco.titan.optimizers import GroupedOptimizers, container_options
from torchtitan_diloco.titan.own_code.classes import HYPERPARAMETERS, class_of, is_own, reads_own_data
from torchtitan_diloco.titan.sections import (
    adam_arguments,
    changed_keys,
    from_section,
    initial_load,
    kept_class,
    optimizer_changes,
    refused_by_torchtitan,
    require_dataset,
    require_one_group,
    require_places,
    with_values,
)
from torchtitan_diloco.titan.v03.chat import ChatLoader


def fill_fields(cls: type, c: RunConfig, base: Any, classes: dict[str, Any], given: dict[str, Any]) -> None:
    """Add the missing fields of the trainer's config ``cls`` to ``given``. Raises UserError.

    Each component starts from that of ``base``, and keeps its class.
    """
    before = values_of(base) if base else {}

    def fill(name: str, component: type, section: Any, **other: Any) -> None:
        if name not in given:
            start = getattr(base, name, None)
            with refused_by_torchtitan(name):
                given[name] = from_section(kept_class(component, start), section, start, **other)

    balancer = c.parallelism.context_parallel_load_balancer
    fill("training", TrainingConfig, c.training)
    fill(
        "parallelism",
        ParallelismConfig,
        c.parallelism,
        context_parallel_load_balancer=None if balancer == "none" else balancer,
    )
    fill(
        "compile",
        CompileConfig,
        c.compile,
        enable_async_tensor_parallel=c.parallelism.enable_async_tensor_parallel,
    )
    fill("comm", CommConfig, c.comm)
    fill("metrics", classes["metrics"] or MetricsProcessor, c.metrics)
    fill("profiler", Profiler, c.profiling)
    loading = initial_load(c.checkpoint, keeps=is_user_base(c.job.base))
    fill("checkpoint", classes["checkpoint"] or CheckpointManager, c.checkpoint, **loading)
    fill(
        "debug",
        DebugConfig,
        c.debug,
        print_config=c.job.print_config,
        save_config_file=c.job.save_config_file,
    )
    is_muon = c.optimizer.name == "Muon" and before.get("optimizer.name") != "Muon"
    adam = GroupedOptimizers if c.optimizer.param_groups else OptimizersContainer
    container = MuonOptimizers if is_muon else adam
    groups = _param_groups(c, base, before)
    fill(
        "optimizer",
        container,
        c.optimizer,
        param_groups=groups,
        **container_options(c, container, len(groups)),
    )
    fill("lr_scheduler", LRSchedulersContainer, c.lr_scheduler)
    if "dataloader" not in given:
        given["dataloader"] = _loader(c, "training", base and base.dataloader, before)
    loaders = {}
    if base is None or not reads_own_data(base.validator):
        loaders["dataloader"] = _loader(c, "validation", base and base.validator.dataloader, before)
    elif start := getattr(base.validator, "dataloader", None):
        loaders["dataloader"] = _changed_loader(c, "validation", start, before)
    fill("validator", classes["validator"] or Validator, c.validation, **loaders)
    if "activation_checkpoint" not in given:
        given["activation_checkpoint"] = _activation_checkpoint(c, base, before)


def _param_groups(config: RunConfig, base: Any, before: dict[str, Any]) -> list[Any]:
    o = config.optimizer
    if base is not None:
        groups: list[Any] = base.optimizer.param_groups
        own = class_of(base.optimizer).__name__ if is_own(base.optimizer) else ""
        arguments = groups[-1].optimizer_kwargs if groups else {}
        # A user's container may build Adam, whose arguments all have defaults.
        is_adam = groups and groups[-1].optimizer_name in ("Adam", "AdamW")
        places = {
            *arguments,
            *(f.name for f in fields(base.optimizer)),
            *(HYPERPARAMETERS if is_adam else ()),
        }
        changes = optimizer_changes(config, before, own, places)
        if not changes or (own and not groups):
            return groups
        require_one_group(config, len(groups))
        if groups and (own or "name" not in changes):
            changed = adam_arguments(o, set(changes) - {"name"}, arguments.get("betas", ()))
            taken = {name: value for name, value in changed.items() if is_adam or name in arguments}
            return [replace(groups[0], optimizer_kwargs=arguments | taken)]
    return [
        ParamGroupConfig(
            pattern=r".*", optimizer_name=o.name, optimizer_kwargs=adam_arguments(o, HYPERPARAMETERS)
        )
    ]


def _activation_checkpoint(config: RunConfig, base: Any, before: dict[str, Any]) -> Any:
    section = config.activation_checkpoint
    if section.mode == "none":
        return None
    start = base.activation_checkpoint if before.get("activation_checkpoint.mode") == section.mode else None
    policies = {"selective": SelectiveAC, "full": FullAC, "memory_budget": MemoryBudgetAC}
    target = type(start) if start else policies[section.mode].Config
    key = "per_op_sac_force_recompute_mm_shapes_by_fqns"
    fqns = {}
    if issubclass(target, SelectiveAC.Config):
        fqns["force_recompute_mm_shapes_by_fqns"] = list(getattr(section, key))
    elif section.mode == "selective":
        changed = changed_keys(config, before, "activation_checkpoint", [key])
        require_places("activation_checkpoint", changed, (), class_of(target).__name__)
    return from_section(target, section, start, **fqns)


def _loader(config: RunConfig, name: str, start: Any, before: dict[str, Any]) -> Any:
    """Configure the loader of a section. That of job.base is kept, unless the file names a dataset that it cannot read."""
    section = getattr(config, name)
    infinite = name == "training"
    is_named = changed_keys(config, before, name, ["dataset"]) and section.dataset != ""
    if (file := chat_file(section)) and (is_named or not (start and is_own(start))):
        opened = open_conversations(file, config) if file in chat_files(config) else None
        return from_section(
            ChatLoader.Config, section.dataloader, file=file, infinite=infinite, opened=opened
        )
    is_text = isinstance(start, HuggingFaceTextDataLoader.Config)
    takes_names = is_text or (start and is_own(start) and start.dataset)
    if start and (takes_names or not is_named or section.dataset == type(section)().dataset):
        loader = _changed_loader(config, name, start, before)
    else:
        loader = from_section(
            HuggingFaceTextDataLoader.Config,
            section.dataloader,
            dataset=section.dataset,
            dataset_path=section.dataset_path,
            infinite=infinite,
        )
    is_read = config.validation.enable if name == "validation" else True
    if is_read and type(loader) is HuggingFaceTextDataLoader.Config and is_user_base(config.job.base):
        require_dataset(name, loader.dataset, DATASETS)
    return loader


def _changed_loader(config: RunConfig, name: str, start: Any, before: dict[str, Any]) -> Any:
    """Return the loader of job.base with the values that the file changes."""
    options = changed_keys(config, before, f"{name}.dataloader", [f.name for f in fields(run.LoaderConfig)])
    data = changed_keys(config, before, name, ["dataset", "dataset_path"])
    return with_values(with_values(start, name, data), f"{name}.dataloader", options)


class MuonOptimizers(GroupedOptimizers):
    """Muon for the matrices of the transformer layers and AdamW for the rest, as in MuLoCo (arXiv:2505.23725).

    Each parameter group is configured with AdamW's arguments, and split between the two optimizers.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(GroupedOptimizers.Config):
        """No further fields."""

    @staticmethod
    def _resolve_optimizer_factory(name: str) -> Any:
        return Muon if name == "Muon" else OptimizersContainer._resolve_optimizer_factory(name)

    @staticmethod
    def _build_param_groups(*arguments: Any) -> tuple[dict[str, list[Any]], dict[str, list[str]]]:
        groups, patterns = OptimizersContainer._build_param_groups(*arguments)
        for group, pattern in zip(groups.pop("Muon"), patterns.pop("Muon"), strict=True):
            dimensions = {name: p.ndim for name, p in zip(group["param_names"], group["params"], strict=True)}
            for optimizer, members in split_group(group, dimensions).items():
                groups[optimizer].append(members)
                patterns[optimizer].append(pattern)
        return groups, patterns
