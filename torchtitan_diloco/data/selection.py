"""Which files of a folder or a list belong to a corpus, and whether they form one.

The rules look only at names, sizes and hashes, so that they also hold for files that are on another machine. A name is a
path relative to the corpus's folder.
"""

import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from torchtitan_diloco.data.manifest import DATASET_STATE
from torchtitan_diloco.data.preparing.formats import format_suffix, is_code
from torchtitan_diloco.data.splits import mixed_splits
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.util.units import first_names

FORMATS = {".bin": "Megatron", ".ds": "datatrove", ".npy": "NumPy"}
"""The name of each format of token files, by the suffix of the file that holds the tokens."""
METADATA = re.compile(
    r"_SUCCESS|_(common_)?metadata|(README|LICEN[CS]E)(\.\w+)?|dataset_infos?\.json", re.IGNORECASE
)
BY_PATTERN = "select the files with a quoted glob pattern"
MOST_COPIED = 0.01
"""The share of the held-out text that may also be in a copy of its file. A few small duplicates are normal."""

_HIDDEN = re.compile(r"\..*|__MACOSX|__pycache__", re.IGNORECASE)
_MEDIA = re.compile(
    r"\.(png|jpe?g|gif|bmp|tiff?|webp|avif|heic|ico|mp[34]|m4a|wav|flac|ogg|mov|webm|otf|ttf|woff2?|pyc)",
    re.IGNORECASE,
)
_ATTACHMENTS = (".svg", ".eps", ".pdf", ".zip", ".docx", ".xlsx", ".pptx", ".so")
"""Skipped only beside whole text files. In a dataset, such a file may be a shard."""
_MEGATRON_CACHE = re.compile(r"(doc|document|sample|shuffle|dataset)_(idx|index)\.npy$")
_SHARD = r"\.(bin|idx|ds|ds\.index|npy|jsonl|parquet|arrow|gz|zst)"
_UNFINISHED = re.compile(
    r".*\.(partial|part|filepart|incomplete|crdownload|download|aria2|gstmp)"
    r"|.*\.(bin|idx|ds|npy)\b.*\.(tmp|temp)|.*\.(bin|idx|ds|npy)\.[0-9A-Fa-f]{8}"
    rf"|\.[^_].*{_SHARD}\.[0-9A-Za-z]{{6}}"  # rsync's temporary name
)
_COMPRESSED_JSON = re.compile(r"\.json\.(gz|zstd?|bz2|xz|lz4)$")
"""Dolma and C4 give that ending to JSON lines. A plain .json file beside shards is more often metadata."""
_LEAST_MERGED = 1 << 20
"""Bytes. Smaller sizes add up by chance too often."""
_ROUND = 100  # a common divisor of sizes that is no chance
_NAMED = 3  # files in one message


class CopiedFiles(UserError):
    """So much of a corpus is there twice that its held-out text would be trained on."""


class Hashed(Protocol):
    """A file. Its hash is "" if it is not known."""

    @property
    def name(self) -> str: ...

    @property
    def bytes(self) -> int: ...

    @property
    def sha256(self) -> str: ...


def names_below(
    folder: Path, own_names: Callable[[Path], list[str] | None] = lambda folder: None
) -> Iterator[str]:
    """Yield the names of the files below a folder in order, through links, but not those in hidden folders.

    ``own_names`` may return the files of a folder that lists them itself. Raises OSError, where glob would skip a folder.
    """

    def below(here: Path, prefix: str, above: frozenset[str]) -> Iterator[str]:
        if (real := os.path.realpath(here)) in above:
            return
        if (names := own_names(here)) is not None:
            yield from (prefix + name for name in names)
            return
        with os.scandir(here) as listing:
            entries = sorted(listing, key=lambda entry: entry.name)
        for entry in entries:
            if not is_folder(entry):
                yield prefix + entry.name
            elif not _HIDDEN.fullmatch(entry.name):
                yield from below(here / entry.name, f"{prefix}{entry.name}/", above | {real})

    return below(folder, "", frozenset())


def name_below(root: Path, file: Path) -> str:
    """Like ``os.path.relpath``, but quick for the usual file whose path begins with that of ``root``."""
    name = str(file).removeprefix(f"{root}/")
    return name if name != str(file) else os.path.relpath(file, root)


def is_folder(entry: os.DirEntry[str]) -> bool:
    """Like ``is_dir``, but takes a link with the name of a token file for one, which saves a ``stat``."""
    if entry.is_symlink() and entry.name.endswith((*FORMATS, ".idx", ".ds.index", ".ds.metadata", ".csv.gz")):
        return False
    return entry.is_dir()


def is_visible(name: str) -> bool:
    return not any(map(_HIDDEN.fullmatch, name.split("/")))


def token_files(names: Iterable[str]) -> list[str]:
    """Return the files that hold tokens, in order, including those of which only a companion is there."""
    found = {name for name in names if not _MEGATRON_CACHE.search(name)}
    holders = {".idx": ".bin", ".ds.index": ".ds"}
    if any(name.endswith(".npy") for name in found):
        holders[".csv.gz"] = ".npy"
    for suffix, holder in holders.items():
        found |= {name.removesuffix(suffix) + holder for name in found if name.endswith(suffix)}
    return sorted(name for name in found if name.endswith(tuple(FORMATS)))


def text_files(names: Iterable[str], *, whole: bool = False) -> tuple[list[str], list[str]]:
    """Return the files that may hold text, and the pictures and similar files beside them.

    With ``whole``, each file is a document, as in a folder of notes or code, and a README counts.
    """
    kept: list[str] = []
    skipped: list[str] = []
    for name in filter(is_visible, names):
        if whole or not any(map(METADATA.fullmatch, name.split("/"))):
            (skipped if is_media(name, whole=whole) else kept).append(name)
    return kept, skipped


def listed_text(listed: Sequence[str], where: str, *, whole: bool) -> list[str]:
    """Select the text among files that need not be here. Raises UserError if there is none."""
    names, _ = text_files(listed, whole=whole)
    # In a folder from ``Dataset.save_to_disk``, that file only lists the shards.
    states = {Path(name).with_name(DATASET_STATE).as_posix() for name in names if name.endswith(".arrow")}
    names = [name for name in names if name not in states]
    if not names:
        raise UserError(f"{where} has no file with text; correct it")
    return names


def is_media(name: str, *, whole: bool) -> bool:
    suffix = os.path.splitext(name)[1]
    return bool(_MEDIA.fullmatch(suffix)) or (whole and suffix.lower() in _ATTACHMENTS)


def skipped_note(skipped: Sequence[Path]) -> str:
    kinds = ", ".join(sorted({path.suffix.lower() or "other" for path in skipped}))
    return f"note: skipped {len(skipped)} file(s) without plain text ({kinds}), such as {skipped[0]}"


def require_one_dataset(
    names: Sequence[str], found: Iterable[str], where: str, remedy: str, *, whole: bool = False
) -> None:
    """Raise UserError, which begins with ``where``, unless the ``names`` chosen from those ``found`` form a corpus."""
    if not whole:
        if problem := incomplete(where, filter(is_unfinished, found)):
            raise UserError(Finding(problem.message, f"{problem.remedy}, or {remedy}"))
        require_one_format(names, where, remedy)
    require_one_split(names, where, remedy, whole=whole)


def require_one_format(names: Sequence[str], where: str, remedy: str = BY_PATTERN) -> None:
    """Raise UserError, which begins with ``where``, if the files have several extensions."""
    by_suffix = {".jsonl" if _COMPRESSED_JSON.search(name) else format_suffix(name): name for name in names}
    kinds = {
        re.sub(r".*\d$", "", suffix): name for suffix, name in by_suffix.items()
    }  # a number is no extension
    if len(kinds) > 1:
        raise UserError(Finding(f"{where} mixes formats ({', '.join(kinds.values())})", remedy))


def require_one_split(
    names: Sequence[str], where: str, remedy: str = BY_PATTERN, *, whole: bool = False
) -> None:
    """Raise UserError, which begins with ``where``, if only some of the files are an evaluation split."""
    if whole:
        names = [name for name in names if not METADATA.fullmatch(os.path.basename(name))]
    are_tokens = not whole and all(name.endswith(tuple(FORMATS)) for name in names)
    groups: dict[str, list[str]] = defaultdict(list)
    for name in names:
        groups[""].append(name)
        # The subfolder of a dataset of text may hold splits, whatever its own name says.
        for slash in () if whole or are_tokens else re.finditer("/", name):
            groups[name[: slash.end()]].append(name[slash.end() :])
    for folder, inside in groups.items():
        if examples := mixed_splits(inside, are_tokens=are_tokens, whole=whole):
            shown = ", ".join(folder + name for name in examples)
            raise UserError(Finding(f"{where} mixes training and evaluation splits ({shown})", remedy))


def is_unfinished(name: str) -> bool:
    """Return whether a name is that of a copying tool's temporary file."""
    folder, _, last = name.rpartition("/")
    return bool(_UNFINISHED.fullmatch(last)) and is_visible(folder)


def incomplete(where: str, unfinished: Iterable[str]) -> Finding:
    """Say that a corpus lacks the files for which these stand; "" if there are none."""
    if not (names := sorted(unfinished)):
        return Finding("")
    return Finding(
        f"{where} may lack files, because it has unfinished copies or dead links ({first_names(names, _NAMED)})",
        "finish the copy, or remove them",
    )


def repeats(
    files: Sequence[Hashed], held_out: Sequence[Hashed] = (), *, whole: bool = False
) -> Finding | None:
    """Like `copies`, but also finds a merged file beside its parts."""
    return (None if whole else _merged(files)) or copies(files, held_out, whole=whole)


def _merged(files: Sequence[Hashed]) -> Finding | None:
    """Name the largest file if it has exactly the size of a numbered series, or of the other files below a folder."""
    largest = max(files, key=lambda file: file.bytes)
    if largest.bytes < _LEAST_MERGED:
        return None
    groups: dict[str, list[Hashed]] = defaultdict(list)
    for file in files:
        if file is not largest and file.bytes:
            folders = (file.name[: slash.end()] for slash in re.finditer("/", file.name))
            for key in ("", *folders, re.sub(r"\d+", "0", file.name)):
                groups[key].append(file)
    for group in groups.values():
        sizes = [file.bytes for file in group]
        # Files that were cut to round sizes may add up by chance.
        if sum(sizes) == largest.bytes and len(sizes) > 1 and math.gcd(*sizes) < _ROUND:
            return Finding(
                f"{largest.name} is exactly as large as {first_names(sorted(file.name for file in group), _NAMED)} "
                "together, so their text counts twice and held-out documents are trained on",
                "remove the merged file or its parts before a new run",
                severity="error",
            )
    return None


def copies(
    files: Sequence[Hashed], held_out: Sequence[Hashed] = (), *, whole: bool = False
) -> Finding | None:
    """Describe the files with equal hashes. That is an error if it spoils the held-out loss, and otherwise a warning.

    Args:
        held_out: The files from which the held-out text comes, if not from all.
        whole: Each file is a document. Like a file of code, it may then recur, as a row of a table may.
    """
    counts = Counter(file.sha256 for file in files if file.bytes and file.sha256)
    if not (count := counts.total() - len(counts)):
        return None
    example = next(file for file in files if counts[file.sha256] > 1)
    is_spoiled = False
    for group in () if whole else (files, held_out):
        copied = [file for file in group if counts[file.sha256] > 1 and not is_code(file.name)]
        if sum(file.bytes for file in copied) > MOST_COPIED * sum(file.bytes for file in group):
            example = max(copied, key=lambda file: file.bytes)
            is_spoiled = True
    first, second, *_ = (file.name for file in files if file.sha256 == example.sha256)
    return Finding(
        f"{count} file(s) repeat another, so their text counts twice and held-out documents are trained on: "
        f"{second} equals {first}",
        "remove the copies before a new run",
        severity="error" if is_spoiled else "warning",
    )
