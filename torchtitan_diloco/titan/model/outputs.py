"""Run the model on fixed tokens, so that islands can compare its outputs.

`measure` compares the user's code. It gives fixed weights to a model that is built apart from the trainer's, unsharded and
uncompiled. So the result depends on no parallelism, batch size or checkpoint, and training is not disturbed. That model's
matrices overlap in memory, so a model of any depth fits on one device.

`probe_logits` compares the weights in training, by the logits of the trainer's model on a fixed text.
"""

import gc
import gzip
import hashlib
import json
import logging
import math
import os
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torchtitan.distributed import utils as dist_utils
from torchtitan.tools import utils

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.tensors import model_tensors
from torchtitan_diloco.outer.spec import MODEL_OUTPUTS, ModelOutputs, loss_distance
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.model.scoring import build_model, whole_logits
from torchtitan_diloco.titan.model.spec import shared_base
from torchtitan_diloco.titan.own_code.checks import without_side_effects
from torchtitan_diloco.titan.trainer_config import IslandTrainerConfig
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.components.quantization.utils import has_quantization
else:
    from torchtitan.quantization.utils import has_quantization

logger = logging.getLogger(__name__)

RECIPE = 1
"""Raise this with any change of the weights or the tokens, because a hub stores its run's outputs."""
PRECISIONS: tuple[Literal["float32", "bfloat16"], ...] = ("float32", "bfloat16")
SEQUENCES = 4
LENGTH = 32
PERIOD = 1_000_003
"""The weights repeat after this many values. It is a prime, so that the rows of a matrix do not."""
OFFSETS = 1024
ALIGNMENT = 64
"""Each matrix begins at one of ``OFFSETS`` multiples of this many elements, since kernels need aligned addresses."""
ASSUMED_NOISE = 0.05
"""For a model that runs in only one precision: the noise, as a share of the standard deviation of the losses."""

PROBE_POSITIONS = 256
PROBE_CHARACTERS = 32 * PROBE_POSITIONS  # enough for any tokenizer


class Pass(NamedTuple):
    """The result of `score`, with the fields of `ModelOutputs`."""

    inputs: str
    losses: list[float]


def is_compared(config: IslandTrainerConfig) -> bool:
    """Return whether the island shares a run, and has code of the user's."""
    return bool(config.base_notes) and not config.semi_sync.traits.standalone


def outputs_as_settings(config: IslandTrainerConfig) -> dict[str, ModelOutputs]:
    """Return the outputs as a setting that islands compare. If that is missing, `outputs_in_trainer` supplies it."""
    if not is_compared(config):
        return {}
    run = msgspec.convert(config.recorded_settings, RunConfig)
    outputs = measure(replace(run, base_calls=config.base_calls))
    return {MODEL_OUTPUTS: outputs} if outputs else {}


def measure(run: RunConfig) -> ModelOutputs | None:
    """Score the tokens in float32 and in bfloat16. Return None if the model runs in neither."""
    passes = []
    problem = ""
    base = None
    for seed, precision in enumerate(PRECISIONS):
        training = replace(run.training, mixed_precision_param=precision)
        try:
            with _scoring_device(seed) as device:
                base = base or shared_base(run)
                passes.append(score(replace(run, training=training), device, base))
        except Exception as error:  # noqa: BLE001  (the user's code can raise anything)
            problem = f"{type(error).__name__}: {error}".splitlines()[0]
    if not passes:
        if os.environ.get("RANK", "0") == "0":
            logger.info("note: the model does not run apart from the trainer (%s)", problem)
        return None
    inputs, losses = passes[0]
    noise = loss_distance(losses, passes[1].losses) if len(passes) > 1 else assumed_noise(losses)
    return rounded(inputs, losses, noise)


def assumed_noise(losses: list[float]) -> float:
    return ASSUMED_NOISE * float(torch.tensor(losses).std())


def rounded(inputs: str, losses: list[float], noise: float) -> ModelOutputs:
    return ModelOutputs(inputs=inputs, losses=[round(loss, 4) for loss in losses], noise=round(noise, 5))


@contextmanager
def _scoring_device(seed: int) -> Iterator[torch.device]:
    """Yield the rank's device for one pass of `score`, which has no side effects on training."""
    device = torch.device(utils.device_type)
    if device.type != "cpu":
        device = torch.device(device.type, int(os.environ.get("LOCAL_RANK", "0")))
        utils.device_module.set_device(device)
    try:
        with (
            without_side_effects(device),
            warnings.catch_warnings(action="ignore"),
            torch.no_grad(),
            _without_meshes(),
        ):
            seed_pass(seed, device)
            yield device
    finally:
        if device.type != "cpu":
            gc.collect()
            utils.device_module.empty_cache()


def seed_pass(seed: int, device: torch.device) -> None:
    """Give a pass its own ``seed``, so that whatever the model draws at random counts as noise."""
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        utils.device_module.manual_seed(seed)


@contextmanager
def _without_meshes() -> Iterator[None]:
    """Turn off the annotations of TorchTitan 0.3's default backend, which need the trainer's meshes."""
    if not TITAN_03:
        yield
        return
    backend = dist_utils.get_spmd_backend()
    dist_utils.set_spmd_backend("partial_dtensor")
    try:
        yield
    finally:
        dist_utils.set_spmd_backend(backend)


def score(run: RunConfig, device: torch.device, base: Any = None) -> Pass:
    """Score the tokens once, in the precision of ``run``. Call without autograd."""
    _, architecture, model = build_model(run, to_run=True, keeps_precision=True, base=base)
    _fill(model, device)
    model.eval()
    tokens = fixed_tokens(run.training.seq_len, architecture.vocab_size, device)
    inputs = tokens[:, :-1].contiguous()
    logits = whole_logits(model, architecture, inputs, _positions_of(inputs))
    return Pass(inputs_digest(model, architecture, tokens), token_losses(logits, tokens))


def fixed_tokens(seq_len: int, vocab_size: int, device: torch.device) -> torch.Tensor:
    """Return the sequences to score, each with one more token as its last label."""
    length = min(LENGTH, seq_len)
    ids = [number_of(f"token {n}") % vocab_size for n in range(SEQUENCES * (length + 1))]
    return torch.tensor(ids, device=device).view(SEQUENCES, length + 1)


def _positions_of(tokens: torch.Tensor) -> torch.Tensor:
    return torch.arange(tokens.shape[1], device=tokens.device).repeat(len(tokens), 1)


def token_losses(logits: torch.Tensor, tokens: torch.Tensor) -> list[float]:
    """Return the cross-entropy of each of the `fixed_tokens`. Raises FloatingPointError."""
    labels = tokens[:, 1:].flatten()
    losses = nn.functional.cross_entropy(logits.flatten(0, 1).float(), labels, reduction="none")
    if not losses.isfinite().all():
        raise FloatingPointError("its loss is not finite")
    return losses.tolist()


def inputs_digest(model: nn.Module, architecture: Any, tokens: torch.Tensor) -> str:
    shapes = sorted((name, list(tensor.shape)) for name, tensor in model_tensors([model]))
    # Float8 at one site is a choice of precision, but it moves the losses further than bfloat16.
    described = [RECIPE, tokens.shape[1] - 1, shapes, has_quantization(architecture)]
    return hashlib.sha256(json.dumps(described).encode()).hexdigest()[:16]


def weight_pattern(device: torch.device) -> torch.Tensor:
    """Return ``PERIOD`` values. No random number generator gives the same ones on all devices and in all versions."""
    octets = bytearray(hashlib.shake_128(b"weights").digest(PERIOD))
    return (torch.frombuffer(octets, dtype=torch.uint8).to(device) - 127.5) / 64  # exact in bfloat16


def _fill(model: nn.Module, device: torch.device) -> None:
    """Move a model from the meta device to ``device``, with weights that depend only on their names and shapes."""
    pools = _share_memory(model, device)
    model.init_weights(buffer_device=None)  # type: ignore[operator]  # also ties weights and fills the RoPE cache
    pattern = weight_pattern(device)
    for (scale, _), pool in pools.items():
        scaled = pattern * scale
        for chunk in pool.split(PERIOD):
            chunk.copy_(scaled[: len(chunk)])
    for name, tensor in model_tensors([model]):
        is_buffer = not isinstance(tensor, nn.Parameter)
        if is_buffer or tensor.ndim < 2:
            indices = torch.arange(tensor.numel(), device=device) + number_of(name) % PERIOD
            values = pattern[indices % PERIOD].view(tensor.shape)
            tensor.copy_(1 + values / 16 if is_buffer else values)  # a running variance must be positive


def _share_memory(model: nn.Module, device: torch.device) -> dict[tuple[float, torch.dtype], torch.Tensor]:
    """Allocate the model's tensors. Matrices of one scale and dtype become views of one pool. Return the pools."""
    matrices = defaultdict(list)
    for prefix, module in model.named_modules():
        for name, parameter in module.named_parameters(recurse=False):
            if parameter.ndim >= 2:
                key = scale_of(module, parameter), parameter.dtype
                matrices[key].append((module, name, parameter, number_of(f"{prefix}.{name}")))
                setattr(module, name, None)
    model.to_empty(device=device)
    pools = {}
    for (scale, dtype), members in matrices.items():
        largest = max(parameter.numel() for _, _, parameter, _ in members)
        pool = torch.empty(largest + OFFSETS * ALIGNMENT, dtype=dtype, device=device)
        pools[scale, dtype] = pool
        for module, name, parameter, number in members:
            view = pool.narrow(0, number % OFFSETS * ALIGNMENT, parameter.numel())
            setattr(module, name, nn.Parameter(view.view(parameter.shape)))
    return pools


def scale_of(module: nn.Module, matrix: torch.Tensor) -> float:
    """Return a power of two that keeps the activations near 1, so that every part of the model affects the loss."""
    if isinstance(module, nn.Embedding):
        return 1.0
    return 2.0 ** -math.ceil(math.log2(matrix.shape[-1]) / 2)


def number_of(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4])


@torch.no_grad()
def probe_logits(trainer: Trainer) -> torch.Tensor:
    """Return logits of shape (positions, vocabulary), leaving the training state unchanged. Call on all ranks.

    The text is bundled, because islands share the tokenizer but need not hold the same shards.
    """
    with gzip.open(resolve("bundled:kjv"), "rt", encoding="utf-8") as file:
        ids = trainer.tokenizer.encode(file.read(PROBE_CHARACTERS), add_bos=True, add_eos=False)
    length = min(PROBE_POSITIONS, trainer.config.training.seq_len)
    return trainer_logits(trainer, torch.tensor([ids[:length]], device=trainer.device))[0]


def trainer_logits(trainer: Trainer, tokens: torch.Tensor) -> torch.Tensor:
    """Return the logits of the trainer's model in evaluation mode. Call on all ranks, without autograd."""
    batch = {"input": tokens, "positions": _positions_of(tokens)}
    (model,) = trainer.model_parts
    tokens_seen = trainer.ntokens_seen
    skips_head = getattr(model, "_skip_lm_head", False)
    model._skip_lm_head = False  # set by the chunked loss, which applies the head itself
    model.eval()
    try:
        logits = forward_batch(trainer, model, batch)
    finally:
        model.train()
        trainer.ntokens_seen = tokens_seen
        model._skip_lm_head = skips_head
        replica = Replica([model], [])
        replica.forget_routing()
        replica.reshard()
    return _whole_vocabulary(trainer, logits)


def forward_batch(trainer: Trainer, model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    """Return this rank's logits for a batch of sequences."""
    labels = batch["input"].clone()
    if TITAN_03:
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
    dims = trainer.parallel_dims
    vocabulary = trainer.model_config.vocab_size
    if logits.shape[-1] == vocabulary:
        return logits
    shard_size = -(-vocabulary // dims.tp)
    padded = nn.functional.pad(logits, (0, shard_size - logits.shape[-1]))
    shards = [torch.empty_like(padded) for _ in range(dims.tp)]
    dist.all_gather(shards, padded, group=dims.get_mesh("tp").get_group())
    return torch.cat(shards, -1)[..., :vocabulary]
