"""The record of what a site has made a corpus from, and whether a job has read it. A copied corpus has no record."""

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.index import is_divided
from torchtitan_diloco.errors import writing_to
from torchtitan_diloco.store.migrations.corpora import origin_of_1_0
from torchtitan_diloco.util.files import write_whole

_USED = ".used"
"""An empty file in a divided corpus that a job has opened."""


class Origin(msgspec.Struct, frozen=True):
    """The settings that have selected a corpus's input files.

    Attributes:
        input: The address on the Hub, or the last name of a path. A folder may move, but another address has other files.
        notes_use: Whether the corpus is so new that every job has called `note_use`.
    """

    format: Literal[1]
    input: str
    exclude: list[str]
    notes_use: bool = True

    @classmethod
    def of(cls, source: DataSource) -> "Origin":
        """Return what the source's table asks for now."""
        name = str(HubFiles.parse(source.prepare_from) or Path(source.prepare_from).name)
        return cls(1, name, sorted(set(source.exclude or ())))


def recorded_origin(source: DataSource) -> Origin | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(_file(source).read_bytes(), type=Origin)
    earlier = origin_of_1_0(Path(source.path))
    return msgspec.convert(earlier, Origin) if earlier else None


def record_origin(source: DataSource) -> None:
    """Raises UserError."""
    with writing_to(_file(source), "data.sources.path"):
        _file(source).parent.mkdir(parents=True, exist_ok=True)
        write_whole(_file(source), [msgspec.json.encode(Origin.of(source))])


def _file(source: DataSource) -> Path:
    corpus = Path(source.path)
    return corpus.parent / f".{corpus.name}.origin.json"


def note_use(path: str) -> None:
    """Fix the index of a divided corpus, because a run now depends on it. Other corpora never change."""
    if is_divided(path):
        with suppress(OSError):  # the corpus may be read-only
            Path(path, _USED).touch()


def is_unused(source: DataSource) -> bool:
    """Return whether this site has made the divided corpus, and no job of any run has opened it."""
    origin = recorded_origin(source)
    return origin is not None and origin.notes_use and not Path(source.path, _USED).exists()
