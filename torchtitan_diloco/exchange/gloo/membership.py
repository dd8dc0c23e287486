"""Track membership through TorchFT's Lighthouse, off the training thread."""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from torchtitan_diloco.exchange.gloo.introduction import Introduction, participants_of, request_of
from torchtitan_diloco.exchange.gloo.lighthouse_link import CONNECT_S, LighthouseLink
from torchtitan_diloco.exchange.gloo.peers import GONE, Note, Peer, epoch_of, newest, of_replaced_runs
from torchtitan_diloco.exchange.gloo.progress_marker import ProgressMarker
from torchtitan_diloco.exchange.gloo.quorum_filter import ReplicaHolders, RestartHold
from torchtitan_diloco.exchange.peer.messages import Epoch
from torchtitan_diloco.net.tokens import ACCESS_GUIDE, RunKey
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading

if TYPE_CHECKING:
    from torchft.coordination import LighthouseClient, Quorum

logger = logging.getLogger(__name__)


class Membership:
    """Keeps this island in the Lighthouse's quorum and reports membership views.

    It runs two threads on rank 0. One sends heartbeats. The other requests quorums continuously, since an island that
    only sends heartbeats blocks its peers' quorum. For each view, that thread replaces ``peers``, notifies ``changed``
    and then calls ``on_change``, which must not block for long. Any thread may call ``update`` and ``renew``.

    Args:
        hold_s: For how long ``quorum_filter`` ignores doubtful quorums: the heartbeat timeout, and one try to connect.
        folder_id: See ``Hello``. Without one, each incarnation is a new replica.
        on_return: Called with the outage duration when the Lighthouse recovers, before the next view.
        awake: Whether the island is running. Nothing is sent to the Lighthouse while it is stalled.
        note: Returns the island's note for the next quorum request.

    Attributes:
        peers: The current view: one incarnation of each present island, including this one, in the order of the ids.
        other_releases: The present islands of this run that have another protocol number. ``peers`` leaves them out.
        other_tokens: The present islands that have this run's name, and have not proven that they hold its token.
            ``peers`` leaves them out, and nothing connects to them.
        quorums: The number of views so far.
        replaces: The highest ``Origin.replaces`` that the marks have shown. Views leave out the runs before it.
        view_gaps: The `gaps` that precede the current view.
    """

    def __init__(
        self,
        address: str,
        me: Peer,
        *,
        key: RunKey,
        heartbeat_interval_s: float,
        quorum_interval_s: float,
        on_change: Callable[[list[Peer]], None],
        hold_s: float = 0.0,
        on_return: Callable[[float], None] = lambda seconds: None,
        awake: Callable[[], bool] = lambda: True,
        note: Callable[[], Note | None] = lambda: None,
        folder_id: str = "",
    ) -> None:
        replica_id = f"island_{me.island}:{folder_id or me.incarnation}"
        self.link = LighthouseLink(
            address,
            replica_id,
            interval_s=heartbeat_interval_s,
            timeout_s=hold_s - CONNECT_S,
            on_return=on_return,
        )
        self.progress = ProgressMarker(key, me.slot)
        self.key = key
        self.hold_s = hold_s
        self.replaces = 0
        self._quorum_interval_s = quorum_interval_s
        self._on_change = on_change
        self._awake = awake
        self._note = note

        self._me = me
        self._changing = threading.Lock()  # guards ``_me``
        self._stop = threading.Event()
        self._kick = threading.Event()  # ends the pause between two quorum requests
        self._heartbeats: threading.Thread | None = None

        # Only the quorum thread changes the rest.
        self._restart_hold = RestartHold(hold_s)
        self._holders = ReplicaHolders(replica_id, me, hold_s)
        self._missed_quorums = 0
        self._epochs: list[str] = []  # the ids of all epochs until now, with the current one last
        self.changed = threading.Condition()
        self.peers: list[Peer] = []
        self.other_releases: list[Introduction] = []
        self.other_tokens: list[Peer] = []
        self.quorums = 0
        self.view_gaps = 0

    def start(self, patience_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Raises UserError when the Lighthouse cannot be reached within ``patience_s``.

        ``check`` is called once it answers, and may raise before any peer has seen this island.
        """
        self.link.open(patience_s, check)
        on_failure = end_training_unless(self._stop.is_set)
        self._heartbeats = start_thread("lighthouse-heartbeat", self._send_heartbeats, on_failure=on_failure)
        start_thread("lighthouse-quorum", self._request_quorums, on_failure=on_failure)

    @property
    def gaps(self) -> int:
        """Counts the times at which peers may have seen a quorum without this island."""
        return self.link.lapses + self._missed_quorums

    @property
    def restarts(self) -> int:
        """See ``RestartHold``."""
        return self._restart_hold.restarts

    @property
    def phase(self) -> str:
        return self._me.phase

    def ticket_for(self, member: Member) -> str:
        """Return what admits this island to a member's server."""
        return self.key.ticket(self._me.run_id, member)

    def describe(self) -> Peer:
        """Return this island as its peers see it."""
        me = self._me  # read first, so that the note includes all that the island did in its previous phase
        return replace(me, note=self._note())

    def update(self, **changes: Any) -> None:
        """Update this island's data for the next quorum request."""
        with self._changing:
            self._me = replace(self._me, **changes)
        self._kick.set()

    def renew(self) -> None:
        """Make the next epoch differ from all before."""
        with self._changing:
            self._me = replace(self._me, renewals=self._me.renewals + 1)
        self._kick.set()

    def next_epoch(self, peers: list[Peer]) -> Epoch | None:
        """Return the epoch of a new view, or None if it is unchanged or no island is ready.

        An island that returns unchanged recreates the epoch it left, whose connections its peers have closed. The peers
        reject that epoch and request a new one.
        """
        epoch = epoch_of(peers)
        if epoch is None or epoch.id in self._epochs[-1:]:
            return None
        if epoch.id in self._epochs:
            self.renew()
            return None
        self._epochs.append(epoch.id)
        return epoch

    def seen_as(self, phase: str) -> bool:
        """Whether the current view shows this island in ``phase``."""
        return any(p.member == self._me.member and p.phase == phase for p in self.peers)

    def close(self, phase: str = "left", linger_s: float = 2.0) -> None:
        """Announce this island's departure to any peers, then stop. ``phase`` is one of ``GONE``.

        Does not wait for a pending quorum request; its thread ends with the process.
        """
        self._awake = lambda: True  # announce the departure even if a rank has died
        if self._heartbeats and self._heartbeats.is_alive():
            self.update(phase=phase)
            with self.changed:
                self.changed.wait_for(lambda: self.seen_as(phase) or self._is_alone(), timeout=linger_s)
        self._stop.set()
        self._kick.set()
        if self.progress.is_enabled and self.link.lost_since is None:
            with suppress(Exception):  # TorchFT's errors have many types
                self.progress.send(self.link.connect(), self._me)

    def _is_alone(self) -> bool:
        return all(p.member == self._me.member or p.phase in GONE for p in self.peers)

    def _send_heartbeats(self) -> None:
        # `close` replaces ``_awake``, so it is looked up each time.
        self.link.send_heartbeats(self._stop, lambda: self._awake(), self._mark_progress)

    def _mark_progress(self, client: "LighthouseClient") -> None:
        me = self._me
        if self.progress.is_due(me, self.peers):
            self.progress.send(client, me)

    def _request_quorums(self) -> None:
        client = None
        while not self._stop.is_set():
            if not self._awake():
                self._stop.wait(self.link.interval_s)
                continue
            request = request_of(self.describe(), self.key)
            gaps = self.gaps  # a gap during the request may be later than the view that it returns
            try:
                client = client or self.link.connect()
                quorum = client.quorum(self.link.replica_id, timedelta(seconds=10), **request)
            except (AttributeError, TypeError):  # another interface of TorchFT, which no retry mends
                raise
            except Exception as error:  # noqa: BLE001 - TorchFT's errors have many types, and heartbeats detect outages
                logger.debug("no quorum: %s", error)
                client = None
                self._stop.wait(0.5)
                continue
            self._read(quorum, gaps)
            # Joining islands wait for the members' next quorum request.
            is_awaited = self._me.phase == "ready" and any(p.phase == "joining" for p in self.peers)
            self._kick.wait(self._quorum_interval_s / 4 if is_awaited else self._quorum_interval_s)
            self._kick.clear()

    def _read(self, quorum: "Quorum", gaps: int) -> None:
        """Make a quorum the current view, unless it cannot be trusted. ``gaps`` is their number before the request."""
        participants = participants_of(quorum, self.key)
        peers = list(participants.proven.values())
        number = int(quorum.quorum_id)
        has_missed_quorum = self._restart_hold.has_missed(number)
        self._missed_quorums += has_missed_quorum
        self.view_gaps = gaps + has_missed_quorum
        replicas = frozenset(p.replica_id for p in quorum.participants)
        self._restart_hold.follow(number, replicas, self.link.outages)
        if not self._restart_hold.admits(peers, self.peers):
            return
        is_current = self._holders.admits(participants.proven)
        if self._holders.has_successor:
            self._stop.set()  # further requests would only disturb the successor
        if is_current:
            self._see_other_tokens(participants.unproven)
            self._see(peers, participants.other_releases)

    def _see_other_tokens(self, unproven: list[Peer]) -> None:
        present = [p for p in unproven if p.run_id == self._me.run_id and p.phase not in GONE]
        for island in sorted({p.island for p in present} - {p.island for p in self.other_tokens}):
            logger.warning(
                "ignoring an island %d at this Lighthouse, which has another token (%s)", island, ACCESS_GUIDE
            )
        self.other_tokens = present

    def _see(self, peers: list[Peer], other_releases: list[Introduction]) -> None:
        named_alike = [p for p in peers if p.run_id == self._me.run_id]
        # Such an island is about to refuse its job. Meanwhile, its longer history must not win.
        outdated = {p.member for p in of_replaced_runs(named_alike, self.replaces)} - {self._me.member}
        view = newest([p for p in named_alike if p.member not in outdated])
        for other in [p for p in peers if p.run_id != self._me.run_id]:
            logger.warning(
                "island %d of another run (%s) is using this Lighthouse", other.island, other.run_id
            )
        unreadable = [p for p in other_releases if p.run_id == self._me.run_id and p.phase not in GONE]
        reported = {p.island for p in self.other_releases}
        for introduction in [p for p in unreadable if p.island not in reported]:
            logger.warning("%s", introduction.mismatch(self._me.island))
        with self.changed:
            self.other_releases = unreadable
            self.peers = view
            self.quorums += 1
            self.changed.notify_all()
        self._on_change(view)
