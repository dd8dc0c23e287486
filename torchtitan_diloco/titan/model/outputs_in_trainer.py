"""Let islands compare a model that does not run apart from the trainer, as `outputs.measure` would run it.

The trainer's own model then scores the tokens with fixed weights, while its weights wait in host memory. Where that is
impossible too, islands compare the source code of the user's modules.
"""

import hashlib
import inspect
import io
import json
import logging
import textwrap
import tokenize
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import torch
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor

from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.tensors import model_tensors
from torchtitan_diloco.outer.spec import MODEL_OUTPUTS, ModelOutputs, loss_distance
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.model import outputs
from torchtitan_diloco.titan.own_code.checks import without_side_effects
from torchtitan_diloco.titan.own_code.classes import own_classes

logger = logging.getLogger(__name__)

_DOCS = "docs/reference/own-code.md#islands-with-different-code"


def complete_outputs(trainer: Trainer, group: IslandGroup) -> None:
    """Give the island's settings the outputs that they lack. Call on all ranks, between loading and joining."""
    config = trainer.config
    if not outputs.is_compared(config) or not group.any(MODEL_OUTPUTS not in config.agreement):
        return
    found = ModelOutputs(inputs="", losses=[], noise=0.0)
    problem = "its layers or sequences are split among the ranks"
    if not (trainer.parallel_dims.pp_enabled or trainer.parallel_dims.cp_enabled):
        try:
            found = _measure(trainer)
        except Exception as error:  # noqa: BLE001  (the user's code can raise anything)
            problem = f"{type(error).__name__}: {error}".splitlines()[0]
    # Islands that did score the tokens need this too, because others may not have.
    found["code"] = _code_digest(trainer.model_parts, group)
    if group.is_gateway and not found["losses"]:
        logger.info(
            "note: the model cannot score fixed tokens (%s), so islands need the same source code of its modules (%s)",
            problem,
            _DOCS,
        )
    config.agreement[MODEL_OUTPUTS] = group.broadcast(found)


def _measure(trainer: Trainer) -> ModelOutputs:
    """Score the tokens twice, so that whatever the model draws at random counts as noise."""
    (model,) = trainer.model_parts
    architecture = trainer.model_config
    tokens = outputs.fixed_tokens(trainer.config.training.seq_len, architecture.vocab_size, trainer.device)
    passes = []
    with torch.no_grad(), without_side_effects(trainer.device), _fixed_weights(model):
        for seed in range(2):
            outputs.seed_pass(seed, trainer.device)
            logits = outputs.trainer_logits(trainer, tokens[:, :-1].contiguous())
            passes.append(outputs.token_losses(logits, tokens))
    losses = passes[0]
    noise = max(loss_distance(*passes), outputs.assumed_noise(losses))
    # These weights differ from those of ``measure``.
    inputs = f"trainer-{outputs.inputs_digest(model, architecture, tokens)}"
    return outputs.rounded(inputs, losses, noise)


@contextmanager
def _fixed_weights(model: nn.Module) -> Iterator[None]:
    """Give the model weights that depend only on their names and shapes, and restore its own exactly on exit."""
    replica = Replica([model], [])
    replica.reshard()
    saved = [shard.to("cpu", copy=True) for shard in replica.tensors(moments=False)]
    owners = {id(each): module for module in model.modules() for each in module.parameters(recurse=False)}
    pattern = outputs.weight_pattern(torch.device("cpu"))
    try:
        for name, tensor in model_tensors([model]):
            values = pattern.roll(-(outputs.number_of(name) % len(pattern)))[: tensor.numel()]
            if id(tensor) not in owners:  # a buffer; a running variance must be positive
                values = 1 + values / 16
            elif tensor.ndim >= 2:
                values = values * outputs.scale_of(owners[id(tensor)], tensor)
            _fill(tensor, values)
        yield
    finally:
        replica.reshard()
        for shard, values in zip(replica.tensors(moments=False), saved, strict=True):
            shard.copy_(values)


def _fill(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Repeat the values over the whole of a tensor, however it is sharded."""
    if not tensor.numel():
        return
    repeats = -(-tensor.numel() // len(values))
    whole = values.to(tensor.device, tensor.dtype).repeat(repeats)[: tensor.numel()].view(tensor.shape)
    if isinstance(tensor, DTensor):
        whole = distribute_tensor(whole, tensor.device_mesh, tensor.placements, src_data_rank=None)
    tensor.copy_(whole)


def _code_digest(model_parts: Sequence[nn.Module], group: IslandGroup) -> str:
    """Return a hash of the user's classes among the modules of all pipeline stages."""
    kinds = {type(module) for part in model_parts for module in part.modules()}
    own = {each for kind in kinds for each in own_classes(kind) if not each.__module__.startswith("torch.")}
    digests = set().union(*group.all_gather({_digest(_code_of(each)) for each in own}))
    return _digest(sorted(digests))


def _code_of(kind: type) -> list[str]:
    """Return the tokens of a class, without its comments and its layout. A class without source code has its name."""
    with suppress(OSError, TypeError, SyntaxError, tokenize.TokenError):
        lines = io.StringIO(textwrap.dedent(inspect.getsource(kind)))
        tokens = tokenize.generate_tokens(lines.readline)
        code = (token for token in tokens if token.type not in (tokenize.COMMENT, tokenize.NL))
        return [token.string.strip() or tokenize.tok_name[token.type] for token in code]
    return [kind.__qualname__]


def _digest(words: list[str]) -> str:
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:16]
