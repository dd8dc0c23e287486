"""The TOML keys that TorchTitan's config has in another place. `v04.settings` has the same names for TorchTitan 0.4."""

from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any

from torchtitan.config import configs
from torchtitan.distributed.accelerator_graph import accelerator_graphs_supported as graphs_supported
from torchtitan.observability import profiler

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.titan_names import text_models
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.attributes import alias
from torchtitan_diloco.titan.step_metrics import LOGGERS

__all__ = ["graphs_supported"]

GRAPH = "accelerator_graph"
"""The word for a CUDA graph in the names of settings and arguments."""
GRAPH_OPTIONS = ("accelerator_graph_per_microbatch_group", "enable_accelerator_graph")
"""The fields that TorchTitan refuses if CUDA graphs are off."""
MOVED = {
    "max_context_length": "model.max_context_length",
    "disable_cuda_graphs": "training.disable_accelerator_graphs",
    "cuda_graph_per_microbatch_group": "training.accelerator_graph_per_microbatch_group",
    "enable_cpu_offload": "parallelism.fsdp_enable_cpu_offloading",
    "dtype": "precision.dtype",
    "mixed_precision_param": "precision.param_dtype",
    "mixed_precision_reduce": "precision.reduce_dtype",
}
"""The names that our code reads from ``config.training``, with their paths in the trainer's config."""
ADDED_COMPONENTS = {"precision": configs.PrecisionConfig}
"""The config classes of the trainer's components that no TOML section is named after."""
_TRACE = {
    "save_traces_folder": "save_folder",
    "profile_freq": "freq",
    "profiler_warmup": "warmup",
    "profiler_active": "active",
    "profiler_repeat": "repeat",
    "profiler_skip_first": "skip_first",
    "profiler_skip_first_wait": "skip_first_wait",
}
_SNAPSHOT = {
    "save_memory_snapshot_folder": "save_folder",
    "memory_snapshot_freq": "freq",
    "memory_snapshot_max_entries": "max_entries",
}
"""Keys of [profiling], with their names in the config of each profiler."""


class TrainingConfig(configs.TrainingConfig):
    """Answers to the names in ``MOVED``, once ``root`` is the trainer's config that holds it."""

    root: Any


for _name, _path in MOVED.items():
    setattr(TrainingConfig, _name, alias(f"root.{_path}"))


def moved_fields(name: str, config: run.RunConfig, own: Any) -> dict[str, Any]:
    """Return the fields of the trainer's component ``name`` that have no namesake in its TOML section."""
    training = config.training
    if name == "profiler":
        return _profilers(config.profiling, own and own.profiler.trace)
    return {
        path.partition(".")[2]: getattr(training, key)
        for key, path in MOVED.items()
        if path.startswith(f"{name}.") and hasattr(training, key)
    }


def _profilers(section: run.ProfilingConfig, own_trace: Any) -> dict[str, Any]:
    made = {"trace": None, "memory_snapshot": None}
    if section.enable_profiling:
        values = {new: getattr(section, old) for old, new in _TRACE.items()}
        made["trace"] = replace(own_trace or profiler.KinetoTraceProfiler.Config(), **values)
    if section.enable_memory_snapshot:
        values = {new: getattr(section, old) for old, new in _SNAPSHOT.items()}
        values["freq"] = values["freq"] or section.profile_freq
        made["memory_snapshot"] = profiler.MemorySnapshotProfiler.Config(**values)
    return made


def moved_values(base: Any) -> dict[str, Any]:
    """Return the TOML values that `moved_fields` would turn into the fields of a trainer's config."""
    found = {f"training.{key}": attrgetter(path)(base) for key, path in MOVED.items()}
    found["training.seq_len"] = base.recipe_length
    for key, kind in LOGGERS.items():
        found[f"metrics.{key}"] = any(type(each) is kind.Config for each in base.metrics.loggers)
    for switch, tool, names in (
        ("enable_profiling", base.profiler.trace, _TRACE),
        ("enable_memory_snapshot", base.profiler.memory_snapshot, _SNAPSHOT),
    ):
        found[f"profiling.{switch}"] = tool is not None
        found |= {f"profiling.{old}": getattr(tool, new) for old, new in names.items() if tool}
    return found


def takes_memory_snapshots(config: Any) -> bool:
    return bool(config.profiler.memory_snapshot)


def require_supported(config: Any, source: str) -> None:
    """Raise UserError if a trainer's config, made by ``source``, uses a feature that islands do not support."""
    if names := ", ".join(_unsupported(config)):
        raise UserError(f"{source} uses {names}, which islands do not support; remove that")


def _unsupported(config: Any) -> Iterator[str]:
    module = type(config.model).__module__.split(".")
    if module[:2] == ["torchtitan", "models"] and module[2] not in ("common", *text_models()):
        yield f'the model family "{module[2]}"'
    owners = {
        "vision_processor": [config],
        "model_param_checkpoint_type_map": [config.checkpointer],
        "balancer": [config.dataloader],
        "z_loss_weight": [config.loss, getattr(config.loss, "loss_fn", None)],
        "moment_cpu_offload_fraction": config.optim.optimizer.optimizers,
    }
    yield from (name for name, parts in owners.items() if any(getattr(part, name, None) for part in parts))
