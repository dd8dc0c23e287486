"""TorchTitan 0.4's trainer with the attributes and hooks of 0.3's."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torchtitan import trainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.tensors import modules_of_type
from torchtitan_diloco.titan.v04 import differences, hash_routing
from torchtitan_diloco.titan.v04.batches import as_microbatch
from torchtitan_diloco.titan.v04.checkpoints import CheckpointManager
from torchtitan_diloco.titan.v04.differences import alias as _alias
from torchtitan_diloco.titan.v04.model import ModelSpec
from torchtitan_diloco.titan.v04.validator import Validator
from torchtitan_diloco.util.versions import needs_03


@dataclass(kw_only=True, slots=True)
class TrainingConfig(differences.TrainingConfig):
    """Also answers to ``seq_len``."""

    seq_len = _alias("max_context_length")


class Engine(TrainingEngine):
    """Routes the forward and backward passes through the trainer."""

    forward_backward_step: Callable[..., torch.Tensor]
    parallel_dims = _alias("parallelism_context")

    def forward_backward(self, **batch: Any) -> Any:
        return ForwardBackwardResult(self.forward_backward_step(**batch), *differences.NO_METRICS)

    def load_checkpoint(self) -> bool:
        loaded: bool = super().load_checkpoint()
        if hasattr(self.config, "agreement"):  # of an island
            self.config.agreement |= hash_routing.agreement(self.model_parts)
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

        checkpoint = _alias("checkpointer")
        lr_scheduler = _alias("optim.lr_scheduler")
        optimizer = _alias("optim.optimizer")

        def __post_init__(self) -> None:
            self.training.root = self
            trainer.Trainer.Config.__post_init__(self)  # super() does not work in a dataclass with slots

        @property
        def model_spec(self) -> ModelSpec:
            return ModelSpec(self.model_name, self.model_flavor, self.model)

    engine_cls: type = Engine
    checkpointer = _alias("engine.checkpointer")
    device = _alias("engine.device")
    loss_fn = _alias("engine.loss_fn")
    lr_schedulers = _alias("engine.optim.lr_schedulers")
    model_config = _alias("engine.model_config")
    model_parts = _alias("engine.model_parts")
    ntokens_seen = _alias("engine.ntokens_seen")
    optimizers = _alias("engine.optim.optimizers")
    parallel_dims = _alias("engine.parallelism_context")
    pp_has_last_stage = _alias("engine.pp_has_last_stage")
    _in_progress: int | None = None

    def __init__(self, config: Config) -> None:
        differences.require_supported(config, "the trainer's config")
        if not issubclass(Engine, theirs := super().engine_cls):  # the engine of the user's trainer
            self.engine_cls = type(theirs.__name__, (Engine, theirs), {})
        super().__init__(config)
        self.metrics_processor.num_flops_per_token = differences.flops_per_token(self.engine)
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
            self.step, self._in_progress = step, None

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
