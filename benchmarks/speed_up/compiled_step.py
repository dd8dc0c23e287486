"""The loss and gradients of TorchTitan's Llama, written so that they compile to quick code for a CPU.

The model must have neither tied embeddings nor grouped queries.
Shape suffixes: B samples, L positions, T = B * L, D width, N heads, H head size.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch
import torch.nn.functional as F
from torch.fx.experimental.proxy_tensor import make_fx

from benchmarks.speed_up.arms import Model
from benchmarks.speed_up.workloads import Weights, held_out, initial, titan_model
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.titan.model.spec import run_model

HIDDEN = -1e30
"""The attention score of a position that another may not see."""


@dataclass(frozen=True)
class Forward:
    """A forward pass with activations of ``dtype``. ``cos`` and ``sin`` are RoPE's, for each position of a sequence."""

    shape: Shape
    dtype: torch.dtype
    cos: torch.Tensor
    sin: torch.Tensor
    causal_mask: torch.Tensor

    @classmethod
    @cache
    def of(cls, model: Model, dtype: torch.dtype) -> "Forward":
        config = model.config({})
        length = config.training.seq_len
        # RoPE depends on distances only, so the positions need not restart with each document.
        rotations = next(buffer for buffer in titan_model(config, 0).buffers() if buffer.is_complex())[
            :length
        ]
        cos = rotations.real.contiguous()  # torch.compile has no kernels for complex numbers
        sin = rotations.imag.contiguous()
        causal_mask = torch.full((length, length), HIDDEN).triu(1)
        return cls(shape_of(run_model(config).model), dtype, cos, sin, causal_mask)

    def loss(self, weights: Weights, batch: torch.Tensor) -> torch.Tensor:
        """Return the mean cross-entropy. ``batch`` [B, 3, L] holds inputs, positions and labels."""
        inputs_BL, positions_BL, labels_BL = batch.unbind(1)
        documents_BL = (positions_BL == 0).cumsum(-1).float()
        is_same_document = documents_BL[:, None, :, None] == documents_BL[:, None, None, :]
        mask = torch.where(is_same_document, self.causal_mask, HIDDEN)
        x_TD = F.embedding(inputs_BL.flatten(), weights["tok_embeddings.weight"]).to(self.dtype)
        for layer in (f"layers.{i}" for i in range(self.shape.n_layers)):
            normed = self._norm(x_TD, weights[f"{layer}.attention_norm.weight"])
            attended = self._attend(normed, weights[f"{layer}.attention.qkv_linear.wqkv.weight"], mask)
            x_TD = x_TD + self._linear(attended, weights[f"{layer}.attention.wo.weight"])
            normed = self._norm(x_TD, weights[f"{layer}.ffn_norm.weight"])
            gate = self._linear(normed, weights[f"{layer}.feed_forward.w1.weight"])
            up = self._linear(normed, weights[f"{layer}.feed_forward.w3.weight"])
            x_TD = x_TD + self._linear(F.silu(gate) * up, weights[f"{layer}.feed_forward.w2.weight"])
        logits = self._linear(self._norm(x_TD, weights["norm.weight"]), weights["lm_head.weight"])
        return F.cross_entropy(logits.float(), labels_BL.flatten())

    def _linear(self, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        return F.linear(x, weight.to(self.dtype))

    def _norm(self, x_TD: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        x_TD = x_TD.float()
        scale = (x_TD * x_TD).mean(-1, keepdim=True).add(self.shape.norm_eps).rsqrt()
        return (x_TD * scale * weight).to(self.dtype)

    def _attend(self, x_TD: torch.Tensor, wqkv: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        N = self.shape.n_heads
        H = self.shape.head_dim

        def project(weight: torch.Tensor) -> torch.Tensor:
            return self._linear(x_TD, weight.reshape(N * H, -1)).view(len(mask), -1, N, H).transpose(1, 2)

        def rotate(weight: torch.Tensor) -> torch.Tensor:
            # RoPE pairs even with odd rows. Sorting them into halves keeps the scores, and lets the loop vectorize.
            even, odd = project(weight.unflatten(1, (-1, 2)).transpose(1, 2)).chunk(2, -1)
            halves = [even * self.cos - odd * self.sin, even * self.sin + odd * self.cos]
            return torch.cat([half.to(self.dtype) for half in halves], -1)

        wq, wk, wv = wqkv.view(N, 3, H, -1).unbind(1)
        scores_BNLL = (rotate(wq) @ rotate(wk).mT).float() * H**-0.5 + mask
        out_BNLH = scores_BNLL.softmax(-1).to(self.dtype) @ project(wv)
        return out_BNLH.transpose(1, 2).reshape(-1, N * H)


@torch.no_grad()
def held_out_loss(model: Model, weights: Weights) -> float:
    """Return the loss by which every arm is scored, in float32."""
    forward = Forward.of(model, torch.float32)
    return torch.stack([forward.loss(weights, part) for part in held_out(model).split(32)]).mean().item()


def precision(model: Model) -> str:
    """Return the model's mixed precision, or float32 on a CPU that has no instructions for bfloat16."""
    # oneDNN's own check also passes on older CPUs with AVX-512, where it emulates bfloat16 slowly.
    is_native = torch.cpu._is_avx512_bf16_supported()
    return model.config({}).training.mixed_precision_param if is_native else "float32"


@cache
def compiled_step(
    model: Model, batches: int
) -> Callable[[Weights, torch.Tensor], tuple[Weights, torch.Tensor]]:
    """Return a function from the weights and that many concatenated ``batches`` to the clipped gradients and the loss."""
    training = model.config({}).training
    forward = Forward.of(model, getattr(torch, precision(model)))
    example = initial(model, 0)

    def clipped(batch: torch.Tensor, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        weights = dict(zip(example, tensors, strict=True))
        gradients, loss = torch.func.grad_and_value(forward.loss)(weights, batch)
        norm = torch.stack([gradient.square().sum() for gradient in gradients.values()]).sum().sqrt()
        factor = (training.max_norm / (norm + 1e-6)).clamp(max=1.0)
        return loss, *((gradient * factor).contiguous() for gradient in gradients.values())

    batch = torch.zeros(batches * training.local_batch_size, 3, training.seq_len, dtype=torch.long)
    graph = make_fx(clipped)(batch, *example.values())
    compiled = torch.compile(graph, fullgraph=True, dynamic=False, options={"pattern_matcher": False})

    @torch.no_grad()
    def step(weights: Weights, batch: torch.Tensor) -> tuple[Weights, torch.Tensor]:
        loss, *gradients = compiled(batch.long(), *(weights[name].detach() for name in example))
        return dict(zip(example, gradients, strict=True)), loss

    return step
