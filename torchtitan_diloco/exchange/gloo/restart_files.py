"""The files of the restart rule in an island's folder: the saved membership, and the user's requests."""

import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.outer.history.membership import SavedMembership
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

FORMAT = 1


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
        except FileNotFoundError:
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
        with suppress(OSError):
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


def _delete(path: Path | None) -> None:
    if path is not None and os.path.exists(path):
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise unwritable(path, error) from error
