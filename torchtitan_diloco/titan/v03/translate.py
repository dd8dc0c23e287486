"""From our configuration to TorchTitan 0.3's."""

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
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader
from torchtitan.tools.profiler import Profiler

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.chat import chat_file, chat_files, open_conversations
from torchtitan_diloco.titan.errors import refused_by_torchtitan
from torchtitan_diloco.titan.generate_catalog import optimizer_values
from torchtitan_diloco.titan.muon import MuonOptimizers
from torchtitan_diloco.titan.param_groups import GroupedOptimizers, container_options
from torchtitan_diloco.titan.sections import config_class, from_section, initial_load, keeps_groups
from torchtitan_diloco.titan.v03.chat import ChatLoader


def fill_fields(cls: type, c: RunConfig, base: Any, classes: dict[str, Any], given: dict[str, Any]) -> None:
    """Add the missing fields of the trainer's config ``cls`` to ``given``. Raises UserError."""

    def fill(name: str, component: type, section: Any, **other: Any) -> None:
        if name not in given:
            with refused_by_torchtitan(name):
                given[name] = from_section(
                    config_class(component), section, getattr(base, name, None), **other
                )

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
    fill("profiler", classes["profiler"] or Profiler, c.profiling)
    fill("checkpoint", classes["checkpoint"] or CheckpointManager, c.checkpoint, **initial_load(c.checkpoint))
    fill(
        "debug",
        DebugConfig,
        c.debug,
        print_config=c.job.print_config,
        save_config_file=c.job.save_config_file,
    )
    adam = GroupedOptimizers if c.optimizer.param_groups else OptimizersContainer
    container = classes["optimizer"] or (MuonOptimizers if c.optimizer.name == "Muon" else adam)
    groups = _param_groups(c, base)
    fill(
        "optimizer",
        container,
        c.optimizer,
        param_groups=groups,
        **container_options(c, container, len(groups)),
    )
    fill("lr_scheduler", classes["lr_scheduler"] or LRSchedulersContainer, c.lr_scheduler)
    t, v = c.training, c.validation
    if "dataloader" not in given:
        given["dataloader"] = _loader(c, t, base.dataloader if base else None, infinite=True)
    validation_loader = _loader(c, v, base.validator.dataloader if base else None, infinite=False)
    fill("validator", classes["validator"] or Validator, v, dataloader=validation_loader)
    if "activation_checkpoint" not in given:
        given["activation_checkpoint"] = _activation_checkpoint(c, base)


def _param_groups(config: RunConfig, base: Any) -> list[Any]:
    o = config.optimizer
    kwargs = {"lr": o.lr, "betas": (o.beta1, o.beta2), "eps": o.eps, "weight_decay": o.weight_decay}
    if base is not None:
        groups: list[Any] = base.optimizer.param_groups
        if keeps_groups(config, len(groups), optimizer_values(groups[-1])):
            return groups
    return [ParamGroupConfig(pattern=r".*", optimizer_name=o.name, optimizer_kwargs=kwargs)]


def _activation_checkpoint(config: RunConfig, base: Any) -> Any:
    section = config.activation_checkpoint
    if section.mode == "none":
        return None
    target = {"selective": SelectiveAC, "full": FullAC, "memory_budget": MemoryBudgetAC}[section.mode].Config
    start = getattr(base, "activation_checkpoint", None)
    fqns = {}
    if section.mode == "selective":
        fqns["force_recompute_mm_shapes_by_fqns"] = list(section.per_op_sac_force_recompute_mm_shapes_by_fqns)
    return from_section(target, section, start if isinstance(start, target) else None, **fqns)


def _loader(
    config: RunConfig, section: run.TrainingConfig | run.ValidationConfig, start: Any, *, infinite: bool
) -> Any:
    """Configure TorchTitan's text loader. A custom loader of job.base is kept unless a dataset is named."""
    if file := chat_file(section):
        opened = open_conversations(file, config) if file in chat_files(config) else None
        return from_section(
            ChatLoader.Config, section.dataloader, file=file, infinite=infinite, opened=opened
        )
    target, named = HuggingFaceTextDataLoader.Config, section.dataset not in ("", type(section)().dataset)
    if start is not None and type(start) is not target and not named:
        return from_section(type(start), section.dataloader, start, dataset_path=section.dataset_path)
    return from_section(
        target,
        section.dataloader,
        dataset=section.dataset,
        dataset_path=section.dataset_path,
        infinite=infinite,
    )
