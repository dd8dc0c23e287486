"""What earlier releases recorded about finished and unfinished corpora and downloads."""

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

UNCHECKED_OPTIONS = {"text_key": ("text",), "format": (None, "auto"), "bos": ("always",)}
"""Before 1.0, a source with one of these values accepted a corpus that was prepared with any other.

That still holds for the corpora of those releases, whose manifests lack ``tokenizer.settings_sha256``.
"""


def origin_of_1_0(corpus: Path) -> dict[str, Any] | None:
    """Return the fields of a corpus's origin. Release 1.0.0 stored only the input's name, as plain text."""
    try:
        name = os.fsdecode((corpus.parent / f".{corpus.name}.prepare_from").read_bytes())
    except OSError:
        return None
    return {"format": 1, "input": name, "exclude": [], "notes_use": False}


def clear_interrupted_download(mark: Path) -> bool:
    """Remove what an interrupted model download of release 1.0.0 has left, and return whether there was one.

    That release's ``mark`` was a file in the model's folder. Raises OSError.
    """
    if not mark.is_file():
        return False
    for partial_file in mark.parent.glob(".cache/huggingface/download/*.incomplete"):
        partial_file.unlink()
    mark.unlink()
    return True


def rename_numbered_parts(folder: Path, naming: Callable[[], tuple[str, Sequence[str]]]) -> None:
    """Rename the tokenized parts of releases up to 0.5.0, which are numbered, and have one key for all of them.

    ``naming`` returns the key of the present request, and the name that each of its chunks has as a part of its own.
    """
    stamp = folder / "key"
    if not stamp.exists():
        return
    key, names = naming()
    if stamp.read_text() == key:
        for file in list(folder.glob("part-??????.*")):
            file.rename(file.with_stem(names[int(file.stem.removeprefix("part-"))]))
    stamp.unlink()


def bad_rows_of_part(text: str) -> list[tuple[int, int, int, str]]:
    """Return the chunk, the chunk's offset, the line and the problem of each row. Before 1.0, a part had one chunk."""
    stored = json.loads(text)
    if isinstance(stored[0], int):
        offset, rows = stored
        return [(0, offset, line, problem) for line, problem in rows]
    return list(map(tuple, stored))
