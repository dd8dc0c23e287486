"""Compute a model's loss, or sample from it, in a single process, without a trainer or a process group."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torchtitan.tools import utils

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.model.build import build_model
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import V04

if V04:
    from torchtitan_diloco.titan.v04.differences import attention_metadata
else:
    from torchtitan.models.common.attention import FlexAttention, VarlenAttention


class Scorer:
    """A run's model, unsharded on one device, in the precision of the forward pass there."""

    @torch.no_grad()
    def __init__(self, run: RunConfig, weights: Iterable[dict[str, torch.Tensor]]) -> None:
        """Build the model and load ``weights``, the parts of its state dict. Raises UserError."""
        self._length = run.training.seq_len
        _, architecture, model = build_model(run, to_run=True)
        self._model: Any = model
        self._architecture = architecture
        self._model.to_empty(device=utils.device_type)
        self._model.init_weights(buffer_device=None)  # also ties weights and fills the RoPE cache
        loaded: set[str] = set()
        for part in weights:
            self._model.load_state_dict(part, strict=False)
            loaded |= part.keys()
        if loaded and (missing := [name for name in self._model.state_dict() if name not in loaded]):
            raise UserError(
                f"RUN: the checkpoint lacks {first_names(missing, 3)} of the model; restore its code"
            )
        self._model.eval()

    @torch.no_grad()
    def loss(self, batches: Iterable[Sequences]) -> tuple[float, int]:
        """Return the mean cross-entropy in nats per token, and the number of tokens."""
        total, tokens = 0.0, 0
        for batch in batches:
            inputs, positions, labels = (torch.from_numpy(array).to(utils.device_type) for array in batch)
            logits = self.logits(inputs, positions)
            total += float(
                torch.nn.functional.cross_entropy(
                    logits.flatten(0, 1).float(), labels.flatten(), reduction="sum"
                )
            )
            tokens += int((labels >= 0).sum())
        return total / tokens, tokens

    @torch.no_grad()
    def logits(self, inputs: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        """Return logits of shape (sequences, length, vocabulary)."""
        return whole_logits(self._model, self._architecture, inputs, positions)

    def sample(self, prompt: Sequence[int], temperature: float, top_k: int) -> Iterator[int]:
        """Yield the tokens that continue ``prompt``. Each takes a pass over at most one training sequence."""
        ids = list(prompt)
        while True:
            inputs = torch.tensor([ids[-self._length :]], device=utils.device_type)
            logits = self.logits(inputs, torch.arange(inputs.shape[1], device=inputs.device)[None])[0, -1]
            likeliest = logits.float().topk(min(top_k, len(logits)))
            place = torch.multinomial((likeliest.values / temperature).softmax(0), 1) if temperature else 0
            ids.append(int(likeliest.indices[place]))
            yield ids[-1]


def whole_logits(
    model: Any, architecture: Any, inputs: torch.Tensor, positions: torch.Tensor
) -> torch.Tensor:
    """Return the logits of a model from `build_model`, of shape (sequences, length, vocabulary)."""
    if not V04:
        # As in TorchTitan's trainer, other attention than these two gets no mask.
        is_masked = any(architecture.traverse((FlexAttention.Config, VarlenAttention.Config)))
        masks = model.get_attention_masks(positions=positions) if is_masked else None
        return model(inputs, positions=positions, attention_masks=masks)
    masks = attention_metadata(model, positions.flatten(), inputs.shape[1])
    logits = model(inputs.flatten(), positions=positions.flatten(), attention_metadata=masks)
    return logits.unflatten(0, inputs.shape)
