"""One island's inner loop on the virtual clock. It computes what the trainer does, without the trainer's overhead."""

import copy
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path

import torch
from torch import nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.quality_study.llama import Llama, LlamaReplicas
from benchmarks.quality_study.model import register
from benchmarks.speed_up.arms import Run
from benchmarks.study import corpus
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.island.replica import Replica

WORKLOAD = Llama(Path(__file__).with_name("base.toml"))
DOCUMENTS = 16384
BATCHES = (34_000, 16_000, 12_000)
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


def _views(flat: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the parameters that a flat buffer holds, by name."""
    stacks = _initial(0).stacked
    parts = flat.split([stack.numel() for stack in stacks.values()])
    return {
        name: part.view(stack.shape[1:]) for (name, stack), part in zip(stacks.items(), parts, strict=True)
    }


@cache
def _gradient() -> Callable[[torch.Tensor, torch.Tensor], torch.Tensor]:
    """Return the clipped gradient as a compiled function, because an eager step of so small a model is mostly overhead."""
    model = _initial(0).with_weights({})
    max_norm = WORKLOAD.config({}).training.max_norm

    def loss(flat: torch.Tensor, batch: torch.Tensor) -> torch.Tensor:
        model.stacked = {name: tensor[None] for name, tensor in _views(flat).items()}
        return model.losses(batch.long()[None])[0]

    def clipped(flat: torch.Tensor, batch: torch.Tensor) -> torch.Tensor:
        gradient = torch.func.grad(loss)(flat, batch)
        return gradient * (max_norm / (gradient.norm() + 1e-6)).clamp(max=1.0)

    with sdpa_kernel(SDPBackend.MATH):
        graph = make_fx(clipped)(_initial_buffer(0), _batches(0)[0][0].clone())
    return torch.compile(graph, fullgraph=True, dynamic=False, options={"cpp_wrapper": True})


def _initial_buffer(seed: int) -> torch.Tensor:
    return torch.cat([stack.detach().flatten() for stack in _initial(seed).stacked.values()])


class Learner:
    """The model, optimizer and position in the data of one island. Its ``weights`` are views of one flat buffer.

    Attributes:
        position: Turns the island's step into its position in the learning-rate schedule.
    """

    def __init__(self, run: Run, island: int) -> None:
        self.config = WORKLOAD.config(run.island_settings(island))
        self.position: Callable[[int], int] = lambda step: step
        self._run = run
        self._island = island
        self._steps = 0
        self._schedule = WORKLOAD.schedule(self.config)
        self._flat = _initial_buffer(run.seed)
        self.weights = {name: nn.Parameter(view) for name, view in _views(self._flat).items()}
        module = nn.Module()
        for name, parameter in self.weights.items():
            register(module, name, parameter)
        options = self.config.optimizer
        self.optimizer = torch.optim.AdamW(
            [self._flat],
            lr=options.lr,
            betas=(options.beta1, options.beta2),
            eps=options.eps,
            weight_decay=options.weight_decay,
            fused=True,
        )
        self.replica = Replica([module], [self.optimizer])

    def __deepcopy__(self, memo: dict) -> "Learner":
        """Copy the state, as a checkpoint does. The default would separate the weights from their buffer."""
        other = Learner(self._run, self._island)
        other.position = self.position
        other._steps = self._steps
        other._flat.copy_(self._flat)
        other.optimizer.load_state_dict(copy.deepcopy(self.optimizer.state_dict()))
        return other

    def train(self, step: int) -> int:
        """Take an inner step, and return its tokens."""
        batch = _batches(self._run.seed)[self._island][self._steps].clone()
        self._steps += 1
        self._flat.grad = _gradient()(self._flat, batch)
        group = self.optimizer.param_groups[0]
        group["lr"] *= self._schedule(
            self.position(step)
        )  # the method may have lowered it, to warm up a joiner
        self.optimizer.step()
        group["lr"] = self.config.optimizer.lr
        return batch[:, 0].numel()
