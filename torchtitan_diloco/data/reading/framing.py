"""How the documents of a corpus begin and end, which exports and evaluations must follow."""

import math
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.corpus import Corpus, Samples, Sequences
from torchtitan_diloco.data.divided.index import typical_part
from torchtitan_diloco.data.manifest import FILE_NAME, load_manifest
from torchtitan_diloco.data.reading.joined import JoinedRows
from torchtitan_diloco.data.reading.source_weights import estimated_weights
from torchtitan_diloco.data.reading.streams import shares_of
from torchtitan_diloco.data.tokens.formats import TokenFile, listed_documents
from torchtitan_diloco.data.tokens.listing import reads_token_files
from torchtitan_diloco.data.tokens.reader import (
    MappedFile,
    TokenCorpus,
    Vocabulary,
    decoded_text,
    vocabulary_of,
)
from torchtitan_diloco.data.tokens.source import described_files
from torchtitan_diloco.errors import Finding, UserError

IGNORED = -100
"""The label of padding, which PyTorch's and TorchTitan's losses skip."""
SAMPLED_FILES = 8
RARE = 0.1
"""A smaller share of the documents is an exception. datatrove's index also ends a document where it cut a chunk."""


@dataclass(frozen=True, slots=True)
class Framing:
    """The shares of a sample of documents that begin with BOS and end with EOS, and the id that ends most of them."""

    bos: float
    eos: float
    usual_end: int | None = None
    inner_ends: float = 0.0
    """The share of the boundaries at EOS that Dolma's tables of documents do not have."""

    @property
    def has_bos(self) -> bool:
        return self.bos >= 0.5


def sample_framing(files: Sequence[TokenFile], vocabulary: Vocabulary) -> Framing | None:
    """Look at the first documents of a few files; None if they have no tokens. Raises UserError."""
    files = sorted((file for file in files if file.tokens), key=lambda file: (file.tokens, file.sha256))
    if not files:
        return None
    firsts: Counter[int | None] = Counter()
    lasts: Counter[int | None] = Counter()
    unlisted = 0
    for file in files[:: math.ceil(len(files) / SAMPLED_FILES)]:
        mapped = MappedFile(file)
        head = mapped.head()
        starts = np.union1d([0], mapped.starts(0, len(head), vocabulary.eos_id))
        unlisted += max(0, len(starts) - (listed_documents(file, len(head)) or len(starts)))
        firsts.update(head[starts].tolist())
        lasts.update([*head[starts[1:] - 1].tolist(), int(mapped.ids[-1])])
    total = firsts.total()
    end, count = lasts.most_common(1)[0]
    usual_end = end if count > max(1, 0.9 * total) else None
    return Framing(
        firsts[vocabulary.bos_id] / total, lasts[vocabulary.eos_id] / total, usual_end, unlisted / total
    )


def framings(config: RunConfig) -> dict[int, Framing]:
    """Return the framing of each source by its index, as far as the files and the tokenizer are on this machine."""
    found = {}
    for number, source in enumerate(config.data.sources):
        with suppress(UserError):
            if framing := _framing(
                replace(source, path=typical_part(source.path)), config.model.hf_assets_path
            ):
                found[number] = framing
    return found


def _framing(source: DataSource, tokenizer_dir: str) -> Framing | None:
    if not reads_token_files(source):
        if os.path.isfile(Path(source.path, FILE_NAME)):
            return _prepared(
                vocabulary_of(tokenizer_dir), load_manifest(source.path).tokenizer.bos_id is not None
            )
        return (
            _prepared(vocabulary_of(tokenizer_dir), source.bos == "always") if source.prepare_from else None
        )
    files = described_files(source.path)
    return sample_framing(files, vocabulary_of(tokenizer_dir)) if files else None


def _prepared(vocabulary: Vocabulary, is_added: bool) -> Framing:
    """`data prepare` ends each document with EOS. BOS comes from the tokenizer, or ``is_added`` if that names one."""
    return Framing(float(vocabulary.bos_id is not None and (is_added or vocabulary.adds_bos)), 1.0)


def trains_with_bos(config: RunConfig) -> bool | None:
    """Return whether most samples come from sources whose documents begin with BOS.

    None means that this is unknown, that the tokenizer has no BOS, or that the run has no ``[[data.sources]]``.
    """
    sources, found = config.data.sources, framings(config)
    is_unknown = any(source.weight and number not in found for number, source in enumerate(sources))
    if not found or is_unknown or vocabulary_of(config.model.hf_assets_path).bos_id is None:
        return None
    shares = shares_of(dict(enumerate(estimated_weights(config))))
    return sum(shares[number] for number in found if found[number].has_bos) >= 0.5


def framing_warnings(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each source without an end token, and for differences in the use of BOS."""
    sources = config.data.sources
    if len(sources) < 2 and not any(map(reads_token_files, sources)):
        return
    staged = {name for stage in written_plan(config) for name, weight in stage.weights.items() if weight}
    names = stage_names(sources)
    found = {i: each for i, each in framings(config).items() if sources[i].weight or names[i] in staged}
    for number, framing in found.items():
        vocabulary = vocabulary_of(config.model.hf_assets_path)
        start = f"data.sources[{number}].path: the documents of {sources[number].path}"
        end = framing.usual_end
        if (
            framing.eos < RARE
            and end is not None
            and vocabulary.tokenizer
            and end not in vocabulary.special_ids
        ):
            yield (
                Finding(
                    f"{start} end with the id {end}, which is ordinary text for this tokenizer "
                    f"({decoded_text([end], vocabulary)}), "
                    "so they were made with another tokenizer or without an end token",
                    "check model.hf_assets_path",
                )
            )
        elif framing.eos < RARE and end is not None:
            yield (
                Finding(
                    f"{start} end with the id {framing.usual_end}, which is not the tokenizer's EOS, so generation would "
                    "not stop there",
                    "make that token the eos_token in tokenizer_config.json",
                )
            )
        elif framing.eos < RARE:
            yield (
                Finding(
                    f"{start} do not end with the tokenizer's EOS, so the model will not learn to end a text",
                    "tokenize them with an end token (--append-eod in Megatron-LM, eos_token in datatrove)",
                )
            )
        if framing.inner_ends > RARE:
            yield (
                Finding(
                    f"{start} contain EOS: {framing.inner_ends:.0%} of these tokens end no document of the .csv.gz tables, "
                    "and attention restarts after each",
                    "to avoid that, use a format with an index",
                )
            )
        if RARE <= framing.bos <= 1 - RARE:
            yield Finding(
                f"{start} differ: about {framing.bos:.0%} of them begin with BOS", "tokenize all files alike"
            )
    examples = {framing.has_bos: sources[number].path for number, framing in found.items()}
    if len(examples) > 1:
        yield (
            Finding(
                f"data.sources: documents begin with BOS in {examples[True]}, but not in {examples[False]}; `export` and "
                "`eval` follow the sources with the larger share",
                "tokenize all sources alike",
            )
        )


def reframed(samples: Samples, tokenizer_dir: str | Path, bos: bool | None) -> Samples:
    """Return a corpus whose documents begin with BOS if ``bos``, and without it otherwise. None changes nothing."""
    if bos is None or (vocabulary := vocabulary_of(tokenizer_dir)).bos_id is None:
        return samples
    own = (
        sample_framing(samples.files, vocabulary)
        if isinstance(samples, TokenCorpus)
        else _prepared(
            vocabulary,
            not isinstance(samples, Corpus | JoinedRows) or samples.manifest.tokenizer.bos_id is not None,
        )
    )
    return samples if own is None or own.has_bos == bos else Reframed(samples, vocabulary, bos)


class Reframed:
    """A corpus with BOS added to or removed from the start of each document, for evaluation.

    Sequences keep their length: a longer one loses its end, and a shorter one is padded with ignored labels. A sequence may
    begin within a document, so BOS is never added before its first token.
    """

    def __init__(self, whole: Samples, vocabulary: Vocabulary, add: bool) -> None:
        assert vocabulary.bos_id is not None
        self._whole = whole
        self._bos_id = vocabulary.bos_id
        self._eos_id = vocabulary.eos_id
        self._add = add
        self.digest = whole.digest
        self.vocab_size = max(whole.vocab_size, vocabulary.bos_id + 1)

    def __len__(self) -> int:
        return len(self._whole)

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        batch = self._whole.read(ids)
        length = batch.inputs.shape[1]
        for inputs, positions, labels in zip(*batch, strict=True):
            row = np.stack([inputs, positions == 0, labels])
            row = self._with_bos(row) if self._add else self._without_bos(row)
            padding = np.tile([[0], [0], [IGNORED]], max(0, length - row.shape[1]))
            inputs[:], is_start, labels[:] = np.hstack([row, padding])[:, :length]
            columns = np.arange(length)
            positions[:] = columns - np.maximum.accumulate(columns * is_start)
        return batch

    def _with_bos(self, row: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """``row`` is [3, L]: inputs, whether each starts a document, and labels."""
        inputs, is_start, labels = row
        starts = 1 + np.flatnonzero(is_start[1:] & (inputs[1:] != self._bos_id))
        is_start[starts] = False
        labels[starts - 1] = IGNORED  # BOS now predicts the document's first token
        added = np.stack([np.full_like(starts, self._bos_id), np.ones_like(starts), inputs[starts]])
        return np.insert(row, starts, added, axis=1)

    def _without_bos(self, row: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        inputs, is_start, labels = row
        starts = np.flatnonzero(is_start & (inputs == self._bos_id))
        is_start[starts[starts + 1 < len(inputs)] + 1] = True
        labels[(labels == self._bos_id) & (self._bos_id != self._eos_id)] = IGNORED
        return np.delete(row, starts, axis=1)
