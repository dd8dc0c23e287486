"""Say what a run keeps of its initial weights, and what it drops, before a job waits in a queue.

The tensors that a Llama or Qwen3 needs are listed without building the model. A branch is also compared with the run that
it starts from: the model as the job will, and the learning rate.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.hf_config import chosen_rope, fields_of
from torchtitan_diloco.config.schema.catalog import own_tokenizer
from torchtitan_diloco.config.schema.fields import as_data
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.spec import Identity, identity_in
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint
from torchtitan_diloco.store.commit_marker import read_marker
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.schedule import Schedule
from torchtitan_diloco.titan.checkpoint.initial_tensors import (
    DATA_RESTARTS,
    EMBEDDING,
    HEAD,
    INDEX_FILE,
    SINGLE_FILE,
    Shapes,
    Unchecked,
    Wanted,
    dcp_headers,
    is_titan_02,
    match_dcp,
    match_safetensors,
    require_checkpoint,
    require_numbered_shards,
    require_step,
    safetensors_files,
)
from torchtitan_diloco.titan.hf.initial_weights import require_own_config, saved_name
from torchtitan_diloco.workflows.check.model import blank_model
from torchtitan_diloco.workflows.plan.model_size import known_shape, tensor_shapes

_STATES = {"optimizer": "the optimizer's state", "train_state": "the step"}
"""What a checkpoint can give besides the weights. ``data.reading.branches`` reports on the data position."""
_KEEP_LAYERS = "raise model.n_layers to keep all of them"

LARGE_JUMP = 3.0
"""A first learning rate above this many times the origin's last one gets a note."""

_HF_NAMES = {
    "tok_embeddings": "model.embed_tokens",
    "norm": "model.norm",
    "lm_head": "lm_head",
    "attention.qkv_linear.wq": "self_attn.q_proj",
    "attention.qkv_linear.wk": "self_attn.k_proj",
    "attention.qkv_linear.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "attention.q_norm": "self_attn.q_norm",
    "attention.k_norm": "self_attn.k_norm",
    "attention_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w2": "mlp.down_proj",
    "feed_forward.w3": "mlp.up_proj",
    "moe.router.gate": "mlp.gate",
    "moe.routed_experts.inner_experts.w1_EFD": "mlp.experts.{}.gate_proj",
    "moe.routed_experts.inner_experts.w2_EDF": "mlp.experts.{}.down_proj",
    "moe.routed_experts.inner_experts.w3_EFD": "mlp.experts.{}.up_proj",
}
"""The names that TorchTitan's adapters give, which take seconds to import."""
_LAYER = re.compile(r"^layers\.\d+\.")


def warm_start_findings(
    config: RunConfig, shape: Shape | None, tensors: Shapes | None = None
) -> Iterator[Finding]:
    """Yield the findings about an island's initial weights, if they are here and it has no checkpoint of its own.

    Weights that the job would refuse are an error. Those that this machine cannot check are a warning. ``tensors`` are
    the Hugging Face tensors of a model that has been built.
    """
    checkpoint = config.checkpoint
    path = checkpoint.initial_load_path or config.model.hf_assets_path * checkpoint.initial_load_in_hf
    if not (checkpoint.enable and os.path.isdir(path)) or resumed_record(config):
        return
    folder = Path(path)
    try:
        require_checkpoint(folder, checkpoint.initial_load_in_hf)
        if checkpoint.initial_load_in_hf:
            yield from _hf_findings(config, shape, folder, tensors)
        else:
            yield from _checkpoint_findings(config, shape, folder)
    except UserError as error:
        yield Finding.of(error).with_severity("warning" if isinstance(error, Unchecked) else "error")


def _wanted(config: RunConfig, tensors: Callable[[Shape], Shapes]) -> Wanted:
    """Describe the model as far as its settings do. The job matches the tensors of other families and of the user's code."""
    checkpoint = config.checkpoint
    shape = known_shape(config)
    if shape is None:
        return Wanted(
            ignored=checkpoint.initial_load_ignore, dequantizes=checkpoint.initial_load_in_hf_quantized
        )
    return Wanted(shapes=tensors(shape), ignored=checkpoint.initial_load_ignore)


def _hf_findings(
    config: RunConfig, shape: Shape | None, folder: Path, tensors: Shapes | None
) -> Iterator[Finding]:
    model = config.model
    fields = fields_of(model) if tensors and model.hf_behavior != "0.9" else {}
    allowed = config.checkpoint.allow_changes
    changes = require_own_config(folder, shape, fields, chosen_rope(model), allowed) if shape else ""
    wanted = _wanted(config, hf_tensors)
    if tensors:
        wanted = replace(wanted, shapes=tensors, saved_name=saved_name(model))
    dropped = match_safetensors(folder, wanted).warning
    require_numbered_shards(Path(config.model.hf_assets_path))
    if changes:
        yield Finding(changes, "check [model] if that is not intended")
    if (
        (folder / INDEX_FILE).is_file()
        and safetensors_files(folder) == [folder / SINGLE_FILE]
        and any(folder.glob("*-of-*"))
    ):
        yield Finding(
            f"{SETTING}: {folder} holds both {SINGLE_FILE} and shards, and {SINGLE_FILE} is loaded, as in transformers",
            "if the shards are the later save, remove that file",
        )
    if dropped not in changes:
        yield Finding(f"{SETTING}: {dropped}", _KEEP_LAYERS)
    yield _summary(config, set())


def _checkpoint_findings(config: RunConfig, shape: Shape | None, folder: Path) -> Iterator[Finding]:
    # The metadata spells out its keys. Unpickling it imports torch, which a checkpoint with a record does not need.
    keys = b""
    with suppress(OSError):  # a milestone may have only the record
        keys = (folder / ".metadata").read_bytes()
    checkpoint = config.checkpoint
    record = ModelRecord.read(folder, {}, SETTING, tokenizer=False)
    point = BranchPoint.read(folder)
    is_loaded = not point.anchors_only
    if changes := _model_changes(config, point, record):
        yield Finding(f"{SETTING}: {changes}", severity="note")
    if is_loaded and not record:
        yield from _plain_findings(config, folder)
    layers = record.identity.get("model.n_layers", 0) if record else 0
    if shape and shape.n_layers < layers:
        yield Finding(
            f"{SETTING}: only the first {shape.n_layers} of {layers} layers are loaded", _KEEP_LAYERS
        )
    kept = set() if checkpoint.initial_load_model_only else _STATES.keys() - checkpoint.exclude_from_loading
    if keys and is_loaded and "train_state" in kept:
        require_step(str(folder), b"train_state.step" in keys)
    if b"optimizer.state." not in keys:
        kept.discard("optimizer")
    is_ours = config.optimizer.name in ("Adam", "AdamW", "Muon")  # only the job knows the state of the user's
    if "optimizer" in kept and is_ours and (b".momentum_buffer" in keys) != (config.optimizer.name == "Muon"):
        kept.remove("optimizer")
        yield Finding(
            f"{SETTING}: the checkpoint holds the state of another optimizer, so {config.optimizer.name} starts fresh",
            "to keep that state, use the earlier run's optimizer.name",
        )
    yield from _rate_jump(config, point, keeps_step="train_state" in kept)
    yield _summary(config, kept)


def _plain_findings(config: RunConfig, folder: Path) -> Iterator[Finding]:
    """Match the tensors of a checkpoint without a model record."""
    from torchtitan_diloco.store.dcp_metadata import is_stacked  # slow: imports torch

    checkpoint = config.checkpoint
    headers = dcp_headers(str(folder))
    # Only TorchTitan 0.4 and later know the names of their own tensors.
    wanted = Wanted() if is_stacked(headers) else _wanted(config, titan_tensors)
    if dropped := match_dcp(str(folder), headers, wanted).warning:
        yield Finding(f"{SETTING}: {dropped}", _KEEP_LAYERS)
    if not is_titan_02(headers):
        return
    keeps_data = not (checkpoint.initial_load_model_only or "dataloader" in checkpoint.exclude_from_loading)
    if keeps_data and not config.data.sources:
        yield DATA_RESTARTS.within(SETTING)
    yield Finding(
        f"{SETTING}: TorchTitan 0.2 has not recorded the model's heads, RoPE and tokenizer",
        "check that [model] has those of the earlier run",
        severity="note",
    )


def _summary(config: RunConfig, kept: set[str]) -> Finding:
    taken = "".join(f" and {text}" for name, text in _STATES.items() if name in kept)
    dropped = " or ".join(text for name, text in _STATES.items() if name not in kept)
    but = f", but not {dropped}" if dropped else ""
    return Finding(
        f"{SETTING}: the run takes over the weights{taken}{but}. It trains with optimizer.lr = {config.optimizer.lr:g}",
        severity="note",
    )


def _model_changes(config: RunConfig, point: BranchPoint, record: ModelRecord | None) -> str:
    """Return the intended changes of the model, or "". Raises UserError for those that the job would refuse.

    Building the model takes seconds, so that needs a setting or a file of the tokenizer to differ.
    """
    trained = record.identity if record else identity_in(point.hub_settings)
    if not trained or ("training.chat_encoding" not in trained and _is_unchanged(config, point)):
        return ""
    try:
        spec = blank_model(config).spec
    except UserError:  # another check reports why, or only the compute nodes can build the model
        return ""
    # These import TorchTitan, so they come after `blank_model`.
    from torchtitan_diloco.titan.checkpoint.model_check import check_branch
    from torchtitan_diloco.titan.model.identity import architecture

    # What this machine cannot tell is taken to be as in the origin, and is left to the job.
    now = {**trained, **architecture(spec), **_tokenizer_identity(config)}
    allowed = [name for name in config.checkpoint.allow_changes if name in now or name.startswith("model.")]
    try:
        return check_branch(now, point, chosen_rope(config.model), allowed)
    except UserError as error:
        if not is_user_base(config.job.base):
            raise
        raise Unchecked(str(error)) from error  # the user's function may depend on the job's environment


def _is_unchanged(config: RunConfig, point: BranchPoint) -> bool:
    """Return whether the origin has this file's [model] and tokenizer files, and nothing else can change the model."""
    from torchtitan_diloco.data.preparing.tokenizer import read_tokenizer_files

    if config.checkpoint.allow_changes or is_user_base(config.job.base):
        return False
    with suppress(UserError):  # an unreadable record or tokenizer counts as changed
        record = ModelRecord.read(point.stored.folder, point.stored.files, SETTING)
        if record is None or record.settings.get("job", {}).get("base") != config.job.base:
            return False
        ignored = dict.fromkeys(("hf_assets_path", "flavor_version"))
        files = read_tokenizer_files(tokenizer_folder(config.model.hf_assets_path))
        has_same_settings = record.settings["model"] | ignored == as_data(config.model) | ignored
        return bool(has_same_settings) and files == record.tokenizer
    return False


def _tokenizer_identity(config: RunConfig) -> Identity:
    from torchtitan_diloco.data.reading.chat import chat_file
    from torchtitan_diloco.workflows.export.model import tokenizer_of

    if own_tokenizer(config):
        return {}
    found = tokenizer_of(config)
    if config.data.sources or chat_file(config.training) is None:
        found.pop("tokenizer.chat_template", None)
    else:
        found["training.chat_encoding"] = config.training.chat_encoding
    return found


def _rate_jump(config: RunConfig, point: BranchPoint, keeps_step: bool) -> Iterator[Finding]:
    """Note a first learning rate far above the origin's last one. Records from before 0.6.0 lack the run's schedule."""
    settings = point.settings()
    origin = point.schedule()
    own = Schedule.of({name: as_data(getattr(config, name)) for name in ("lr_scheduler", "training")})
    if not (origin and own) or is_user_base(config.job.base) or is_user_base(settings["job"]["base"]):
        return  # the user's function may bring its own schedule
    if not (step := point.progress(_saved_step(point))):
        return  # an export does not record its step
    tokens = point.merged_tokens()
    scale = point.lr_scale()
    last = scale * settings["optimizer"]["lr"] * origin.rate(max(0.0, origin.position(step, tokens) - 1))
    first = config.optimizer.lr * own.rate(own.position(step, tokens) if keeps_step else 0)
    if (
        keeps_step
        and config.checkpoint.initial_load_amendments
        and config.optimizer.lr == settings["optimizer"]["lr"]
    ):
        first *= scale
    if first > LARGE_JUMP * last and (keeps_step or config.lr_scheduler.warmup_steps <= 1):
        yield Finding(
            f"{SETTING}: the learning rate jumps from {last:.2g} in the origin's last step to {first:.2g} in the "
            "branch's first step",
            "if that is not intended, branch from before the decay, or lower optimizer.lr, or warm up again from step 0",
            severity="note",
        )


def _saved_step(point: BranchPoint) -> int:
    stored = point.stored
    return read_marker(stored.folder).step if StepPaths(stored.folder).commit_marker.exists() else 0


def titan_tensors(shape: Shape) -> Shapes:
    """Return the shapes of the parameters in the state dict of TorchTitan 0.3."""
    tensors: dict[str, tuple[int, ...]] = {}
    heads = {"wq": shape.n_heads, "wk": shape.n_kv_heads, "wv": shape.n_kv_heads}
    for name, size in tensor_shapes(shape):
        if ".wqkv." in name:
            tensors |= {
                name.replace("wqkv", part): (n * shape.head_dim, shape.dim) for part, n in heads.items()
            }
        else:
            tensors[name] = size
    return tensors | {HEAD: tensors[EMBEDDING]}


def hf_tensors(shape: Shape) -> Shapes:
    """Return the shapes of the parameters as transformers saves them."""
    tensors: dict[str, tuple[int, ...]] = {}
    for name, size in titan_tensors(shape).items():
        layer = _LAYER.match(name)
        prefix = f"model.{layer[0]}" if layer else ""
        module = _HF_NAMES[_LAYER.sub("", name).removesuffix(".weight")]
        if "{}" in module:
            tensors |= {
                f"{prefix}{module.format(expert)}.weight": size[1:] for expert in range(shape.experts)
            }
        elif not (name == HEAD and shape.tie_embeddings):
            tensors[f"{prefix}{module}.weight"] = size
    return tensors
