"""A tiny pre-norm transformer whose replicas run as one batched computation.

At this size a step is mostly dispatch overhead, so one TorchTitan model per island would multiply the cost of a run.
Shape suffixes: M islands, B samples, L positions, T = B * L, D width, V vocabulary.
"""

import copy
import math

import torch
import torch.nn.functional as F
from torch import nn

from harness.character_text import VOCABULARY

HEAD_DIM = 16
MAX_GRAD_NORM = 1.0


def initial_weights(dim: int, layers: int, seq_len: int, seed: int) -> dict[str, torch.Tensor]:
    shapes = {"tok_embeddings": (VOCABULARY, dim), "pos_embeddings": (seq_len, dim)}
    for i in range(layers):
        shapes |= {f"wqkv_{i}": (dim, 3 * dim), f"wo_{i}": (dim, dim)}
        shapes |= {f"w1_{i}": (dim, 4 * dim), f"w2_{i}": (4 * dim, dim)}
    shapes["lm_head"] = (dim, VOCABULARY)
    generator = torch.Generator().manual_seed(seed)
    return {
        name: torch.randn(shape, generator=generator)
        * (0.3 if "embeddings" in name else 0.5 * shape[0] ** -0.5)
        for name, shape in shapes.items()
    }


class Replicas:
    """Independent copies of the model. The parameters and gradients of ``modules[m]`` are views of stacked tensors."""

    def __init__(self, weights: dict[str, torch.Tensor], count: int) -> None:
        self.stacked = {name: torch.stack([w] * count).requires_grad_() for name, w in weights.items()}
        self.grads = [torch.zeros_like(w) for w in self.stacked.values()]
        self.layers = sum(name.startswith("wqkv") for name in weights)
        self.modules = [nn.Module() for _ in range(count)]
        for m, module in enumerate(self.modules):
            for (name, stacked), grad in zip(self.stacked.items(), self.grads, strict=True):
                parameter = nn.Parameter(stacked.detach()[m])
                parameter.grad = grad[m]
                register(module, name, parameter)

    def losses(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return each replica's mean cross-entropy on its part of ``tokens`` [M, B, L + 1]."""
        w, inputs_MBL, labels_MBL = self.stacked, tokens[..., :-1].long(), tokens[..., 1:].long()
        M, B, L = inputs_MBL.shape
        rows_MBL = inputs_MBL + VOCABULARY * torch.arange(M).view(M, 1, 1)
        x_MBLD = w["tok_embeddings"].flatten(0, 1).index_select(0, rows_MBL.flatten()).view(M, B, L, -1)
        x_MTD = (x_MBLD + w["pos_embeddings"][:, None]).flatten(1, 2)
        norm = lambda x: F.layer_norm(x, x.shape[-1:])
        for i in range(self.layers):
            qkv = norm(x_MTD).bmm(w[f"wqkv_{i}"]).view(M * B, L, -1, HEAD_DIM).transpose(1, 2).chunk(3, 1)
            attended = F.scaled_dot_product_attention(*qkv, is_causal=True)
            x_MTD = x_MTD + attended.transpose(1, 2).reshape_as(x_MTD).bmm(w[f"wo_{i}"])
            x_MTD = x_MTD + norm(x_MTD).bmm(w[f"w1_{i}"]).relu_().bmm(w[f"w2_{i}"])
        logits_MTV = norm(x_MTD).bmm(w["lm_head"])
        return (
            F.cross_entropy(logits_MTV.flatten(0, 1), labels_MBL.flatten(), reduction="none")
            .view(M, -1)
            .mean(1)
        )

    def backward(self, tokens: torch.Tensor, max_norm: float = MAX_GRAD_NORM) -> None:
        """Set each replica's gradients, clipped by its own norm. Raises FloatingPointError if they are not finite."""
        grads = torch.autograd.grad(self.losses(tokens).sum(), list(self.stacked.values()))
        norm_M = torch.stack([grad.flatten(1).norm(dim=1) for grad in grads]).norm(dim=0)
        if not math.isfinite(norm_M.sum()):
            raise FloatingPointError("a gradient is not finite")
        scale_M1 = (max_norm / norm_M).clamp(max=1.0)[:, None]
        for grad, out in zip(grads, self.grads, strict=True):
            torch.mul(grad.flatten(1), scale_M1, out=out.flatten(1))

    @torch.no_grad()
    def evaluate(self, samples: torch.Tensor) -> float:
        """Return the loss of the replicas' mean on ``samples`` [B, L + 1]. After a DiLoCo round, that is the anchor."""
        mean = copy.copy(self)
        mean.stacked = {name: w.mean(0, keepdim=True) for name, w in self.stacked.items()}
        return sum(mean.losses(part[None]).item() * len(part) for part in samples.split(64)) / len(samples)


def register(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Add a parameter under a dotted name, which fragments and merge rules match."""
    *path, leaf = name.split(".")
    for part in path:
        if not hasattr(module, part):
            module.add_module(part, nn.Module())
        module = module.get_submodule(part)
    module.register_parameter(leaf, parameter)
