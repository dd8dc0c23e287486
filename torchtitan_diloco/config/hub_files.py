"""The address of a dataset's files on the Hugging Face Hub, as ``data.sources.prepare_from`` gives it."""

import re
from dataclasses import dataclass
from urllib.parse import unquote

from torchtitan_diloco.config.patterns import alternatives, fixed_names

SCHEME = "hf://"
FORM = "hf://datasets/OWNER/NAME@COMMIT/FILES"
_ADDRESS = re.compile(r"hf://datasets/(\w[\w.-]*/[\w.-]+)(?:@(refs/(?:convert|pr)/[^/]+|[^/]+))?(?:/(.*))?")
_COMMIT = re.compile(r"[0-9a-f]{40}")
_PARQUET = {"~parquet": "refs/convert/parquet"}
"""Hugging Face's short name for the branch in which it converts a dataset."""
_MOST_FOLDERS = 64  # that are listed one by one


@dataclass(frozen=True, slots=True)
class HubFiles:
    """Files of a dataset.

    Attributes:
        revision: A commit, a branch or a tag; "" = the default branch.
        selection: A file, a folder or a glob pattern, which may have braces; "" = the whole dataset.
    """

    repository: str
    revision: str
    selection: str

    @classmethod
    def parse(cls, address: str) -> "HubFiles | None":
        """Return None unless the address has the `FORM`, in which the commit and the files may be missing."""
        found = _ADDRESS.fullmatch(address)
        if not found:
            return None
        revision = unquote(found[2] or "")
        return cls(found[1], _PARQUET.get(revision, revision), (found[3] or "").strip("/"))

    def __str__(self) -> str:
        revision = f"@{self.revision}" if self.revision else ""
        return f"{SCHEME}datasets/{self.repository}{revision}/{self.selection}".removesuffix("/")

    @property
    def is_pinned(self) -> bool:
        """Whether every site finds the same files, whenever it asks."""
        return bool(_COMMIT.fullmatch(self.revision))

    @property
    def folders(self) -> list[str]:
        """The deepest folders that are certain to hold all the files. None of them lies in another."""
        # The last name may be that of a file.
        starts = {fixed_names(one.rpartition("/")[0]) for one in alternatives(self.selection)}
        while len(starts) > _MOST_FOLDERS:
            depth = max(map(len, starts)) - 1
            starts = {names[:depth] for names in starts}
        outermost = (names for names in starts if not any(names[:i] in starts for i in range(len(names))))
        return sorted(map("/".join, outermost))
