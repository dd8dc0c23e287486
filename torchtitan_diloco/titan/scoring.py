"""Compute a model's loss in a single process, without a trainer or a process group."""

from collections.abc import Iterable
from dataclasses import replace

import torch
from torchtitan.tools import utils

from torchtitan_diloco.config.schema.run import RunConfig, TrainingConfig
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.translate import trainer_config
from torchtitan_diloco.titan.version import V04

if V04:
    from torchtitan_diloco.titan.v04.differences import attention_metadata


class Scorer:
    """A run's model, unsharded on one device, in the precision of the forward pass there."""

    @torch.no_grad()
    def __init__(self, run: RunConfig, weights: Iterable[dict[str, torch.Tensor]]) -> None:
        """Build the model and load ``weights``, the parts of its state dict. Raises UserError."""
        plain = RunConfig(
            job=run.job,
            model=replace(run.model, converters=[]),
            training=TrainingConfig(
                seq_len=run.training.seq_len, mixed_precision_param=run.training.mixed_precision_param
            ),
        )
        config = trainer_config(Trainer.Config, plain)
        cpu.adapt_config(config)
        architecture = config.model_spec.model
        if getattr(architecture, "mtp_layers", None):  # only the next token is scored
            architecture.mtp_layers = []
        if not V04:
            architecture.update_from_config(config=config)
        with (
            torch.device("meta"),
            utils.set_default_dtype(getattr(torch, config.training.mixed_precision_param)),
        ):
            self._model = architecture.build()
        self._model.to_empty(device=utils.device_type)
        self._model.init_weights(buffer_device=None)  # also ties weights and fills the RoPE cache
        for part in weights:
            self._model.load_state_dict(part, strict=False)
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
        if not V04:
            masks = self._model.get_attention_masks(positions=positions)
            return self._model(inputs, positions=positions, attention_masks=masks)
        masks = attention_metadata(self._model, positions.flatten(), inputs.shape[1])
        logits = self._model(inputs.flatten(), positions=positions.flatten(), attention_metadata=masks)
        return logits.unflatten(0, inputs.shape)
