"""Decide which quorums of TorchFT's Lighthouse an island may take for its view of the run."""

import logging
from collections.abc import Mapping

from torchtitan_diloco.exchange.gloo.peers import GONE, Peer, start_of
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


class RestartHold:
    """Holds back the quorums of a recovered or replaced Lighthouse, which initially knows no members.

    For ``hold_s``, quorums that lack previous members are ignored; otherwise the first requester would continue alone.

    Attributes:
        restarts: Counts the times at which the Lighthouse may have restarted, and so lost its marks.
    """

    def __init__(self, hold_s: float) -> None:
        self._hold_s = hold_s
        self._hold_until: float | None = None
        self._number = 0
        self._replicas: frozenset[str] = frozenset()
        self._outages = 0
        self.restarts = 0

    def has_missed(self, number: int) -> bool:
        """Return whether a quorum lies between the last one and that of ``number``."""
        return number > self._number + 1  # the id grows by one with each change of the participants

    def follow(self, number: int, replicas: frozenset[str], outages: int) -> None:
        """Take note of the next quorum. ``outages`` is the count of ``LighthouseLink``."""
        was_lost = outages != self._outages
        # A Lighthouse that has not restarted gives each new replica set a higher id.
        has_restarted = number <= self._number and replicas != self._replicas
        # A lower id with the same replicas needs no hold, since nobody is missing, but the marks are gone.
        self.restarts += was_lost or has_restarted or number < self._number
        if was_lost or has_restarted:
            self._hold_until = time.monotonic() + self._hold_s
        self._number = number
        self._replicas = replicas
        self._outages = outages

    def admits(self, peers: list[Peer], view: list[Peer]) -> bool:
        """Return False if ``peers`` may lack members of the last ``view`` only because they have not reconnected yet."""
        if self._hold_until is None:
            return True
        here = {p.island for p in peers}
        missing = [p.island for p in view if p.phase not in GONE and p.island not in here]
        if missing and time.monotonic() < self._hold_until:
            return False
        if missing:
            logger.warning("islands %s have not come back to the Lighthouse", missing)
        self._hold_until = None
        return True


class ReplicaHolders:
    """Follows which incarnation holds each replica id.

    The jobs of one folder share a replica id. A restarted island thus completes the quorum at once, and its peers learn
    that the earlier process is gone. If that process was only frozen, it may ask again until it finds its folder's lease
    taken. Quorums in which it has displaced its successor are ignored.
    """

    def __init__(self, replica_id: str, me: Peer, hold_s: float) -> None:
        self._replica_id = replica_id
        self._own_start = start_of(me)
        self._hold_s = hold_s
        # By replica id: its latest incarnation, and when a quorum last had that one.
        self._holders: dict[str, tuple[Peer, float]] = {replica_id: (me, time.monotonic())}

    def admits(self, by_replica: Mapping[str, Peer]) -> bool:
        """Take note of a quorum, and return False if an incarnation has displaced its successor in it.

        That verdict lapses after ``hold_s``, because the clock of the successor's node may be behind.
        """
        now = time.monotonic()
        is_current = True
        for replica, peer in by_replica.items():
            holder, seen_at = self._holders.get(replica, (peer, now))
            if start_of(peer) < start_of(holder) and now - seen_at < self._hold_s:
                is_current = False
            else:
                self._holders[replica] = peer, now
        return is_current

    @property
    def has_successor(self) -> bool:
        """Whether a later job holds this island's own replica id."""
        holder, _ = self._holders[self._replica_id]
        return start_of(holder) > self._own_start
