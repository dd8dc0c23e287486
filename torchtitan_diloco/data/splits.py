"""Tell from the names of files whether an evaluation split lies among the training data."""

import re
from collections.abc import Sequence

from torchtitan_diloco.data.preparing.formats import format_suffix

RECORD_SUFFIXES = frozenset({".jsonl", ".ndjson", ".csv", ".tsv"})
_PLAIN_SUFFIXES = frozenset({"", ".txt", ".raw", ".tokens"})
"""Among whole files of only these types, one name such as test.txt marks a split."""
_TEXT_SUFFIXES = _PLAIN_SUFFIXES | RECORD_SUFFIXES | {".json", ".md", ".rst"}
"""Whole files of other types, such as test.py, are not named after splits."""

_TOPIC = re.compile(r"(?<=[a-z][_-])dev(?=([_-]\w+)?/)", re.IGNORECASE)
_TRAIN = re.compile(r"(?<![a-z])train(?![a-z])", re.IGNORECASE)
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|valid|validation|dev)(?![a-z])")
_WORDS = "(test|val|valid|validation|dev|eval|held_?out|holdout)"
_EVALUATION = re.compile(rf"(?<![a-z ]){_WORDS}(?=[_-]?\d|[./]|$)", re.IGNORECASE)
"""As in NAME.val.jsonl. The word must end a part of the path, because the name of a text may be a title."""
_EVALUATION_TOKENS = re.compile(rf"(?<![a-z]){_WORDS}(?![a-z])", re.IGNORECASE)
"""As in NAME_val_text_document.bin."""


def mixed_splits(names: Sequence[str], *, are_tokens: bool, whole: bool) -> list[str]:
    """Return a training file and an evaluation file, or nothing if all are of one split.

    ``whole`` means that each file is a document.
    """
    if whole and not _PLAIN_SUFFIXES.issuperset(map(format_suffix, names)):
        return _paired_splits(names)
    splits = {found[0] == "train": name for name in names if (found := _SPLIT.search(name))}
    if are_tokens or len(splits) < 2:
        pattern = _EVALUATION_TOKENS if are_tokens else _EVALUATION
        plain = _without_topics(names)
        splits = {not pattern.search(text): name for text, name in zip(plain, names, strict=True)}
    return list(splits.values()) if len(splits) > 1 else []


def _without_topics(names: Sequence[str]) -> list[str]:
    """Remove "dev" from folders such as OLMo's ``software_dev-2e12``, unless a name has a training split."""
    if any(map(_TRAIN.search, names)):
        return list(names)
    return [_TOPIC.sub("", name) for name in names]


def _paired_splits(names: Sequence[str]) -> list[str]:
    """Return a training and an evaluation text whose paths agree up to the split's name, or nothing.

    Among notes or code, a single name such as requirements-dev.txt means nothing, and neither do fixtures in tests/.
    """
    by_prefix: dict[str, dict[bool, str]] = {}
    for name in names:
        found = _SPLIT.search(name)
        if found and format_suffix(name) in _TEXT_SUFFIXES and "tests" not in name.split("/"):
            pair = by_prefix.setdefault(name[: found.start()], {})
            pair[found[0] == "train"] = name
            if len(pair) == 2:
                return list(pair.values())
    return []
