"""One island's inner loop for several learning rates and seeds at once.

Each parameter is a stack of independent replicas. The production outer loop treats the stacks as one model, which changes
no replica's result: the mean and the outer step are elementwise, and the other merge rules take a stack matrix by matrix.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.quality_study.inner_loop import InnerLoop
from benchmarks.quality_study.llama import Llama, LlamaReplicas
from benchmarks.quality_study.model import register
from benchmarks.study import corpus
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.island.replica import Replica

WORKLOAD = Llama(Path(__file__).with_name("base.toml"))
SEEDS = (1, 2, 3)
STREAMS, STREAM_SAMPLES = 3, 32_000
HELD_OUT = 1024  # sequences


def prepare_corpus() -> None:
    """Write the tokenizer and the corpus that base.toml names, unless they exist. Raises UserError."""
    config = WORKLOAD.config({})
    tokenizer, prepared = Path(config.model.hf_assets_path), Path(config.data.sources[0].path)
    if not prepared.exists():
        tokenizer.mkdir(parents=True, exist_ok=True)
        corpus.write_text(corpus.TEXT, limit=corpus.DOCUMENTS)
        corpus.write_subword_tokenizer(tokenizer, corpus.TEXT, config.model.vocab_size)
        prepare([corpus.TEXT], str(tokenizer), config.training.seq_len, prepared)


@cache
def _streams(seed: int) -> torch.Tensor:
    """Return [streams, samples, ...] of disjoint text. Every arm's large island reads the first stream in this order."""
    shape = {"training.steps": STREAM_SAMPLES, "training.local_batch_size": STREAMS}
    return WORKLOAD.batches(WORKLOAD.config(shape | {"semi_sync.num_islands": 1}), seed).transpose(0, 1)


@cache
def _initial(seed: int) -> LlamaReplicas:
    replicas = WORKLOAD.replicas(WORKLOAD.config({}), 1, seed)
    assert isinstance(replicas, LlamaReplicas)
    return replicas


def held_out_losses(weights: Mapping[str, torch.Tensor]) -> list[float]:
    """Return the loss of each replica in these stacks."""
    model, samples = _initial(1).with_weights(weights), WORKLOAD.held_out(WORKLOAD.config({}))[:HELD_OUT]
    count = len(model.grads[0])
    with torch.no_grad():
        parts = [model.losses(part.expand(count, *part.shape)) for part in samples.split(8)]
    return torch.stack(parts).mean(0).tolist()


class Learner:
    """Trains a replica for each rate and seed. A step reads ``reads[i]`` sequences from stream i.

    ``position`` turns the island's step into its position in the learning-rate schedule.
    """

    def __init__(
        self, config: RunConfig, rates: Sequence[float], seeds: Sequence[int], reads: Sequence[int]
    ) -> None:
        self._arguments = config, rates, seeds, reads
        self._rates, self._seeds = zip(*itertools.product(rates, seeds), strict=True)
        self._reads, self._steps, self._tokens = reads, 0, sum(reads) * config.training.seq_len
        self._schedule = WORKLOAD.schedule(config)
        self.position: Callable[[int], int] = lambda step: step
        starts = [_initial(seed).stacked for seed in self._seeds]
        stacks = {name: torch.cat([start[name] for start in starts]) for name in starts[0]}
        self.model = _initial(1).with_weights(stacks)
        self._loop = InnerLoop(config, self.model, torch.empty(0, 0, 0), self._schedule)
        module = nn.Module()
        for name, stack in self.model.stacked.items():
            register(module, name, nn.Parameter(stack.detach()))
        self.replica = Replica([module], self._loop.optimizers)

    def __deepcopy__(self, memo: dict) -> "Learner":
        """Copy the state, as a checkpoint does. The default would separate the parameters from the stacks."""
        copy = Learner(*self._arguments)
        copy._steps, copy.position = self._steps, self.position
        for mine, theirs in zip(self.model.stacked.values(), copy.model.stacked.values(), strict=True):
            theirs.detach().copy_(mine.detach())
            for source, target in zip(self._loop.optimizers, copy._loop.optimizers, strict=True):
                if mine in source.state:
                    target.state[theirs] = {name: t.clone() for name, t in source.state[mine].items()}
        return copy

    @torch.no_grad()
    def train(self, step: int) -> int:
        """Take a step at a rate of 1, and scale it to each replica's rate. Both optimizers are linear in the rate."""
        rows = [np.arange(self._steps * count, (self._steps + 1) * count) for count in self._reads]
        streams = np.repeat(np.arange(len(rows)), self._reads)
        batch = torch.stack([_streams(seed)[streams, np.concatenate(rows)] for seed in self._seeds])
        self._steps += 1
        with torch.enable_grad():
            self.model.backward(batch)
        before = [stack.clone() for stack in self.model.stacked.values()]
        for optimizer in self._loop.optimizers:
            # The method may have lowered the rate of 1, to warm up a joiner.
            group = optimizer.param_groups[0]
            group["lr"] *= self._schedule(self.position(step))
            optimizer.step()
            group["lr"] = 1.0
        rates = torch.tensor(self._rates)[:, None]
        for old, new in zip(before, self.model.stacked.values(), strict=True):
            torch.lerp(old.flatten(1), new.flatten(1), rates, out=new.detach().flatten(1))
        return self._tokens
