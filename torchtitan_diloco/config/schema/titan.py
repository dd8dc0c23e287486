"""TorchTitan v0.2.2's TOML sections, with that version's names and defaults, and this package's additions.

A section lists the keys that TorchTitan 0.3.0 can still honour (``titan/translate.py`` maps them); what it cannot
is in ``config/parsing/titan_02.py``.
"""

from dataclasses import dataclass, field
from typing import Annotated, Literal, NewType

from torchtitan_diloco.config.schema.ranges import (
    AT_LEAST_0,
    AT_LEAST_1,
    BELOW_1,
    EDITION,
    FOLDER_NAME,
    FUNCTION_NAMES,
    HUB_REPOSITORY,
    KEPT,
    NOT_EMPTY,
    OF_THE_RUN,
    ONE_MODEL,
    PATTERN,
    PIPELINE_SCHEDULE,
    POSITIVE,
    SAME_SHARDS,
    SAME_UPDATE,
    SECONDS,
    SHARE,
    TOKEN_COUNT,
    WHOLE_SECONDS,
    Agreed,
    Lockstep,
    RunWide,
    at_least,
)
from torchtitan_diloco.store.folder import IslandPaths

Count = NewType("Count", int)
"""An integer that may be written with an exponent, which makes it a float in TOML, or as a string such as "250B"."""


FLEX_HEAD_DIM = 16
"""The smallest head that PyTorch 2.14 compiles FlexAttention for."""


@dataclass(kw_only=True, slots=True)
class JobConfig:
    """[job]"""

    edition: Annotated[int, EDITION, RunWide(OF_THE_RUN)] = 2
    """Leave this out. With 1, a new run begins with the defaults that a file without this key had before release 1.0
    (docs/guides/upgrading.md#changed-defaults)."""
    base: Annotated[str, RunWide(ONE_MODEL)] = ""
    """TorchTitan config function to start from, for instance "llama3.llama3_8b", or "my_module:my_function" for your own. It
    supplies the settings that the file leaves out; "" = none."""
    dump_folder: Annotated[str, NOT_EMPTY] = "./outputs"
    """Folder that holds the run folders; the run's own is `<dump_folder>/<name>`."""
    name: Annotated[str, FOLDER_NAME, RunWide(OF_THE_RUN)] = ""
    """Name of the run and of its folder; "" = the config file's name without `.toml`."""
    description: Annotated[str, RunWide(OF_THE_RUN)] = "default job"
    """Free text, kept in the run folder's config.toml."""
    print_config: bool = False
    """Whether the trainer logs TorchTitan's own resolved config at start."""
    save_config_file: str | None = None
    """Path below the island's folder to which TorchTitan writes its own resolved config as JSON."""
    callbacks: Annotated[list[str], FUNCTION_NAMES] = field(default_factory=list)
    """Functions, as "my_module:my_function", that receive each event of the island in a separate process
    (docs/guides/python.md#callbacks). They can change between jobs."""
    require_hf_export: bool = True
    """`validate` and `slurm submit` refuse a new run whose settings rule out an export for `transformers`
    (docs/reference/models.md#the-export-check)."""


@dataclass(kw_only=True, slots=True)
class ModelConfig:
    """[model]"""

    name: Annotated[str, NOT_EMPTY, Agreed(ONE_MODEL)] = "llama3"
    """TorchTitan model, a module of `torchtitan.models`. A run must set this, the flavor or `job.base`."""
    flavor: Annotated[str, NOT_EMPTY, Agreed(ONE_MODEL)] = "debugmodel"
    """Flavor in that model's registry. TorchTitan 0.2's suffixes `_flex_attn`, `_flex`, `_varlen_attn`, `_varlen` still
    work."""
    flavor_version: Annotated[Literal["auto", "0.3", "installed"], RunWide(ONE_MODEL)] = "0.3"
    """On TorchTitan 0.4 and later, whose definition of a flavor your own job.base gets: that of "0.3", or that of the
    "installed" version. Other runs always have 0.3's. "auto" = the default."""
    hf_assets_path: Annotated[str, NOT_EMPTY] = "bundled:bpe2048"
    """Folder with tokenizer.json (and weights, for an initial load). "bundled:bpe2048" = the shipped
    2,048-entry BPE, which fits `debugmodel`."""
    hf_assets_repo: Annotated[str, HUB_REPOSITORY] = ""
    """The Hugging Face model from which `data prepare FILE` fills `hf_assets_path`, with the weights if the run starts
    from that folder; "" = none."""
    vocab_size: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Rows of the embedding and of the output layer; 0 = the flavor's own."""
    n_layers: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Number of layers; 0 = the flavor's. Use fewer to try a large model's run on a small machine. More than the flavor has
    need a custom shape, which is any key from `hf_config` to `tie_embeddings`."""
    hf_config: Annotated[str, RunWide(ONE_MODEL)] = ""
    """Hugging Face config.json of a dense causal language model, or its folder. For a Llama or Qwen3 that TorchTitan can
    build, it supplies `name` and all sizes that are not set. Any other model is built by `transformers`
    (docs/guides/models.md#other-architectures)."""
    hf_fields: Annotated[str, RunWide(ONE_MODEL)] = ""
    """The content of that config.json for such another model, whose `name` is "transformers". `hf_config` sets it, and
    `init --sites` writes it, so that a machine without the model's folder can read the file."""
    hf_behavior: Annotated[Literal["1.0", "0.9"], RunWide(ONE_MODEL)] = "1.0"
    """A run that began before 1.0 keeps "0.9", so that it goes on as it began. Its model of `transformers` does not train
    the embedding of `pad_token_id`, and is spared the checks that 1.0 added. Do not set it for a new run."""
    dim: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Hidden size; 0 = the flavor's."""
    n_heads: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Query heads; 0 = the flavor's."""
    n_kv_heads: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Key/value heads; 0 = the flavor's, or n_heads if it has no grouped-query attention."""
    head_dim: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Size of a head; 0 = dim / n_heads for llama3, the flavor's for qwen3."""
    ffn_dim: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Inner size of the feed-forward network; 0 = the flavor's."""
    rope_theta: Annotated[float, AT_LEAST_0, Agreed(ONE_MODEL)] = 0.0
    """RoPE base; 0 = the flavor's."""
    rope_scaling: Annotated[float, AT_LEAST_0, Agreed(ONE_MODEL)] = 0.0
    """Factor of Llama 3.1's RoPE scaling; 1 = no scaling, 0 = the flavor's."""
    norm_eps: Annotated[float, AT_LEAST_0, Agreed(ONE_MODEL)] = 0.0
    """Epsilon of RMSNorm; 0 = the flavor's."""
    max_seq_len: Annotated[int, AT_LEAST_0, Agreed(ONE_MODEL)] = 0
    """Context length, the upper limit of training.seq_len; 0 = the flavor's."""
    tie_embeddings: Annotated[bool | None, Agreed(ONE_MODEL)] = None
    """Share the embedding with the output layer; absent = as the flavor."""
    expert_bias: Annotated[bool, Agreed(ONE_MODEL)] = True
    """Keep the routing bias that balances the load of experts. Hugging Face's Qwen3 and gpt-oss have no such bias."""
    freeze: Annotated[list[str], Agreed(ONE_MODEL)] = field(default_factory=list)
    """Modules that are neither trained nor exchanged, such as "tok_embeddings" or "layers.0"."""
    converters: list[
        Literal[
            "quantize.linear.float8",
            "quantize.linear.mx",
            "quantize.grouped_mm.float8",
            "quantize.grouped_mm.mx",
        ]
    ] = field(default_factory=list)
    """Low-precision formats, each configured by the table of the same name; they need torchao and a recent accelerator."""


@dataclass(kw_only=True, slots=True)
class LoaderConfig:
    """[training.dataloader] and [validation.dataloader]: passed to torchdata's StatefulDataLoader

    (training: only without [[data.sources]], whose loader reads in the trainer's own process).
    """

    num_workers: Annotated[int, AT_LEAST_0] = 0
    """Worker processes per rank."""
    persistent_workers: bool = False
    """Keep workers between epochs; needs num_workers > 0."""
    pin_memory: bool = False
    """Copy batches to pinned memory."""
    prefetch_factor: Annotated[int | None, AT_LEAST_1] = None
    """Batches loaded ahead by each worker; needs num_workers > 0."""


@dataclass(kw_only=True, slots=True)
class TrainingConfig:
    """[training]"""

    dataset: str = "c4_test"
    """Data set of TorchTitan's own loader, used without [[data.sources]]; "chat" = the conversations in dataset_path."""
    dataset_path: str | None = None
    """Local path of the data set."""
    chat_encoding: Annotated[Literal["auto", "transformers", "torchtitan"], RunWide(OF_THE_RUN)] = (
        "transformers"
    )
    """How conversations become tokens: "transformers" = as in `apply_chat_template`; "torchtitan" = single turns
    after a BOS token; "auto" = the default."""
    local_batch_size: Annotated[
        int, AT_LEAST_1, Lockstep("the gradients of all islands have equal weight")
    ] = 8
    """Sequences per data-parallel rank and micro-step."""
    global_batch_size: Annotated[
        int, at_least(1, -1), Lockstep("the gradients of all islands have equal weight")
    ] = -1
    """Sequences per optimizer step of one island; -1 = local_batch_size x data-parallel degree."""
    seq_len: Annotated[int, AT_LEAST_1, Agreed("corpora are packed to it, and slots count tokens by it")] = (
        2048
    )
    """Tokens per sequence."""
    max_norm: Annotated[float, POSITIVE, Lockstep(SAME_UPDATE)] = 1.0
    """Gradient clipping norm."""
    steps: Annotated[int, AT_LEAST_1, Agreed("all islands end at the same last slot")] = 10000
    """Inner steps of the run. If `tokens` is set, this is only the length of the learning-rate schedule."""
    tokens: Annotated[Count | None, TOKEN_COUNT, Agreed("the islands spend one token budget")] = None
    """End the run when this many tokens are merged, such as 2.5e12 or "2.5T"; the learning-rate schedules then follow the
    merged tokens. Absent = use `steps`."""
    cooldown_tokens: Annotated[Count | None, TOKEN_COUNT, RunWide(OF_THE_RUN)] = None
    """Tokens of a branch that decays the learning rate, such as "20B". Sets `tokens` and `lr_scheduler.decay_ratio` from
    the tokens that `checkpoint.initial_load_path` has merged."""
    enable_cpu_offload: Annotated[bool, Lockstep(SAME_SHARDS)] = False
    """Keep FSDP's parameters, gradients and optimizer state in host memory."""
    disable_cuda_graphs: bool = True
    """Do not capture the step as a CUDA graph, which TorchTitan does by default. Must be true with pipeline
    parallelism. Most choices of job.base set it to false; see docs/guides/large-models.md#cuda-graphs."""
    dtype: Annotated[Literal["bfloat16", "float32"], Agreed(ONE_MODEL)] = "float32"
    """dtype of parameters and optimizer state."""
    mixed_precision_param: Annotated[
        Literal["bfloat16", "float32"], Lockstep("gradients travel in one precision")
    ] = "bfloat16"
    """dtype of compute under FSDP or autocast."""
    mixed_precision_reduce: Annotated[Literal["float32"], Lockstep("gradients travel in one precision")] = (
        "float32"
    )
    """dtype of FSDP's gradient reduction."""
    gc_freq: Annotated[int, AT_LEAST_1] = 50
    """Inner steps between two Python garbage collections."""
    gc_debug: bool = False
    """Collect at every step and report reference cycles; needs CUDA."""
    dataloader: LoaderConfig = field(default_factory=LoaderConfig)
    """Settings of TorchTitan's own loader."""


@dataclass(kw_only=True, slots=True)
class LossConfig:
    """[loss]: the training loss"""

    z_loss: Annotated[float, BELOW_1] = 0.0
    """Weight of the penalty logsumexp(logits)^2 per token, typically 1e-4; 0 = off. Reported losses exclude it."""
    num_chunks: Annotated[int | None, AT_LEAST_1] = None
    """Chunks of a sequence whose logits are computed in turn; more chunks save memory. Absent = up to 8, or as in
    job.base."""


@dataclass(kw_only=True, slots=True)
class ParamGroup:
    """One [[optimizer.param_groups]] table: other hyperparameters for some parameters"""

    pattern: Annotated[str, PATTERN]
    """Regular expression, searched for in parameter names, such as "tok_embeddings|norm". It must select a parameter."""
    lr_factor: Annotated[float, POSITIVE] = 1.0
    """Learning rate of these parameters, as a multiple of optimizer.lr."""
    beta1: Annotated[float | None, BELOW_1] = None
    """Absent = optimizer.beta1."""
    beta2: Annotated[float | None, BELOW_1] = None
    """Absent = optimizer.beta2."""
    eps: Annotated[float | None, AT_LEAST_0] = None
    """Absent = optimizer.eps."""
    weight_decay: Annotated[float | None, AT_LEAST_0] = None
    """Absent = optimizer.weight_decay."""


@dataclass(kw_only=True, slots=True)
class OptimizerConfig:
    """[optimizer]: the inner optimizer"""

    name: Literal["Adam", "AdamW", "Muon"] = "AdamW"
    """Optimizer class. "Muon" updates the layers' matrices, with momentum beta1, and leaves the rest to AdamW."""
    lr: Annotated[float, POSITIVE] = 8e-4
    """Peak learning rate."""
    beta1: Annotated[float, BELOW_1] = 0.9
    """Decay of the first moment."""
    beta2: Annotated[float, BELOW_1] = 0.95
    """Decay of the second moment."""
    eps: Annotated[float, AT_LEAST_0] = 1e-8
    """Added to the denominator."""
    weight_decay: Annotated[float, AT_LEAST_0] = 0.1
    """Weight decay."""
    implementation: Literal["for-loop", "foreach", "fused", "fused_opt_states_bf16"] = "fused"
    """Kernel choice; "fused_opt_states_bf16" keeps both moments in bfloat16."""
    param_groups: list[ParamGroup] = field(default_factory=list)
    """Exceptions for groups of parameters; the first match wins."""


@dataclass(kw_only=True, slots=True)
class LRSchedulerConfig:
    """[lr_scheduler]"""

    warmup_steps: Annotated[int, AT_LEAST_0] = 200
    """Inner steps of linear warm-up."""
    total_steps: Annotated[int | None, AT_LEAST_1] = None
    """Length of the schedule in inner steps; absent = training.steps."""
    decay_ratio: Annotated[float | None, SHARE] = None
    """Share of the schedule that decays; absent = decay begins right after warm-up."""
    decay_type: Literal["linear", "sqrt", "cosine"] = "linear"
    """Shape of the decay."""
    min_lr_factor: Annotated[float, SHARE] = 0.0
    """Final learning rate as a fraction of optimizer.lr."""


@dataclass(kw_only=True, slots=True)
class ParallelismConfig:
    """[parallelism]: inside one island; islands may differ"""

    data_parallel_replicate_degree: Annotated[int, AT_LEAST_1] = 1
    """Replicas inside the island (HSDP/DDP)."""
    data_parallel_shard_degree: Annotated[int, at_least(1, -1)] = -1
    """FSDP shards; -1 = all ranks that are left."""
    fsdp_reshard_after_forward: Literal["default", "always", "never"] = "default"
    """FSDP's resharding policy."""
    enable_fsdp_symm_mem: bool = False
    """FSDP collectives through symmetric memory."""
    tensor_parallel_degree: Annotated[int, AT_LEAST_1] = 1
    """Tensor-parallel ranks."""
    enable_sequence_parallel: bool = True
    """Shard activations along the sequence where tensor parallelism would replicate them."""
    enable_async_tensor_parallel: bool = False
    """Overlap TP collectives with matrix products; needs compile."""
    pipeline_parallel_degree: Annotated[int, AT_LEAST_1] = 1
    """Pipeline ranks."""
    module_fqns_per_model_part: list[list[str]] | None = None
    """Module names of each pipeline part; absent = computed."""
    pipeline_parallel_first_stage_less_layers: Annotated[int, AT_LEAST_0] = 1
    """How many layers fewer the first stage gets."""
    pipeline_parallel_last_stage_less_layers: Annotated[int, AT_LEAST_0] = 1
    """How many layers fewer the last stage gets."""
    pipeline_parallel_layers_per_stage: Annotated[int | None, AT_LEAST_1] = None
    """Layers per (virtual) stage; absent = computed."""
    pipeline_parallel_schedule: Annotated[str, PIPELINE_SCHEDULE] = "1F1B"
    """Pipeline schedule."""
    pipeline_parallel_schedule_csv: str = ""
    """CSV file with a schedule."""
    pipeline_parallel_microbatch_size: Annotated[int, AT_LEAST_1] = 1
    """Sequences per pipeline micro-batch."""
    context_parallel_degree: Annotated[int, AT_LEAST_1] = 1
    """Context-parallel ranks."""
    context_parallel_load_balancer: Literal["headtail", "ptrr", "none"] = "headtail"
    """How the sequence is cut; "none" stands for TorchTitan's None, which TOML cannot express."""
    context_parallel_ptrr_mask_key: str | None = None
    """Which of several attention masks "ptrr" balances by. Needs TorchTitan 0.3."""
    expert_parallel_degree: Annotated[int, AT_LEAST_1] = 1
    """Expert-parallel ranks (mixture of experts)."""
    expert_parallel_comm_backend: Literal["standard", "deepep", "hybridep", "minimal_async_ep"] = "standard"
    """Token dispatch between expert-parallel ranks. "minimal_async_ep" needs TorchTitan 0.3."""
    spmd_backend: Literal["partial_dtensor", "full_dtensor", "spmd_types"] = "spmd_types"
    """How TorchTitan expresses sharding. Values other than "spmd_types" need TorchTitan 0.3."""

    @property
    def keeps_unsharded(self) -> bool:
        """Whether FSDP keeps the gathered parameters from the forward pass until the backward pass."""
        policy = self.fsdp_reshard_after_forward
        return policy == "never" or (policy == "default" and self.pipeline_parallel_degree > 1)


@dataclass(kw_only=True, slots=True)
class CheckpointConfig:
    """[checkpoint]"""

    enable: bool = False
    """Whether to save and load checkpoints."""
    folder: Annotated[str, NOT_EMPTY] = IslandPaths.checkpoint
    """Folder of the checkpoints, relative to the island's folder."""
    interval: Annotated[int, AT_LEAST_1] = 500
    """Inner steps between two checkpoints."""
    load: Literal["auto", "required", "optional"] = "auto"
    """An island resumes from its newest complete checkpoint. If it has none, "required" stops with an error, "optional"
    continues without one, and "auto" continues only if the island has never saved a checkpoint."""
    allow_missing: list[str] = field(default_factory=list)
    """States that a checkpoint may lack, which are reinitialized: "dataloader", "optimizer", "lr_scheduler", "outer"."""
    slow_save_s: Annotated[float, SECONDS] = 300.0
    """Seconds after which an unfinished save is reported, with the ranks that are still writing."""
    initial_load_path: str | None = None
    """Checkpoint or milestone to begin from when the island has none of its own."""
    initial_load_model_only: bool = True
    """Load only the model from the initial checkpoint."""
    initial_load_amendments: bool = True
    """A branch that keeps its run's step also inherits the amendments of the settings that its file leaves unchanged."""
    initial_load_mixture: bool = True
    """Those amendments include the sources' weights; false = the branch trains with the weights in its file."""
    initial_load_ignore: list[str] = field(default_factory=list)
    """Tensors or modules of the initial weights to train without, such as "model.visual"; `*` matches any text."""
    allow_changes: list[str] = field(default_factory=list)
    """Parts of the model's identity that may differ from the initial checkpoint's, such as "tokenizer.eos_token". For
    Hugging Face weights, the fields that may differ from their config.json, such as "model.rope_scaling"."""
    initial_load_in_hf: bool = False
    """The initial checkpoint is in Hugging Face safetensors."""
    initial_load_in_hf_quantized: bool = False
    """Dequantize the initial Hugging Face weights. This works for deepseek_v3 and gpt_oss, but not for llama3 or qwen3."""
    last_save_model_only: bool = False
    """Save only the model at the last step. A run cannot be continued from such a save. TorchTitan's default is true,
    which job.base passes on only with `last_save_in_hf` or another `export_dtype`."""
    last_save_in_hf: bool = False
    """Write a model-only last save in Hugging Face safetensors."""
    export_dtype: Literal["float16", "bfloat16", "float32"] = "float32"
    """dtype of a model-only last save."""
    async_mode: Literal["disabled", "async", "async_with_pinned_mem"] = "disabled"
    """How torch's distributed checkpoint writes. Both asynchronous modes copy from the GPU to pinned memory."""
    keep_latest_k: Annotated[int, at_least(2, 0), KEPT] = 10
    """Complete checkpoints kept; 0 = all; 1 is refused because the newest may be incomplete."""
    load_step: Annotated[int, at_least(0, -1)] = -1
    """Step to return to, once: restarts with the same value resume from the newest checkpoint. -1 = the newest. If the
    island has a later checkpoint, the whole run is rolled back (docs/guides/rollbacks.md); with methods "sync" and
    "gossip", set it on all islands."""
    exclude_from_loading: list[str] = field(default_factory=list)
    """States that are not loaded, for instance "optimizer". Like `load_step`, this applies once, and not to later
    restarts."""
    enable_first_step_checkpoint: bool = False
    """Save after the first step as well."""
    create_seed_checkpoint: bool = False
    """Must be false. All islands start from the same weights without a seed checkpoint."""
    load_only: bool = False
    """Load but never save."""


@dataclass(kw_only=True, slots=True)
class ActivationCheckpointConfig:
    """[activation_checkpoint]"""

    mode: Literal["selective", "full", "memory_budget", "none"] = "selective"
    """What is recomputed in the backward pass; "selective" is per operation. "memory_budget" needs TorchTitan 0.3."""
    per_op_sac_force_recompute_mm_shapes_by_fqns: list[str] = field(
        default_factory=lambda: ["moe.router.gate"]
    )
    """Linear modules whose matrix shapes are always recomputed (mode "selective")."""
    memory_budget: Annotated[float, SHARE] = 0.5
    """0 = recompute everything, 1 = nothing (mode "memory_budget")."""
    visualize_memory_budget_pareto: bool = False
    """Plot the trade-off between memory and run time (mode "memory_budget")."""
    preserve_rng_state: bool = True
    """Restore the random state when recomputing."""
    determinism_check: str = "default"
    """The `determinism_check` of torch.utils.checkpoint."""
    debug: bool = False
    """Slow checks of the recomputation."""


@dataclass(kw_only=True, slots=True)
class CompileConfig:
    """[compile]"""

    enable: bool = False
    """Whether to use torch.compile."""
    components: list[Literal["model", "loss"]] = field(default_factory=lambda: ["model", "loss"])
    """What is compiled."""
    backend: str = "inductor"
    """torch.compile backend."""


@dataclass(kw_only=True, slots=True)
class CommConfig:
    """[comm]: collectives inside one island"""

    init_timeout_seconds: Annotated[int, WHOLE_SECONDS] = 300
    """Time-out until the end of the first step, in seconds."""
    train_timeout_seconds: Annotated[int, WHOLE_SECONDS] = 100
    """Time-out after the first step, in seconds."""
    trace_buf_size: Annotated[int, AT_LEAST_0] = 20000
    """Entries of NCCL's flight recorder; 0 = off."""
    save_traces_folder: str = "comm_traces"
    """Folder of the flight recorder's traces."""
    save_traces_file_prefix: str = "rank_"
    """Prefix of the flight recorder's files."""
    mode: Literal["default", "fake_backend", "local_tensor", "torchcomms"] = "default"
    """"fake_backend" and "local_tensor" are for dry runs. "local_tensor" and "torchcomms" need TorchTitan 0.3."""


@dataclass(kw_only=True, slots=True)
class Float8LinearConfig:
    """[quantize.linear.float8]"""

    recipe_name: Literal["rowwise", "rowwise_with_gw_hp"] = "rowwise"
    """Scaling recipe."""
    filter_fqns: list[str] = field(default_factory=list)
    """Modules left as they are; the output layer is called "lm_head"."""
    emulate: bool = False
    """Emulate on older hardware; not with compile."""


@dataclass(kw_only=True, slots=True)
class MXLinearConfig:
    """[quantize.linear.mx]"""

    fqns: list[str] = field(default_factory=list)
    """Modules converted; none = all."""


@dataclass(kw_only=True, slots=True)
class MXGroupedConfig:
    """[quantize.grouped_mm.mx]"""

    recipe_name: Literal["mxfp8_rceil"] = "mxfp8_rceil"
    """Scaling recipe."""
    pad_multiple: Annotated[int, AT_LEAST_1] = 32
    """Rows of one expert are padded to a multiple of this."""


@dataclass(kw_only=True, slots=True)
class LinearQuantizeConfig:
    """[quantize.linear]: dense layers"""

    float8: Float8LinearConfig = field(default_factory=Float8LinearConfig)
    """Float8."""
    mx: MXLinearConfig = field(default_factory=MXLinearConfig)
    """MXFP8."""


@dataclass(kw_only=True, slots=True)
class GroupedQuantizeConfig:
    """[quantize.grouped_mm]: the experts' grouped matrix products"""

    mx: MXGroupedConfig = field(default_factory=MXGroupedConfig)
    """MXFP8; float8 has no options."""


@dataclass(kw_only=True, slots=True)
class QuantizeConfig:
    """[quantize]"""

    linear: LinearQuantizeConfig = field(default_factory=LinearQuantizeConfig)
    """Dense layers."""
    grouped_mm: GroupedQuantizeConfig = field(default_factory=GroupedQuantizeConfig)
    """Experts."""
