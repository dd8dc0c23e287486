"""Apply the settings that TorchTitan 0.4 expresses in the model's config."""

from operator import attrgetter
from typing import Any

from torchtitan.config import transform
from torchtitan.config.override import derive
from torchtitan.models.common import attention
from torchtitan.models.common.attention import cp_attention, cp_mla
from torchtitan.models.common.attention.mla import MLAAttention
from torchtitan.models.common.moe import MoE, RoundRobinTokenChoiceTopKRouter, token_dispatcher

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.errors import refused_by_torchtitan
from torchtitan_diloco.titan.v04 import differences
from torchtitan_diloco.titan.v04.model import configs_in, set_context_length

DISPATCHERS = {
    "deepep": token_dispatcher.DeepEPTokenDispatcher,
    "hybridep": token_dispatcher.HybridEPTokenDispatcher,
}

_CONTEXT_PARALLEL = {
    attention.FlexInnerAttention: cp_attention.AllGatherKVFlexInnerAttention,
    attention.SlidingWindowFlexInnerAttention: cp_attention.AllGatherKVSlidingWindowFlexInnerAttention,
    attention.VarlenInnerAttention: cp_attention.UlyssesVarlenInnerAttention,
    MLAAttention: cp_mla.AllGatherKVMLAFlexAttention,
    **differences.WINDOWED_ATTENTION,
}


def converters(config: RunConfig) -> list[Any]:
    """Configs of TorchTitan's model converters, in the order of model.converters."""
    experts = config.quantize.grouped_mm.mx
    made = {
        "quantize.linear.mx": differences.DenseMXFP8(fqns=list(config.quantize.linear.mx.fqns)),
        "quantize.grouped_mm.mx": differences.GroupedMXFP8(
            recipe_name=experts.recipe_name, pad_multiple=experts.pad_multiple
        ),
    }
    return [made[name] for name in config.model.converters]


def apply_settings(model: Any, config: RunConfig, microbatch_tokens: int) -> None:
    """Set the context length, compilation, routing and communication of ``model``. Raises UserError."""
    p, compiled = config.parallelism, config.compile.components if config.compile.enable else []
    if config.training.seq_len > model.max_context_length:
        raise UserError(
            f"training.seq_len: exceeds the model's context length; set it to at most {model.max_context_length}"
        )
    set_context_length(model, config.training.seq_len)
    regions = attrgetter(differences.COMPILED_REGIONS)(model)
    regions = [region for region in regions if ("loss" if region == "loss" else "model") in compiled]
    differences.assign(model, differences.COMPILED_REGIONS, regions)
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
