"""A gateway's connection to the Lighthouse, and its standing in the run according to the membership views."""

import logging
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Protocol

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.activity import Activity
from torchtitan_diloco.exchange.gloo.control_plane import PeerLinks, must_yield, overdue_island
from torchtitan_diloco.exchange.gloo.lighthouse_link import CONNECT_S
from torchtitan_diloco.exchange.gloo.marker import Marker
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import Note, Peer, of_replaced_runs, replaced
from torchtitan_diloco.exchange.gloo.primary import PrimaryComponent
from torchtitan_diloco.exchange.gloo.start_rule import REPLACED
from torchtitan_diloco.exchange.gloo.sync_replicas import require_no_other_token
from torchtitan_diloco.exchange.peer.messages import Epoch
from torchtitan_diloco.exchange.transport import Hello
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.outer.history.lineage import is_superseded
from torchtitan_diloco.outer.history.membership import RUNNING, WAITING
from torchtitan_diloco.outer.history.rollback import standing, unpack
from torchtitan_diloco.outer.outage import Outage, is_hung, outage_among
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time

logger = logging.getLogger(__name__)

SETTLE_S = 10.0  # how long an island that gives up waits for the outcome of a slot that it has confirmed
REACH_S = 10.0  # how long the Lighthouse may take to answer at the start
DOWNLOAD_S = 60.0  # a download counts as advancing for this long after a chunk
TICK_S = 0.2  # between two ticks of the pause detector


class PauseDetector:
    """Detects process stalls caused by a stop signal, machine suspension or CPU starvation.

    A thread on rank 0 looks for gaps between its own ticks. ``stopped`` stays true until ``on_gap`` has returned, so no
    thread misses a stall.

    Args:
        limit_s: Minimum duration of a stall.
        on_gap: Called from the thread after a stall, with its duration in seconds.
        awake: Whether the processes that this one depends on are running.
        clock: Time source, replaced in tests.
        wait: Sleeps and returns whether to exit; replaced in tests.
    """

    def __init__(
        self,
        limit_s: float,
        on_gap: Callable[[float], None],
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], bool] | None = None,
        awake: Callable[[], bool] = lambda: True,
    ) -> None:
        self._limit_s = limit_s
        self._on_gap = on_gap
        self._clock = clock
        self._awake = awake
        self._at = float("inf")  # time of the last tick
        self._stop = threading.Event()
        self._wait = wait or self._stop.wait

    def start(self) -> None:
        start_thread("pulse", self.run, on_failure=end_training_unless(self._stop.is_set))

    def run(self) -> None:
        self._at = self._clock()
        while not self._wait(TICK_S):
            if not self._awake():
                continue  # another rank's stall counts as this process's
            now = self._clock()
            if now - self._at >= self._limit_s:
                self._on_gap(now - self._at)
            self._at = now

    def stopped(self) -> bool:
        """Whether the next tick is overdue. Lets other threads see a stall before the detector thread wakes."""
        return not self._stop.is_set() and self._clock() - self._at >= self._limit_s

    def stop(self) -> None:
        self._stop.set()


class Listener(Protocol):
    """Receives a connection's events, from its threads."""

    def enter(self, epoch: Epoch) -> None:
        """The membership has changed."""

    def interrupt(self, why: str) -> None:
        """Peers may have continued without this island."""

    def fail(self, fault: Exception) -> None:
        """This island cannot continue."""


class Connection:
    """Sends heartbeats and detects stalls, Lighthouse outages, cut routes and superseded lineages.

    It lives on rank 0. The quorum thread of ``Membership`` handles each view, and the other threads read its
    conclusions without a lock. The listener gets an epoch only from a primary view. Once the island is ``excluded`` or
    ``superseded``, it needs a new connection to take part again.

    Args:
        awake: Whether all ranks of the island are running.
        cut_s: The silence after which the route to a peer counts as cut.

    Attributes:
        membership, primary, marker: Set by ``open``.
        overdue: The islands that have held up this island's slots for too long. The slot exchange sets it.
        awaited: See ``Note``. The slot exchange sets it.
        pace, activity: See ``Note``. The transport sets them.
        last_received: Returns ``Rendezvous.last_received``. The state transfer sets it.
        excluded: Why this island has left the running islands and must join again, or "".
        is_overdue: Whether that is because a slot was held up for ``island.unmerged_timeout_s``.
        is_hung: Whether it is because the training loop has stalled while peers waited for it.
        known: Islands that have been members.
        superseded: Peers continue from a lineage that takes precedence over this island's.
    """

    def __init__(
        self, config: LighthouseConfig, key: RunKey, awake: Callable[[], bool], cut_s: float = 0.0
    ) -> None:
        self.key = key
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
        self.superseded = False
        self._is_rolled_back = False
        self._departed: set[int] = set()  # former members that announced their departure
        self._epoch: Epoch | None = None
        self._held = (0, 0)  # next slot and standing of the published state
        self._retired = False
        self._cut_off = False  # an outage has just ended that was long enough for an eviction
        self._gave_up_at: float | None = None
        self.links = PeerLinks(cut_s, key, lambda: self.membership.describe(), self._on_message)
        self.overdue: tuple[int, ...] = ()
        self.last_received: Callable[[], float] = lambda: float("-inf")
        self.awaited: tuple[int, ...] = ()
        self.pace: Pace | None = None
        self.activity: Activity | None = None
        self.excluded = ""
        self.is_overdue = False
        self.is_hung = False
        self._non_primary_since: float | None = None
        self._gaps_when_complete = -1  # ``Membership.gaps`` at the latest view that included all members
        self._also_offline: set[int] = set()  # peers that have lost the Lighthouse too since that view

    def open(
        self, me: Peer, listener: Listener, hello: Hello | None = None, state: OuterState | None = None
    ) -> None:
        """Announce this island, which holds ``state``. Raises UserError if the Lighthouse does not answer."""
        self._me = me.member
        self._listener = listener
        hello = hello or Hello(
            me.island, me.incarnation, me.started, me.run_id, num_islands=1, settings={}, step=0
        )
        self._defaults = hello.defaults.abridged()
        self.primary = PrimaryComponent(hello, me.tokens_total, lambda: self.membership.phase)
        self.membership = Membership(
            self.config.address,
            me,
            key=self.key,
            heartbeat_interval_s=self.config.heartbeat_interval_s,
            quorum_interval_s=self.config.quorum_interval_s,
            on_change=self._on_view,
            hold_s=self.config.heartbeat_timeout_s + CONNECT_S,
            on_return=self._on_reconnect,
            awake=self._may_send_heartbeats,
            note=self._note,
            folder_id=hello.folder_id,
        )
        self.marker = Marker(hello, self.membership, self.primary)
        if state is not None:
            self.marker.hold(state)
        self.is_open = True
        self.membership.start(REACH_S, self._check_lighthouse)
        self._pauses.start()

    def _check_lighthouse(self) -> None:
        require_no_other_token(self.config, self.key)
        self.marker.check_place()

    def _may_send_heartbeats(self) -> bool:
        # After a stall, the open exchanges must be aborted before peers see this island again.
        return self._awake() and not self.is_stalled()

    def announce(self, slot: int, tokens_total: int) -> None:
        """Tell peers the next slot and the ``OuterState.standing`` of this island's state."""
        self._held = slot, tokens_total
        self.membership.update(slot=slot, tokens_total=tokens_total)

    @property
    def _generation(self) -> int:
        """The generation of the published state."""
        return unpack(self._held[1])[0]

    @property
    def is_rolled_back(self) -> bool:
        """Whether peers continue from a later generation. A finished island would not stay until they are ready."""
        peers = self.membership.peers if self.is_open and self._retired else ()
        has_later_peer = any(p.generation > self._generation and p.phase != "left" for p in peers)
        return self._is_rolled_back or has_later_peer

    def note_rollback(self) -> None:
        """Record that an absent island continues from a later generation."""
        self._is_rolled_back = True

    def retire(self) -> None:
        """Record that this island has no further slots."""
        self._retired = True

    def close(self, phase: str) -> None:
        """Announce the departure and stop the heartbeats. ``phase`` is one of ``peers.GONE``."""
        if self.is_open:
            self.membership.update(phase=phase)
            if phase == "left":
                # Islands that leave together must agree on the last member, even while the Lighthouse is down.
                self.links.announce_departure()
            self.membership.close(phase)
            self.primary.close()
        self.links.close()
        self._pauses.stop()

    def is_stalled(self) -> bool:
        """Whether there is a stall that the listener has yet to be told of."""
        return self._pauses.stopped()

    def members(self) -> tuple[Member, ...]:
        """Return the run's members if this island is one of them."""
        members = self._epoch.members if self._epoch is not None else ()
        return members if self._me in members else ()

    def fastest_peer(self) -> Pace | None:
        others = set(self.members()) - {self._me}
        notes = [p.note for p in self.membership.peers if p.member in others]
        return min((note.pace for note in notes if note and note.pace), default=None)

    def outage_of_peers(self) -> Outage:
        """Leave out a peer that has trained on while the run went on without it, because its steps will be dropped."""
        peers = [p for p in self.links.peers() if p.phase == "ready" and p.generation == self._generation]
        reports = [(p.tokens_total, p.note.activity) for p in peers if p.note and p.note.activity]
        current = [report for tokens, report in reports if tokens >= self._held[1]]
        return outage_among(current, (report for _, report in reports))

    def behind(self, expected: Iterable[int]) -> list[int]:
        """Return the islands that are absent or behind this one and have not announced their departure.

        The result is empty if peers continue from another lineage: they can neither use nor get past this final state.
        """
        if self._is_superseded_by(self.membership.peers):
            return []
        view = {p.island: p for p in self.membership.peers if p.phase != "lost"}
        lost = set(expected) - self._departed - view.keys()
        mine = standing(self._generation, self._held[0])
        late = {i for i, p in view.items() if p.phase != "left" and p.progress < mine}
        return sorted(lost | late)

    def check_outage(self) -> None:
        """Raise Resumable, once, when a Lighthouse outage exceeds ``lighthouse.patience_s``.

        Until then existing members keep committing slots, but islands cannot rejoin and failures go undetected.
        """
        lost_since = self.membership.link.lost_since if self.is_open else None
        timeout_s = self.config.patience_s
        is_too_long = lost_since is not None and time.time() - lost_since >= timeout_s
        is_stopping = self._gave_up_at is not None
        if is_stopping or not is_too_long:
            return
        self.give_up()
        raise Resumable(
            f"lighthouse.address = {self.config.address}: no Lighthouse has answered there for {timeout_s:g} s "
            "(lighthouse.patience_s); start one there, then restart this island"
        )

    def give_up(self) -> None:
        """Record that the island is stopping. ``check_outage`` must not interrupt it before it has saved."""
        if self._gave_up_at is None:
            self._gave_up_at = time.monotonic()

    def has_given_up(self) -> bool:
        """Whether the island has been stopping for so long, with a route down, that open slots will not finish in time."""
        if self._gave_up_at is None or time.monotonic() - self._gave_up_at <= SETTLE_S:
            return False
        return self.membership.link.lost_since is not None or bool(self.links.silent())

    def _on_stall(self, seconds: float) -> None:
        self._listener.interrupt(f"this island stalled for {seconds:.1f} s")

    def _on_reconnect(self, seconds: float) -> None:
        if seconds >= self.config.heartbeat_timeout_s:
            self._cut_off = True

    def _announced_defaults(self) -> RunDefaults:
        if self.membership.phase in RUNNING or not self.marker.is_new:
            self._defaults = self._defaults.as_begun()
        return self._defaults

    def _note(self) -> Note:
        is_offline = self.membership.link.is_offline
        if is_offline:
            self.links.forget_silence()
        note = self.primary.note()
        return replace(
            note,
            is_offline=is_offline,
            is_downloading=self._is_downloading(),
            silent=self.links.silent(),
            overdue=self.overdue,
            pace=self.pace,
            activity=self.activity.report() if self.activity else None,
            awaited=self.awaited,
            origin=self.marker.origin,
            is_new=self.marker.is_new,
            reach=self.marker.reach() if self.membership.phase in WAITING else 0,
            defaults=self._announced_defaults(),
        )

    def _is_downloading(self) -> bool:
        return time.monotonic() - self.last_received() < DOWNLOAD_S

    def _has_hung(self, peers: list[Peer]) -> bool:
        """Whether this island's training loop has kept its peers from merging for too long."""
        if self.activity is None or self._is_downloading():
            return False
        notes = [p.note for p in peers if p.phase == "ready" and p.note]
        waiting = [note.activity for note in notes if note.activity and self._me.island in note.awaited]
        return is_hung(self.activity.idle_s, waiting, self.config.heartbeat_timeout_s)

    def _on_message(self, peer: Peer) -> None:
        self.primary.on_message(peer)
        cannot_have_evicted = peer.note and peer.note.is_offline and not peer.note.is_saving
        if cannot_have_evicted and self.membership.link.is_offline:
            self._also_offline.add(peer.island)

    def _may_evict(self, absent: Collection[int]) -> bool:
        """Whether the ``absent`` members cannot have evicted this island and trained on."""
        was_in_every_quorum = self.membership.gaps == self._gaps_when_complete
        if was_in_every_quorum and not self.membership.link.is_offline:
            return True
        # After an outage of the Lighthouse, the test above fails for all islands. The larger side then goes on.
        islands = [member.island for member in self.members()]
        here = [p.island for p in self.membership.peers if p.island in islands]
        away = [island for island in islands if island not in here]
        wins_tie = len(here) == len(away) and here < away  # the side with the lowest id
        is_larger_side = len(here) > len(away) or wins_tie
        return is_larger_side and self._also_offline.issuperset(absent)

    def _follow_members(self, peers: list[Peer]) -> bool:
        """Update the saved membership, and return whether the view is primary."""
        self.links.follow([p for p in peers if p.island != self._me.island])
        self.primary.on_view(peers, self._may_evict)
        is_complete = self.primary.saved.members <= {p.island for p in peers}
        if is_complete:
            self._also_offline = set()
            # A peer that is saving may have removed this island during a gap, and not have said so yet.
            if not any(p.note and p.note.is_saving for p in peers):
                self._gaps_when_complete = self.membership.view_gaps
        is_primary = self.primary.is_primary(peers)
        if is_primary or self.membership.phase != "ready":
            self._non_primary_since = None
        elif self._non_primary_since is None:
            self._non_primary_since = time.monotonic()
        return is_primary

    def _exclude_if_needed(self, peers: list[Peer]) -> None:
        """Leave the running islands if this island may be on the wrong side of a partition."""
        since = self._non_primary_since
        blocked = must_yield(peers, self.primary.saved.members).get(self._me.island)
        # A member that is missing may only be reconnecting to the Lighthouse.
        if since is not None and time.monotonic() - since > self.membership.hold_s:
            self.excluded = "another island may hold a newer model"
        elif blocked is not None:
            self.excluded = f"it cannot reach island {blocked}, which trains on"
        elif overdue_island(peers) == self._me.island:
            self.is_overdue = True
            self.excluded = "it has hung, or the ports that gloo needs are closed at this site or at a peer"
        elif self._has_hung(peers):
            self.is_hung = True
            self.excluded = "its training has stalled, and the other islands have gone on without it"
        if self.excluded:
            self.membership.update(phase="joining")

    def _on_view(self, peers: list[Peer]) -> None:
        """Handle a view, in the quorum thread. The new epoch comes last, so that an interruption precedes it."""
        if any(p.member == self._me for p in of_replaced_runs(peers)):
            self._listener.fail(UserError(REPLACED))
            return
        is_primary = self._follow_members(peers)
        if self.membership.phase == "ready" and not self._retired:
            self._exclude_if_needed(peers)
        self._check_history(peers)
        self.known |= {p.island for p in peers if p.phase == "ready"}
        gone = {p.island for p in peers if p.phase == "left"}
        # An island that has left drops out of the view, and stays departed until a view shows it again.
        self._departed = gone | (self._departed - {p.island for p in peers})
        if is_primary:
            self._enter_epoch(peers)
            if self.membership.phase == "ready" and not self._retired:
                self.marker.on_view(peers)

    def _check_history(self, peers: list[Peer]) -> None:
        """Notice if the run has continued without this island: with its successor, after a rollback, or in a fork."""
        is_member = bool(self.members())
        if is_member and (fault := replaced(self._me, peers)):
            self._listener.fail(fault)
        generations = {p.member: p.generation for p in peers if p.phase == "ready"}
        if self._me in generations and max(generations.values()) > self._generation:
            self._is_rolled_back = True
            is_member = True  # it may never have been in an epoch
        takes_part = is_member and not (self._retired or self.superseded)
        # The island was cut off, or was alone on its side of a fork whose other side has come back.
        if takes_part and self._is_superseded_by(peers):
            self.superseded = True
            self.membership.update(phase="joining")  # so that peers do not wait for it
        elif self._cut_off and any(p.phase == "ready" and p.slot > self._held[0] for p in peers):
            self._listener.interrupt("this island was cut off, and the others have continued")
        self._cut_off = False

    def _enter_epoch(self, peers: list[Peer]) -> None:
        """Pass the epoch of a primary view to the listener, if it is new."""
        has_newcomer = any(p.phase == "ready" and p.member not in self.members() for p in peers)
        # After a crash, a file that lacks a newcomer would let this island restart without the newcomer's work.
        if has_newcomer and self.primary.is_saving:
            return
        if (epoch := self.membership.next_epoch(peers)) is not None:
            self._epoch = epoch
            logger.info("membership %s: islands %s", epoch.id, list(epoch.islands()))
            self._listener.enter(epoch)

    def _is_superseded_by(self, peers: Collection[Peer]) -> bool:
        return is_superseded(self._held, [(p.slot, p.tokens_total) for p in peers if p.phase == "ready"])
