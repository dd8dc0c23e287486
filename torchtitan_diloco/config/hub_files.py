"""The address of a dataset's files on the Hugging Face Hub, as ``data.sources.prepare_from`` gives it."""

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

SCHEME = "hf://"
FORM = "hf://datasets/OWNER/NAME@COMMIT/FILES"
_ADDRESS = re.compile(r"hf://datasets/(\w[\w.-]*/[\w.-]+)(?:@([^/]+))?(?:/(.*))?")
_COMMIT = re.compile(r"[0-9a-f]{40}")
_WILDCARD = re.compile(r"[*?\[]")


@dataclass(frozen=True, slots=True)
class HubFiles:
    """Files of a dataset.

    Attributes:
        revision: A commit, a branch or a tag; "" = the default branch.
        selection: A file, a folder or a glob pattern; "" = the whole dataset.
    """

    repository: str
    revision: str
    selection: str

    @classmethod
    def parse(cls, address: str) -> "HubFiles | None":
        """Return None unless the address has the `FORM`, in which the commit and the files may be missing."""
        found = _ADDRESS.fullmatch(address)
        return cls(found[1], found[2] or "", (found[3] or "").strip("/")) if found else None

    def __str__(self) -> str:
        revision = f"@{self.revision}" if self.revision else ""
        return f"{SCHEME}datasets/{self.repository}{revision}/{self.selection}".removesuffix("/")

    @property
    def is_pinned(self) -> bool:
        """Whether every site finds the same files, whenever it asks."""
        return bool(_COMMIT.fullmatch(self.revision))

    @property
    def folder(self) -> str:
        """The deepest folder that is certain to hold all the files. The last name may be that of a file."""
        *names, _ = _WILDCARD.split(self.selection)[0].split("/")
        return "/".join(names)

    def selects(self, name: str) -> bool:
        """Return whether the selection names this file of the dataset, or a folder above it."""
        return _matches(PurePosixPath(name).parts, PurePosixPath(self.selection).parts)


def _matches(names: tuple[str, ...], patterns: tuple[str, ...]) -> bool:
    if not patterns:
        return True
    if patterns[0] == "**":
        return any(_matches(names[skipped:], patterns[1:]) for skipped in range(len(names)))
    return bool(names) and fnmatchcase(names[0], patterns[0]) and _matches(names[1:], patterns[1:])
