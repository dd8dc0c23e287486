"""The hub's small durable records of each island: its incarnations, and its last gossip turn."""

import asyncio
import json
import logging
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.hub.storage.journal import WriteQueue
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.schema import convert

logger = logging.getLogger(__name__)

REMEMBERED = 1000  # incarnations per island
SAVE_S = 5.0  # between saves of the gossip turns


class IncarnationLog:
    """Log of each island's incarnations, in order of acceptance, because node clocks differ.

    An incarnation ends when the hub accepts a later one, or when it leaves through a spool, whose files may be replayed.
    The log is stored in ``folder`` with the hub's state, so that a restarted hub still rejects replaced incarnations.
    Without a folder it stays in memory. ``check`` raises if another hub owns the folder.
    """

    def __init__(
        self,
        folder: Path | None = None,
        check: Callable[[], None] = lambda: None,
        writes: WriteQueue | None = None,
    ) -> None:
        """Raises OSError, or UserError where the file is damaged."""
        self._folder = folder
        self._check = check
        self._writes = writes or WriteQueue()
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
        if over is None:
            return 2
        return 0 if over else 1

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


class _StoredTurns(msgspec.Struct):
    run_id: str
    turns: dict[int, int]


class GossipProgress:
    """Stores the last turn of each gossip island, so that a restarted hub still knows which one holds the latest model."""

    def __init__(self, folder: Path, run_id: str, relay: Inbox) -> None:
        """Load the stored turns into ``relay``, unless they are another run's. Raises UserError."""
        self._file = HubPaths(folder).gossip
        self._run_id = run_id
        self._relay = relay
        self._lock = threading.Lock()
        try:
            stored = msgspec.json.decode(self._file.read_bytes(), type=_StoredTurns)
            relay.turns |= stored.turns if stored.run_id == run_id else {}
        except FileNotFoundError:
            pass  # no turn has been stored yet
        except (OSError, ValueError) as error:
            raise UserError(
                f"hub.dir: {self._file} cannot be read ({error}); delete it, and start the most advanced island first"
            ) from None
        self._saved = dict(relay.turns)

    def save(self) -> None:
        with self._lock:
            if (turns := dict(self._relay.turns)) != self._saved:
                try:
                    write_whole(self._file, [msgspec.json.encode(_StoredTurns(self._run_id, turns))])
                    self._saved = turns
                except OSError as error:
                    logger.warning("cannot write %s: %s", self._file, error.strerror)

    async def keep_saving(self) -> None:
        while True:
            await asyncio.sleep(SAVE_S)
            await asyncio.to_thread(self.save)
