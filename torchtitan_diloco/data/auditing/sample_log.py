"""The samples of each of an island's steps: ``island-<id>/samples.jsonl``, append-only, for `data show`.

Each job writes a `Job` line, and then a `Step` line for each step that it trains. A step's line has the source, the
shard and the stream position of each sample, which all ranks know without reading. That takes a few bytes per sample.
"""

import os
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Placement, Where, open_samples
from torchtitan_diloco.data.reading.streams import NAME_LENGTH, Part, Picks, Source, ids_of
from torchtitan_diloco.data.reading.unread_first import UnreadFirst
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import Lines

_NUMBER = np.dtype("<i8")


class LoggedSource(msgspec.Struct):
    """A source as a job has opened it. ``name`` is the user's, and ``digest`` to ``parts`` are fields of `Source`."""

    name: str
    path: str
    share: str
    digest: str
    samples: int
    shards: int
    seed: int
    parts: tuple[Part, ...]
    seq_len: int | None = None
    """``data.sources.seq_len``."""
    unread_first: tuple[UnreadFirst, ...] = ()

    @classmethod
    def of(cls, name: str, table: DataSource, source: Source) -> "LoggedSource":
        path = os.path.abspath(table.path)
        return cls(
            name,
            path,
            table.share,
            source.name,
            source.samples,
            source.shards,
            source.seed,
            source.parts,
            table.seq_len,
            source.unread_first,
        )

    def as_source(self) -> Source:
        return Source(
            name=self.digest,
            samples=self.samples,
            shards=self.shards,
            seed=self.seed,
            parts=self.parts,
            unread_first=self.unread_first,
        )


class Job(msgspec.Struct, tag_field="kind", tag="job", kw_only=True):
    """What maps a job's steps to text. In each micro-batch, each of ``ranks`` data-parallel ranks takes ``rows`` samples."""

    sources: list[LoggedSource]
    tokenizer: str
    seq_len: int
    held_out: float
    held_out_from: Where
    origin_seq_len: int | None = None
    ranks: int
    rows: int


class Step(msgspec.Struct, tag_field="kind", tag="step"):
    step: int
    packed: bytes

    @classmethod
    def of(cls, step: int, batches: Sequence[Picks]) -> "Step":
        numbers = np.hstack([(each.source, each.shard, each.position) for each in batches]).astype(_NUMBER)
        # With the bytes of equal significance together, the zeros among them take no room.
        planes = numbers.view(np.uint8).reshape(-1, _NUMBER.itemsize).T
        return cls(step, zlib.compress(planes.tobytes()))

    def picks(self) -> Picks:
        planes = np.frombuffer(zlib.decompress(self.packed), np.uint8).reshape(_NUMBER.itemsize, -1)
        return Picks(*planes.T.copy().view(_NUMBER).reshape(3, -1))


class SampleLog:
    """Writes one island's log. Raises OSError if it cannot be opened."""

    def __init__(self, folder: Path, job: Job) -> None:
        self._file = Lines(IslandPaths(folder).samples)
        self._write(job)

    def add(self, step: int, batches: Sequence[Picks]) -> None:
        if batches:
            self._write(Step.of(step, batches))

    def close(self) -> None:
        self._file.close()

    def _write(self, line: Job | Step) -> None:
        self._file.write(msgspec.json.encode(line).decode() + "\n")


def read_steps(path: Path) -> Iterator[tuple[Job, Step]]:
    """Yield the steps in the order of their training. Raises OSError."""
    decoder = msgspec.json.Decoder(Job | Step)
    job = None
    with open(path, "rb") as file:
        for text in file:
            line = None
            with suppress(ValueError):
                line = decoder.decode(text)
            if not isinstance(line, Step):
                job = line  # a damaged line may have begun a job with other sources
            elif job is not None:
                yield job, line


class Sample(NamedTuple):
    """A sequence as the model got it. ``sequence`` is its number among the source's training sequences at the site."""

    micro_batch: int
    rank: int
    source: str
    epoch: int
    sequence: int
    tokens: npt.NDArray[np.int64]


def read_samples(job: Job, step: Step, tokenizer: str) -> list[Sample]:
    """Read a step's samples from the corpora. Raises UserError if one is missing or has changed."""
    picks = step.picks()
    ids, epochs = ids_of(picks, [source.as_source() for source in job.sources])
    tokens = np.empty((len(picks), job.seq_len), np.int64)
    for index in np.unique(picks.source):
        source = job.sources[index]
        table = DataSource(path=source.path, share=source.share, seq_len=source.seq_len)
        whole = open_samples(table, tokenizer, job.seq_len)
        samples, _ = split(whole, job.held_out, Placement(job.held_out_from, job.origin_seq_len))
        if samples.digest[:NAME_LENGTH] != source.digest:
            raise UserError(
                f"{source.path} has changed since step {step.step}; restore the files that the run has read"
            )
        rows = picks.source == index
        tokens[rows] = samples.read(ids[rows]).inputs
    found = []
    for row, index in enumerate(picks.source):
        micro_batch, rank = divmod(row // job.rows, job.ranks)
        found.append(
            Sample(micro_batch, rank, job.sources[index].name, int(epochs[row]), int(ids[row]), tokens[row])
        )
    return found
