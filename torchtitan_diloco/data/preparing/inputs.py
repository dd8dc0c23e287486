"""Expand folders, glob patterns and Hugging Face dataset names into files."""

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.data.preparing.formats import format_suffix, is_binary_file
from torchtitan_diloco.data.preparing.tables import datasets_files
from torchtitan_diloco.data.splits import without_topics
from torchtitan_diloco.errors import UserError

DATASET_PREFIX = "hf:"
_HIDDEN = re.compile(r"\..*|__MACOSX|__pycache__", re.IGNORECASE)
METADATA = re.compile(
    r"_SUCCESS|_(common_)?metadata|(README|LICEN[CS]E)(\.\w+)?|dataset_infos?\.json", re.IGNORECASE
)
_MEDIA = re.compile(
    r"\.(png|jpe?g|gif|bmp|tiff?|webp|avif|heic|ico|mp[34]|m4a|wav|flac|ogg|mov|webm|otf|ttf|woff2?|pyc)",
    re.IGNORECASE,
)
_ATTACHMENTS = (".svg", ".eps", ".pdf", ".zip", ".docx", ".xlsx", ".pptx", ".so")
"""Skipped only beside whole text files. In a dataset, such a file may be a shard."""
_SPLIT_SUFFIXES = frozenset({"", ".txt", ".raw", ".tokens"})
"""Among whole files of only these types, one name such as test.txt marks a split."""
RECORD_SUFFIXES = frozenset({".jsonl", ".ndjson", ".csv", ".tsv"})
_TEXT_SUFFIXES = _SPLIT_SUFFIXES | RECORD_SUFFIXES | {".json", ".md", ".rst"}
"""Whole files of other types, such as test.py, are not named after splits."""
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|valid|validation|dev)(?![a-z])")
_EVALUATION = re.compile(
    r"(?<![a-z ])(test|val|valid|validation|dev|eval|held_?out|holdout)(?=[_-]?\d|[./]|$)", re.I
)
"""Marks an evaluation split among files that name no split, as in NAME.val.jsonl. It must end a part of the path."""


def is_dataset_name(given: str | Path) -> bool:
    return str(given).startswith(DATASET_PREFIX) and not os.path.exists(given)


def matches(pattern: str | Path) -> list[Path]:
    """Return the files that match, and the folders unless ``**`` already covers their files, in name order."""
    found = sorted({Path(name) for name in glob.glob(os.path.expanduser(pattern), recursive=True)})
    return [path for path in found if not ("**" in str(pattern) and path.is_dir())]


def is_saved_dataset(folder: Path) -> bool:
    """Return whether ``Dataset.save_to_disk`` wrote the folder. Its Arrow files identify a damaged one."""
    state = folder / "state.json"
    return state.is_file() and (any(folder.glob("*.arrow")) or b'"_data_files"' in state.read_bytes())


def is_skipped(file: Path, whole: bool) -> bool:
    """Return whether a folder or a glob pattern leaves out this file, because it holds no plain text."""
    if not file.is_file() or format_suffix(file) in (".txt", ".md"):
        return False
    if _MEDIA.fullmatch(file.suffix):
        return True
    return whole and (file.suffix.lower() in _ATTACHMENTS or is_binary_file(file))


def folder_files(
    folder: Path,
    setting: str,
    is_prepared: bool = False,
    whole: bool = False,
    skipped: list[Path] | None = None,
) -> list[Path]:
    """Return the shards below ``folder`` in name order. Raises UserError unless they form one dataset.

    Args:
        is_prepared: An earlier release has accepted the folder for a corpus that runs still need.
        whole: Each file is a document, as in a folder of notes or code. Its type is then free, and a README counts.
        skipped: Receives the pictures and other files without text.
    """
    files = _files_below(folder, setting, is_prepared, whole, [] if skipped is None else skipped)
    names = [file.relative_to(folder) for file in files if not METADATA.fullmatch(file.name)]
    if is_saved_dataset(folder):
        return files
    if whole and not _SPLIT_SUFFIXES.issuperset(map(format_suffix, names)):
        names = _paired_splits(names)
    kinds = {re.sub(r".*\d$", "", format_suffix(name)): name for name in names}  # a number is no extension
    splits = {split == "train": name for name in names for split in _SPLIT.findall(str(name))[:1]}
    if len(splits) < 2 and not is_prepared:
        plain = without_topics([str(name) for name in names])
        splits = {not _EVALUATION.search(text): name for text, name in zip(plain, names, strict=True)}
    for what, examples in (
        ("file types", {} if whole else kinds),
        ("training and evaluation splits", splits),
    ):
        if len(examples) > 1:
            raise UserError(
                f"{setting}: {folder} mixes {what} ({', '.join(map(str, examples.values()))}); "
                "select files with a quoted glob pattern"
                + ", or give --format file for notes or code"
                * (examples is kinds)
            )
    return files


def _paired_splits(names: Sequence[Path]) -> list[Path]:
    """Return a training and an evaluation text whose paths agree up to the split's name, or nothing.

    Among notes or code, a single name such as requirements-dev.txt means nothing, and neither do fixtures in tests/.
    """
    by_prefix: dict[str, dict[bool, Path]] = {}
    for name in names:
        found = _SPLIT.search(str(name))
        if found and format_suffix(name) in _TEXT_SUFFIXES and "tests" not in name.parts:
            pair = by_prefix.setdefault(str(name)[: found.start()], {})
            pair[found[0] == "train"] = name
            if len(pair) == 2:
                return list(pair.values())
    return []


def _files_below(
    folder: Path, setting: str, is_prepared: bool, whole: bool, skipped: list[Path]
) -> list[Path]:
    if is_saved_dataset(folder):
        return datasets_files(folder, setting)
    if (folder / "dataset_dict.json").exists():
        raise UserError(f"{setting}: {folder} holds a DatasetDict; give the sub-folder of one split")
    files = []
    for entry in sorted(folder.iterdir()):
        if _HIDDEN.fullmatch(entry.name) or (not whole and METADATA.fullmatch(entry.name)):
            continue
        if entry.is_dir():
            # A dataset's subfolder may hold splits, whatever its own name says.
            files += (_files_below if whole else folder_files)(entry, setting, is_prepared, whole, skipped)
        elif is_skipped(entry, whole):
            skipped.append(entry)
        else:
            files.append(entry)
    return files


def skipped_note(skipped: Sequence[Path]) -> str:
    kinds = ", ".join(sorted({path.suffix.lower() or "other" for path in skipped}))
    return f"note: skipped {len(skipped)} file(s) without plain text ({kinds}), such as {skipped[0]}"


def dataset_files(given: str, setting: str) -> list[Path]:
    """Load ``hf:NAME[:CONFIG[:SPLIT]]`` into the ``datasets`` cache and return its Arrow files."""
    # A slice such as train[:1%] is not accepted, since the cache files hold the whole split.
    spec = re.fullmatch(r"([^:]+)(?::([^:]*)(?::([\w.]+))?)?", given.removeprefix(DATASET_PREFIX))
    if not spec:
        raise UserError(f"{setting}: {given} is not of the form hf:NAME[:CONFIG[:SPLIT]]")
    from datasets import load_dataset

    try:
        dataset = load_dataset(spec[1], spec[2] or None, split=spec[3] or "train")
    except Exception as error:  # datasets, the hub client and the file readers share no exception class
        raise UserError(f"{setting}: cannot load the dataset {given}: {error.__cause__ or error}") from error
    return [Path(file["filename"]) for file in dataset.cache_files]
