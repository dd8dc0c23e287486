"""The inner steps of all islands, as one batched computation."""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim._muon import DEFAULT_A, DEFAULT_B, DEFAULT_C, DEFAULT_NS_STEPS, EPS, _adjust_lr

from harness.character_model import Replicas, fast_products
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.muon import split_group
from torchtitan_diloco.island.replica import Replica


class BatchedMuon(torch.optim.Optimizer):
    """``torch.optim.Muon`` with Nesterov momentum, on stacks of matrices."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            lr, momentum = group["lr"], group["momentum"]
            for weight in group["params"]:
                if weight not in self.state:
                    self.state[weight]["momentum_buffer"] = torch.zeros_like(weight)
                buffer = self.state[weight]["momentum_buffer"].lerp_(weight.grad, 1 - momentum)
                update = _orthogonalized(weight.grad.lerp(buffer, momentum))
                weight.mul_(1 - lr * group["weight_decay"])
                weight.add_(update, alpha=-_adjust_lr(lr, group["adjust_lr_fn"], weight.shape[1:]))


def _orthogonalized(stack: torch.Tensor) -> torch.Tensor:
    is_tall = stack.shape[1] > stack.shape[2]
    x = (stack.mT if is_tall else stack).bfloat16().contiguous()
    x /= x.norm(dim=(1, 2), keepdim=True).clamp(min=EPS)
    with fast_products():
        for _ in range(DEFAULT_NS_STEPS):
            gram = x @ x.mT
            x = x.baddbmm(gram.baddbmm(gram, gram, beta=DEFAULT_B, alpha=DEFAULT_C), x, beta=DEFAULT_A)
    return x.mT if is_tall else x


def parameter_groups(
    config: RunConfig, weights: Mapping[str, torch.Tensor], *, is_stacked: bool
) -> dict[str, dict[str, Any]]:
    """Return the trainer's parameter group for each optimizer. Stacked weights have a first dimension for the islands."""
    options = config.optimizer
    group = {
        "params": list(weights.values()),
        "param_names": list(weights),
        "lr": options.lr,
        "betas": (options.beta1, options.beta2),
        "eps": options.eps,
        "weight_decay": options.weight_decay,
    }
    dimensions = {name: weight.ndim - is_stacked for name, weight in weights.items()}
    return split_group(group, dimensions) if options.name == "Muon" else {"AdamW": group}


class InnerLoop:
    """Train one replica per island of ``data`` [steps, islands, samples, ...], with the trainer's optimizer groups."""

    def __init__(
        self, config: RunConfig, model: Replicas, data: torch.Tensor, schedule: Callable[[int], float]
    ) -> None:
        options = config.optimizer
        if options.name == "Adam":
            raise UserError('optimizer.name: the harness has only "AdamW" and "Muon"')
        self.model, self.data, self.schedule, self.lr = model, data, schedule, options.lr
        self.max_norm = config.training.max_norm
        self.tokens = data.shape[2] * config.training.seq_len
        """Per island and step."""
        for stack, grad in zip(model.stacked.values(), model.grads, strict=True):
            stack.grad = grad
        groups = parameter_groups(config, model.stacked, is_stacked=True)
        self.adamw = torch.optim.AdamW([groups["AdamW"]], fused=True)
        self.optimizers: list[torch.optim.Optimizer] = [self.adamw]
        if "Muon" in groups:
            self.optimizers.append(BatchedMuon([groups["Muon"]], {}))
        for stack in groups["AdamW"]["params"]:
            moments = {name: torch.zeros_like(stack) for name in ("exp_avg", "exp_avg_sq")}
            self.adamw.state[stack] = {"step": torch.zeros(()), **moments}

    def step(self, step: int) -> None:
        """Take inner step ``step``, counted from 1."""
        self.model.backward(self.data[step - 1], self.max_norm)
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = self.lr * self.schedule(step)
            optimizer.step()

    def replica(self, island: int) -> Replica:
        """Return an island's view of the model and of AdamW's state, which some methods read and write."""
        module, group = self.model.modules[island], self.adamw.param_groups[0]
        parameters = [module.get_parameter(name) for name in group["param_names"]]
        view = torch.optim.AdamW(parameters, betas=group["betas"])
        for parameter, stack in zip(parameters, group["params"], strict=True):
            state = self.adamw.state[stack]
            view.state[parameter] = {
                name: value[island] if value.ndim else value for name, value in state.items()
            }
        return Replica([module], [view])
