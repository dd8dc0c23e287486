"""One island's inner loop on the virtual clock. It computes what the trainer does, without the trainer's overhead."""

from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path

import torch
from torch import nn

from benchmarks.quality_study.llama import Llama, LlamaReplicas
from benchmarks.quality_study.model import register
from benchmarks.speed_up.arms import Run
from benchmarks.study import corpus
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.island.replica import Replica

WORKLOAD = Llama(Path(__file__).with_name("base.toml"))
DOCUMENTS = 16384
BATCHES = (36_000, 9_000, 9_000)
"""The batches of each island. No sample occurs twice, and the first island reads the same ones in every arm."""

Weights = Mapping[str, torch.Tensor]
"""Parameters by canonical name."""


def prepare_corpus() -> None:
    """Write the tokenizer and the corpus that base.toml names, unless they exist. Raises UserError."""
    config = WORKLOAD.config({})
    tokenizer = Path(config.model.hf_assets_path)
    prepared = Path(config.data.sources[0].path)
    if not prepared.exists():
        text = prepared.with_name("text.txt")
        tokenizer.mkdir(parents=True, exist_ok=True)
        corpus.write_text(text, limit=DOCUMENTS)
        corpus.write_subword_tokenizer(tokenizer, text, config.model.vocab_size)
        prepare([text], str(tokenizer), config.training.seq_len, prepared)


@cache
def _batches(seed: int) -> tuple[torch.Tensor, ...]:
    shape = {"training.steps": sum(BATCHES), "semi_sync.num_islands": 1}
    return WORKLOAD.batches(WORKLOAD.config(shape), seed).short().split(BATCHES)


@cache
def _initial(seed: int) -> LlamaReplicas:
    model = WORKLOAD.replicas(WORKLOAD.config({}), 1, seed)
    assert isinstance(model, LlamaReplicas)
    return model


@cache
def _held_out() -> torch.Tensor:
    return WORKLOAD.held_out(WORKLOAD.config({}))


@torch.no_grad()
def held_out_loss(weights: Weights) -> float:
    """Return the loss by which every arm is scored, on the virtual clock and with real trainers."""
    model = _initial(0).with_weights({name: tensor[None] for name, tensor in weights.items()})
    return torch.stack([model.losses(part[None]) for part in _held_out().split(32)]).mean().item()


@cache
def _training_loss() -> Callable[[Weights, torch.Tensor], torch.Tensor]:
    """Return the loss as a compiled function, because an eager step of so small a model is mostly overhead."""
    model = _initial(0).with_weights({})
    losses = torch.compile(model.losses, fullgraph=True, dynamic=False, options={"cpp_wrapper": True})

    def loss(weights: Weights, batch: torch.Tensor) -> torch.Tensor:
        model.stacked = {name: tensor[None] for name, tensor in weights.items()}
        return losses(batch[None])

    return loss


class Learner:
    """The model, optimizer and position in the data of one island. A deep copy is a checkpoint.

    Attributes:
        position: Turns the island's step into its position in the learning-rate schedule.
    """

    def __init__(self, run: Run, island: int) -> None:
        self.config = WORKLOAD.config(run.island_settings(island))
        self.position: Callable[[int], int] = lambda step: step
        self._seed = run.seed
        self._island = island
        self._steps = 0
        self._schedule = WORKLOAD.schedule(self.config)
        module = nn.Module()
        self.weights = {name: nn.Parameter(stack[0].clone()) for name, stack in _initial(run.seed).stacked.items()}
        for name, parameter in self.weights.items():
            register(module, name, parameter)
        options = self.config.optimizer
        self.optimizer = torch.optim.AdamW(
            self.weights.values(),
            lr=options.lr,
            betas=(options.beta1, options.beta2),
            eps=options.eps,
            weight_decay=options.weight_decay,
            fused=True,
        )
        self.replica = Replica([module], [self.optimizer])

    def train(self, step: int) -> int:
        """Take an inner step, and return its tokens."""
        batch = _batches(self._seed)[self._island][self._steps].long()
        self._steps += 1
        self.optimizer.zero_grad()
        _training_loss()(self.weights, batch).backward()
        nn.utils.clip_grad_norm_(self.weights.values(), self.config.training.max_norm, foreach=True)
        group = self.optimizer.param_groups[0]
        group["lr"] *= self._schedule(self.position(step))  # the method may have lowered it, to warm up a joiner
        self.optimizer.step()
        group["lr"] = self.config.optimizer.lr
        return batch[:, 0].numel()
