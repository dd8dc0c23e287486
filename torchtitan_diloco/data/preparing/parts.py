"""Tokenises groups of chunks in worker processes. Each gives a file, its *part*, so a killed preparation can resume.

Workers import neither torch nor TorchTitan. Each has one thread of the tokenizers library: reading, tokenising and the
conversion of ids then all run in parallel, where the library's own threads leave the last to one core.
"""

import hashlib
import json
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from torchtitan_diloco.data.preparing.chunks import Chunk, Group, GroupReader
from torchtitan_diloco.data.preparing.documents import DocumentReader, count_lines
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.packing import Continuation, Encoder, Tokens
from torchtitan_diloco.data.preparing.parsers import BadRows, TooManyBadRows
from torchtitan_diloco.store.migrations.corpora import bad_rows_of_part, rename_numbered_parts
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

    A part is named after the ``hashes`` of its input files, so it stays valid when other files change. ``encoder``
    follows the ``recipe`` in this process.
    """

    def __init__(
        self,
        folder: Path,
        recipe: Recipe,
        encoder: Encoder,
        groups: Sequence[Group],
        bad_rows: BadRows,
        hashes: Mapping[Path, str],
    ) -> None:
        self._bad_rows = bad_rows
        self._counted: dict[Path, tuple[int, int]] = {}  # bytes and lines
        self._folder = folder
        self._recipe = recipe
        self._encoder = encoder
        self._groups = groups
        folder.mkdir(exist_ok=True)
        self.names = list(_names(recipe, groups, hashes))
        """For each group, a name that stands for the contents of its part."""
        rename_numbered_parts(folder, partial(_names_by_chunk, recipe, groups, hashes))
        wanted = set(self.names)
        for file in list(folder.glob("part-*")):
            if file.stem not in wanted or file.suffix == ".tmp":
                file.unlink()
        self.found = sum(self._path(number).exists() for number in range(len(groups)))
        """Number of parts that already exist."""
        self.skipped = 0
        """Null or empty records in the parts read so far."""

    def _path(self, number: int) -> Path:
        return self._folder / f"{self.names[number]}.npy"

    def discard(self, number: int) -> None:
        """Delete a part's tokens. Its malformed rows stay, since every attempt counts them."""
        self._path(number).unlink(missing_ok=True)

    def documents(
        self, workers: int, first: int = 0, on_read: Callable[[int], None] = lambda number: None
    ) -> Iterator[tuple[int, list[Tokens]]]:
        """Yield (cumulative input bytes, documents) in small batches, in order from ``first`` on.

        With 0 ``workers``, this process tokenises. ``on_read`` gets a part's number once the caller has taken all its
        documents. Propagates worker errors: UserError for unreadable input, OSError for a full disk.
        """
        missing = [number for number in range(first, len(self._groups)) if not self._path(number).exists()]
        done = 0
        with self._making(missing, workers) as finishers:
            for number, group in enumerate(self._groups):
                if number in finishers:
                    finishers[number]()
                self._list_bad_rows(number)
                done += sum(chunk.bytes for chunk in group)
                if number < first:
                    continue
                for skipped, documents in _read_part(self._path(number)):
                    self.skipped += skipped
                    yield done, documents
                on_read(number)

    @contextmanager
    def _making(self, numbers: Sequence[int], workers: int) -> Iterator[dict[int, Callable[[], None]]]:
        """Yield for each of these parts a function that returns once it is written."""
        tasks = {
            number: (self._groups[number], self._path(number), self._bad_rows.limit) for number in numbers
        }
        if not workers:
            write = partial(_write_part, self._recipe, self._encoder)
            yield {number: partial(write, *task) for number, task in tasks.items()}
            return
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(workers, context, _start_worker, (self._recipe,)) as pool:
            try:
                yield {number: pool.submit(_make_part, *task).result for number, task in tasks.items()}
            except BaseException:
                pool.shutdown(cancel_futures=True)  # running workers finish their parts
                raise

    def _list_bad_rows(self, number: int) -> None:
        """Report a part's malformed rows with their lines in the whole file. Raises TooManyBadRows."""
        file = self._path(number).with_suffix(".json")
        if not file.exists():
            return
        for index, offset, line, problem in bad_rows_of_part(file.read_text()):
            path = self._groups[number][index].path
            self._bad_rows.add(path, self._lines_before(path, offset) + line, problem)

    def _lines_before(self, path: Path, offset: int) -> int:
        position, counted = self._counted.get(path, (0, 0))
        if offset < position:  # the file is an input twice
            position = counted = 0
        if offset > position:
            counted += count_lines(path, position, offset)
        self._counted[path] = offset, counted
        return counted


def _names(recipe: Recipe, groups: Sequence[Group], hashes: Mapping[Path, str]) -> Iterator[str]:
    common = identity(recipe, [], [])
    seen: Counter[str] = Counter()  # a file may be an input twice
    for group in groups:
        contents = [each for chunk in group for each in (hashes[chunk.path], chunk.path.suffixes, chunk.part)]
        name = hashlib.sha256(json.dumps([common, *contents]).encode()).hexdigest()[:32]
        seen[name] += 1
        yield f"part-{name}-{seen[name]}"


def _names_by_chunk(
    recipe: Recipe, groups: Sequence[Group], hashes: Mapping[Path, str]
) -> tuple[str, list[str]]:
    """See `rename_numbered_parts`."""
    chunks = [chunk for group in groups for chunk in group]
    names = _names(recipe, [[chunk] for chunk in chunks], hashes)
    return identity(recipe, chunks, list(hashes.values())), list(names)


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


def _make_part(group: Group, target: Path, max_bad_rows: int) -> None:
    assert _worker is not None
    _write_part(*_worker, group, target, max_bad_rows)


def _write_part(recipe: Recipe, encoder: Encoder, group: Group, target: Path, max_bad_rows: int) -> None:
    """Write the part, and its malformed rows beside it. If there are too many of those, write only them."""
    bad_rows: list[tuple[int, int, int, str]] = []

    def on_bad(index: int, line: int, problem: str) -> None:
        part = group[index].part
        offset = part[0] if part and not reader.is_table else 0
        bad_rows.append((index, offset, line, problem))
        if len(bad_rows) > max_bad_rows:
            raise TooManyBadRows(problem)

    opener = partial(
        DocumentReader, text_key=recipe.text_key, setting=recipe.setting, input_format=recipe.input_format
    )
    reader = GroupReader(group, opener, on_bad)
    temporary = target.with_suffix(".tmp")
    try:
        with open(temporary, "wb") as file, suppress(TooManyBadRows):
            for batch in encoder.batches(reader.pieces(), _BATCH_CHARACTERS):
                np.save(file, [-ids.size if isinstance(ids, Continuation) else ids.size for ids in batch])
                np.save(file, np.concatenate(batch))
            np.save(file, reader.skipped)
        if bad_rows:
            target.with_suffix(".json").write_text(json.dumps(bad_rows))
        if len(bad_rows) <= max_bad_rows:
            sync(temporary)
            os.replace(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)
