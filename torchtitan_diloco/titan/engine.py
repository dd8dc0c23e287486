"""TorchTitan's trainer, engine, loader, validator and metrics, with the attributes and hooks that `titan.api` offers.

Our loaders yield batches of sequences, whereas TorchTitan trains on flat microbatches.
`as_microbatch` and `as_batch` convert them.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torchtitan import trainer
from torchtitan.components import validator
from torchtitan.components.data import loader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch, TrainingMicrobatch
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.observability import metrics
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.tensors import modules_of_type
from torchtitan_diloco.titan.attributes import alias
from torchtitan_diloco.titan.checkpoint.stored_format import CheckpointManager
from torchtitan_diloco.titan.installed import internals, settings
from torchtitan_diloco.titan.loaders.grain_loader import NoDocuments, build_loader
from torchtitan_diloco.titan.loaders.partition import Batch, Reader
from torchtitan_diloco.titan.model.flavors import ModelSpec, routing_agreement
from torchtitan_diloco.util.versions import TITAN_04, needs_03

Metrics: Any
if TITAN_04:
    Metrics = metrics.MetricsProcessor
else:
    from torchtitan_diloco.titan.step_metrics import StepMetrics

    Metrics = StepMetrics


class BaseDataLoader(loader.BaseDataLoader):
    """A loader that is built with ``seq_len`` and ``local_batch_size``, and yields batches of sequences."""

    @dataclass(kw_only=True, slots=True)
    class Config(loader.BaseDataLoader.Config):
        repeat: bool = True
        """Set by TorchTitan's validator."""

        def build(self, **arguments: Any) -> Any:
            return loader.BaseDataLoader.Config.build(self, **in_sequences(arguments))


def in_sequences(arguments: dict[str, Any]) -> dict[str, Any]:
    """Convert a loader's arguments from tokens to sequences."""
    if "seq_len" in arguments:
        return arguments
    others = {
        name: value for name, value in arguments.items() if name not in ("vision_processor", "dp_ranks")
    }
    length = others.pop("max_context_length")
    tokens = others.pop("num_tokens_per_microbatch")
    return others | {"seq_len": length, "local_batch_size": tokens // length}


def as_microbatch(batch: Any, mtp_layers: int = 0) -> Any:
    """Concatenate the sequences of a batch. Each starts at position 0, so attention does not cross them."""
    if isinstance(batch, TrainingMicrobatch):
        return batch
    inputs = {name: tensor.flatten() for name, tensor in batch[0].items()}
    labels = batch[1].flatten()
    padding = inputs.setdefault("padding_mask", torch.zeros_like(labels, dtype=torch.bool))
    targets, routed = internals.get_mtp_token_counts(
        target_mask=labels != IGNORE_INDEX,
        positions=inputs["positions"],
        padding_mask=padding,
        num_mtp_layers=mtp_layers,
    )
    return TokenizedTrainingMicrobatch(
        **inputs,
        labels=labels,
        loss_token_counts=targets if mtp_layers else targets[0],
        routing_token_counts=routed,
    )


def as_batch(microbatch: Any, seq_len: int) -> Batch:
    """The inverse of `as_microbatch`."""
    if isinstance(microbatch, tuple):
        return microbatch
    inputs = {name: tensor.view(-1, seq_len) for name, tensor in microbatch.as_input_dict().items()}
    return inputs, inputs.pop("labels")


class Validator(validator.Validator):
    """A validator that can be disabled, and reads batches of sequences from ``dl_config``."""

    @dataclass(kw_only=True, slots=True)
    class Config(validator.Validator.Config):
        enable: bool = False

    dl_config: Any

    def __init__(self, config: Config, *, dp_world_size: int, **arguments: Any) -> None:
        # TorchTitan refuses a finite pass on several ranks, which `even_batches` makes safe.
        # Validation is not captured, because a graph needs batches of one size and a source's last one may be smaller.
        super().__init__(config, dp_world_size=1, **arguments | {f"{settings.GRAPH}_enabled": False})
        self.dp_world_size = dp_world_size
        self.parallel_dims = dims = self.parallelism_context
        microbatches = self.parallelism.num_pp_microbatches if dims.pp_enabled else 1
        self.local_batch_size = microbatches * self.num_tokens_per_microbatch // self.seq_len
        self._source = self.dl_config
        self.dl_config = SimpleNamespace(build=self._read)

    def should_validate(self, step: int) -> bool:
        return self.config.enable and super().should_validate(step)

    def validate(self, model_parts: Sequence[nn.Module], step: int) -> None:
        batches = self.dl_config

        def build(**arguments: Any) -> Iterator[Any]:
            for batch in batches.build(**in_sequences(arguments)):
                yield as_microbatch(batch, self._source.num_mtp_layers)

        self.dl_config = SimpleNamespace(build=build, max_num_documents=self._source.max_num_documents)
        try:
            super().validate(model_parts, step)
        finally:
            self.dl_config = batches

    def _read(self, *, dp_rank: int, dp_world_size: int, local_batch_size: int, **_: Any) -> Iterator[Batch]:
        reader = Reader(rank=dp_rank, ranks=dp_world_size)
        try:
            loader, _sizes = build_loader(
                self._source,
                reader,
                "validation",
                self.tokenizer,
                self.seq_len,
                local_batch_size * self.seq_len,
            )
        except NoDocuments:
            return
        with closing(loader):
            for microbatch in loader:
                yield as_batch(microbatch, self.seq_len)


class MetricsProcessor(Metrics):
    """TorchTitan's metrics, for a step counter that can jump.

    It starts a new window after each log, and stops training at a non-finite loss as 0.3 does (see `inner_optim.Optim`).
    """

    @dataclass(kw_only=True, slots=True)
    class Config(Metrics.Config):
        """TorchTitan's own fields."""

    step_last_log: int | None

    @property
    def parallel_dims(self) -> Any:
        return self.parallelism_context

    def log(self, step: int, global_avg_loss: float, *arguments: Any, **named: Any) -> None:
        if not math.isfinite(global_avg_loss):
            raise RuntimeError(f"Loss is not finite ({global_avg_loss}) at step {step}")
        self.step_last_log = min(self.step_last_log or 0, step - 1)  # a heal may repeat a step
        super().log(step, global_avg_loss, *arguments, **named)
        self.reset()

    def log_validation(self, *arguments: Any, **named: Any) -> None:
        super().log_validation(*arguments, **named)
        self.reset()


@dataclass(kw_only=True, slots=True)
class TrainingConfig(settings.TrainingConfig):
    """Also answers to ``seq_len``."""

    seq_len = alias("max_context_length")


def loss_as_result(loss: torch.Tensor) -> Any:
    """Return the engine's result of a step's passes, without further metrics."""
    return ForwardBackwardResult(loss, []) if TITAN_04 else ForwardBackwardResult(loss, [], 0)


class Engine(TrainingEngine):
    """Routes the forward and backward passes through the trainer."""

    forward_backward_step: Callable[..., torch.Tensor]
    parallel_dims = alias("parallelism_context")

    def forward_backward(self, **batch: Any) -> Any:
        return loss_as_result(self.forward_backward_step(**batch))

    def load_checkpoint(self) -> bool:
        loaded: bool = super().load_checkpoint()
        if hasattr(self.config, "agreement"):  # of an island
            self.config.agreement |= routing_agreement(self.model_parts)
        return loaded


class Trainer(trainer.Trainer):
    """``step`` is the step in progress. Disabled checkpoints and validation have objects that do nothing."""

    @dataclass(kw_only=True, slots=True)
    class Config(trainer.Trainer.Config):
        training: TrainingConfig = field(default_factory=TrainingConfig)
        checkpointer: CheckpointManager.Config = field(default_factory=CheckpointManager.Config)
        validator: Validator.Config = field(default_factory=Validator.Config)
        model_name: str = ""
        model_flavor: str = ""

        checkpoint = alias("checkpointer")
        lr_scheduler = alias("optim.lr_scheduler")
        optimizer = alias("optim.optimizer")

        def __post_init__(self) -> None:
            self.training.root = self
            trainer.Trainer.Config.__post_init__(self)  # super() does not work in a dataclass with slots

        @property
        def model_spec(self) -> ModelSpec:
            return ModelSpec(self.model_name, self.model_flavor, self.model)

    engine_cls: type = Engine
    checkpointer = alias("engine.checkpointer")
    device = alias("engine.device")
    loss_fn = alias("engine.loss_fn")
    lr_schedulers = alias("engine.optim.lr_schedulers")
    model_config = alias("engine.model_config")
    model_parts = alias("engine.model_parts")
    ntokens_seen = alias("engine.ntokens_seen")
    optimizers = alias("engine.optim.optimizers")
    parallel_dims = alias("engine.parallelism_context")
    pp_has_last_stage = alias("engine.pp_has_last_stage")
    _in_progress: int | None = None

    def __init__(self, config: Config) -> None:
        settings.require_supported(config, "the trainer's config")
        if not issubclass(Engine, theirs := super().engine_cls):  # the engine of the user's trainer
            self.engine_cls = type(theirs.__name__, (Engine, theirs), {})
        super().__init__(config)
        self.metrics_processor.num_flops_per_token = internals.flops_per_token(self.engine)
        self.engine.forward_backward_step = lambda **batch: self.forward_backward_step(**batch)
        dropouts = modules_of_type(self.model_parts, torch.nn.Dropout)
        if config.activation_remat and any(dropout.p for dropout in dropouts):
            raise UserError(
                needs_03("activation_checkpoint.preserve_rng_state", 'use mode = "none" with dropout')
            )

    @property
    def step(self) -> int:
        return self._in_progress or self.engine.num_completed_steps

    @step.setter
    def step(self, step: int) -> None:
        self.engine.num_completed_steps = step

    def microbatch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        return self.batch_generator(data_iterable)

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        layers = self.config.dataloader.num_mtp_layers
        yield from super().microbatch_generator(as_microbatch(batch, layers) for batch in data_iterable)

    def forward_backward_step(self, **batch: Any) -> torch.Tensor:
        """Run all gradient accumulation steps and return their loss."""
        return super(Engine, self.engine).forward_backward(**batch).loss  # type: ignore[misc]

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        self._in_progress = step = self.step
        self.step = step - 1  # the engine counts a step after its update
        try:
            super().train_step(data_iterator)
        finally:
            self.step = step
            self._in_progress = None

    def train(self) -> None:
        """Train, advancing ``step`` before any override of `train_step` runs."""
        train_step = self.train_step

        def advance(data_iterator: Iterator[Any]) -> None:
            self.step += 1
            train_step(data_iterator)

        self.__dict__["train_step"] = advance
        try:
            super().train()
        finally:
            self.__dict__["train_step"] = train_step
