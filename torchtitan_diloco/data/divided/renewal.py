"""Give a divided corpus another index without losing its parts, even to a kill. Call both functions under its lock."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.data.divided.index import Division, is_divided, load_division, part_folder
from torchtitan_diloco.errors import writing_to

_SETTING = "data.sources.path"


def renew(corpus: Path, write_index: Callable[[Path], Division]) -> None:
    """Replace the index by the one that is written into an empty folder, and keep the parts whose files stay the same.

    Raises UserError, which leaves the corpus as it was if ``write_index`` has raised it.
    """
    renewed, discarded = _siblings(corpus)
    write_index(renewed)
    with writing_to(corpus, _SETTING):
        _move_parts(corpus, renewed)
        corpus.rename(discarded)
        renewed.rename(corpus)
    shutil.rmtree(discarded, ignore_errors=True)


def undo_interrupted_renewal(corpus: Path) -> None:
    """Put the earlier index and its parts back. A job may have opened it since, so the renewal is not finished instead."""
    renewed, discarded = _siblings(corpus)
    with writing_to(corpus, _SETTING):
        if is_divided(renewed):
            if discarded.exists() and not corpus.exists():
                discarded.rename(corpus)
            if is_divided(corpus):
                _move_parts(renewed, corpus)
    for leftover in (renewed, discarded):
        shutil.rmtree(leftover, ignore_errors=True)


def _siblings(corpus: Path) -> tuple[Path, Path]:
    return corpus.with_name(f".{corpus.name}.renewed"), corpus.with_name(f".{corpus.name}.discarded")


def _move_parts(source: Path, target: Path) -> None:
    """Move the parts that ``target`` lacks, and for which both indexes list the same files."""
    numbers = {tuple(part): number for number, part in enumerate(load_division(source).parts)}
    for number, part in enumerate(load_division(target).parts):
        known = numbers.get(tuple(part))
        if known is None or part_folder(target, number).exists():
            continue
        with suppress(FileNotFoundError):  # the part has not been made here
            part_folder(source, known).rename(part_folder(target, number))
