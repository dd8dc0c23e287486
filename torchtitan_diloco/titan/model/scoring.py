"""Build a run's model in a single process, without a trainer or a process group, and compute its loss or sample from it."""

from collections.abc import Iterable, Iterator, Sequence
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass, replace
from typing import Any, NamedTuple

import torch
from torchtitan.tools import utils

from torchtitan_diloco.config.schema.run import ParallelismConfig, RunConfig, TrainingConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.model.spec import island_base, run_model
from torchtitan_diloco.titan.own_code.config import override_parts
from torchtitan_diloco.titan.sections import refused_by_torchtitan
from torchtitan_diloco.titan.translate import trainer_config
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.models.common.attention import FlexAttention, VarlenAttention
else:
    from torchtitan_diloco.titan.installed import internals

_DEGREES = ("tensor", "context", "pipeline", "expert")


class BuiltModel(NamedTuple):
    """The result of `build_model`.

    Attributes:
        spec: The result of `run_model`, from which the model's identity is derived.
        architecture: The model's config after the trainer's changes.
        module: The unsharded model, on the meta device.
    """

    spec: Any
    architecture: Any
    module: Any


def build_model(
    run: RunConfig, *, to_run: bool = False, keeps_precision: bool = False, base: Any = None
) -> BuiltModel:
    """Build a run's model. Raises UserError.

    As in TorchTitan's trainer, the config comes from `run_model`, is updated from the trainer's config, and then gets the
    overrides. ``to_run`` prepares it for forward passes on this machine's device. A CPU then computes in float32,
    unless ``keeps_precision``. The model is built from a copy of ``base``, or else from a new `island_base`.
    """
    is_own = is_user_base(run.job.base)
    if to_run:
        # The backend is part of what identifies the user's model.
        backend = run.parallelism.expert_parallel_comm_backend if is_own else "standard"
        run = replace(run, parallelism=ParallelismConfig(expert_parallel_comm_backend=backend))
    if is_own:
        base = _copied(base) if base else island_base(run)
    # Converters need specific hardware, and do not affect names.
    spec = run_model(run, converts=False, base=base)
    config = None
    dtype = torch.float32
    if to_run:
        training = TrainingConfig(
            seq_len=run.training.seq_len, mixed_precision_param=run.training.mixed_precision_param
        )
        config = trainer_config(Trainer.Config, RunConfig(training=training), model_spec=spec)
        cpu.adapt_config(config, ["training.mixed_precision_param"] if keeps_precision else [])
        dtype = getattr(torch, config.training.mixed_precision_param)
        if getattr(spec.model, "mtp_layers", None):  # only the next token is scored
            spec.model.mtp_layers = []
    architecture = spec.model
    if is_own:
        architecture = _as_trained(run, base, deepcopy(spec), to_run)
    elif to_run and TITAN_03:
        architecture.update_from_config(config=config)
    with torch.device("meta"), utils.set_default_dtype(dtype):
        return BuiltModel(spec, architecture, architecture.build())


def _copied(base: Any) -> Any:
    """Copy what building a model may change. Other parts may hold a whole tokenizer or data set."""
    twin = copy(base)
    if TITAN_03:
        for field in fields(base):
            if is_dataclass(section := getattr(base, field.name)):
                setattr(twin, field.name, copy(section))
    else:
        twin.original = copy(base.original)
    twin.model_spec = deepcopy(base.model_spec)
    return twin


def _as_trained(run: RunConfig, config: Any, spec: Any, to_run: bool) -> Any:
    """Return the model's config after the changes that the trainer makes for the config of the user's function."""
    with refused_by_torchtitan("job.base"):
        if TITAN_03:
            config.model_spec = spec
            config.training.seq_len = run.training.seq_len
            for name in _DEGREES if to_run else ():
                setattr(config.parallelism, f"{name}_parallel_degree", 1)
            spec.model.update_from_config(config=config)
            _override(config, "model_spec")
            return spec.model
        config = config.original
        config.model = spec.model
        _override(config, "model")
        return config.model


def _override(config: Any, name: str) -> None:
    try:
        override_parts(config, [name])
    except ImportError as error:  # only the compute nodes may have what an override imports
        raise Absent(
            f"job.base: {error}; install that on this machine to check or export the model"
        ) from error


class Scorer:
    """A run's model, unsharded on one device, in the precision of the forward pass there."""

    @torch.no_grad()
    def __init__(self, run: RunConfig, weights: Iterable[dict[str, torch.Tensor]]) -> None:
        """Build the model and load ``weights``, the parts of its state dict. Raises UserError."""
        self._length = run.training.seq_len
        _, architecture, model = build_model(run, to_run=True)
        self._model: Any = model
        self._architecture = architecture
        self._model.to_empty(device=utils.device_type)
        self._model.init_weights(buffer_device=None)  # also ties weights and fills the RoPE cache
        loaded: set[str] = set()
        for part in weights:
            self._model.load_state_dict(part, strict=False)
            loaded |= part.keys()
        if loaded and (missing := [name for name in self._model.state_dict() if name not in loaded]):
            raise UserError(
                f"RUN: the checkpoint lacks {first_names(missing, 3)} of the model; restore its code"
            )
        self._model.eval()

    @torch.no_grad()
    def loss(self, batches: Iterable[Sequences]) -> tuple[float, int]:
        """Return the mean cross-entropy in nats per token, and the number of tokens."""
        total = 0.0
        tokens = 0
        for batch in batches:
            inputs, positions, labels = (torch.from_numpy(array).to(utils.device_type) for array in batch)
            logits = self.logits(inputs, positions).flatten(0, 1).float()
            total += float(torch.nn.functional.cross_entropy(logits, labels.flatten(), reduction="sum"))
            tokens += int((labels >= 0).sum())
        return total / tokens, tokens

    @torch.no_grad()
    def logits(self, inputs: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        """Return logits of shape (sequences, length, vocabulary)."""
        return whole_logits(self._model, self._architecture, inputs, positions)

    def sample(self, prompt: Sequence[int], temperature: float, top_k: int) -> Iterator[int]:
        """Yield the tokens that continue ``prompt``. Each takes a pass over at most one training sequence."""
        ids = list(prompt)
        while True:
            inputs = torch.tensor([ids[-self._length :]], device=utils.device_type)
            logits = self.logits(inputs, torch.arange(inputs.shape[1], device=inputs.device)[None])[0, -1]
            likeliest = logits.float().topk(min(top_k, len(logits)))
            place = torch.multinomial((likeliest.values / temperature).softmax(0), 1) if temperature else 0
            ids.append(int(likeliest.indices[place]))
            yield ids[-1]


def whole_logits(
    model: Any, architecture: Any, inputs: torch.Tensor, positions: torch.Tensor
) -> torch.Tensor:
    """Return the logits of a model from `build_model`, of shape (sequences, length, vocabulary)."""
    if TITAN_03:
        # As in TorchTitan's trainer, other attention than these two gets no mask.
        is_masked = any(architecture.traverse((FlexAttention.Config, VarlenAttention.Config)))
        masks = model.get_attention_masks(positions=positions) if is_masked else None
        return model(inputs, positions=positions, attention_masks=masks)
    masks = internals.attention_metadata(model, positions.flatten(), inputs.shape[1])
    logits = model(inputs.flatten(), positions=positions.flatten(), attention_metadata=masks)
    return logits.unflatten(0, inputs.shape)
