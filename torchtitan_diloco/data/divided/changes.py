"""Compare a divided corpus with its input files as they are now."""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_diloco.data import selection
from torchtitan_diloco.data.divided.index import Division, load_division, part_folder
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.preparing.sources import Choice, named_files
from torchtitan_diloco.data.tokens.listing import Location
from torchtitan_diloco.errors import UserError

_SETTING = "data.sources.path"


@dataclass(slots=True)
class Changes:
    """How an input differs from the index, by the names of files.

    Attributes:
        added: The files that the index lacks.
        outdated: The changed files of parts that are here, and so hold their earlier text.
        replaced: The changed files of the other parts.
        absent: The files that only the index has. A site needs only those of the parts that it has yet to make.
        unread: The files of which only the size was compared.
    """

    added: list[str] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        """The new and the changed files."""
        return [*self.outdated, *self.replaced, *self.added]


def changes_of(
    given: str, corpus: Path, choice: Choice, *, whole: bool, most_bytes: int | None = None
) -> Changes:
    """Compare the files that ``given`` names with the index. Raises UserError without an index.

    Args:
        whole: Each file is a document.
        most_bytes: Hash no more than this. A file is read only if it has been touched since it was last hashed.
    """
    division = load_division(corpus)
    root = Location.of(given).root
    listed = {file.name: (number, file) for number, part in enumerate(division.parts) for file in part}
    try:
        found = named_files([given], _SETTING, whole=whole, checked=False, choice=choice)
        paths = {selection.name_below(root, path): path for _, path in found}
        statuses = {name: path.stat() for name, path in paths.items()} if division.kind == "text" else {}
    except (UserError, OSError):  # the input may be deleted once the parts are made
        return Changes(absent=list(listed))
    if division.kind != "text":  # such files are linked into their parts, whose checks show a change
        holders = selection.token_files(paths) if division.kind == "tokens" else []
        return Changes(added=[name for name in holders if name not in listed])
    changes = Changes(
        added=[name for name in paths if name not in listed],
        absent=[name for name in listed if name not in paths],
    )
    hashes = choice.hashes or InputHashes.of_corpus(corpus, is_shared=True)
    expected = _expected_hashes(corpus, division)
    resized = {name for name in paths if name in listed and statuses[name].st_size != listed[name][1].bytes}
    actual = {
        name: hashes.known(statuses[name]) for name in paths if name in expected and name not in resized
    }
    to_read: list[str] = []
    for name in (name for name, sha256 in actual.items() if not sha256):
        if most_bytes is not None:
            most_bytes -= statuses[name].st_size
        is_read = (most_bytes is None or most_bytes >= 0) and os.access(paths[name], os.R_OK)
        (to_read if is_read else changes.unread).append(name)
    hashed = hashes.of([paths[name] for name in to_read], _SETTING)
    actual |= {name: sha256 for name, (_, sha256) in zip(to_read, hashed, strict=True)}
    for name in sorted(
        resized | {name for name, sha256 in actual.items() if sha256 not in ("", expected[name])}
    ):
        is_made = part_folder(corpus, listed[name][0]).exists()
        (changes.outdated if is_made else changes.replaced).append(name)
    return changes


def _expected_hashes(corpus: Path, division: Division) -> dict[str, str]:
    """An index that was made from a list may lack hashes, which the manifests of the parts then have."""
    expected = {file.name: file.sha256 for file in division.files if file.sha256}
    for number, part in enumerate(division.parts):
        if not all(file.sha256 for file in part):
            with suppress(UserError):  # the part is not here
                records = load_manifest(part_folder(corpus, number)).sources
                expected |= {file.name: record.sha256 for file, record in zip(part, records, strict=False)}
    return expected
