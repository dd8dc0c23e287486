"""Record a gossip island's turn at the Lighthouse, for the islands that return after it has gone."""

from typing import TYPE_CHECKING

from torchtitan_diloco.exchange.gloo.lighthouse_link import send_heartbeat
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.net.mark_ids import progress_mark
from torchtitan_diloco.net.marks import MARK_EVERY_S
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.util.runtime import time

if TYPE_CHECKING:
    from torchft.coordination import LighthouseClient


class ProgressMarker:
    """Sends the progress marks of ``net.marks``.

    Attributes:
        is_enabled: Whether the island has a turn to record. Only gossip sets it.
    """

    def __init__(self, key: RunKey, slot: int) -> None:
        self.is_enabled = False
        self._key = key
        self._marked = slot
        self._next_mark = 0.0

    def is_due(self, me: Peer, peers: list[Peer]) -> bool:
        """Only one of the running islands marks, so that they keep a majority of the Lighthouse's replicas."""
        is_lowest = not any(p.phase == me.phase and p.island < me.island for p in peers)
        is_new = me.slot != self._marked
        return self.is_enabled and is_lowest and is_new and time.monotonic() > self._next_mark

    def send(self, client: "LighthouseClient", me: Peer) -> None:
        """Raises TorchFT's errors."""
        send_heartbeat(client, progress_mark(me.run_id, me.island, me.slot, time.time(), self._key))
        self._marked = me.slot
        self._next_mark = time.monotonic() + MARK_EVERY_S
