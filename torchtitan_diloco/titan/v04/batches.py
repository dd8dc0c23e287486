"""Convert between our batches of sequences and TorchTitan 0.4's flat microbatches."""

from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.components.data import loader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch, TrainingMicrobatch
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_diloco.titan.loaders.even_batches import Batch
from torchtitan_diloco.titan.v04.differences import get_mtp_token_counts


class BaseDataLoader(loader.BaseDataLoader):
    """A loader that is built with ``seq_len`` and ``local_batch_size``, and yields batches of sequences."""

    @dataclass(kw_only=True, slots=True)
    class Config(loader.BaseDataLoader.Config):
        repeat: bool = True
        """Set by TorchTitan's validator."""

        def build(self, **arguments: Any) -> Any:
            return loader.BaseDataLoader.Config.build(self, **in_sequences(arguments))


def in_sequences(arguments: dict[str, Any]) -> dict[str, Any]:
    """Convert a loader's arguments from tokens to sequences."""
    if "seq_len" in arguments:
        return arguments
    others = {
        name: value for name, value in arguments.items() if name not in ("vision_processor", "dp_ranks")
    }
    length, tokens = others.pop("max_context_length"), others.pop("num_tokens_per_microbatch")
    return others | {"seq_len": length, "local_batch_size": tokens // length}


def as_microbatch(batch: Any, mtp_layers: int = 0) -> Any:
    """Concatenate the sequences of a batch. Each starts at position 0, so attention does not cross them."""
    if isinstance(batch, TrainingMicrobatch):
        return batch
    inputs, labels = {name: tensor.flatten() for name, tensor in batch[0].items()}, batch[1].flatten()
    padding = inputs.setdefault("padding_mask", torch.zeros_like(labels, dtype=torch.bool))
    targets, routed = get_mtp_token_counts(
        target_mask=labels != IGNORE_INDEX,
        positions=inputs["positions"],
        padding_mask=padding,
        num_mtp_layers=mtp_layers,
    )
    return TokenizedTrainingMicrobatch(
        **inputs,
        labels=labels,
        loss_token_counts=targets if mtp_layers else targets[0],
        routing_token_counts=routed,
    )


def as_batch(microbatch: Any, seq_len: int) -> Batch:
    """The inverse of `as_microbatch`."""
    if isinstance(microbatch, tuple):
        return microbatch
    inputs = {name: tensor.view(-1, seq_len) for name, tensor in microbatch.as_input_dict().items()}
    return inputs, inputs.pop("labels")
