"""TorchTitan's model for ``transformers``, changed so that it trains the model that ``transformers`` would load.

As it comes, that backend hands every layer the same mask, unties tied embeddings, drops biases, leaves some buffers
uninitialized, patches the classes of ``transformers`` for the whole process, and runs code from the model's folder.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import torch
import torch._dynamo
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.experiments.transformers_modeling_backend.model import HFTransformerModel, SliceableModuleDict
from torchtitan.experiments.transformers_modeling_backend.module_conversion import convert_hf_to_module
from torchtitan.experiments.transformers_modeling_backend.parallelize import apply_fsdp
from transformers import masking_utils
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightRenaming

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.titan import FLEX_HEAD_DIM
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS
from torchtitan_diloco.titan.api import ModelSpec
from torchtitan_diloco.titan.cpu import accelerator_present
from torchtitan_diloco.titan.hf.building import causal_lm, constructed_values, loaded_config
from torchtitan_diloco.titan.utils import canonical_fqn
from torchtitan_diloco.util.versions import TITAN_03

if TYPE_CHECKING or TITAN_03:
    from torchtitan.protocols.model import BaseModel
    from torchtitan.protocols.state_dict_adapter import StateDictAdapter
else:
    from torchtitan.models.base.model import BaseModel
    from torchtitan.models.base.state_dict_adapter import StateDictAdapter

GRAPHS_PER_LAYER = 8
"""Dynamo's default for one function. It covers training, validation and other batch sizes."""


def allow_graphs(layers: int) -> None:
    """Raise Dynamo's limit of graphs, beyond which a job would end, so that each layer has a limit of its own.

    All layers share one function, but another window or RoPE needs other graphs.
    """
    config = torch._dynamo.config
    config.recompile_limit = max(config.recompile_limit, GRAPHS_PER_LAYER * layers)
    config.accumulated_recompile_limit = max(config.accumulated_recompile_limit, config.recompile_limit)


@contextmanager
def _always_packed() -> Iterator[None]:
    """Give a batch without a document boundary the same kind of mask as any other, so that it needs no other graph.

    ``transformers`` has no option for that.
    """
    original = masking_utils.find_packed_sequence_indices

    def documents(position_ids: torch.Tensor) -> torch.Tensor:
        found = original(position_ids)
        return position_ids.new_zeros(position_ids.shape, dtype=torch.int64) if found is None else found

    masking_utils.find_packed_sequence_indices = documents
    try:
        yield
    finally:
        masking_utils.find_packed_sequence_indices = original


def parallelize_03(model: Any, *, parallel_dims: Any, training: Any, parallelism: Any, **options: Any) -> Any:
    """Apply activation checkpointing, compilation and FSDP, as the ``parallelize_fn`` for TorchTitan 0.3."""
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
    """Apply activation checkpointing and FSDP, as the model's method ``parallelize`` for TorchTitan 0.5."""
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
    """Apply only the backend's FSDP, because its whole parallelization function unties the embeddings."""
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


class Adapter(StateDictAdapter):
    """Converts between TorchTitan's names and those under which ``transformers`` saves. It saves tied embeddings once."""

    def __init__(self, model_config: Any, hf_assets_path: str | None) -> None:
        super().__init__(model_config, hf_assets_path)
        with torch.device("meta"):
            model = model_config.build()
        self._is_tied = model.enable_weight_tying
        paths = {module: path for path, module in model.model.named_modules()}
        modules = {name: paths[module] for name, module in model.named_children()}
        conversions = get_model_conversion_mapping(model.model, add_legacy=False)
        self._on_load = [each for each in conversions if isinstance(each, WeightRenaming)]
        # Its subclasses read the files of other models, and transformers does not write those.
        on_save = [each.reverse_transform() for each in reversed(conversions) if type(each) is WeightRenaming]
        if len(self._on_load) < len(conversions):  # the names alone do not give that format
            on_save = []
        in_model = {name: _renamed(name, modules) for name in model.state_dict()}
        self._saved_paths = {path: _converted(path, on_save) for path in in_model.values()}
        self._saved = {name: self._saved_paths[path] for name, path in in_model.items()}

    def saved_name(self, stored: str) -> str:
        """Return the name in `to_hf` of the tensor that ``transformers`` would load from a stored one."""
        return self._saved_paths.get(_converted(stored, self._on_load), stored)

    def to_hf(self, state_dict: dict[str, Any], **_: Any) -> dict[str, Any]:
        return {
            self._saved[name]: tensor
            for name, tensor in state_dict.items()
            if not (self._is_tied and name == "lm_head.weight")
        }

    def from_hf(self, hf_state_dict: dict[str, Any], **_: Any) -> dict[str, Any]:
        names = {saved: name for name, saved in self._saved.items()}
        state_dict = {names[saved]: tensor for saved, tensor in hf_state_dict.items()}
        if self._is_tied and "tok_embeddings.weight" in state_dict:
            state_dict["lm_head.weight"] = state_dict["tok_embeddings.weight"]
        return state_dict


def _converted(name: str, renamings: list[Any]) -> str:
    for renaming in renamings:
        name, _ = renaming.rename_source_key(name)
    return name


def _renamed(name: str, modules: dict[str, str]) -> str:
    return re.sub(rf"^({'|'.join(map(re.escape, modules))})(?=\.)", lambda found: modules[found[1]], name)


class TransformersModel(HFTransformerModel):
    """Its modules have the names of TorchTitan's decoders: ``tok_embeddings``, ``layers``, ``norm`` and ``lm_head``."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseModel.Config):
        hf_fields: dict[str, Any]
        """The content of the model's config.json."""
        attention: str = "sdpa"
        """The attention implementation of ``transformers``."""
        as_09: bool = False
        """Whether ``model.hf_behavior`` is "0.9"."""

        @property
        def vocab_size(self) -> int:
            return hf_config.transformers_shape(self.hf_fields).vocab_size

        @property
        def exported_fields(self) -> dict[str, Any]:
            """The config.json from which ``transformers`` loads the model that trains."""
            fields = self.hf_fields
            if self.as_09 and loaded_config(fields).model_type != fields["model_type"]:
                # Such a run built the declared family. A Mistral ignores layer types, but loads as a Ministral with them.
                return {name: value for name, value in fields.items() if name != "layer_types"}
            return fields

        def update_from_config(self, **_: Any) -> None:
            """Nothing depends on the trainer's config."""

        def get_nparams_and_flops(self, model: Any, seq_len: int) -> tuple[int, int]:
            """Count the FLOPs of a token as TorchTitan does for a dense model, without the attention windows."""
            shape = hf_config.transformers_shape(self.hf_fields)
            parameters = sum(each.numel() for each in model.parameters())
            lookups = 0 if model.enable_weight_tying else model.tok_embeddings.weight.numel()
            attention = shape.n_layers * shape.n_heads * shape.head_dim * seq_len
            return parameters, 6 * (parameters - lookups) + 12 * attention

        def get_parameter_counts(self, model: Any) -> tuple[int, int]:
            parameters, _ = self.get_nparams_and_flops(model, 0)
            return parameters, parameters

        def build_flops_estimator(self, model: Any, *, seq_len: int) -> Callable[[Any], int]:
            _, per_token = self.get_nparams_and_flops(model, seq_len)
            return lambda batch: per_token * batch["input"].numel()

    if not TITAN_03:
        state_dict_adapter_cls = Adapter
        parallelize = parallelize_05

    def __init__(self, config: Config) -> None:
        BaseModel.__init__(self)  # the backend's own constructor applies the patches
        self._build = partial(causal_lm, config.hf_fields, config.attention, config.as_09)
        # Only its parts are registered, so that each tensor has one name.
        object.__setattr__(self, "model", self._build())
        self.layers = SliceableModuleDict({str(i): layer for i, layer in enumerate(self.model.model.layers)})
        self._modules.update(self.named_children())
        self.enable_weight_tying = self.lm_head.weight is self.tok_embeddings.weight

    def train(self, mode: bool = True) -> Self:
        self.model.train(mode)
        self.training = mode
        return self

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        with _always_packed():
            return super().forward(*args, **kwargs)

    def get_attention_masks(self, positions: torch.Tensor) -> None:
        """Leave the masks to ``transformers``, which finds documents by their positions, and knows each layer's window."""

    get_attention_metadata = _get_attention_metadata = get_attention_masks  # its names in TorchTitan 0.5

    @torch.no_grad()
    def init_states(self, *, buffer_device: torch.device | None = None) -> None:
        """Initialize the parameters and buffers as ``transformers`` does, whatever the sharding."""
        constructed = constructed_values(self._build)  # ``_init_weights`` leaves some of these as they are
        paths = {module: canonical_fqn(f"{path}.") for path, module in self.model.named_modules()}

        def initialize(module: nn.Module) -> None:
            with _unsharded(module):
                for name, tensor in (module._parameters | module._buffers).items():
                    if tensor is not None and (value := constructed.get(paths[module] + name)) is not None:
                        tensor.copy_(value)
                self.model._init_weights(module)
            for name, buffer in module.named_buffers(recurse=False) if buffer_device else ():
                setattr(module, name, buffer.to(buffer_device))

        if self.enable_weight_tying:
            self.lm_head.weight = self.tok_embeddings.weight  # ``to_empty`` has separated them
        self.model.apply(initialize)


@contextmanager
def _unsharded(module: nn.Module) -> Iterator[None]:
    """Replace a module's own sharded parameters by whole ones, and afterwards keep this rank's shards of those.

    All ranks have the same seed, so they draw the same whole tensors.
    """
    shards: dict[str, Any] = {
        name: each for name, each in module._parameters.items() if isinstance(each, DTensor)
    }
    for name, shard in shards.items():
        module._parameters[name] = nn.Parameter(
            torch.zeros(shard.shape, dtype=shard.dtype, device=shard.device)
        )
    yield
    for name, shard in shards.items():
        whole = getattr(module, name).detach()
        own = distribute_tensor(whole, shard.device_mesh, shard.placements, src_data_rank=None)
        shard.to_local().copy_(own.to_local())
        module._parameters[name] = shard


def model_config(
    fields: dict[str, Any], attention: str = "sdpa", as_09: bool = False
) -> TransformersModel.Config:
    length = {} if TITAN_03 else {"max_context_length": hf_config.transformers_shape(fields).max_seq_len}
    return TransformersModel.Config(hf_fields=fields, attention=attention, as_09=as_09, **length)


def model_spec(fields: dict[str, Any], as_09: bool = False) -> ModelSpec:
    config = model_config(fields, _attention(fields, as_09), as_09)
    if TITAN_03:
        return ModelSpec(
            name=TRANSFORMERS,
            flavor=fields["model_type"],
            model=config,
            parallelize_fn=parallelize_03,
            pipelining_fn=None,
            post_optimizer_build_fn=None,
            state_dict_adapter=Adapter,
        )
    return ModelSpec(TRANSFORMERS, fields["model_type"], config)


def _attention(fields: dict[str, Any], as_09: bool) -> str:
    """Choose FlexAttention on an accelerator, since SDPA would need a dense mask for each sequence."""
    can_use_flex = hf_config.transformers_shape(fields).head_dim >= FLEX_HEAD_DIM and not fields.get(
        "attention_dropout"
    )
    if not (accelerator_present() and can_use_flex):
        return "sdpa"
    with torch.device("meta"):
        return "flex_attention" if causal_lm(fields, "eager", as_09)._supports_flex_attn else "sdpa"
