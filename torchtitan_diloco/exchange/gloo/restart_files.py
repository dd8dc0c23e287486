"""The files of the restart rule in an island's folder: its saved membership, its overtakings and the user's requests."""

import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.outer.history.lineage import Takeover
from torchtitan_diloco.outer.history.membership import SavedMembership
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

FORMAT = 1  # of the membership file
MAX_LOST_OVERTAKINGS = 3  # overtakings in a row that have not won, after which an island tries no more


class _Stored(msgspec.Struct):
    format: int
    membership: msgspec.Raw = msgspec.Raw()


class MembershipFile:
    """Reads and writes the files in ``folder``. An island without a folder saves nothing.

    ``PrimaryComponent`` owns it on rank 0, and runs one ``write`` at a time.

    Attributes:
        override: The file with which the user lets this island resume alone, or start the run again if it has no checkpoint.
        moved: The file with which the user says that the island has moved here without its newest checkpoint.
        is_damaged: Whether ``read`` has found an unusable file.
        has_failed: Whether the latest write has failed.
    """

    def __init__(self, folder: Path | None) -> None:
        self._path = folder and IslandPaths(folder).membership
        self.override = folder and IslandPaths(folder.absolute()).resume_alone
        self.moved = folder and IslandPaths(folder.absolute()).moved_here
        self.is_damaged = False
        self._written = SavedMembership()
        self.has_failed = False

    def read(self) -> SavedMembership:
        """Return the saved membership, which is empty if the file is missing or damaged. Raises UserError."""
        if self._path is None:
            return self._written
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=_Stored)
            if stored.format > FORMAT:
                raise UserError(f"{self._path} was written by a newer release; upgrade torchtitan-diloco")
            self._written = msgspec.json.decode(stored.membership, type=SavedMembership)
        except FileNotFoundError:  # the island has never been a member
            pass
        except OSError as error:
            raise UserError(f"job.dump_folder: cannot read {self._path}: {error.strerror}") from error
        except (msgspec.DecodeError, UnicodeError) as error:
            logger.warning("%s is damaged (%s), so any island may hold a newer model", self._path, error)
            self.is_damaged = True
        return self._written

    def write(self, saved: SavedMembership) -> None:
        """Save a changed membership. A full disk does not stop the island, and the next call tries again."""
        if self._path is None or saved == self._written:
            return
        try:
            write_whole(self._path, [msgspec.json.encode({"format": FORMAT, "membership": saved}), b"\n"])
        except OSError as error:
            if not self.has_failed:
                logger.warning("%s", unwritable(self._path, error))
            self.has_failed = True
            admitted = saved.members - self._written.members
            if admitted:
                # The old file would let this island restart without the new members. An empty file needs no space.
                with suppress(OSError):
                    self._path.write_bytes(b"")
        else:
            self._written = saved
            self.has_failed = False

    def is_overridden(self, since: float = 0.0) -> bool:
        """Return whether the override exists, and was not created before the epoch time ``since``."""
        with suppress(OSError):  # usually the file does not exist
            return self.override is not None and self.override.stat().st_mtime >= since
        return False

    def has_moved(self) -> bool:
        return self.moved is not None and os.path.exists(self.moved)

    def clear_override(self) -> None:
        """Delete the user's requests, which must not apply to a later job. Raises UserError."""
        _delete(self.override)
        _delete(self.moved)

    def clear(self) -> None:
        """Delete the saved membership, which is outdated once the island trains through a hub. Raises UserError."""
        _delete(self._path)


class Overtakings:
    """Counts an island's overtakings that have not won, so that it stops wasting its jobs on more of them.

    A file in the island's ``folder`` has the term of each overtaking since the last one that won.

    An overtaking has won once another island has trained on its history. So an island that is behind again has lost the
    previous one, even if the two histories have never met. A disk error does not stop the island.
    """

    def __init__(self, folder: Path | None) -> None:
        self._path = folder and IslandPaths(folder.absolute()).overtakings

    def _read(self) -> list[str]:
        try:
            return self._path.read_text(errors="replace").split() if self._path else []
        except OSError:  # the file exists only after an overtaking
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
        if len(self._read()) < MAX_LOST_OVERTAKINGS:
            return ""
        return (
            f"this island has stopped overtaking, because its last {MAX_LOST_OVERTAKINGS} attempts have not won; delete "
            f"{self._path} to let it try again"
        )


def _delete(path: Path | None) -> None:
    if path is not None and os.path.exists(path):
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise unwritable(path, error) from error
