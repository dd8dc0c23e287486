"""Compute a model's loss in a single process, without a trainer or a process group."""

from collections.abc import Iterable
from dataclasses import replace

import torch
from torchtitan.components.loss import cross_entropy_loss
from torchtitan.tools import utils
from torchtitan.trainer import Trainer

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.translate import trainer_config


class Scorer:
    """A run's model, unsharded on one device, in the precision of the forward pass there."""

    @torch.no_grad()
    def __init__(self, run: RunConfig, weights: Iterable[dict[str, torch.Tensor]]) -> None:
        """Build the model and load ``weights``, the parts of its state dict. Raises UserError."""
        plain = RunConfig(job=run.job, model=replace(run.model, converters=[]), training=run.training)
        config = trainer_config(Trainer.Config, plain)
        # gpt_oss computes in bfloat16 only; the other models use float32 on a CPU.
        cpu.adapt_config(config, ["training.mixed_precision_param"] if run.model.name == "gpt_oss" else [])
        architecture = config.model_spec.model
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
            masks = self._model.get_attention_masks(positions=positions)
            logits = self._model(inputs, positions=positions, attention_masks=masks)
            total += float(cross_entropy_loss(logits, labels))
            tokens += labels.numel()
        return total / tokens, tokens
