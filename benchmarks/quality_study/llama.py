"""The model, corpus and schedule of a TOML file, with TorchTitan's Llama evaluated for all islands at once.

Shape suffixes: M islands, B samples, L positions, T = B * L, D width, N heads, H head size.
"""

import copy
import tomllib
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from benchmarks.quality_study.workload import Workload
from benchmarks.study.tuning import file_digest
from harness.character_model import Replicas, fast_products
from harness.settings import run_config
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Samples, open_samples
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import LRSchedulersContainer
from torchtitan_diloco.titan.model import run_model
from torchtitan_diloco.titan.scoring import Scorer
from torchtitan_diloco.titan.sections import from_section
from torchtitan_diloco.titan.shape import shape_of

HELD_OUT = 2048  # sequences


class LlamaReplicas(Replicas):
    """Copies of TorchTitan's ``model``. With ``bfloat16``, the linear layers multiply in that type."""

    def __init__(self, model: torch.nn.Module, shape: Shape, count: int, bfloat16: bool = False) -> None:
        super().__init__({name: tensor.detach() for name, tensor in canonical_tensors([model])}, count)
        self.shape, self.dtype = shape, torch.bfloat16 if bfloat16 else torch.float32
        rotations = next(buffer for buffer in model.buffers() if buffer.is_complex())
        self.rotations = torch.view_as_real(rotations)  # torch.compile has no kernels for complex numbers

    def with_weights(self, stacks: Mapping[str, torch.Tensor]) -> "LlamaReplicas":
        """Return a model of the same shape whose replicas are those of ``stacks``. It has no ``modules``."""
        model = copy.copy(self)
        model.stacked = {name: stack.detach().clone().requires_grad_() for name, stack in stacks.items()}
        model.grads, model.modules = [torch.zeros_like(stack) for stack in stacks.values()], []
        return model

    def losses(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return each replica's mean cross-entropy. ``tokens`` [M, B, 3, L] holds inputs, positions and labels."""
        inputs_MBL, positions_MBL, labels_MBL = tokens.unbind(2)
        M, embeddings = len(tokens), self.stacked["tok_embeddings.weight"]
        rows_MBL = inputs_MBL + self.shape.vocab_size * torch.arange(M).view(M, 1, 1)
        x_MTD = embeddings.flatten(0, 1).index_select(0, rows_MBL.flatten()).view(M, -1, self.shape.dim)
        documents = (positions_MBL == 0).cumsum(-1).flatten(0, 1)
        visible = (documents[:, None, :, None] == documents[:, None, None, :]).tril()
        mask = torch.where(visible, 0.0, -torch.inf)
        for layer in (f"layers.{i}" for i in range(self.shape.n_layers)):
            qkv = self._linear(
                self._norm(x_MTD, f"{layer}.attention_norm"), f"{layer}.attention.qkv_linear.wqkv"
            )
            x_MTD = x_MTD + self._linear(self._attend(qkv, mask), f"{layer}.attention.wo")
            normed = self._norm(x_MTD, f"{layer}.ffn_norm")
            gate, up = (self._linear(normed, f"{layer}.feed_forward.{name}") for name in ("w1", "w3"))
            x_MTD = x_MTD + self._linear(F.silu(gate) * up, f"{layer}.feed_forward.w2")
        logits = self._linear(self._norm(x_MTD, "norm"), "lm_head").float()
        return (
            F.cross_entropy(logits.flatten(0, 1), labels_MBL.flatten(), reduction="none").view(M, -1).mean(1)
        )

    def _norm(self, x_MTD: torch.Tensor, name: str) -> torch.Tensor:
        scale = (x_MTD * x_MTD).mean(-1, keepdim=True).add(self.shape.norm_eps).rsqrt()
        return (x_MTD * scale * self.stacked[f"{name}.weight"][:, None]).to(self.dtype)

    def _linear(self, x: torch.Tensor, name: str) -> torch.Tensor:
        with fast_products() if self.dtype == torch.bfloat16 else nullcontext():
            return x.to(self.dtype).bmm(self.stacked[f"{name}.weight"].to(self.dtype).mT)

    def _attend(self, qkv: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        """RoPE depends on distances only, so the positions need not restart with each document."""
        L, N, H = mask.shape[-1], self.shape.n_heads, self.shape.head_dim
        qk, v = qkv.float().view(-1, L, N, 3, H).split([2, 1], dim=3)
        even, odd = qk.unflatten(-1, (-1, 2)).unbind(-1)
        cos, sin = self.rotations[:L, None, None].unbind(-1)
        q, k = torch.stack([even * cos - odd * sin, even * sin + odd * cos], -1).flatten(-2).unbind(3)
        out = F.scaled_dot_product_attention(*(x.transpose(1, 2) for x in (q, k, v.squeeze(3))), mask)
        return out.transpose(1, 2).reshape(len(qkv), -1, N * H)


@dataclass(frozen=True)
class Llama(Workload):
    """A run's TOML ``file``. Fewer ``steps`` shorten the warm-up in proportion, which makes a cheaper proxy."""

    file: Path
    steps: int | None = None
    bfloat16: bool = False
    held_out_sequences: int = HELD_OUT

    def describe(self) -> dict[str, Any]:
        config = self.config({})
        corpus = _samples(config)[0].digest[:16]
        proxy = {"steps": config.training.steps, "bfloat16": self.bfloat16}
        return {
            "file": self.file.name,
            "file_digest": file_digest(self.file),
            "corpus_digest": corpus,
        } | proxy

    def config(self, settings: Mapping[str, Any]) -> RunConfig:
        full, proxy = load_config(self.file).config, {}
        if self.steps:
            warmup = round(full.lr_scheduler.warmup_steps * self.steps / full.training.steps)
            proxy = {"training.steps": self.steps, "lr_scheduler.warmup_steps": warmup}
        return run_config(proxy | dict(settings), tomllib.loads(self.file.read_text()))

    def replicas(self, config: RunConfig, count: int, seed: int) -> Replicas:
        shape = shape_of(run_model(config).model)
        if shape.name != "llama3" or shape.tie_embeddings or shape.n_kv_heads != shape.n_heads:
            raise UserError(
                f"{self.file}: the harness needs a llama3 without tied embeddings or grouped queries"
            )
        return LlamaReplicas(titan_model(config, seed), shape, count, self.bfloat16)

    def batches(self, config: RunConfig, seed: int) -> torch.Tensor:
        samples, training = _samples(config)[0], config.training
        count = training.steps * config.semi_sync.num_islands * training.local_batch_size
        if count > len(samples):
            raise UserError(f"{self.file}: the run would repeat text; lower training.steps")
        ids = np.random.default_rng(seed).choice(len(samples), count, replace=False)
        return _read(samples, ids).unflatten(0, (training.steps, -1))

    def held_out(self, config: RunConfig) -> torch.Tensor:
        samples = _samples(config)[1]
        return _read(samples, np.random.default_rng(0).permutation(len(samples))[: self.held_out_sequences])

    def schedule(self, config: RunConfig) -> Callable[[int], float]:
        optimizer = torch.optim.SGD([torch.zeros(1)])
        section = from_section(LRSchedulersContainer.Config, config.lr_scheduler)
        (scheduler,) = section.build(optimizers=[optimizer], training_steps=config.training.steps).schedulers
        return lambda step: scheduler.lr_lambdas[0](step - 1)


def titan_model(config: RunConfig, seed: int) -> torch.nn.Module:
    """Build and initialize the trainer's model."""
    cpu.install()
    torch.manual_seed(seed)
    return Scorer(config, [])._model.cpu()


def _samples(config: RunConfig) -> tuple[Samples, Samples]:
    if len(config.data.sources) != 1 or not config.data.held_out:
        raise UserError("the harness needs one [[data.sources]] table and data.held_out")
    samples = open_samples(config.data.sources[0], config.model.hf_assets_path, config.training.seq_len)
    return split(samples, config.data.held_out)


def _read(samples: Samples, ids: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(np.stack(samples.read(ids), axis=1))
