"""One island's inner loop on the virtual clock. It computes what the trainer does, without the trainer's overhead."""

from collections import deque
from collections.abc import Iterator

import torch
from torch import nn

from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.compiled_step import compiled_step, precision
from benchmarks.speed_up.muon import Float32Muon
from benchmarks.speed_up.workloads import Weights, schedule
from harness.character_model import register
from harness.sites import Site
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.island.muon import split_group
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.semi_sync.guard.loss import COMPARED_STEPS
from torchtitan_diloco.semi_sync.outer_loop import global_model


class Learner:
    """The model and optimizers of one island, and the guard's ``Losses``.

    Attributes:
        site: The site that runs the island, if it has a hub.
    """

    def __init__(self, run: Run, island: int, start: Weights, batches: Iterator[torch.Tensor]) -> None:
        model = run.arm.model
        self.config = run.config(island)
        self.site: Site | None = None
        self.weights = {name: nn.Parameter(tensor.clone()) for name, tensor in start.items()}
        module = nn.Module()
        for name, parameter in self.weights.items():
            register(module, name, parameter)
        muon = Float32Muon if precision(model) == "float32" else torch.optim.Muon
        self.replica = Replica([module], _optimizers(self.config, self.weights, muon))
        self._batches = batches
        self._batches_per_step = run.batches_per_step
        self._step = compiled_step(model, run.batches_per_step)
        self._schedule = schedule(self.config)
        self._latest: deque[torch.Tensor] = deque(maxlen=COMPARED_STEPS)
        self._losses_and_rates: list[tuple[float, float]] = []

    def __deepcopy__(self, memo: dict) -> "Learner":
        """Return the learner itself. A site copies it as its checkpoint, but these runs have only one job."""
        return self

    def train(self, step: int) -> int:
        """Take an inner step, and return its tokens."""
        batch = torch.cat([next(self._batches) for _ in range(self._batches_per_step)])
        gradients, loss = self._step(self.weights, batch)
        for name, gradient in gradients.items():
            self.weights[name].grad = gradient
        position = self.site.method.schedule_step(step - 1) + 1 if self.site else step
        for optimizer in self.replica.optimizers:
            group = optimizer.param_groups[0]
            group["lr"] *= self._schedule(position)  # the method may have lowered the rate for a warm-up
            rate = group["lr"]
            optimizer.step()
            group["lr"] = self.config.optimizer.lr
        self._latest.append(batch)
        self._losses_and_rates.append((loss.item(), rate))
        return batch[:, 0].numel()

    def take(self) -> list[tuple[float, float]]:
        taken = self._losses_and_rates
        self._losses_and_rates = []
        return taken

    def compare(self, steps: int) -> tuple[list[float], list[float]]:
        """Return the island's and the anchors' losses on the latest batches. Each pass takes as long as a step."""
        assert self.site is not None
        batches = list(self._latest)[-steps:]
        own = [self._step(self.weights, batch)[1].item() for batch in batches]
        self.site.network.clock.sleep(len(batches) * self.site.step_s)
        return own, self.along_delta(steps, 0.0)

    def along_delta(self, steps: int, reach: float) -> list[float]:
        assert self.site is not None
        batches = list(self._latest)[-steps:]
        with global_model(self.site.method, self.site.method.setup, reach):
            losses = [self._step(self.weights, batch)[1].item() for batch in batches]
        self.site.network.clock.sleep(len(batches) * self.site.step_s)
        return losses


def _optimizers(
    config: RunConfig, weights: Weights, muon: type[torch.optim.Muon]
) -> list[torch.optim.Optimizer]:
    """Return AdamW, and Muon if the run has it, with the trainer's parameter groups."""
    options = config.optimizer
    group = {
        "params": list(weights.values()),
        "param_names": list(weights),
        "lr": options.lr,
        "betas": (options.beta1, options.beta2),
        "eps": options.eps,
        "weight_decay": options.weight_decay,
    }
    dimensions = {name: weight.ndim for name, weight in weights.items()}
    groups = split_group(group, dimensions) if options.name == "Muon" else {"AdamW": group}
    adamw = torch.optim.AdamW([groups["AdamW"]], fused=True)
    return [adamw, muon([groups["Muon"]])] if "Muon" in groups else [adamw]
