"""The team's tokenizer, its own loader, and a dataset for a subclass of TorchTitan's loader."""

import random
from dataclasses import dataclass, replace

import torch
from torchtitan.components.data import GrainDataLoader, SingleDatasetConfig, TokenizedTrainingMicrobatch
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.text_datasets import DATASETS, TextProcessor
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.config import Configurable

ALPHABET = "0123456789+= ^$"


def document(number: int, sums: int = 16) -> str:
    """Return one document of an endless corpus, such as "12+30=42 7+1=8"."""
    draw = random.Random(number)
    pairs = [(draw.randrange(50), draw.randrange(50)) for _ in range(sums)]
    return " ".join(f"{a}+{b}={a + b}" for a, b in pairs)


class CharacterTokenizer(BaseTokenizer):
    """One token for each character. It needs no files."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config, *, tokenizer_path):
        super().__init__()
        self.eos_id = ALPHABET.index("$")

    def encode(self, text, add_bos=False, add_eos=False):
        return [ALPHABET.index(character) for character in "^" * add_bos + text + "$" * add_eos]

    def decode(self, ids):
        return "".join(ALPHABET[i] for i in ids if ALPHABET[i] not in "^$")

    def get_vocab_size(self):
        return len(ALPHABET)


class SumLoader(BaseDataLoader):
    """Makes one sequence of each document. Rank r of D reads the documents r, r + D, r + 2D and so on."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        first: int = 0
        """The number of the first document."""
        repeat: bool = True
        """Set by TorchTitan's validator. The corpus is endless either way."""

    def __init__(
        self, config, *, dp_world_size, dp_rank, tokenizer, max_context_length, num_tokens_per_microbatch, **_
    ):
        self.first = config.first + dp_rank
        self.stride = dp_world_size
        self.tokenizer = tokenizer
        self.seq_len = max_context_length
        self.rows = num_tokens_per_microbatch // max_context_length
        self.read = 0

    def __iter__(self):
        while True:
            numbers = [self.first + (self.read + row) * self.stride for row in range(self.rows)]
            self.read += self.rows
            tokens = torch.tensor([self.sequence(number) for number in numbers])
            labels = tokens[:, 1:].flatten()
            yield TokenizedTrainingMicrobatch(
                input=tokens[:, :-1].flatten(),
                labels=labels,
                positions=torch.arange(self.seq_len).repeat(self.rows),
                padding_mask=torch.zeros_like(labels, dtype=torch.bool),
                loss_token_counts=torch.tensor(len(labels)),
                routing_token_counts=torch.tensor([len(labels)]),
            )

    def sequence(self, number):
        return self.tokenizer.encode(document(number, self.seq_len), add_bos=True)[: self.seq_len + 1]

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state_dict):
        self.read = state_dict["read"]


class Sums(Configurable):
    """The first documents of the corpus, as a source for TorchTitan's loader."""

    @dataclass(kw_only=True, slots=True)
    class Config(Configurable.Config):
        documents: int = 200

    def __init__(self, config):
        self.documents = config.documents

    def __len__(self):
        return self.documents

    def __getitem__(self, number):
        return {"text": document(number)}


DATASETS["sums"] = SingleDatasetConfig(source=Sums.Config(), processor=TextProcessor.Config())


class NoSpacesLoader(GrainDataLoader):
    """TorchTitan's loader, which leaves the spaces out of the loss."""

    @dataclass(kw_only=True, slots=True)
    class Config(GrainDataLoader.Config):
        pass

    def __iter__(self):
        for batch in super().__iter__():
            labels = batch.labels.masked_fill(batch.labels == ALPHABET.index(" "), IGNORE_INDEX)
            yield replace(batch, labels=labels, loss_token_counts=(labels != IGNORE_INDEX).sum())
