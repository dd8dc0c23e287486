"""Muon for the runs in float32. PyTorch's products in bfloat16 can take most of a small model's step on a CPU."""

from collections import defaultdict
from typing import Any

import torch
from torch.optim._muon import _adjust_lr


class Float32Muon(torch.optim.Muon):
    """Orthogonalizes in float32, and all matrices of one shape at once. Only the rounding differs from PyTorch's Muon."""

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        by_shape = defaultdict(list)
        for weight in group["params"]:
            if not self.state[weight]:
                self.state[weight]["momentum_buffer"] = torch.zeros_like(weight)
            buffer = self.state[weight]["momentum_buffer"].lerp_(weight.grad, 1 - group["momentum"])
            direction = _wide(weight.grad.lerp(buffer, group["momentum"]))  # Nesterov's momentum
            by_shape[direction.shape].append((weight, direction))
        for pairs in by_shape.values():
            weights, directions = zip(*pairs, strict=True)
            updates = _orthogonalize(torch.stack(directions), group)
            for weight, update in zip(weights, updates, strict=True):
                rate = _adjust_lr(group["lr"], group["adjust_lr_fn"], weight.shape)
                weight.mul_(1 - group["lr"] * group["weight_decay"])
                _wide(weight).sub_(update, alpha=rate)


def _wide(matrix: torch.Tensor) -> torch.Tensor:
    """Return a view that has no more rows than columns."""
    return matrix.T if matrix.size(0) > matrix.size(1) else matrix


def _orthogonalize(matrices: torch.Tensor, group: dict[str, Any]) -> torch.Tensor:
    """Run the Newton-Schulz iteration on a stack of wide matrices."""
    a, b, c = group["ns_coefficients"]
    matrices = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=group["eps"])
    for _ in range(group["ns_steps"]):
        gram = torch.bmm(matrices, matrices.mT)
        polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        matrices = torch.baddbmm(matrices, polynomial, matrices, beta=a)
    return matrices
