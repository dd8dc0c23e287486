"""Logits of the model in training on a fixed text, for comparing islands."""

import gzip
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.util.versions import V04

POSITIONS = 256
CHARACTERS = 32 * POSITIONS  # enough for any tokenizer


@torch.no_grad()
def probe_logits(trainer: Trainer) -> torch.Tensor:
    """Return logits of shape (positions, vocabulary), leaving the training state unchanged. Call on all ranks.

    The text is bundled, because islands share the tokenizer but need not hold the same shards.
    """
    with gzip.open(resolve("bundled:kjv"), "rt", encoding="utf-8") as file:
        ids = trainer.tokenizer.encode(file.read(CHARACTERS), add_bos=True, add_eos=False)
    tokens = torch.tensor([ids[: min(POSITIONS, trainer.config.training.seq_len)]], device=trainer.device)
    batch = {"input": tokens, "positions": torch.arange(tokens.shape[1], device=trainer.device)[None]}
    (model,) = trainer.model_parts
    before = trainer.ntokens_seen, getattr(model, "_skip_lm_head", False)
    model._skip_lm_head = False  # set by the chunked loss, which applies the head itself
    model.eval()
    logits = forward_batch(trainer, model, batch)
    model.train()
    trainer.ntokens_seen, model._skip_lm_head = before
    replica = Replica([model], [])
    replica.forget_routing()
    replica.reshard()
    return _whole_vocabulary(trainer, logits)[0]


def forward_batch(trainer: Trainer, model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    """Return this rank's logits for a batch of sequences."""
    labels = batch["input"].clone()
    if not V04:
        inputs, _, arguments = trainer.post_dataloading_process(batch, labels)
        with trainer.train_context():
            return _next_token(model(inputs, **arguments))
    flat = {name: tensor.flatten() for name, tensor in (batch | {"labels": labels}).items()}
    with trainer.parallel_dims.activate_spmd():
        inputs, _, arguments, _ = model.preprocess_inputs(
            flat, parallelism_context=trainer.parallel_dims, parallelism=trainer.config.parallelism
        )
        return _next_token(model(inputs, **arguments)).unflatten(0, labels.shape)


def _next_token(output: Any) -> torch.Tensor:
    """Drop the further outputs of multi-token prediction."""
    return output[0] if isinstance(output, tuple | list) else output


def _whole_vocabulary(trainer: Trainer, logits: torch.Tensor) -> torch.Tensor:
    """Undo the sharding of tensor parallelism."""
    if isinstance(logits, DTensor):
        return logits.full_tensor()
    dims, vocabulary = trainer.parallel_dims, trainer.model_config.vocab_size
    if logits.shape[-1] == vocabulary:
        return logits
    padded = torch.nn.functional.pad(logits, (0, -(-vocabulary // dims.tp) - logits.shape[-1]))
    shards = [torch.empty_like(padded) for _ in range(dims.tp)]
    dist.all_gather(shards, padded, group=dims.get_mesh("tp").get_group())
    return torch.cat(shards, -1)[..., :vocabulary]
