"""Count an island's overtakings that have not won, so that it stops wasting its jobs on more of them."""

import logging
from pathlib import Path

from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.outer.history.membership import SavedMembership
from torchtitan_diloco.outer.history.origin import Takeover
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

MOST_LOSSES = 3


class Overtakings:
    """Owns the file in an island's ``folder``, which has the term of each overtaking since the last one that won.

    An overtaking has won once another island has trained on its history. So an island that is behind again has lost the
    previous one, even if the two histories have never met. A disk error does not stop the island.
    """

    def __init__(self, folder: Path | None) -> None:
        self._path = folder and IslandPaths(folder.absolute()).overtakings

    def _read(self) -> list[str]:
        try:
            return self._path.read_text(errors="replace").split() if self._path else []
        except OSError:
            return []

    def _write(self, terms: list[str]) -> None:
        assert self._path is not None
        try:
            write_whole(self._path, [f"{term}\n".encode() for term in terms])
        except OSError as error:
            logger.warning("%s", unwritable(self._path, error))

    def add(self, term: int) -> None:
        if self._path:
            self._write([*self._read(), str(term)])

    def forget_if_won(self, takeovers: tuple[Takeover, ...], saved: SavedMembership) -> None:
        """Start the count again if a checkpoint's history has the latest overtaking, and another island has joined it."""
        terms = self._read()
        has_survived = terms and terms[-1] in {str(each.term) for each in takeovers}
        if has_survived and len(saved.islands) > 1:
            self._write([])

    def why_stopped(self) -> str:
        """Explain why the island no longer overtakes from behind, or return ""."""
        if len(self._read()) < MOST_LOSSES:
            return ""
        return (
            f"this island has stopped overtaking, because its last {MOST_LOSSES} attempts have not won; delete "
            f"{self._path} to let it try again"
        )
