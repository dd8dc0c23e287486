"""Stamps: stored results of checks that read a whole corpus, valid until its files change.

`data prepare` and `data verify` write them, or else the first job that uses the corpus. Each stamp is stored twice:

- In ``.torchtitan_diloco`` beside the corpus, for other users and for containers without the home folder. This copy
  identifies files by inode, so it survives a bind mount but does not apply to a copy of the corpus.
- In ``$XDG_CACHE_HOME/torchtitan_diloco`` (``~/.cache`` by default), for corpora in read-only locations.

Comparing a stamp with its files takes a ``stat`` for each. `Trust` lets the processes of a job share one comparison.
"""

import hashlib
import json
import logging
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from torchtitan_diloco.data.corpus import Corpus, map_file, reading
from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.data.manifest import FILE_NAME, Manifest, load_manifest, verify
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.util.files import cache_folder, exclusive, write_whole

logger = logging.getLogger(__name__)

_STAMP_FORMAT = 1
_NAMED = 5  # files in one message
_SETTING = "data.sources.path"
_BOS_OF = "bos_of_tokenizer"
SHARED_FOLDER = ".torchtitan_diloco"

_LAYOUT_FORMAT = 1
_LAYOUT_KEY_BYTES = 32
_LAYOUT_BATCH_BYTES = 6 * 8


@dataclass(slots=True)
class Trust:
    """Which stamps this process takes without looking at all their files. By default it takes none.

    Attributes:
        compared: Marks of the stamps that this process or its island's first rank has compared, or None to keep none.
        by_first_file: Take a stamp that fits its first file, because the job's first rank will compare the others.
    """

    compared: set[str] | None = None
    by_first_file: bool = False


TRUST = Trust()


@contextmanager
def trusting_first_files() -> Iterator[None]:
    """See `Trust.by_first_file`."""
    TRUST.by_first_file = True
    try:
        yield
    finally:
        TRUST.by_first_file = False


class _State(NamedTuple):
    """A file's ``stat``, and whether its name is a link to it."""

    status: os.stat_result
    is_link: bool

    @classmethod
    def of(cls, file: Path) -> "_State":
        status = os.lstat(file)
        return cls(os.stat(file), True) if stat.S_ISLNK(status.st_mode) else cls(status, False)


class Stamp:
    """The result of a check of ``files``, as they are when this object is created.

    Args:
        name: Identifies the stamp in the user's cache.
        shared: File for the copy beside the corpus.

    Raises:
        OSError: A file is missing.
    """

    def __init__(self, name: Path, files: Sequence[Path], shared: Path | None = None) -> None:
        self._name = name
        self._shared = shared
        self._places = _places(name, shared)
        self._files = files
        self._trusted = self._read_trusted()
        self._states = list(map(_State.of, files)) if self._trusted is None else []

    def _key(self, place: Path, states: Sequence[_State]) -> list[Any]:
        statuses = [state.status for state in states]
        if place == self._shared:
            return [_STAMP_FORMAT, [[s.st_ino, s.st_size, s.st_mtime_ns] for s in statuses]]
        real_folder = cache(os.path.realpath)  # it takes a ``stat`` for each part of a path

        def real_path(file: Path, state: _State) -> str:
            if state.is_link:
                return os.path.realpath(file)
            folder, slash, name = str(file).rpartition("/")
            return f"{real_folder(folder + slash).rstrip('/')}/{name}"

        paths = map(real_path, self._files, states)
        return [
            _STAMP_FORMAT,
            [[path, s.st_size, s.st_mtime_ns] for path, s in zip(paths, statuses, strict=True)],
        ]

    def _mark(self, place: Path, stored: os.stat_result) -> str:
        """Identify a stamp's file and the files that it covers, equally on all nodes that share them."""
        statuses = [stored]
        if place != self._shared:  # nodes with one home folder may each have a copy of the corpus
            statuses += [os.stat(file.parent) for file in self._files[:1]]
        record = [[(s.st_ino, s.st_ctime_ns) for s in statuses], list(map(str, self._files))]
        return hashlib.sha256(json.dumps(record).encode()).hexdigest()[:32]

    def _read_trusted(self) -> dict[str, Any] | None:
        def is_trusted(place: Path, key: list[Any], stored: os.stat_result) -> bool:
            if not TRUST.by_first_file:
                return self._mark(place, stored) in (TRUST.compared or ())
            version, entries = key
            first = list(map(_State.of, self._files[:1]))
            return len(entries) == len(self._files) and [version, entries[:1]] == self._key(place, first)

        return self._find(is_trusted) if TRUST.compared or TRUST.by_first_file else None

    def _find(self, is_valid: Callable[[Path, list[Any], os.stat_result], bool]) -> dict[str, Any] | None:
        for place in self._places:
            # If the stamp is missing or damaged, the check runs again.
            with suppress(OSError, ValueError, KeyError, TypeError), open(place, "rb") as file:
                status = os.fstat(file.fileno())
                stored = json.load(file)
                if is_valid(place, stored["key"], status):
                    value = dict(stored["value"])
                    if TRUST.compared is not None:
                        TRUST.compared.add(self._mark(place, status))
                    return value
        return None

    def progress(self) -> FileProgress:
        """Return the record from which an interrupted check resumes."""
        return FileProgress([place.with_suffix(".progress") for place in self._places])

    def read(self) -> dict[str, Any] | None:
        """Return the stored result, or None if it is missing, damaged or out of date."""
        if self._trusted is not None:
            return self._trusted
        return self._find(lambda place, key, _: key == self._key(place, self._states))

    def write(self, value: dict[str, Any]) -> None:
        """Store a result. Logs a warning if no location is writable."""
        if self._trusted is not None:
            self._trusted = None
            self._states = list(map(_State.of, self._files))

        def pieces(place: Path) -> list[bytes]:
            stored = {"key": self._key(place, self._states), "value": value}
            return [json.dumps(stored, separators=(",", ":")).encode()]

        _store(self._name, self._places, pieces)
        if TRUST.compared is not None:
            self.read()  # notes it as compared

    def get(self, check: Callable[[], dict[str, Any]], *, force: bool = False) -> dict[str, Any]:
        """Return the stored result, or run ``check`` and store its result. ``force`` always runs it.

        Among concurrent processes, one runs the check and the others wait. A UserError from it removes the stamp.
        """
        if not force and (value := self.read()) is not None:
            return value
        with _lock(self._places):
            if not force and (value := self.read()) is not None:
                return value
            try:
                value = check()
            except UserError:
                for place in self._places:
                    with suppress(OSError):  # the place may be empty or read-only
                        place.unlink()
                raise
            self.write(value)
            return value


def _places(name: Path, shared: Path | None) -> list[Path]:
    return [*([shared] if shared else []), cached_stamp(name)]


def cached_stamp(name: Path) -> Path:
    """Return the place of a stamp in the user's cache."""
    where = hashlib.sha256(os.fsencode(name.resolve())).hexdigest()[:32]
    return cache_folder() / f"checked-{where}.json"


def _store(
    name: Path, places: Sequence[Path], pieces: Callable[[Path], Sequence[bytes | memoryview]]
) -> None:
    errors = []
    for place in places:
        try:
            place.parent.mkdir(parents=True, exist_ok=True)
            write_whole(place, pieces(place))
        except OSError as error:
            errors.append(error)
    if len(errors) == len(places):
        logger.warning(
            "cannot store the stamp of %s (%s), so every job repeats the check; set XDG_CACHE_HOME to a writable folder",
            name,
            errors[-1],
        )


def _lock(places: Sequence[Path]) -> ExitStack:
    """Lock the first writable place, if there is one."""
    stack = ExitStack()
    for place in places:
        with suppress(OSError):  # the place may be read-only
            place.parent.mkdir(parents=True, exist_ok=True)
            stack.enter_context(exclusive(place))
            break
    return stack


def once(name: Path, files: Sequence[Path], check: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the result of ``check``, kept in the user's cache while the files are unchanged. See `Stamp`."""
    return Stamp(name, files).get(check)


def has_stamp(folder: Path) -> bool:
    """Return whether a prepared corpus has been verified. Raises UserError if files are missing."""
    return _corpus_stamp(folder, load_manifest(folder), _SETTING).read() is not None


def beside(corpus: Path, check: str) -> Path:
    """Return the place of a stamp beside a corpus's folder or file."""
    corpus = corpus.resolve()
    return corpus.parent / SHARED_FOLDER / f"{corpus.name}.{check}.json"


def verify_once(path: str | Path, *, setting: str = _SETTING, force: bool = False) -> Manifest:
    """Return the manifest of a prepared corpus, after verifying every byte unless it has a stamp.

    ``force`` ignores the stamp. Raises UserError as ``verify`` does.
    """
    manifest = load_manifest(path, setting=setting)
    stamp = _corpus_stamp(Path(path), manifest, setting)

    def check() -> dict[str, Any]:
        logger.info("reading all of %s to compare it with its manifest", path)
        return _verified(verify(path, setting=setting, progress=stamp.progress()))

    stamp.get(check, force=force)
    return manifest


def mark_verified(folder: Path, manifest: Manifest) -> None:
    """Stamp a corpus whose manifest was just computed from its files."""
    _corpus_stamp(folder, manifest, _SETTING).write(_verified(manifest))


def _verified(manifest: Manifest) -> dict[str, Any]:
    tokenizer = manifest.tokenizer
    return {"digest": manifest.digest, _BOS_OF: "" if tokenizer.bos_id is None else tokenizer.sha256}


def had_bos(folder: Path, tokenizer_sha256: str) -> bool:
    """Return whether the corpus that was last verified at this path began its documents with this tokenizer's BOS.

    A stamp in the user's cache outlasts a purge. Those up to 1.0.0 do not say, but BOS was the default then.
    """
    for place in _places(folder, beside(folder, "verified")):
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # it is missing or damaged
            value = json.loads(place.read_bytes())["value"]
            return "digest" in value and value.get(_BOS_OF, tokenizer_sha256) == tokenizer_sha256
    return False


def source_stamp(corpus: Path, source: Path, files: Sequence[Path]) -> Stamp:
    """Return the stamp for the hashes of a corpus's input files."""
    # Use a synthetic path so that the cache entry cannot collide with that of a corpus at the same path.
    return Stamp(source / "as a source", files, beside(corpus, "sources"))


def _corpus_stamp(folder: Path, manifest: Manifest, setting: str) -> Stamp:
    files = _corpus_files(folder, manifest)
    with reading(folder, setting):
        try:
            return Stamp(folder, files, beside(folder, "verified"))
        except FileNotFoundError as error:
            missing = [str(file) for file in files if not file.exists()]
            more = f" (and {len(missing) - _NAMED} more)" if missing[_NAMED:] else ""
            raise Absent(
                f"{setting}: {folder} is damaged: {', '.join(missing[:_NAMED])}{more} is missing; copy it from "
                "another site, or prepare it again"
            ) from error


def _corpus_files(folder: Path, manifest: Manifest) -> list[Path]:
    return [folder / FILE_NAME, *(folder / record.name for record in manifest.files)]


def open_corpus(folder: Path, *, setting: str = _SETTING, force: bool = False) -> Corpus:
    """Open a prepared corpus with its stored layout, which saves every rank one read per record batch.

    ``force`` ignores the stored layout. Raises UserError as `Corpus` does.
    """
    manifest = load_manifest(folder, setting=setting)
    name = folder / "layout"
    shared = beside(folder, "layout")
    places = [place.with_suffix(".i64") for place in _places(name, shared)]

    def stored() -> Corpus | None:
        for place in () if force else places:
            if arguments := _map_layout(place, manifest):
                return Corpus(folder, setting=setting, **arguments)
        return None

    if (corpus := stored()) is not None:
        return corpus
    with _lock(places):
        if (corpus := stored()) is not None:
            return corpus
        with reading(folder, setting):  # releases up to 0.5.0 stored the layout in a stamp
            earlier = None if force else Stamp(name, _corpus_files(folder, manifest), shared).read()
        corpus = Corpus(folder, setting=setting, layout=earlier["batches"] if earlier else None)
        pieces = _layout_pieces(corpus)
        _store(name, places, lambda _: pieces)
        return corpus


def _layout_pieces(corpus: Corpus) -> list[bytes | memoryview]:
    """Return the contents of the file that locates a corpus's record batches. Ranks map it, and read only the rows they use.

    It holds a key of 32 bytes, then ``Corpus.first_rows`` [N + 1] and ``Corpus.layout`` [N, 5] as little-endian int64.
    """
    arrays = [np.ascontiguousarray(array, "<i8").data for array in (corpus.first_rows, corpus.layout)]
    return [_layout_key(corpus.manifest, len(corpus.layout)), *arrays]


def _map_layout(path: Path, manifest: Manifest) -> dict[str, Any] | None:
    """Return the arguments for `Corpus`; None if the file is missing, incomplete or that of another corpus."""
    try:
        data = map_file(path)
    except OSError:
        return None
    batches, rest = divmod(len(data) - _LAYOUT_KEY_BYTES - 8, _LAYOUT_BATCH_BYTES)
    if rest or data[:_LAYOUT_KEY_BYTES].tobytes() != _layout_key(manifest, batches):
        return None
    first_rows, layout = np.split(data[_LAYOUT_KEY_BYTES:].view("<i8"), [batches + 1])
    if first_rows[-1] != manifest.counts.sequences:
        return None
    return {"first_rows": first_rows, "layout": layout}


def _layout_key(manifest: Manifest, batches: int) -> bytes:
    """The layout follows from the bytes of the files, so it stays valid when one is touched or copied again."""
    hashes = " ".join(record.sha256 for record in manifest.files)
    return hashlib.sha256(f"{_LAYOUT_FORMAT} {batches} {hashes}".encode()).digest()
