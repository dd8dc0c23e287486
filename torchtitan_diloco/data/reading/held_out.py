"""Held-out data: a share of each training source, or a separate corpus."""

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.schema.run import DataSource, RunConfig, ValidationConfig
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.data.manifest import FILE_NAME, load_manifest
from torchtitan_diloco.data.megatron import is_megatron
from torchtitan_diloco.data.reading.corpus_size import require_vocabulary
from torchtitan_diloco.data.reading.order import permute
from torchtitan_diloco.data.reading.samples import Samples, open_samples, read_mixed
from torchtitan_diloco.errors import UserError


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


def split(samples: Samples, share: float) -> tuple[Samples, Samples]:
    """Return the training part and the held-out part, which has at least one sequence unless ``share`` is 0.

    Holding out the end preserves sample ids, and at most one document has text in both parts.

    Raises:
        UserError: Nothing is left to train on.
    """
    size = len(samples)
    if not share:
        return samples, SampleRange(samples, size, size)
    boundary = size - max(1, round(share * size))
    if boundary < 1:
        raise UserError(
            f"data.held_out: {share} leaves none of a source's {size} sequences for training; lower it"
        )
    return SampleRange(samples, 0, boundary), SampleRange(samples, boundary, size)


@dataclass(kw_only=True, slots=True)
class HeldOutSet:
    """The data to evaluate on: all of ``corpus`` if given, otherwise the last ``share`` of each of ``sources``."""

    corpus: str = ""
    setting: str = "validation.dataset_path"
    """Name of ``corpus`` in error messages."""
    sources: list[DataSource] = field(default_factory=list)
    share: float = 0.0

    @classmethod
    def of(cls, config: RunConfig) -> "HeldOutSet | None":
        """Return the set that ``config`` selects, or None if it leaves validation to TorchTitan's loader."""
        path, named = config.validation.dataset_path, config.validation.dataset != ValidationConfig().dataset
        if path and (_is_corpus(Path(path)) or (not named and _is_missing(Path(path)))):
            return cls(corpus=path)
        if config.data.held_out and config.data.sources and not (path or named):
            return cls(sources=config.data.sources, share=config.data.held_out)
        return None

    def open(self, tokenizer_dir: str | Path, seq_len: int, vocab_size: int = 0) -> list[Samples]:
        """Open the parts of the set. Raises UserError if one is missing, damaged or unfit for the model."""
        if not self.corpus:
            return [split(open_samples(s, tokenizer_dir, seq_len), self.share)[1] for s in self.sources]
        try:
            if not is_megatron(self.corpus):
                load_manifest(self.corpus)  # open_samples would suggest prepare_from
            samples = open_samples(DataSource(path=self.corpus), tokenizer_dir, seq_len)
        except UserError as error:
            raise type(error)(str(error).replace("data.sources.path", self.setting)) from error
        require_vocabulary(path=self.corpus, needed=samples.vocab_size, size=vocab_size, written=False)
        return [samples]


def batches(
    parts: Sequence[Samples], rows: int, *, rank: int = 0, ranks: int = 1, limit: int | None = None
) -> Iterator[Sequences]:
    """Yield one rank's batches of a single pass over at most ``limit`` sequences. The last batch may be short.

    The order is a fixed shuffle, so a partial pass is a uniform sample that is the same in every evaluation.
    """
    starts = np.cumsum([0, *map(len, parts)])
    total = int(starts[-1])
    stop = total if limit is None else min(limit, total)
    for first in range(rank * rows, stop, ranks * rows):
        ids = permute(np.arange(first, min(first + rows, stop)), total, seed=0, epoch=0)
        part = np.searchsorted(starts, ids, side="right") - 1
        yield read_mixed(parts, part, ids - starts[part])


def _is_corpus(path: Path) -> bool:
    return is_megatron(path) or (path / FILE_NAME).is_file()


def _is_missing(path: Path) -> bool:
    """Tell a wrong local path from the name of a Hugging Face dataset, such as allenai/c4."""
    return bool(path.parts) and Path(path.parts[0]).is_dir() and not path.exists()
