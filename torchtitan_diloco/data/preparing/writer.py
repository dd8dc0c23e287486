"""Write packed rows as a Hugging Face ``datasets`` folder (Arrow streams), hash them, and resume after an interruption.

``datasets.load_from_disk`` opens the folder: columns ``tokens`` (fixed-size list of seq_len + 1) and
``starts`` (list). The files are written with pyarrow itself, as ``datasets`` puts random fingerprints into
its own.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from torchtitan_diloco.data.manifest import DATASET_STATE
from torchtitan_diloco.data.preparing.packing import Block, Packer, Tokens
from torchtitan_diloco.data.preparing.parts import Parts
from torchtitan_diloco.util.files import process_name, write_whole

BLOCK_BYTES = 4 << 20
"""Size of a record batch, thus memory of the writer."""
MAX_SEQ_LEN = (1 << 31) - 2
"""Arrow counts the tokens of a row, one more than seq_len, in 32 bits."""
SHARD_BYTES = 1 << 30
"""Size after which the next file begins."""
_END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"
"""Written here, because pyarrow's writer cannot append to a stream."""


def rows_per_block(seq_len: int, dtype: npt.DTypeLike) -> int:
    """Rows of a record batch; part of the format, as contents are hashed batch by batch."""
    return max(1, BLOCK_BYTES // ((seq_len + 1) * np.dtype(dtype).itemsize))


class CorpusWriter:
    """A context manager; `add` every block, then `close`, then read `content_sha256`.

    The hash is taken, block after block, over: the tokens row by row in the corpus' dtype, start_offsets as int32,
    start_columns as uint32, all little-endian.
    """

    def __init__(self, folder: Path, seq_len: int, dtype: npt.DTypeLike) -> None:
        self._folder = folder
        self._dtype = np.dtype(dtype)
        self._hash = hashlib.sha256()
        tokens = pa.list_(pa.from_numpy_dtype(self._dtype), seq_len + 1)
        self._schema = pa.schema([pa.field("tokens", tokens), pa.field("starts", pa.list_(pa.uint32()))])
        self._names: list[str] = []
        self._shard: BinaryIO | None = None

    def __enter__(self) -> "CorpusWriter":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: BaseException | TracebackType | None) -> None:
        if kind is None:
            self._finish_shard()
        elif self._shard is not None:
            self._shard.close()

    @property
    def content_sha256(self) -> str:
        """Hash of everything added so far, as hex."""
        return self._hash.hexdigest()

    def resume(self, hashes: Mapping[int, str]) -> int:
        """Continue the files of an earlier writer, and return the number of blocks that are kept. Raises OSError.

        ``hashes`` has the `content_sha256` after some numbers of blocks. The files are read again, since a hash's state
        cannot be stored, and cut after the last of these places at which they are intact.
        """
        hashed = hashlib.sha256()
        kept = files = length = 0
        for blocks, (number, end, block) in enumerate(
            islice(self._stored_blocks(), max(hashes, default=0)), 1
        ):
            self._update(hashed, block)
            if hashes.get(blocks) == hashed.hexdigest():
                self._hash = hashed.copy()
                kept = blocks
                files = number + 1
                length = end
        self._names = [_shard_name(number) for number in range(files)]
        for name in {file.name for file in self._folder.iterdir()} - {*self._names}:
            (self._folder / name).unlink()
        if kept:
            self._shard = open(self._folder / self._names[-1], "r+b")  # noqa: SIM115 - closed with the shard
            self._shard.seek(self._shard.truncate(length))
            if length >= SHARD_BYTES:
                self._finish_shard()
        return kept

    def _stored_blocks(self) -> Iterator[tuple[int, int, Block]]:
        """Yield each block with the number of its file and its end there, up to the first damage."""
        with suppress(FileNotFoundError):  # after the last file
            for number in count():
                with pa.OSFile(str(self._folder / _shard_name(number))) as file:
                    end = 0
                    try:
                        for batch in pa.ipc.open_stream(file):
                            batch.validate()
                            tokens, starts = batch.columns
                            end = file.tell()
                            arrays = tokens.values, starts.offsets, starts.values
                            yield number, end, Block(*(array.to_numpy() for array in arrays))
                    except (OSError, pa.ArrowException) as error:
                        if getattr(error, "errno", None):  # a failing disk says nothing about the file
                            raise
                        return
                    if file.read_at(len(_END_OF_STREAM) + 1, end) != _END_OF_STREAM:
                        return

    def _update(self, hashed: "hashlib._Hash", block: Block) -> None:
        for array, kind in zip(block, (self._dtype, np.int32, np.uint32), strict=True):
            hashed.update(np.ascontiguousarray(array, dtype=np.dtype(kind).newbyteorder("<")).data)

    def add(self, block: Block) -> None:
        """Appends the rows of a block. Raises OSError, for example when the disk is full."""
        self._update(self._hash, block)
        flat = _as_arrow(block.tokens)
        columns = [
            pa.FixedSizeListArray.from_arrays(flat, block.tokens.shape[1]),
            pa.ListArray.from_arrays(_as_arrow(block.start_offsets), _as_arrow(block.start_columns)),
        ]
        if self._shard is None:
            self._names.append(_shard_name(len(self._names)))
            self._shard = open(self._folder / self._names[-1], "wb")  # noqa: SIM115 - closed with the shard
            self._shard.write(self._schema.serialize())
        self._shard.write(pa.record_batch(columns, schema=self._schema).serialize())
        self._shard.flush()
        if self._shard.tell() >= SHARD_BYTES:
            self._finish_shard()

    def close(self) -> list[str]:
        """Writes the two JSON files that ``datasets`` wants; returns the names of all files, in order."""
        self._finish_shard()
        state: dict[str, Any] = {
            "_data_files": [{"filename": name} for name in self._names],
            "_fingerprint": self.content_sha256[:16],
            "_format_columns": None,
            "_format_kwargs": {},
            "_format_type": None,
            "_output_all_columns": False,
            "_split": None,
        }
        (self._folder / DATASET_STATE).write_text(json.dumps(state, indent=2, sort_keys=True) + "\n")
        (self._folder / "dataset_info.json").write_text("{}\n")  # features follow from the Arrow schema
        return [*self._names, "dataset_info.json", DATASET_STATE]

    def _finish_shard(self) -> None:
        if self._shard is not None:
            with self._shard as file:
                self._shard = None
                file.write(_END_OF_STREAM)


def _as_arrow(values: npt.NDArray[np.integer]) -> pa.Array:
    """Return the flattened values. ``pa.array`` would import pandas, which takes as long as a megabyte of text."""
    flat = np.ascontiguousarray(values).reshape(-1)
    return pa.Array.from_buffers(pa.from_numpy_dtype(flat.dtype), flat.size, [None, pa.py_buffer(flat)])


def _shard_name(number: int) -> str:
    return f"data-{number:05d}.arrow"


def claim_output(work: Path) -> Path:
    """Return the folder of the unfinished corpus. Raises OSError.

    It gets this process's name. Where locks hold only within a node, a rival then fails instead of publishing it.
    """
    folder = work / f"corpus-{process_name()}"
    if earlier := next(work.glob("corpus-*"), None):
        earlier.rename(folder)
    folder.mkdir(parents=True, exist_ok=True)
    return folder


class _Mark(msgspec.Struct):
    """The totals at the end of a part, and the writer's hash of the blocks that were full by then."""

    part: str = ""
    inputs: int = 0
    documents: int = 0
    skipped: int = 0
    sha256: str = ""


class Assembly:
    """Packs tokenised parts so that an interruption loses little, and no token is on the disk twice for long.

    The ``journal`` notes the counts at the end of each part. A part is deleted once all its tokens are in written blocks.
    The constructor keeps an earlier attempt's blocks that come from unchanged parts, and moves ``packer`` and ``writer``
    to the part in which they end. It raises OSError.

    Attributes:
        packed: The number of parts whose tokens are all in the writer's files.
    """

    def __init__(self, journal: Path, parts: Parts, packer: Packer, writer: CorpusWriter) -> None:
        self._journal = journal
        self._parts = parts
        self._packer = packer
        self._writer = writer
        self._marks = list(self._valid_marks())
        write_whole(journal, map(_journal_line, self._marks))
        blocks = writer.resume({mark.inputs // packer.block_inputs: mark.sha256 for mark in self._marks})
        self.packed = 0
        self._discard_parts(blocks * packer.block_inputs, len(self._marks))
        before = self._marks[self.packed - 1] if self.packed else _Mark()
        packer.resume(blocks, before.documents, before.inputs)
        parts.skipped = before.skipped

    def documents(self, workers: int) -> Iterator[tuple[int, list[Tokens]]]:
        """Yield the rest of `Parts.documents`. Pack and write each batch before taking the next."""
        return self._parts.documents(workers, self.packed, self._note)

    def _valid_marks(self) -> Iterator[_Mark]:
        # A first attempt has no journal, and a kill may tear its last line.
        with suppress(FileNotFoundError, ValueError), open(self._journal, "rb") as file:
            for name, line in zip(self._parts.names, file, strict=False):
                mark = msgspec.json.decode(line, type=_Mark)
                if mark.part != name:
                    return
                yield mark

    def _note(self, number: int) -> None:
        packer = self._packer
        if number == len(self._marks):
            name = self._parts.names[number]
            mark = _Mark(
                name, packer.inputs, packer.documents, self._parts.skipped, self._writer.content_sha256
            )
            self._marks.append(mark)
            # Nothing is synced: what a crash of the machine loses fails the hash, and is tokenised again.
            with open(self._journal, "ab") as file:
                file.write(_journal_line(mark))
        self._discard_parts(packer.inputs - packer.pending, number + 1)

    def _discard_parts(self, written: int, stop: int) -> None:
        """Delete the parts before ``stop`` that end within the ``written`` inputs."""
        while self.packed < stop and self._marks[self.packed].inputs <= written:
            self._parts.discard(self.packed)
            self.packed += 1


def _journal_line(mark: _Mark) -> bytes:
    return msgspec.json.encode(mark) + b"\n"
