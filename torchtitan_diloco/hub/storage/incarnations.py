"""Which starts of an island are over, in the order in which the hub took them: clocks of an island's nodes differ.

A start is over when the hub has taken a later one, or when it has said goodbye by files, which may come again one day.
Kept beside the hub's state, so that a hub that was started anew is not taken in by one that it had replaced.
"""

import json
from collections.abc import Callable
from pathlib import Path

from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.outer.quorum import Member

FILE = "incarnations.json"
REMEMBERED = 1000  # starts of each island


class IncarnationLog:
    """folder: of the hub's state; without one, nothing outlasts the process. check: raises where another hub has it now."""

    def __init__(self, folder: Path | None = None, check: Callable[[], None] = lambda: None) -> None:
        """Raises OSError, or UserError where the file is damaged."""
        self._folder, self._check = folder, check
        self._over: dict[str, dict[str, bool]] = {}  # island -> incarnation -> whether it is over
        if folder is not None and (folder / FILE).exists():
            try:
                read = json.loads((folder / FILE).read_bytes())
                self._over = {island: dict(starts) for island, starts in read.items()}
            except (ValueError, TypeError, AttributeError):
                raise UserError(
                    f"{folder / FILE} is damaged; remove it, and make sure that each island runs only once"
                ) from None

    def rank(self, member: Member) -> int:
        """Of two starts of an island the later one has the higher: 0 is over, 1 is the last that was taken, 2 is new here."""
        over = self._starts(member).get(member.incarnation)
        return 2 if over is None else 0 if over else 1

    def is_over(self, member: Member) -> bool:
        return self.rank(member) == 0

    def why(self, member: Member) -> str:
        """Of one that is over, in words for the island's user."""
        latest = next(reversed(self._starts(member)))
        if latest == member.incarnation:
            return f"incarnation {latest} of island {member.island} has left; start the island again where it is to come back"
        return f"incarnation {latest} of island {member.island}, which is newer than this one, has taken its place"

    def begin(self, member: Member) -> None:
        """It takes its island's seat; all before it are over. Raises UserError where the disk refuses."""
        self._keep(member, dict.fromkeys(self._starts(member), True) | {member.incarnation: False})

    def end(self, member: Member) -> None:
        """It does not come back. Raises UserError where the disk refuses."""
        self._keep(member, self._starts(member) | {member.incarnation: True})

    def _starts(self, member: Member) -> dict[str, bool]:
        return self._over.get(str(member.island), {})

    def _keep(self, member: Member, starts: dict[str, bool]) -> None:
        if starts == self._starts(member):
            return
        self._over[str(member.island)] = dict(list(starts.items())[-REMEMBERED:])
        if self._folder is not None:
            self._check()
            try:
                write_whole(self._folder / FILE, [json.dumps(self._over).encode()])
            except OSError as error:
                raise unwritable(self._folder, error, "syncer.dir") from None
