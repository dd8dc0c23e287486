"""Build TorchTitan 0.4's flavors as the models that they were in 0.3."""

import importlib
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common import RMSNorm
from torchtitan.models.common.activation import Softmax
from torchtitan.models.common.feed_forward import DenseFeedForward
from torchtitan.models.common.moe import MoE, RoutedExperts
from torchtitan.models.common.rope import RoPE

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.titan_names import TEXT_MODELS
from torchtitan_diloco.titan.v04 import differences, hash_routing


@dataclass(slots=True)
class ModelSpec:
    """A model's config with its name and flavor."""

    name: str
    flavor: str
    model: Any

    @property
    def state_dict_adapter(self) -> Any:
        return self.model._owner.state_dict_adapter_cls

    def traverse(self, config_cls: Any, *, recurse: bool = False) -> Iterator[Any]:
        return self.model.traverse(config_cls, recurse=recurse)


def sharding_options(section: run.ParallelismConfig) -> dict[str, Any]:
    """Return the parallelism settings that 0.4 builds into a model's config."""
    names = (
        "enable_sequence_parallel",
        "expert_parallel_degree",
        "tensor_parallel_degree",
        "context_parallel_degree",
    )
    return {name: getattr(section, name) for name in names}


def build_flavor(name: str, parallelism: run.ParallelismConfig, flavor: str, **options: Any) -> ModelSpec:
    """Build a flavor with its full context length, and by default with the attention backend of 0.3."""
    build = importlib.import_module(f"torchtitan.models.{name}").build_model_config
    if "attn_backend" in inspect.signature(build).parameters:
        options.setdefault("attn_backend", differences.GPT_OSS_ATTENTION if name == "gpt_oss" else "flex")
    elif "attn_backend" in options:
        raise ValueError(f'"{name}" has one attention backend; remove the suffix of the flavor')
    conversions = options.pop("converters", [])
    model = build(flavor, parallelism=ParallelismConfig(**sharding_options(parallelism)), **options)
    spec = ModelSpec(name, flavor, differences.convert(model, conversions))
    restore_flavor(spec)
    return spec


def configs_in(model: Any, kind: Any) -> list[Any]:
    """Return the configs of a component class within a model's config."""
    return [config for _, config, *_ in model.traverse(kind.Config, recurse=True)]


def restore_flavor(spec: ModelSpec) -> None:
    """Undo later changes to a family that 0.3 has too, and make hash routing the same on all islands."""
    hash_routing.seed_tables(spec.model)
    if spec.name not in TEXT_MODELS:
        return
    for moe in configs_in(spec, MoE):
        moe.load_balance_coeff, moe.router.aux_loss = 1e-3, None
        if spec.name == "deepseek_v3" and spec.flavor in ("debugmodel", "16B"):
            moe.router.score_func, moe.router.route_norm = Softmax.Config(), False
    if spec.name == "deepseek_v3":
        for norm in configs_in(spec, RMSNorm):
            norm.eps = 1e-5
    for rope in configs_in(spec, RoPE):
        if spec.name == "llama3" and rope.scaling not in (None, "none"):
            for name, value in differences.rope_fields("llama", 8.0).items():
                setattr(rope, name, value)
        if (spec.name, spec.flavor) == ("qwen3", "235B-A22B"):
            rope.theta = 5e6
    if spec.name in ("llama3", "deepseek_v3"):
        scale_up_projections(spec.model)


def scale_up_projections(model: Any) -> None:
    """Initialize each up projection like the down projection, whose deviation shrinks with depth."""
    for block in (*configs_in(model, DenseFeedForward), *configs_in(model, RoutedExperts)):
        block.w13.param_init = {"weight": partial(_init_gate_and_up, block.w2.param_init["weight"])}


def _init_gate_and_up(up_init: Any, weight: torch.Tensor) -> None:
    torch.nn.init.trunc_normal_(weight.select(-3, 0), std=0.02)
    up_init(weight.select(-3, 1))


def set_context_length(model: Any, length: int) -> None:
    """Size the model's RoPE caches for sequences of ``length`` tokens."""
    for config in (model, *configs_in(model, RoPE)):
        config.max_context_length = length
