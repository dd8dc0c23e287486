"""Apply activation checkpointing, compilation and the backend's FSDP. The backend's own function unties the embeddings."""

from typing import Any

from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.experiments.transformers_modeling_backend.module_conversion import convert_hf_to_module
from torchtitan.experiments.transformers_modeling_backend.parallelize import apply_fsdp

from torchtitan_diloco.titan.hf.graphs import allow_graphs


def parallelize_03(model: Any, *, parallel_dims: Any, training: Any, parallelism: Any, **options: Any) -> Any:
    """The ``parallelize_fn`` for TorchTitan 0.3."""
    from torchtitan.distributed.compile import apply_compile

    if options["ac_config"] is not None:
        options["ac_config"].build(dump_folder=options["dump_folder"]).apply(model)
    compile_config = options["compile_config"]
    if compile_config.enable and "model" in compile_config.components:
        apply_compile(model, compile_config=compile_config, parallel_dims=parallel_dims)
    dtypes = training.mixed_precision_param, training.mixed_precision_reduce
    offloads = training.enable_cpu_offload
    _shard(
        model,
        parallel_dims,
        parallelism,
        dtypes,
        cpu_offload=offloads,
        enable_symm_mem=parallelism.enable_fsdp_symm_mem,
    )
    return model


def parallelize_05(
    model: Any, *, parallelism_context: Any, precision: Any, parallelism: Any, **options: Any
) -> Any:
    """The model's method ``parallelize`` for TorchTitan 0.5."""
    if options["activation_remat"] is not None:
        convert_hf_to_module(model.layers)
        options["activation_remat"].apply(model)
    _shard(
        model,
        parallelism_context,
        parallelism,
        (precision.param_dtype, precision.reduce_dtype),
        cpu_offload=parallelism.fsdp_enable_cpu_offloading,
        symm_mem_scope=parallelism.fsdp_symm_mem_scope,
    )
    return model


def _shard(model: Any, dims: Any, parallelism: Any, dtypes: tuple[str, str], **options: Any) -> None:
    allow_graphs(len(model.layers))  # transformers compiles FlexAttention even without compile.enable
    apply_fsdp(
        model,
        dims.get_mesh(["dp_replicate", "dp_shard"] if dims.dp_replicate_enabled else ["dp_shard"]),
        param_dtype=TORCH_DTYPE_MAP[dtypes[0]],
        reduce_dtype=TORCH_DTYPE_MAP[dtypes[1]],
        pp_enabled=False,
        reshard_after_forward_policy=parallelism.fsdp_reshard_after_forward,
        **options,
    )
