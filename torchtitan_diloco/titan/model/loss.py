"""The losses that an island trains with and reports: z-loss, the next-token loss, and the loss of a pipeline."""

import copy
from dataclasses import dataclass, replace
from typing import Any

import spmd_types as spmd
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch.distributed.tensor import DTensor, Shard
from torchtitan.components.loss import IGNORE_INDEX, ChunkedLossWrapper, CrossEntropyLoss, cross_entropy_loss
from torchtitan.config.override import derive
from torchtitan.distributed import utils as dist_utils
from torchtitan.distributed.spmd_types import current_spmd_mesh, spmd_mesh_size

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.titan.api import ParallelDims
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.models.deepseek_v3.mtp import MTPLoss
else:
    from torchtitan_diloco.titan.installed import internals

    MTPLoss = internals.MTPLoss


def z_loss(
    logits_BLV: torch.Tensor, labels_BL: torch.Tensor, group: dist.ProcessGroup | None = None
) -> torch.Tensor:
    """Return the float32 sum of logsumexp(logits)^2 over the tokens whose label is not ignored.

    This penalty keeps the softmax normalizer near 1.

    If ``group`` shards the vocabulary, each of its ranks gets the full value and the gradient of its own shard. The ranks
    exchange one number per token, and nothing in the backward pass.
    """
    log_z = torch.logsumexp(logits_BLV.float(), dim=-1)
    if group is not None:
        total = torch.logsumexp(funcol.all_gather_single(log_z.detach()[None], 0, group), dim=0)
        # The derivative of the total by this shard's log_z is exp(log_z - total).
        log_z = total + _gradient_only(torch.exp(log_z - total))
    return torch.where(labels_BL != IGNORE_INDEX, log_z, 0.0).square().sum()


class CrossEntropyWithZLoss(CrossEntropyLoss):
    """Add the gradient of the z-loss to the cross-entropy. The value stays the cross-entropy, so curves are comparable."""

    @dataclass(kw_only=True, slots=True)
    class Config(CrossEntropyLoss.Config):
        z_loss: float = 1e-4
        """Weight of the penalty."""

    def __init__(self, config: Config, *, compile_config: Any = None) -> None:
        super().__init__(config)
        self.weight = config.z_loss
        if TITAN_03:
            self.fn = self._summed
            self._maybe_compile(compile_config)

    if not TITAN_03:

        def __call__(
            self,
            pred: torch.Tensor,
            labels: torch.Tensor,
            global_loss_token_counts: Any = None,
            **inputs: Any,
        ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
            loss, metrics = super().__call__(pred, labels, global_loss_token_counts, **inputs)
            tokens = 1 if global_loss_token_counts is None else global_loss_token_counts
            return self._penalized(loss, pred, labels, tokens), metrics

    def _summed(
        self, pred: torch.Tensor, labels: torch.Tensor, *, global_vocab_size: int | None
    ) -> torch.Tensor:
        return self._penalized(
            cross_entropy_loss(pred, labels, global_vocab_size=global_vocab_size), pred, labels
        )

    def _penalized(
        self, loss: torch.Tensor, pred: torch.Tensor, labels: torch.Tensor, tokens: torch.Tensor | int = 1
    ) -> torch.Tensor:
        """Add the penalty's gradient to ``loss``, which is the summed cross-entropy divided by ``tokens``."""
        if not pred.requires_grad:
            return loss
        with spmd.no_typecheck():
            penalty = _gradient_only(
                self.weight * z_loss(local_shard(pred), local_shard(labels), _vocabulary_group(pred)) / tokens
            )
            if isinstance(loss, DTensor):
                penalty = DTensor.from_local(penalty, loss.device_mesh, loss.placements)
            total = loss + penalty
        if not TITAN_03 and spmd.is_type_checking():
            spmd.assert_type(total, spmd.get_local_type(loss))
        return total


def with_z_loss(loss: Any, weight: float) -> Any:
    """Add z-loss to the config of a plain or chunked cross-entropy. Raises UserError for any other loss."""
    if isinstance(loss, ChunkedLossWrapper.Config):
        return replace(loss, loss_fn=with_z_loss(loss.loss_fn, weight))
    if type(loss) is not CrossEntropyLoss.Config:
        raise UserError(
            f"loss.z_loss: needs the cross-entropy loss, but this model uses {type(loss).__qualname__}; set it to 0"
        )
    return derive(loss, CrossEntropyWithZLoss.Config, z_loss=weight)


def next_token_loss(loss_fn: Any) -> Any:
    """Return ``loss_fn`` without the terms of multi-token prediction, so that validation reports the cross-entropy."""
    inner = getattr(loss_fn, "loss_fn", loss_fn)
    if not isinstance(inner, MTPLoss):
        return loss_fn
    vocab_size = getattr(inner, "cross_entropy_loss", inner).global_vocab_size  # 0.5 nests that loss
    plain = CrossEntropyLoss.Config(global_vocab_size=vocab_size).build()
    if inner is not loss_fn:  # chunked
        chunked = copy.copy(loss_fn)
        chunked.loss_fn = plain
        plain = chunked
    return lambda outputs, labels: plain(outputs[0], labels[0] if isinstance(labels, tuple) else labels)


def last_stage_loss(loss: torch.Tensor, dims: ParallelDims, has_last_stage: bool) -> torch.Tensor:
    """Return the last stage's ``loss`` as a float32 scalar. All ranks of the pipeline must call it.

    TorchTitan reports -1 on every other stage. This is a sum rather than a broadcast, because the schedule decides which
    rank holds the last stage.
    """
    own = local_shard(loss).detach().float().reshape(())
    shared: torch.Tensor = dist_utils.dist_sum_tensor(
        own if has_last_stage else torch.zeros_like(own), dims.get_mesh("pp")
    )
    return shared


def _vocabulary_group(logits: torch.Tensor) -> dist.ProcessGroup | None:
    """Return the group over which the vocabulary is sharded, if it is."""
    if isinstance(logits, DTensor):
        return logits.device_mesh.get_group("tp") if Shard(logits.ndim - 1) in logits.placements else None
    sharded = (not TITAN_03 or dist_utils.get_spmd_backend() == "spmd_types") and spmd_mesh_size("tp") > 1
    return current_spmd_mesh().get_group("tp") if sharded else None


def _gradient_only(value: torch.Tensor) -> torch.Tensor:
    """Return zeros that have the gradient of ``value``."""
    return value - value.detach()
