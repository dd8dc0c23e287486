"""Build TorchTitan's flavors as the models that they were in 0.3, with the run's settings.

TorchTitan expresses several settings in the model's config, which `apply_settings` changes.
"""

import importlib
import inspect
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any

import torch
import xxhash
from torch import nn
from torchtitan.config import transform
from torchtitan.config.override import derive
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common import RMSNorm, attention
from torchtitan.models.common.activation import Softmax
from torchtitan.models.common.attention import cp_attention, cp_mla
from torchtitan.models.common.attention.mla import MLAAttention
from torchtitan.models.common.feed_forward import DenseFeedForward
from torchtitan.models.common.moe import MoE, RoundRobinTokenChoiceTopKRouter, RoutedExperts, token_dispatcher
from torchtitan.models.common.rope import RoPE
from torchtitan.models.deepseek_v4.moe import DeepSeekV4Router

from torchtitan_diloco.config.schema import run
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import TEXT_MODELS
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.island.tensors import modules_of_type
from torchtitan_diloco.outer.spec import HASH_ROUTING
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.installed import internals
from torchtitan_diloco.titan.sections import refused_by_torchtitan

DISPATCHERS = {
    "deepep": token_dispatcher.DeepEPTokenDispatcher,
    "hybridep": token_dispatcher.HybridEPTokenDispatcher,
}

_CONTEXT_PARALLEL = {
    attention.FlexInnerAttention: cp_attention.AllGatherKVFlexInnerAttention,
    attention.SlidingWindowFlexInnerAttention: cp_attention.AllGatherKVSlidingWindowFlexInnerAttention,
    attention.VarlenInnerAttention: cp_attention.UlyssesVarlenInnerAttention,
    MLAAttention: cp_mla.AllGatherKVMLAFlexAttention,
    **internals.WINDOWED_ATTENTION,
}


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
    """Return the parallelism settings that TorchTitan builds into a model's config."""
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
        options.setdefault("attn_backend", internals.GPT_OSS_ATTENTION if name == "gpt_oss" else "flex")
    elif "attn_backend" in options:
        raise ValueError(f'"{name}" has one attention backend; remove the suffix of the flavor')
    conversions = options.pop("converters", [])
    model = build(flavor, parallelism=ParallelismConfig(**sharding_options(parallelism)), **options)
    spec = ModelSpec(name, flavor, internals.convert(model, conversions))
    restore_flavor(spec)
    return spec


def size_of(config: Any, length: int) -> tuple[int, int]:
    """Return a model's parameters, and its FLOPs per token in sequences of ``length`` tokens."""
    with torch.device("meta"):
        model = config.build()
    return internals.parameters_and_flops(config, model, length)


def configs_in(model: Any, kind: Any) -> list[Any]:
    """Return the configs of a component class within a model's config."""
    return [config for _, config, *_ in model.traverse(kind.Config, recurse=True)]


def restore_flavor(spec: ModelSpec) -> None:
    """Undo later changes to a family that 0.3 has too, and make hash routing the same on all islands."""
    seed_routing_tables(spec.model)
    if spec.name not in TEXT_MODELS:
        return
    for moe in configs_in(spec, MoE):
        moe.load_balance_coeff = 1e-3
        moe.router.aux_loss = None
        if spec.name == "deepseek_v3" and spec.flavor in ("debugmodel", "16B"):
            moe.router.score_func = Softmax.Config()
            moe.router.route_norm = False
    if spec.name == "deepseek_v3":
        for norm in configs_in(spec, RMSNorm):
            norm.eps = 1e-5
    for rope in configs_in(spec, RoPE):
        if spec.name == "llama3" and rope.scaling not in (None, "none"):
            for name, value in internals.rope_fields("llama", 8.0).items():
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


def converters(config: RunConfig) -> list[Any]:
    """Configs of TorchTitan's model converters, in the order of model.converters."""
    experts = config.quantize.grouped_mm.mx
    made = {
        "quantize.linear.mx": internals.DenseMXFP8(fqns=list(config.quantize.linear.mx.fqns)),
        "quantize.grouped_mm.mx": internals.GroupedMXFP8(
            recipe_name=experts.recipe_name, pad_multiple=experts.pad_multiple
        ),
    }
    return [made[name] for name in config.model.converters]


def apply_settings(model: Any, config: RunConfig, microbatch_tokens: int) -> None:
    """Set the context length, compilation, routing and communication of ``model``. Raises UserError."""
    p = config.parallelism
    compiled = config.compile.components if config.compile.enable else []
    if config.training.seq_len > model.max_context_length:
        raise UserError(
            f"training.seq_len: exceeds the model's context length; set it to at most {model.max_context_length}"
        )
    set_context_length(model, config.training.seq_len)
    regions = attrgetter(internals.COMPILED_REGIONS)(model)
    regions = [region for region in regions if ("loss" if region == "loss" else "model") in compiled]
    assign(model, internals.COMPILED_REGIONS, regions)
    if config.debug.moe_force_load_balance:
        for moe in configs_in(model, MoE):
            moe.router = derive(moe.router, RoundRobinTokenChoiceTopKRouter.Config)
    transforms = []
    if p.context_parallel_degree > 1 and not configs_in(model, cp_attention.CPInnerAttention):
        transforms.append(transform.ContextParallelTransform(inner_attention_map=_CONTEXT_PARALLEL))
    if p.enable_async_tensor_parallel:
        transforms.append(
            transform.AsyncTensorParallelTransform(
                enable_sequence_parallel=p.enable_sequence_parallel, disable_inplace_wgrad_accum=True
            )
        )
    if dispatcher := DISPATCHERS.get(p.expert_parallel_comm_backend):
        tokens = microbatch_tokens // (p.context_parallel_degree * p.tensor_parallel_degree)
        of_base = configs_in(model, dispatcher)
        for existing in of_base:
            existing.num_max_tokens_per_rank = tokens
        if not of_base:
            transforms.append(
                transform.TokenDispatcherTransform(dispatcher=dispatcher, num_max_tokens_per_rank=tokens)
            )
    with refused_by_torchtitan("parallelism"):
        transform.transform_model_config_(model, transforms)


class SeededRouter(DeepSeekV4Router):
    """DeepSeek V4's hash router, whose table of integers is never exchanged and so must be the same on all islands.

    It draws the table on the CPU from the layer's number, where TorchTitan uses the island's seed and device.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(DeepSeekV4Router.Config):
        """TorchTitan's own fields."""

    def _init_self_buffers(self, *, buffer_device: torch.device | None = None) -> None:
        super()._init_self_buffers(buffer_device=buffer_device)
        if self.hash:
            generator = torch.Generator().manual_seed(self.layer_id)
            for rows in self.tid2eid.split(8192):
                scores = torch.rand(
                    len(rows), self.num_experts, generator=generator, dtype=torch.float64, device="cpu"
                )
                rows.copy_(scores.topk(self.top_k).indices)


def seed_routing_tables(model: Any) -> None:
    """Replace DeepSeek V4's routers in a model's config by `SeededRouter`."""
    for _, moe, *_ in model.traverse(MoE.Config, recurse=True):
        if type(moe.router) is DeepSeekV4Router.Config:
            moe.router = derive(moe.router, SeededRouter.Config)


def routing_agreement(model_parts: Iterable[nn.Module]) -> dict[str, str]:
    """Return a checksum of the hash routing tables for islands to compare, or nothing if the model has none."""
    tables = [router.tid2eid for router in modules_of_type(model_parts, DeepSeekV4Router) if router.hash]
    data = b"".join(local_shard(table).cpu().numpy().tobytes() for table in tables)
    return {HASH_ROUTING: xxhash.xxh3_64_hexdigest(data)} if tables else {}
