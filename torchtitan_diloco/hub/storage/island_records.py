"""Log of each island's incarnations, in order of acceptance, because node clocks differ.

An incarnation ends when the hub accepts a later one, or when it leaves through a spool, whose files may be replayed. The
log is stored with the hub's state, so that a restarted hub still rejects replaced incarnations.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.hub.storage.write_queue import WriteQueue
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.schema import convert

REMEMBERED = 1000  # incarnations per island


class IncarnationLog:
    """Incarnation log stored in ``folder``, or in memory if None. ``check`` raises if another hub owns the folder."""

    def __init__(
        self,
        folder: Path | None = None,
        check: Callable[[], None] = lambda: None,
        writes: WriteQueue | None = None,
    ) -> None:
        """Raises OSError, or UserError where the file is damaged."""
        self._folder, self._check, self._writes = folder, check, writes or WriteQueue()
        self._over: dict[str, dict[str, bool]] = {}  # island -> incarnation -> whether it is over
        if folder is not None and (file := HubPaths(folder).incarnations).exists():
            try:
                self._over = convert(json.loads(file.read_bytes()), dict[str, dict[str, bool]])
            except ValueError:
                raise UserError(
                    f"{file} is damaged; remove it, and make sure that each island runs only once"
                ) from None

    def rank(self, member: Member) -> int:
        """Order incarnations by recency: 0 if ended, 1 if current, 2 if not seen before."""
        over = self._incarnations(member).get(member.incarnation)
        return 2 if over is None else 0 if over else 1

    def is_over(self, member: Member) -> bool:
        return self.rank(member) == 0

    def why(self, member: Member) -> str:
        """Explain to the user why an incarnation has ended."""
        latest = next(reversed(self._incarnations(member)))
        if latest == member.incarnation:
            return f"incarnation {latest} of island {member.island} has left; restart the island to rejoin"
        return f"incarnation {latest} of island {member.island}, which is newer than this one, has taken its place"

    def begin(self, member: Member) -> None:
        """Make an incarnation current and end all earlier ones. Raises UserError if the write fails."""
        self._keep(member, dict.fromkeys(self._incarnations(member), True) | {member.incarnation: False})

    def end(self, member: Member) -> None:
        """End an incarnation permanently. Raises UserError if the write fails."""
        self._keep(member, self._incarnations(member) | {member.incarnation: True})

    def _incarnations(self, member: Member) -> dict[str, bool]:
        return self._over.get(str(member.island), {})

    def _keep(self, member: Member, incarnations: dict[str, bool]) -> None:
        if incarnations == self._incarnations(member):
            return
        self._over[str(member.island)] = dict(list(incarnations.items())[-REMEMBERED:])
        if self._folder is not None:
            self._writes.submit(partial(self._write, self._folder, json.dumps(self._over).encode()))

    def _write(self, folder: Path, content: bytes) -> None:
        self._check()
        try:
            write_whole(HubPaths(folder).incarnations, [content])
        except OSError as error:
            raise unwritable(folder, error, "hub.dir") from None
