"""Everything in which TorchTitan 0.5 differs from 0.4. The other modules of the adapter use 0.4's terms on both."""

import logging
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from operator import attrgetter
from typing import Any

import torch
from torchtitan.config import configs, transform
from torchtitan.models.common import activation, attention, rope
from torchtitan.models.common.attention import cp_attention
from torchtitan.observability import metrics, profiler, structured_logger

from torchtitan_diloco.config.hf_config import LLAMA3_ROPE
from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.titan_names import text_models
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import V05

# ---- names -------------------------------------------------------------------------------------------------------------

if V05:
    from torchtitan.distributed.accelerator_graph import accelerator_graphs_supported as graphs_supported
    from torchtitan.models.common.mtp import MTPCrossEntropyLoss as MTPLoss
    from torchtitan.models.common.mtp import get_mtp_token_counts

    DenseMXFP8 = transform.MXFP8LinearTransform
    GroupedMXFP8 = transform.MXFP8GroupedLinearTransform
    QUANTIZING_TRANSFORMS = transform.QuantizationTransform.__subclasses__()
    WINDOWED_ATTENTION = {
        attention.SlidingWindowVarlenInnerAttention: cp_attention.UlyssesSlidingWindowVarlenInnerAttention
    }
else:
    from torchtitan.distributed.cuda_graph import cuda_graphs_supported as graphs_supported
    from torchtitan.models.deepseek_v3.mtp import MTPLoss, get_mtp_token_counts

    DenseMXFP8 = transform.MXFP8LinearConverter.Config
    GroupedMXFP8 = transform.MXFP8GroupedLinearConverter.Config
    QUANTIZING_TRANSFORMS = []
    WINDOWED_ATTENTION = {}

__all__ = ["MTPLoss", "get_mtp_token_counts", "graphs_supported"]

GRAPH = "accelerator_graph" if V05 else "cuda_graph"
"""The word for a CUDA graph in the names of settings and arguments."""
COMPILED_REGIONS = "local_compile.regions" if V05 else "local_compile_regions"
"""Path in a model's config."""
GPT_OSS_ATTENTION = "flex" if V05 else "varlen"
"""0.5 trains its attention sinks with varlen attention only on GPUs that have FlashAttention 4."""
NO_METRICS: tuple[Any, ...] = ([], 0) if V05 else ([],)
"""The fields of a ``ForwardBackwardResult`` after its loss."""

# ---- settings ----------------------------------------------------------------------------------------------------------

MOVED = {
    "max_context_length": "model.max_context_length",
    "disable_cuda_graphs": "training.disable_accelerator_graphs",
    "cuda_graph_per_microbatch_group": "training.accelerator_graph_per_microbatch_group",
    "enable_cpu_offload": "parallelism.fsdp_enable_cpu_offloading",
    "dtype": "precision.dtype",
    "mixed_precision_param": "precision.param_dtype",
    "mixed_precision_reduce": "precision.reduce_dtype",
}
"""The fields of 0.4's ``TrainingConfig`` that 0.5 has elsewhere in the trainer's config."""
GRAPH_OPTIONS = (
    ("accelerator_graph_per_microbatch_group", "enable_accelerator_graph")
    if V05
    else ("cuda_graph_per_microbatch_group", "enable_cuda_graph")
)
"""The fields that TorchTitan refuses if CUDA graphs are off."""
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
"""Keys of [profiling], with their names in the config of each of 0.5's profilers."""
_LOGGERS = {"enable_tensorboard": metrics.TensorBoardLogger, "enable_wandb": metrics.WandBLogger}


def alias(path: str) -> Any:
    """Return a writable property for the attribute at a dotted path."""
    # A dataclass with slots inspects the code of its properties, so the getter must be a plain function.
    return property(lambda self: attrgetter(path)(self), lambda self, value: assign(self, path, value))


def assign(root: Any, path: str, value: Any) -> None:
    """Set the attribute at a dotted path."""
    owner, _, name = path.rpartition(".")
    setattr(attrgetter(owner)(root) if owner else root, name, value)


class TrainingConfig(configs.TrainingConfig):
    """Answers to the names in ``MOVED``, once ``root`` is the trainer's config that holds it."""

    root: Any


for _name, _path in MOVED.items() if V05 else ():
    setattr(TrainingConfig, _name, alias(f"root.{_path}"))


def moved_fields(name: str, config: run.RunConfig, own: Any) -> dict[str, Any]:
    """Return the fields of the trainer's component ``name`` that have no namesake in its TOML section."""
    training = config.training
    if not V05:
        return {"max_context_length": training.seq_len} if name == "training" else {}
    if name == "profiler":
        return _profilers(config.profiling, own and own.profiler.trace)
    return {
        path.partition(".")[2]: getattr(training, key)
        for key, path in MOVED.items()
        if path.startswith(f"{name}.") and hasattr(training, key)
    }


def added_components() -> dict[str, type]:
    """Return the config classes of the trainer's components that no TOML section is named after."""
    return {"precision": configs.PrecisionConfig} if V05 else {}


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
    if not V05:
        return {"training.seq_len": base.training.max_context_length}
    found = {f"training.{key}": attrgetter(path)(base) for key, path in MOVED.items()}
    found["training.seq_len"] = base.recipe_length
    for key, kind in _LOGGERS.items():
        found[f"metrics.{key}"] = any(type(each) is kind.Config for each in base.metrics.loggers)
    for switch, tool, names in (
        ("enable_profiling", base.profiler.trace, _TRACE),
        ("enable_memory_snapshot", base.profiler.memory_snapshot, _SNAPSHOT),
    ):
        found[f"profiling.{switch}"] = tool is not None
        found |= {f"profiling.{old}": getattr(tool, new) for old, new in names.items() if tool}
    return found


def takes_memory_snapshots(config: Any) -> bool:
    return bool(config.profiler.memory_snapshot if V05 else config.profiler.enable_memory_snapshot)


def require_supported(config: Any, source: str) -> None:
    """Raise UserError if a trainer's config, made by ``source``, uses an addition of 0.5 that islands do not support."""
    if V05 and (names := ", ".join(_unsupported(config))):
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


# ---- models ------------------------------------------------------------------------------------------------------------

_ROPE = {"scaling": "none", "scaling_factor": 8.0, **LLAMA3_ROPE, "rope_factor": 1.0}
_ROPE |= {"beta_fast": 32.0, "beta_slow": 1.0, "original_seq_len": 4096, "truncate": True}
"""The fields of RoPE's scaling with their defaults, as a model's identity records them."""


def details(config: Any) -> dict[str, Any]:
    """Return the fields, by 0.4's names, that 0.5 keeps in another form in this part of a model's config."""
    if V05 and isinstance(config, activation.ClampedSwiGLU.Config | activation.LimitedSwiGLU.Config):
        return {"swiglu_limit": config.limit}
    if not (V05 and isinstance(config, rope.RoPE.Config)):
        return {}
    if config.scaling is None:
        return dict(_ROPE)
    is_yarn = isinstance(config.scaling, rope.YaRNScalingConfig)
    values = asdict(config.scaling) | {"scaling": "yarn" if is_yarn else "llama"}
    values["rope_factor" if is_yarn else "scaling_factor"] = values.pop("factor")
    return _ROPE | values


def rope_fields(scaling: str, scaling_factor: float) -> dict[str, Any]:
    """Return the fields of a RoPE config for the scaling "llama" or "none"."""
    if V05:
        return {"scaling": None if scaling == "none" else rope.Llama3ScalingConfig(factor=scaling_factor)}
    return {"scaling": scaling, "scaling_factor": scaling_factor}


def window_of(inner: Any) -> int:
    """Return the tokens that a query of an inner attention sees, including itself; 0 = its whole document."""
    window = getattr(inner, "sliding_window_size" if V05 else "window_size", 0)
    return window[0] + 1 if isinstance(window, tuple) else window


def attention_metadata(model: Any, positions_T: torch.Tensor, length: int) -> Any:
    """Return a model's attention masks for sequences of ``length`` tokens. 0.5 reads that from the model's config."""
    return model._get_attention_metadata(positions_T, **({} if V05 else {"max_context_length": length}))


def convert(model: Any, conversions: list[Any]) -> Any:
    """Return a model's config after the conversions that ``DenseMXFP8`` and ``GroupedMXFP8`` have made."""
    if V05:
        return transform.transform_model_config_(model, conversions)
    transform.validate_converter_compatibility(conversions)
    for conversion in conversions:
        model = conversion.build().convert(model)
    return model


def size_of(config: Any, length: int) -> tuple[int, int]:
    """Return a model's parameters, and its FLOPs per token in sequences of ``length`` tokens."""
    with torch.device("meta"):
        model = config.build()
    if not V05:
        return config.get_nparams_and_flops(model, length)
    estimator = config.build_flops_estimator(model, seq_len=length)
    return config.get_parameter_counts(model)[0], _flops_per_token(estimator, length)


def flops_per_token(engine: Any) -> int:
    if not V05:
        return engine.num_flops_per_token
    return _flops_per_token(engine.flops_estimator, engine.model_config.max_context_length)


def _flops_per_token(estimator: Any, length: int) -> int:
    """Count a token that attends to a whole sequence, as earlier versions do, so that all islands' MFU is comparable."""
    last = torch.tensor([length - 1])
    return estimator({"input": last, "positions": last, "padding_mask": torch.tensor([False])})


# ---- metrics -----------------------------------------------------------------------------------------------------------


class Loggers(list[Any]):
    """Passes each call on to several loggers."""

    add_logger = list.append

    def log(self, values: dict[str, Any], step: int) -> None:
        for logger in self:
            logger.log(values, step)

    def close(self) -> None:
        for logger in self:
            logger.close()


class _Metrics05(metrics.MetricsProcessor):
    """Logs each step at once, through ``log`` and ``logger``.

    0.5 would emit a step during the next one. By then a sync has used its loss, and the island may be at another step.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(metrics.MetricsProcessor.Config):
        enable_tensorboard: bool = False
        enable_wandb: bool = False

    num_flops_per_token: int

    def __init__(self, config: Config, **arguments: Any) -> None:
        # The two switches select among TorchTitan's loggers, and any other logger is the user's.
        known = [kind.Config for kind in _LOGGERS.values()]
        others = [each for each in config.loggers if type(each) not in known]
        super().__init__(replace(config, loggers=others), **arguments)  # type: ignore[call-arg]
        self.logger = self._build_metric_logger(config=config, **arguments)
        self.loggers.append(self.logger)

    def _build_metric_logger(self, *, config: Any, **arguments: Any) -> Any:
        wanted = [kind.Config() for key, kind in _LOGGERS.items() if getattr(config, key)]
        try:
            # Only TorchTitan's constructor knows which ranks write, and where.
            return Loggers(
                wanted and metrics.MetricsProcessor(replace(config, loggers=wanted), **arguments).loggers
            )
        except Exception:  # as in earlier versions, training goes on if W&B is unreachable
            logging.getLogger(__name__).exception("the curves are not written")
            return Loggers()

    def log_async(self, step: int, *values: torch.Tensor, extra_metrics: Any = None, **named: Any) -> None:
        scalars = named.get("trace_scalars") or {}
        structured_logger.log_trace_scalar({name: value.item() for name, value in scalars.items()})
        self.log(step, *map(float, values), extra_metrics=extra_metrics)

    def log(self, step: int, *values: Any, **named: Any) -> None:
        flops = self.num_flops_per_token * self.ntokens_since_last_log
        super().log_async(step, *values, **named, num_flops=flops)
        self.flush()


Metrics: Any = _Metrics05 if V05 else metrics.MetricsProcessor
