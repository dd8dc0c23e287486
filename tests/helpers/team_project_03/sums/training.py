"""The team's loss, optimizer, schedule, activation checkpointing, metrics, validator and trainer."""

import json
import math
from dataclasses import dataclass
from pathlib import Path

import torch
from torchtitan.components.loss import BaseLoss
from torchtitan.components.metrics import MetricsProcessor
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer
from torchtitan.components.validate import BaseValidator
from torchtitan.distributed.activation_checkpoint import FullAC
from torchtitan.trainer import Trainer

from sums.data import SumLoader


class SmoothedLoss(BaseLoss):
    """Cross-entropy with label smoothing."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseLoss.Config):
        smoothing: float = 0.05

    def __init__(self, config, *, compile_config=None):
        self.smoothing = config.smoothing

    def fn(self, logits, labels):
        return torch.nn.functional.cross_entropy(
            logits.flatten(0, 1).float(), labels.flatten(), reduction="sum", label_smoothing=self.smoothing
        )


class Lion(torch.optim.Optimizer):
    """The optimizer of "Symbolic Discovery of Optimization Algorithms" (arXiv:2302.06675), without weight decay."""

    def __init__(self, params):
        super().__init__(params, {"lr": 1e-4, "betas": (0.9, 0.99)})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for parameter in group["params"]:
                if parameter.grad is not None:
                    momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                    parameter.sub_(momentum.lerp(parameter.grad, 1 - beta1).sign(), alpha=group["lr"])
                    momentum.lerp_(parameter.grad, 1 - beta2)


class LionOptimizers(OptimizersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        pass

    @staticmethod
    def _resolve_optimizer_factory(name):
        return Lion if name == "Lion" else OptimizersContainer._resolve_optimizer_factory(name)


class InverseSqrtSchedule(LRSchedulersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(LRSchedulersContainer.Config):
        def build(self, *, optimizers, training_steps):
            def factor(step):
                progress = (step + 1) / self.warmup_steps
                return min(progress, 1 / math.sqrt(progress))

            return InverseSqrtSchedule(optimizers, factor)


class FirstLayerAC(FullAC):
    """Recomputes only the first layer."""

    @dataclass(kw_only=True, slots=True)
    class Config(FullAC.Config):
        pass

    def _wrap_block(self, module, *, base_fqn=None):
        return super()._wrap_block(module, base_fqn=base_fqn) if base_fqn == "layers.0" else module


class JsonMetrics(MetricsProcessor):
    """Also appends each loss to a file."""

    @dataclass(kw_only=True, slots=True)
    class Config(MetricsProcessor.Config):
        file: str = "losses.jsonl"

    def __init__(self, config, *, dump_folder, **arguments):
        super().__init__(config, dump_folder=dump_folder, **arguments)
        self.path = Path(dump_folder, config.file)
        self.path.parent.mkdir(parents=True, exist_ok=True)

    def log(self, step, global_avg_loss, *arguments, **named):
        super().log(step, global_avg_loss, *arguments, **named)
        if torch.distributed.get_rank() == 0:
            with self.path.open("a") as file:
                print(json.dumps({"step": step, "loss": global_avg_loss}), file=file)


class SumValidator(BaseValidator):
    """Reports the loss on a few documents that training never reaches. Every rank reads all of them."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseValidator.Config):
        enable: bool = True
        documents: int = 16

    def __init__(self, config, *, tokenizer, seq_len, loss_fn, metrics_processor, validation_context, **_):
        super().__init__(config)
        self.batch = held_out_batch(tokenizer, seq_len, config.documents)
        self.loss_fn = loss_fn
        self.metrics = metrics_processor
        self.context = validation_context

    @torch.no_grad()
    def validate(self, model_parts, step):
        (model,) = model_parts
        device = next(model.parameters()).device
        inputs, labels = self.batch
        positions = inputs["positions"].to(device)
        model.eval()
        with self.context():
            masks = model.get_attention_masks(positions=positions)
            output = model(inputs["input"].to(device), positions=positions, attention_masks=masks)
            loss, _ = self.loss_fn(output, labels.to(device))
        model.train()
        self.metrics.log_validation(loss=float(loss) / labels.numel(), step=step)


def held_out_batch(tokenizer, seq_len, documents):
    loader = SumLoader.Config(first=10**9).build(
        dp_world_size=1, dp_rank=0, tokenizer=tokenizer, seq_len=seq_len, local_batch_size=documents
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
            for parameter in self.model_parts[0].parameters():
                parameter.clamp_(-self.config.largest_weight, self.config.largest_weight)
