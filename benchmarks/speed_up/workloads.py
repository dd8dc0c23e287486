"""The text, initial weights and held-out loss of each model, which all arms and both engines share."""

import gzip
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import torch

from benchmarks.quality_study.llama import Llama, LlamaReplicas
from benchmarks.speed_up.arms import Model
from benchmarks.study import corpus
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.errors import UserError

Weights = Mapping[str, torch.Tensor]
"""Parameters by canonical name."""


def workload(model: Model) -> Llama:
    return Llama(model.path, held_out_sequences=model.held_out_sequences)


def prepare_corpus(model: Model) -> None:
    """Write the tokenizer and the corpus that the model's file names, unless they exist. Raises UserError."""
    config = workload(model).config({})
    tokenizer = Path(config.model.hf_assets_path)
    prepared = Path(config.data.sources[0].path)
    if prepared.exists():
        return
    documents = corpus.documents(b"".join(map(_dictionary, model.dictionaries)), model.documents)
    tokenizer.mkdir(parents=True, exist_ok=True)
    text = prepared.with_name("text.txt")
    text.write_bytes(b"\n\n".join(documents))
    corpus.write_subword_tokenizer(tokenizer, text, config.model.vocab_size)
    prepare([text], str(tokenizer), config.training.seq_len, prepared)


def _dictionary(name: str) -> bytes:
    path = corpus.GCIDE.with_name(f"{name}.dict.dz")
    if not path.exists():
        raise UserError(f"{path} is missing; install Debian's dict-{name}")
    return gzip.decompress(path.read_bytes())


@cache
def batches(model: Model, seed: int) -> torch.Tensor:
    """Return the batches that the islands of a run divide among them. No sample occurs twice."""
    config = workload(model).config({"training.steps": model.batches, "semi_sync.num_islands": 1})
    return workload(model).batches(config, seed).short()


@cache
def initial(model: Model, seed: int) -> LlamaReplicas:
    replicas = workload(model).replicas(workload(model).config({}), 1, seed)
    assert isinstance(replicas, LlamaReplicas)
    return replicas


@cache
def _held_out(model: Model) -> torch.Tensor:
    return workload(model).held_out(workload(model).config({}))


@torch.no_grad()
def held_out_loss(model: Model, weights: Weights) -> float:
    """Return the loss by which every arm is scored, in float32."""
    replicas = initial(model, 0).with_weights({name: tensor[None] for name, tensor in weights.items()})
    return torch.stack([replicas.losses(part[None]) for part in _held_out(model).split(32)]).mean().item()
