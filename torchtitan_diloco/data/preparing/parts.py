"""Tokenises chunks in worker processes. Every finished chunk is a file, so a killed preparation can resume.

Workers import neither torch nor TorchTitan. Each has one thread of the tokenizers library: reading, tokenising and the
conversion of ids then all run in parallel, where the library's own threads leave the last to one core.
"""

import hashlib
import json
import multiprocessing
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

from torchtitan_diloco.data.preparing.documents import DocumentReader, count_lines
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.packing import Continuation, Encoder, Tokens
from torchtitan_diloco.data.preparing.parsers import BadRows, TooManyBadRows
from torchtitan_diloco.data.preparing.sources import Chunk
from torchtitan_diloco.util.files import sync
from torchtitan_diloco.util.runtime import report_only, start_thread

_BATCH_CHARACTERS = 1 << 18  # the library keeps some hundred bytes per token of a batch
_LAYOUT_VERSION = 2


@dataclass(frozen=True, kw_only=True, slots=True)
class Recipe:
    """How to turn text into ids; tokenizer: JSON of the ``tokenizers`` library."""

    tokenizer: str
    prefix: tuple[int, ...]
    suffix: tuple[int, ...]
    dtype: str
    text_key: str
    setting: str
    input_format: Format = "auto"
    splits_special_tokens: bool = False


def identity(recipe: Recipe, chunks: Sequence[Chunk], sources: Sequence[str]) -> str:
    """Hash everything that determines the parts' contents. ``sources`` holds the input files' hashes."""
    record = [
        recipe.tokenizer, recipe.prefix, recipe.suffix, recipe.dtype, recipe.text_key,
        [(chunk.path.name, chunk.part) for chunk in chunks], list(sources), recipe.input_format, _LAYOUT_VERSION,
        *["split_special_tokens"] * recipe.splits_special_tokens,
    ]  # fmt: skip
    return hashlib.sha256(json.dumps(record).encode()).hexdigest()


class Parts:
    """Tokenised parts in ``folder``, including any left by an interrupted preparation.

    With ``hashes`` of the input files, a part stays valid when other files change. ``key`` is the `identity` of all.
    """

    def __init__(
        self,
        folder: Path,
        recipe: Recipe,
        chunks: Sequence[Chunk],
        key: str,
        bad_rows: BadRows | None = None,
        hashes: Mapping[Path, str] | None = None,
    ) -> None:
        self._bad_rows = bad_rows or BadRows(recipe.setting)
        self._counted: dict[Path, tuple[int, int]] = {}  # bytes and lines
        self._folder, self._recipe, self._chunks = folder, recipe, chunks
        folder.mkdir(exist_ok=True)
        self.names = list(_names(recipe, chunks, lambda path: hashes[path] if hashes else key))
        """For each chunk, a name that stands for the contents of its part."""
        self._adopt_numbered(key)
        wanted = set(self.names)
        for file in list(folder.glob("part-*")):
            if file.stem not in wanted or file.suffix == ".tmp":
                file.unlink()
        self.found = sum(self._path(number).exists() for number in range(len(chunks)))
        """Number of parts that already exist."""
        self.skipped = 0
        """Null or empty records in the parts read so far."""

    def _path(self, number: int) -> Path:
        return self._folder / f"{self.names[number]}.npy"

    def _adopt_numbered(self, key: str) -> None:
        """Rename the parts of releases up to 0.5.0, which have one key for all of them."""
        stamp = self._folder / "key"
        if stamp.exists() and stamp.read_text() == key:
            for file in list(self._folder.glob("part-??????.*")):
                file.rename(file.with_stem(self.names[int(file.stem.removeprefix("part-"))]))
        stamp.unlink(missing_ok=True)

    def discard(self, number: int) -> None:
        """Delete a part's tokens. Its malformed rows stay, since every attempt counts them."""
        self._path(number).unlink(missing_ok=True)

    def documents(
        self, workers: int, first: int = 0, on_read: Callable[[int], None] = lambda number: None
    ) -> Iterator[tuple[int, list[Tokens]]]:
        """Yield (cumulative input bytes, documents) in small batches, in chunk order from ``first`` on.

        ``on_read`` gets a chunk's number once the caller has taken all its documents. Propagates worker errors: UserError
        for unreadable input, OSError for a full disk.
        """
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(workers, context, _start_worker, (self._recipe,)) as pool:
            futures: list[Future[None] | None] = [
                None
                if n < first or self._path(n).exists()
                else pool.submit(_make_part, chunk, self._path(n), self._bad_rows.limit)
                for n, chunk in enumerate(self._chunks)
            ]
            done = 0
            try:
                for number, future in enumerate(futures):
                    if future is not None:
                        future.result()
                    self._list_bad_rows(number)
                    done += self._chunks[number].bytes
                    if number < first:
                        continue
                    for skipped, documents in _read_part(self._path(number)):
                        self.skipped += skipped
                        yield done, documents
                    on_read(number)
            except BaseException:
                pool.shutdown(cancel_futures=True)  # running workers finish their parts
                raise

    def _list_bad_rows(self, number: int) -> None:
        """Report a part's malformed rows with their lines in the whole file. Raises TooManyBadRows."""
        file, chunk = self._path(number).with_suffix(".json"), self._chunks[number]
        if not file.exists():
            return
        offset, rows = json.loads(file.read_text())
        position, counted = self._counted.get(chunk.path, (0, 0))
        if offset < position:  # the file is an input twice
            position = counted = 0
        lines = counted + count_lines(chunk.path, position, offset)
        self._counted[chunk.path] = offset, lines
        for line, problem in rows:
            self._bad_rows.add(chunk.path, lines + line, problem)

    def remove(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)


def _names(recipe: Recipe, chunks: Sequence[Chunk], hash_of: Callable[[Path], str]) -> Iterator[str]:
    common = identity(recipe, [], [])
    seen: Counter[str] = Counter()  # a file may be an input twice
    for chunk in chunks:
        record = json.dumps([common, hash_of(chunk.path), chunk.path.suffixes, chunk.part])
        seen[record] += 1
        yield f"part-{hashlib.sha256(record.encode()).hexdigest()[:32]}-{seen[record]}"


def _read_part(path: Path) -> Iterator[tuple[int, list[Tokens]]]:
    """Yield (skipped records, documents) of each batch.

    A batch is two arrays: lengths (negative for a `Continuation`) and tokens. The number of skipped records ends the file.
    """
    with open(path, "rb") as file:
        while (lengths := np.load(file)).ndim:
            tokens, ends = np.load(file), np.abs(lengths).cumsum().tolist()
            documents = [tokens[begin:end] for begin, end in pairwise([0, *ends])]
            for index in np.flatnonzero(lengths < 0):
                documents[index] = documents[index].view(Continuation)
            yield 0, documents
        yield int(lengths), []


# ---- in the worker -------------------------------------------------------------------------------------------------

_worker: tuple[Recipe, Encoder] | None = None


def _start_worker(recipe: Recipe) -> None:
    global _worker
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_str(recipe.tokenizer)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    tokenizer.encode_special_tokens = recipe.splits_special_tokens
    _worker = recipe, Encoder(tokenizer, recipe.prefix, recipe.suffix, recipe.dtype)
    start_thread("parent-watch", _end_with_parent, on_failure=report_only)


def _end_with_parent() -> None:
    """Exit when the parent dies, instead of waiting for work forever."""
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)


def _make_part(chunk: Chunk, target: Path, max_bad_rows: int) -> None:
    """Write the part, and its malformed rows beside it. If there are too many of those, write only them."""
    assert _worker is not None
    recipe, encoder = _worker
    bad_rows = []

    def on_bad(line: int, problem: str) -> None:
        bad_rows.append((line, problem))
        if len(bad_rows) > max_bad_rows:
            raise TooManyBadRows(problem)

    reader = DocumentReader(
        chunk.path,
        text_key=recipe.text_key,
        setting=recipe.setting,
        part=chunk.part,
        input_format=recipe.input_format,
        on_bad=on_bad,
    )
    temporary = target.with_suffix(".tmp")
    try:
        with reader, open(temporary, "wb") as file, suppress(TooManyBadRows):
            for batch in encoder.batches(reader.pieces(), _BATCH_CHARACTERS):
                np.save(file, [-ids.size if isinstance(ids, Continuation) else ids.size for ids in batch])
                np.save(file, np.concatenate(batch))
            np.save(file, reader.skipped)
        if bad_rows:
            offset = chunk.part[0] if chunk.part and not reader.is_table else 0
            target.with_suffix(".json").write_text(json.dumps([offset, bad_rows]))
        if len(bad_rows) <= max_bad_rows:
            sync(temporary)
            os.replace(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)
