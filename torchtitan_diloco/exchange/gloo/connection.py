"""A gateway's connection to the Lighthouse, and its standing in the run according to the membership views."""

import logging
import time
from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gloo.membership import CONNECT_S, Membership, Peer, replaced
from torchtitan_diloco.exchange.gloo.pause_detector import PauseDetector
from torchtitan_diloco.exchange.peer.messages import Epoch
from torchtitan_diloco.outer.lineage import is_superseded
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.rollback import standing, unpack

logger = logging.getLogger(__name__)

SETTLE_S = 10.0  # how long an island that gives up waits for the outcome of a slot that it has confirmed
REACH_S = 10.0  # how long the Lighthouse may take to answer at the start


class Listener(Protocol):
    """Receives a connection's events, from its threads."""

    def enter(self, epoch: Epoch) -> None:
        """The membership has changed."""

    def interrupt(self, why: str) -> None:
        """Peers may have continued without this island."""

    def fail(self, fault: Exception) -> None:
        """This island cannot continue."""


class Connection:
    """Sends heartbeats and detects stalls, Lighthouse outages and superseded lineages.

    Args:
        awake: Whether all ranks of the island are running.

    Attributes:
        membership: Set by ``open``.
        known: Islands that have been members.
        superseded: Peers continue from a lineage that takes precedence over this island's.
    """

    def __init__(self, config: LighthouseConfig, awake: Callable[[], bool]) -> None:
        self.config = config
        self._awake = awake
        # Detect a stall before peers can evict this island: their timeout starts at its last heartbeat, which may be
        # earlier.
        noticed_s = max(
            config.heartbeat_timeout_s - 2 * config.heartbeat_interval_s, config.heartbeat_timeout_s / 2
        )
        self._pauses = PauseDetector(noticed_s, self._on_stall, awake=awake)
        self.is_open = False
        self.known: set[int] = set()
        self.superseded = self._is_rolled_back = False
        self._departed: set[int] = set()  # former members that announced their departure
        self._epoch: Epoch | None = None
        self._held = (0, 0)  # next slot and standing of the published state
        self._retired = False
        self._cut_off = False
        self._gave_up_at: float | None = None

    def open(self, me: Peer, listener: Listener) -> None:
        """Announce this island. Raises UserError if the Lighthouse does not answer."""
        self._me, self._listener = me.member, listener
        self.membership = Membership(
            self.config.address,
            me,
            heartbeat_interval_s=self.config.heartbeat_interval_s,
            quorum_interval_s=self.config.quorum_interval_s,
            on_change=self._on_view,
            hold_s=self.config.heartbeat_timeout_s + CONNECT_S,
            on_return=self._on_reconnect,
            awake=lambda: self._awake() and not self.is_stalled(),  # abort open exchanges first
        )
        self.is_open = True
        self.membership.start(REACH_S)
        self._pauses.start()

    def announce(self, slot: int, tokens_total: int) -> None:
        """Tell peers the next slot and the ``OuterState.standing`` of this island's state."""
        self._held = slot, tokens_total
        self.membership.update(slot=slot, tokens_total=tokens_total)

    @property
    def is_rolled_back(self) -> bool:
        """Whether peers continue from a later generation. A finished island would not stay until they are ready."""
        peers = self.membership.peers if self.is_open and self._retired else ()
        generation = unpack(self._held[1])[0]
        return self._is_rolled_back or any(p.generation > generation and p.phase != "left" for p in peers)

    def retire(self) -> None:
        """Record that this island has no further slots."""
        self._retired = True

    def close(self, phase: str) -> None:
        """Announce the departure and stop the heartbeats. ``phase`` is one of ``membership.GONE``."""
        if self.is_open:
            self.membership.close(phase)
        self._pauses.stop()

    def is_stalled(self) -> bool:
        """Whether there is a stall that the listener has yet to be told of."""
        return self._pauses.stopped()

    def members(self) -> tuple[Member, ...]:
        """Return the run's members if this island is one of them."""
        members = self._epoch.members if self._epoch is not None else ()
        return members if self._me in members else ()

    def behind(self, expected: Iterable[int]) -> list[int]:
        """Return the islands that are absent or behind this one and have not announced their departure.

        The result is empty if peers continue from another lineage: they can neither use nor get past this final state.
        """
        if self._is_superseded_by(self.membership.peers):
            return []
        view = {p.island: p for p in self.membership.peers if p.phase != "lost"}
        lost = set(expected) - self._departed - view.keys()
        mine = standing(unpack(self._held[1])[0], self._held[0])
        late = {i for i, p in view.items() if p.phase != "left" and p.progress < mine}
        return sorted(lost | late)

    def check_outage(self) -> None:
        """Raise Resumable, once, when a Lighthouse outage exceeds ``lighthouse.patience_s``.

        Until then existing members keep committing slots, but islands cannot rejoin and failures go undetected.
        """
        lost_since = self.membership.lost_since if self.is_open else None
        timeout_s = self.config.patience_s
        if lost_since is None or self._gave_up_at is not None or time.time() - lost_since < timeout_s:
            return
        self._gave_up_at = time.monotonic()
        raise Resumable(
            f"lighthouse.address = {self.config.address}: no Lighthouse has answered there for {timeout_s:g} s "
            "(lighthouse.patience_s); start one there, then restart this island"
        )

    def has_given_up(self) -> bool:
        """Whether ``check_outage`` raised so long ago that open slots will not finish any more."""
        return self._gave_up_at is not None and time.monotonic() - self._gave_up_at > SETTLE_S

    def _on_stall(self, seconds: float) -> None:
        self._listener.interrupt(f"this island stalled for {seconds:.1f} s")

    def _on_reconnect(self, seconds: float) -> None:
        if seconds >= self.config.heartbeat_timeout_s:
            self._cut_off = True

    def _on_view(self, peers: list[Peer]) -> None:
        is_member = bool(self.members())
        if is_member and (fault := replaced(self._me, peers)):
            self._listener.fail(fault)
        generations = {p.member: p.generation for p in peers if p.phase == "ready"}
        if self._me in generations and max(generations.values()) > unpack(self._held[1])[0]:
            is_member = self._is_rolled_back = True  # it may never have been in an epoch
        # Cut off, or alone on its side of a fork whose other side has come back.
        if is_member and not (self._retired or self.superseded) and self._is_superseded_by(peers):
            self.superseded = True
            self.membership.update(phase="joining")  # so that peers do not wait for it
        elif self._cut_off and any(p.phase == "ready" and p.slot > self._held[0] for p in peers):
            self._listener.interrupt("this island was cut off, and the others have continued")
        self._cut_off = False
        self.known |= {p.island for p in peers if p.phase == "ready"}
        gone = {p.island for p in peers if p.phase == "left"}
        self._departed = gone | (self._departed - {p.island for p in peers})
        if (epoch := self.membership.next_epoch(peers)) is not None:
            self._epoch = epoch
            logger.info("membership %s: islands %s", epoch.id, list(epoch.islands()))
            self._listener.enter(epoch)

    def _is_superseded_by(self, peers: Collection[Peer]) -> bool:
        return is_superseded(self._held, [(p.slot, p.tokens_total) for p in peers if p.phase == "ready"])
