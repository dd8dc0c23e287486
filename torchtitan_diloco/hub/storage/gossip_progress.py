"""Store the last turn of each gossip island, so that a restarted hub still knows which one holds the latest model."""

import asyncio
import logging
import threading
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

SAVE_S = 5.0


class _Stored(msgspec.Struct):
    run_id: str
    turns: dict[int, int]


class GossipProgress:
    def __init__(self, folder: Path, run_id: str, relay: Inbox) -> None:
        """Load the stored turns into ``relay``, unless they are another run's. Raises UserError."""
        self._file, self._run_id, self._relay = HubPaths(folder).gossip, run_id, relay
        self._lock = threading.Lock()
        try:
            stored = msgspec.json.decode(self._file.read_bytes(), type=_Stored)
            relay.turns |= stored.turns if stored.run_id == run_id else {}
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            raise UserError(
                f"hub.dir: {self._file} cannot be read ({error}); delete it, and start the most advanced island first"
            ) from None
        self._saved = dict(relay.turns)

    def save(self) -> None:
        with self._lock:
            if (turns := dict(self._relay.turns)) != self._saved:
                try:
                    write_whole(self._file, [msgspec.json.encode(_Stored(self._run_id, turns))])
                    self._saved = turns
                except OSError as error:
                    logger.warning("cannot write %s: %s", self._file, error.strerror)

    async def keep_saving(self) -> None:
        while True:
            await asyncio.sleep(SAVE_S)
            await asyncio.to_thread(self.save)
