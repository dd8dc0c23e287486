"""Held-out data: a share of each training source, or a separate corpus."""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.schema.run import DataSource, RunConfig, ValidationConfig
from torchtitan_diloco.config.stages import source_names
from torchtitan_diloco.data.corpus import Samples, Sequences, read_mixed
from torchtitan_diloco.data.divided.index import COMMON
from torchtitan_diloco.data.divided.parts import DividedCorpus
from torchtitan_diloco.data.manifest import FILE_NAME, load_manifest
from torchtitan_diloco.data.reading.excerpt import Excerpt, as_text
from torchtitan_diloco.data.reading.framing import reframed
from torchtitan_diloco.data.reading.permutation import permute
from torchtitan_diloco.data.reading.samples import (
    AT_END,
    Placement,
    StandIn,
    held_out_placement,
    is_optional,
    open_samples,
    reopen,
    require_embeddings,
)
from torchtitan_diloco.data.reading.source_weights import held_out_count, written_held_out_weights
from torchtitan_diloco.data.reading.streams import NAME_LENGTH
from torchtitan_diloco.data.tokens.listing import is_token_source
from torchtitan_diloco.data.tokens.megatron import is_megatron
from torchtitan_diloco.errors import UserError

BLOCKS: Final = 256
"""The most blocks of held-out sequences in a source. It is part of the samples' definition."""


class SampleRange:
    """The sequences ``start`` to ``stop - 1`` of a corpus, as a corpus with its own digest."""

    def __init__(self, whole: Samples, start: int, stop: int) -> None:
        self._whole, self._start, self._stop = whole, start, stop
        self.digest = hashlib.sha256(f"{whole.digest}[{start}:{stop}]".encode()).hexdigest()
        self.vocab_size = whole.vocab_size

    def __len__(self) -> int:
        return self._stop - self._start

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        return self._whole.read(ids + self._start)


class SampleBlocks:
    """The ``count`` sequences in evenly spaced blocks of a corpus, or all the others, as a corpus with its own digest."""

    def __init__(self, whole: Samples, count: int, *, inside: bool) -> None:
        others = len(whole) - count
        inside_before, others_before = _before_blocks(count, others)
        blocks = len(others_before)
        self._whole = whole
        self._size = count if inside else others
        self._borders = inside_before[1:] if inside else others_before
        self._skipped = others_before if inside else inside_before
        side = "inside" if inside else "outside"
        self.digest = hashlib.sha256(
            f"{whole.digest}[{side} {count} in {blocks} blocks]".encode()
        ).hexdigest()
        self.vocab_size = whole.vocab_size

    def __len__(self) -> int:
        return self._size

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        return self._whole.read(ids + self._skipped[np.searchsorted(self._borders, ids, side="right")])


def _before_blocks(count: int, others: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Count the held-out sequences before each block and in all, and the other sequences before each block.

    Block k is in the middle of the k-th part of the corpus.
    """
    blocks = min(BLOCKS, count)
    inside_before = np.arange(blocks + 1) * count // blocks
    others_before = (2 * np.arange(blocks) + 1) * others // (2 * blocks)
    return inside_before, others_before


class SampleSubset:
    """The sequences ``ids`` of a corpus, as a corpus with its own digest."""

    def __init__(self, whole: Samples, ids: npt.NDArray[np.int64]) -> None:
        self._whole, self._ids = whole, ids
        self.digest = hashlib.sha256(whole.digest.encode() + ids.tobytes()).hexdigest()
        self.vocab_size = whole.vocab_size

    def __len__(self) -> int:
        return len(self._ids)

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        return self._whole.read(self._ids[ids])


def split(samples: Samples, share: float, placement: Placement = AT_END) -> tuple[Samples, Samples]:
    """Return the training part and the held-out part, which has at least one sequence unless ``share`` is 0.

    Raises:
        UserError: Nothing is left to train on.
    """
    size = len(samples)
    if not (share and size):
        return samples, SampleRange(samples, size, size)
    boundary = size - held_out_count(size, share)
    if boundary < 1:
        raise UserError(
            f"data.held_out: {share} leaves none of a source's {size} sequences for training; lower it"
        )
    count = size - boundary
    if not isinstance(samples, DividedCorpus):
        return _set_aside(samples, count, placement, lambda rows: held_out_count(rows, share))
    # Only the common part of a divided corpus is at every site.
    samples.require_held_out(count)
    rest, held_out = _set_aside(
        samples.parts[COMMON], count, placement, lambda rows: held_out_count(samples.scaled(rows), share)
    )
    named, _ = split(StandIn("", samples.digest, size), share, placement)
    return samples.for_training(rest, named.digest), held_out


def run_name(identity: Mapping[str, Any], share: float, placement: Placement) -> str:
    """Return the name that a source of this identity has in leases and amended weights; "" if it is unseen."""
    training, _ = split(StandIn("", identity["digest"], identity["sequences"]), share, placement)
    return training.digest[:NAME_LENGTH]


def _set_aside(
    samples: Samples, count: int, placement: Placement, count_among: Callable[[int], int]
) -> tuple[Samples, Samples]:
    """Take ``count`` sequences from training. ``count_among`` returns that number for another size of the corpus."""
    if placement.seq_len:
        return _set_aside_as_origin(samples, count, placement, count_among)
    if placement.where == "blocks":
        return SampleBlocks(samples, count, inside=False), SampleBlocks(samples, count, inside=True)
    boundary = len(samples) - count
    return SampleRange(samples, 0, boundary), SampleRange(samples, boundary, len(samples))


def _set_aside_as_origin(
    samples: Samples, count: int, placement: Placement, count_among: Callable[[int], int]
) -> tuple[Samples, Samples]:
    """Hold out exactly the tokens that a run with sequences of ``placement.seq_len`` holds out."""
    assert placement.seq_len
    size = len(samples) - count
    rule = f"{count} in the {placement.where} of length {placement.seq_len}"
    outside, inside = (
        hashlib.sha256(f"{samples.digest}[{side} {rule}]".encode()).hexdigest()
        for side in ("outside", "inside")
    )
    if isinstance(samples, StandIn):
        return replace(samples, digest=outside, sequences=size), SampleRange(samples, 0, 0)
    text = as_text(samples)
    tokens = text.predictions + text.dropped
    length = placement.seq_len
    if count_among(tokens // length) >= tokens // length:  # the origin cannot have had so small a source
        length = text.seq_len
    rows = tokens // length
    held_out = length * _held_out_ranges(rows, count_among(rows), placement)
    training = np.concatenate([[0], held_out.ravel(), [tokens]]).reshape(-1, 2)
    return Excerpt(text, training, outside, size), Excerpt(text, held_out, inside, None)


def _held_out_ranges(size: int, count: int, placement: Placement) -> npt.NDArray[np.int64]:
    """Return the ranges [R, 2] of the ``count`` held-out sequences among ``size``."""
    if placement.where == "end":
        return np.array([[size - count, size]])
    inside_before, others_before = _before_blocks(count, size - count)
    return np.column_stack([others_before + inside_before[:-1], others_before + inside_before[1:]])


@dataclass(kw_only=True, slots=True)
class HeldOutSet:
    """The data to evaluate on: all of ``corpus`` if given, otherwise a ``share`` of each of ``sources``."""

    corpus: str = ""
    setting: str = "validation.dataset_path"
    """Name of ``corpus`` in error messages."""
    sources: list[DataSource] = field(default_factory=list)
    share: float = 0.0
    sequences: int = 0
    """``validation.sequences``."""
    bos: bool | None = None
    """Whether the documents of ``corpus`` are to begin with BOS, as those of training did; None leaves them as they are."""
    placement: Placement = AT_END
    known: dict[str, Any] = field(default_factory=dict)
    """See `reopen`."""
    temperature: float | None = None
    """``data.temperature``, on which the weights of the ``sources`` depend."""
    has_optional_sources: bool = False
    """See ``DataConfig``. It matters only if the ``sources`` have a ``held_out_weight``."""

    @classmethod
    def of(cls, config: RunConfig) -> "HeldOutSet | None":
        """Return the set that ``config`` selects, or None if it leaves validation to TorchTitan's loader."""
        path, named = config.validation.dataset_path, config.validation.dataset != ValidationConfig().dataset
        if path and (
            _is_corpus(Path(path)) or (not named and (is_token_source(path) or _is_missing(Path(path))))
        ):
            return cls(corpus=path, sequences=config.validation.sequences)
        if config.data.held_out and config.data.sources and not (path or named):
            return cls(
                sources=config.data.sources,
                share=config.data.held_out,
                sequences=config.validation.sequences,
                placement=held_out_placement(config),
                temperature=config.data.temperature,
                has_optional_sources=config.data.has_optional_sources,
            )
        return None

    def open(self, tokenizer_dir: str | Path, seq_len: int, vocab_size: int = 0) -> list[Samples]:
        """Open the parts of the set. Raises UserError if one is missing, damaged or unfit for the model."""
        if not self.corpus:
            return [self._part(whole) for whole in self.wholes(tokenizer_dir, seq_len)]
        try:
            table = DataSource(path=self.corpus)
            if not is_token_source(
                self.corpus
            ):  # without a manifest, open_samples would suggest prepare_from
                table.seq_len = load_manifest(self.corpus).row_length(seq_len)
            samples = open_samples(table, tokenizer_dir, seq_len)
        except UserError as error:
            raise type(error)(str(error).replace("data.sources.path", self.setting)) from error
        require_embeddings(samples, self.corpus, size=vocab_size, written=False)
        return [reframed(samples, tokenizer_dir, self.bos)]

    def wholes(self, tokenizer_dir: str | Path, seq_len: int) -> list[Samples]:
        """Open the ``sources``. Of a divided corpus, this needs only the part that every site stores."""
        return [reopen(replace(one, share=""), tokenizer_dir, seq_len, self.known) for one in self.sources]

    def _part(self, whole: Samples) -> Samples:
        part = split(whole, self.share, self.placement)[1]
        return SampleRange(part, 0, 0) if isinstance(whole, StandIn) else part

    def sample(self, parts: Sequence[Samples], limit: int | None = None) -> dict[str, Samples]:
        """Select the sequences that `batches` reads from the opened ``parts``, and group them by source name.

        ``limit`` defaults to ``sequences``. The sources share it equally, as far as they have sequences, and each gets at
        least one. The sample ignores the weights, so that it stays the same when they are amended. For the same reason,
        an optional source gets a share on top of the limit.
        """
        tables = [DataSource(path=self.corpus)] if self.corpus else self.sources
        named = list(zip(source_names(tables), parts, strict=True))
        limit = limit or self.sequences
        if not limit or limit >= sum(map(len, parts)):
            return {name: part for name, part in named if len(part)}
        required = [pair for pair, is_extra in zip(named, self._on_top(tables), strict=True) if not is_extra]
        counts = {name: min(len(part), max(1, limit // max(1, len(required)))) for name, part in named}
        # A small source leaves the rest of its share to the larger ones. Islands may list sources in different orders.
        ordered = sorted(required, key=lambda pair: (len(pair[1]), pair[1].digest))
        for index, (name, part) in enumerate(ordered):
            counts[name] = min(len(part), max(1, limit // (len(ordered) - index)))
            limit -= counts[name]
        return {
            name: SampleSubset(part, _locate([part], np.arange(counts[name]))[1])
            for name, part in named
            if len(part)
        }

    def _on_top(self, tables: Sequence[DataSource]) -> list[bool]:
        """Return which sources are sampled on top of the limit. In a branch, those are the optional ones of its run."""
        if written := written_held_out_weights(tables):
            return [self.has_optional_sources and not weight for weight in written]
        return [is_optional(self.known, table.path) for table in tables]


def batches(
    parts: Sequence[Samples], rows: int, *, rank: int = 0, ranks: int = 1, limit: int | None = None
) -> Iterator[Sequences]:
    """Yield one rank's batches of a single pass over at most ``limit`` sequences. The last batch may be short.

    The order is a fixed shuffle, so a partial pass is a uniform sample that is the same in every evaluation.
    """
    total = sum(map(len, parts))
    stop = total if limit is None else min(limit, total)
    for first in range(rank * rows, stop, ranks * rows):
        yield read_mixed(parts, *_locate(parts, np.arange(first, min(first + rows, stop))))


def _locate(
    parts: Sequence[Samples], places: npt.NDArray[np.int64]
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the part and the sequence id at each of ``places`` in the fixed shuffle."""
    starts = np.cumsum([0, *map(len, parts)])
    ids = permute(places, int(starts[-1]), seed=0, epoch=0)
    part = np.searchsorted(starts, ids, side="right") - 1
    return part, ids - starts[part]


def _is_corpus(path: Path) -> bool:
    return is_megatron(path) or (path / FILE_NAME).is_file()


def _is_missing(path: Path) -> bool:
    """Tell a wrong local path from the name of a Hugging Face dataset, such as allenai/c4."""
    return bool(path.parts) and Path(path.parts[0]).is_dir() and not path.exists()
