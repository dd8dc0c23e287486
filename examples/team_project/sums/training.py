"""The team's loss, optimizer, schedule, activation checkpointing, metrics, validator and trainer."""

import json
import math
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
from torchtitan.components.loss import Loss
from torchtitan.components.optim import LRSchedulersContainer
from torchtitan.components.optim.lr_scheduler import _HostLambdaLR
from torchtitan.components.optim.optimizer import BaseOptimizer
from torchtitan.components.validator import BaseValidator
from torchtitan.distributed.activation_remat import ActivationRematConfig
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.trainer import Trainer

from sums.data import SumLoader


class SmoothedLoss(Loss):
    """Cross-entropy with label smoothing."""

    @dataclass(kw_only=True, slots=True)
    class Config(Loss.Config):
        smoothing: float = 0.05

    def __init__(self, config):
        self.smoothing = config.smoothing

    def __call__(self, logits, labels, global_loss_token_counts=None, **_):
        loss = torch.nn.functional.cross_entropy(
            logits.float(), labels, reduction="sum", label_smoothing=self.smoothing
        )
        return loss if global_loss_token_counts is None else loss / global_loss_token_counts, {}


class Lion(BaseOptimizer):
    """The optimizer of "Symbolic Discovery of Optimization Algorithms" (arXiv:2302.06675), without weight decay."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseOptimizer.Config):
        lr: float = 1e-4
        betas: tuple[float, float] = (0.9, 0.99)

    def __init__(self, config, *, params, **_):
        super().__init__(params, {"lr": config.lr, "betas": config.betas})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for parameter in group["params"]:
                if parameter.grad is not None:
                    momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                    parameter.sub_(momentum.lerp(parameter.grad, 1 - beta1).sign(), alpha=group["lr"])
                    momentum.lerp_(parameter.grad, 1 - beta2)


class InverseSqrtSchedule(LRSchedulersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(LRSchedulersContainer.Config):
        pass

    def __init__(self, config, *, optimizers, training_steps):
        def factor(step):
            progress = (step + 1) / config.warmup_steps
            return min(progress, 1 / math.sqrt(progress))

        # TorchTitan logs the rate through its own subclass of LambdaLR.
        self.schedulers = [_HostLambdaLR(optimizer, factor) for optimizer in optimizers]


@dataclass(kw_only=True, slots=True)
class FirstLayerRemat(ActivationRematConfig):
    """Recomputes only the first layer."""

    save_regions: list[str] = field(default_factory=lambda: ["*"])

    def block_policy(self, block_fqn):
        policy = ActivationRematConfig.block_policy(self, block_fqn)
        return replace(policy, save_regions=[]) if block_fqn == "layers.0" else policy


class JsonMetrics(MetricsProcessor):
    """Also appends each loss to a file."""

    @dataclass(kw_only=True, slots=True)
    class Config(MetricsProcessor.Config):
        file: str = "losses.jsonl"

    def __init__(self, config, *, dump_folder, **arguments):
        super().__init__(config, dump_folder=dump_folder, **arguments)
        self.path = Path(dump_folder, config.file)
        self.path.parent.mkdir(parents=True, exist_ok=True)

    def log_async(self, step, global_avg_loss, *arguments, **named):
        super().log_async(step, global_avg_loss, *arguments, **named)
        if torch.distributed.get_rank() == 0:
            with self.path.open("a") as file:
                print(json.dumps({"step": step, "loss": float(global_avg_loss)}), file=file)


class SumValidator(BaseValidator):
    """Reports the loss on a few documents that training never reaches. Every rank reads all of them."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseValidator.Config):
        documents: int = 16

    def __init__(
        self, config, *, tokenizer, seq_len, loss_fn, metrics_processor, parallelism, parallelism_context, **_
    ):
        super().__init__(config)
        self.batch = held_out_batch(tokenizer, seq_len, config.documents)
        self.loss_fn = loss_fn
        self.metrics = metrics_processor
        self.parallelism = parallelism
        self.context = parallelism_context

    @torch.no_grad()
    def validate(self, model_parts, step):
        (model,) = model_parts
        batch = self.batch.to_input_dict(next(model.parameters()).device)
        model.eval()
        with self.context.activate_spmd():
            tokens, labels, arguments, _ = model.preprocess_inputs(
                batch, parallelism_context=self.context, parallelism=self.parallelism
            )
            loss, _ = self.loss_fn(model(tokens, **arguments), labels)
        model.train()
        self.metrics.log_validation(loss=float(loss) / labels.numel(), step=step)


def held_out_batch(tokenizer, seq_len, documents):
    loader = SumLoader.Config(first=10**9).build(
        dp_world_size=1,
        dp_rank=0,
        tokenizer=tokenizer,
        max_context_length=seq_len,
        num_tokens_per_microbatch=documents * seq_len,
    )
    return next(iter(loader))


class ClippingTrainer(Trainer):
    """Keeps all weights within a bound."""

    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        largest_weight: float = 2.0

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        with torch.no_grad():
            for parameter in self.engine.model_parts[0].parameters():
                parameter.clamp_(-self.config.largest_weight, self.config.largest_weight)
