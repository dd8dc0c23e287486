"""Pack tokenised parts into a corpus so that an interruption loses little, and no token is on the disk twice for long.

A journal notes the counts at the end of each chunk. A part is deleted once all its tokens are in written blocks. The next
attempt keeps the blocks that come from unchanged chunks, and continues in the chunk in which they end.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.data.preparing.packing import Packer, Tokens
from torchtitan_diloco.data.preparing.parts import Parts
from torchtitan_diloco.data.preparing.writer import CorpusWriter
from torchtitan_diloco.util.atomic import process_name
from torchtitan_diloco.util.files import write_whole


class _Mark(msgspec.Struct):
    """The totals at the end of a chunk, and the writer's hash of the blocks that were full by then."""

    part: str = ""
    inputs: int = 0
    documents: int = 0
    skipped: int = 0
    sha256: str = ""


def claim_output(work: Path) -> Path:
    """Return the folder of the unfinished corpus. Raises OSError.

    It gets this process's name. Where locks hold only within a node, a rival then fails instead of publishing it.
    """
    folder = work / f"corpus-{process_name()}"
    if earlier := next(work.glob("corpus-*"), None):
        earlier.rename(folder)
    folder.mkdir(parents=True, exist_ok=True)
    return folder


class Assembly:
    """Moves ``packer`` and ``writer`` to where the ``journal`` says an earlier attempt ended. Raises OSError.

    Attributes:
        packed: The number of chunks whose tokens are all in the writer's files.
    """

    def __init__(self, journal: Path, parts: Parts, packer: Packer, writer: CorpusWriter) -> None:
        self._journal = journal
        self._parts = parts
        self._packer = packer
        self._writer = writer
        self._marks = list(self._valid_marks())
        write_whole(journal, map(_line, self._marks))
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
                file.write(_line(mark))
        self._discard_parts(packer.inputs - packer.pending, number + 1)

    def _discard_parts(self, written: int, stop: int) -> None:
        """Delete the parts before ``stop`` that end within the ``written`` inputs."""
        while self.packed < stop and self._marks[self.packed].inputs <= written:
            self._parts.discard(self.packed)
            self.packed += 1


def _line(mark: _Mark) -> bytes:
    return msgspec.json.encode(mark) + b"\n"
