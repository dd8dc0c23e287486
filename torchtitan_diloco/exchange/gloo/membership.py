"""Track membership through TorchFT's Lighthouse, off the training thread.

Quorum ids restart at 1 with the Lighthouse and change only with the replica set, so they cannot identify an epoch. Each
island puts its incarnation and a renewal counter in the quorum data. The epoch hashes those of all ready islands: it is
equal on all recipients of a quorum and changes on every renewal.

Each quorum request carries an ``Introduction`` in its ``address``, and islands read the rest only if the protocol is theirs.
That keeps the islands of different releases apart, without stopping those that train.
"""

import hashlib
import json
import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import msgspec

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import OtherRelease, Resumable, Unanswered, UserError
from torchtitan_diloco.exchange.peer.messages import Epoch
from torchtitan_diloco.net.marks import MARK_EVERY_S, progress_mark, replica_ages
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.net.tokens import ACCESS_GUIDE, RunKey, is_same_proof
from torchtitan_diloco.outer.history.lineage import EARLIEST_ORIGIN, Origin, is_replaced
from torchtitan_diloco.outer.history.membership import RUNNING, SavedMembership
from torchtitan_diloco.outer.history.rollback import standing, unpack
from torchtitan_diloco.outer.outage import ActivityReport
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time
from torchtitan_diloco.util.versions import torchft_import_failure

if TYPE_CHECKING:
    from torchft.coordination import LighthouseClient, Quorum, QuorumMember

logger = logging.getLogger(__name__)

CONNECT_S = 2.0  # one try to reach the Lighthouse
READ_REPLICAS_S = 10.0  # to read its list of replicas
GONE = ("left", "lost")
"""Phases of islands that have announced their departure."""
_SYNC_REPLICA = re.compile(r"island_(\d+):sync-(\w+):")


class Introduction(msgspec.Struct, frozen=True):
    """What an island of any release can read about another. These fields must never change.

    Attributes:
        phase: See ``Peer``.
        peer: The island's ``Peer``, in the form of its protocol.
        proof: Shows that the author of ``peer`` holds the run's token.
    """

    island: int
    run_id: str
    phase: str
    protocol: int = UNNUMBERED
    version: str = ""
    peer: msgspec.Raw = msgspec.Raw()
    proof: str = ""

    def mismatch(self, island: int) -> OtherRelease:
        """Build the error with which ``island`` leaves because of this one."""
        return other_release(
            self.protocol, self.version, here=f"island {island}", there=f"island {self.island}"
        )


@dataclass(frozen=True, slots=True)
class Note:
    """What an island tells its peers for the restart rule, and about its routes.

    Attributes:
        standing: The ``OuterState.standing`` that it has committed. Its training may not have applied all of that yet.
        has_finished: It only serves the final state.
        is_offline: The Lighthouse has not answered it for a heartbeat timeout.
        is_downloading: It is receiving the run's state, so a wait for it is no fault.
        silent: See ``PeerLinks.silent``.
        overdue: The islands that have held up its slots for ``island.unmerged_timeout_s``.
        activity: See ``Transport.activity``.
        awaited: The islands whose header its oldest open slot lacks.
        is_saving: A newer membership than ``saved`` is on its way to the disk, and may lack any island that was absent.
        pace: With ``semi_sync.keep_pace``, its step time and its step.
        origin: That of its state.
        is_new, reach: See ``start_rule.Candidate``.
        defaults: Its defaults, with a digest in place of the values, which its control server has.
    """

    saved: SavedMembership
    standing: int
    site: str = ""
    has_finished: bool = False
    is_offline: bool = False
    is_downloading: bool = False
    silent: dict[int, float] = field(default_factory=dict)
    overdue: tuple[int, ...] = ()
    is_saving: bool = False
    pace: Pace | None = None
    origin: Origin | None = None
    is_new: bool = True
    reach: int = 0
    defaults: RunDefaults = field(default_factory=RunDefaults)
    activity: ActivityReport | None = None
    awaited: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Peer:
    """An island as described by its last quorum request.

    Attributes:
        phase: "joining" (not a member), "due" (joining, past its bootstrap timeout), "founder" (provides the initial
            state), "ready" (a member), "left" (may return eventually) or "lost" (failed, returns as soon as possible).
        renewals: How often it has asked for a new epoch.
        url, store: The addresses of its control server and of its store for gloo's rendezvous.
        slot: The next slot of its state.
        tokens_total: The ``OuterState.standing`` of its state.
        succeeds: The dead incarnation that this one replaces.
        note: None under gossip.
    """

    island: int
    incarnation: str
    run_id: str
    started: float
    phase: str
    renewals: int
    url: str
    store: str
    slot: int
    tokens_total: int
    succeeds: str = ""
    note: Note | None = field(default=None, compare=False)

    @property
    def member(self) -> Member:
        return Member(self.island, self.incarnation)

    @property
    def generation(self) -> int:
        return unpack(self.tokens_total)[0]

    @property
    def progress(self) -> int:
        """The generation and the next slot as one number."""
        return standing(self.generation, self.slot)


def _start_of(peer: Peer) -> tuple[float, str]:
    """Orders an island's incarnations."""
    return peer.started, peer.incarnation


def newest(peers: list[Peer]) -> list[Peer]:
    """Select one incarnation per island, sorted by island id.

    A later incarnation may have been started with the wrong id. It wins only if it saw the earlier one gone or dead, or
    became a member in its absence.
    """
    best: dict[int, Peer] = {}
    for peer in sorted(peers, key=_start_of):
        before = best.get(peer.island)
        replaces = peer.phase in RUNNING or (before and peer.succeeds == before.incarnation)
        if before is None or before.phase in GONE or replaces:
            best[peer.island] = peer
    return [best[island] for island in sorted(best)]


def other_start(member: Member, peers: list[Peer]) -> Peer | None:
    """Return the incarnation that represents a member's island in the view, if it is a different one."""
    return next((p for p in peers if p.island == member.island and p.member != member), None)


def replaced(member: Member, peers: list[Peer]) -> UserError | None:
    """Return the reason if another incarnation replaced this member while it was stalled."""
    successor = other_start(member, peers)
    if successor is None:
        return None
    return UserError(
        f"another incarnation of this island, at {successor.url}, replaced this one while it was stalled"
    )


def of_replaced_runs(peers: list[Peer], replaces: int = 0) -> list[Peer]:
    """Select the peers whose checkpoints are from an earlier run of the same name.

    The run that repeats it is another peer's, or else one that ``replaces`` describes (see ``Origin``).
    """
    notes = {p.member: p.note for p in peers if p.note}
    origins = {member: note.origin or EARLIEST_ORIGIN for member, note in notes.items()}
    replaces = max([replaces, *(origin.replaces for origin in origins.values())])
    trained = [p for p in peers if p.member in notes and not notes[p.member].is_new]
    return [p for p in trained if is_replaced(origins[p.member].began, p.generation, replaces)]


def latest_generation(peers: list[Peer]) -> list[Peer]:
    """Leave out the peers that have yet to follow a rollback."""
    generation = max((p.generation for p in peers), default=0)
    return [p for p in peers if p.generation == generation]


def epoch_of(peers: list[Peer]) -> Epoch | None:
    """Return the epoch of these peers (from ``newest``), or None if none is ready."""
    ready = latest_generation([p for p in peers if p.phase == "ready"])
    if not ready:
        return None
    key = json.dumps([[p.island, p.incarnation, p.renewals] for p in ready])
    return Epoch(hashlib.sha256(key.encode()).hexdigest()[:16], tuple(p.member for p in ready))


def _introduction_of(participant: "QuorumMember") -> Introduction | None:
    """Read a participant of a quorum. Return None if it is no island of a method that uses ``Membership``."""
    if not participant.data:
        return None
    try:
        if participant.address:
            return msgspec.json.decode(participant.address, type=Introduction)
        return msgspec.convert(participant.data, Introduction)
    except msgspec.DecodeError:  # anybody can ask for a quorum
        return None


def _proof_of(peer: msgspec.Raw, key: RunKey) -> str:
    return key.proof("peer", bytes(peer).decode(errors="replace"))


def _is_proven(introduction: Introduction, key: RunKey) -> bool:
    return is_same_proof(introduction.proof, _proof_of(introduction.peer, key))


def _peers_in(introductions: list[Introduction]) -> list[Peer]:
    peers = []
    for each in introductions:
        with suppress(msgspec.DecodeError):  # anybody can ask for a quorum
            peers.append(msgspec.json.decode(each.peer, type=Peer))
    return peers


def _request_of(me: Peer, key: RunKey) -> dict[str, Any]:
    """Return the arguments of a quorum request that describe ``me``."""
    peer = msgspec.Raw(msgspec.json.encode(me))
    introduction = Introduction(
        me.island, me.run_id, me.phase, PROTOCOL, __version__, peer, _proof_of(peer, key)
    )
    # Readers tell an island from a Manager of a `sync` run by its ``data``, which must not be empty.
    return {"address": msgspec.json.encode(introduction).decode(), "data": {"island": me.island}}


class Membership:
    """Keeps this island in the Lighthouse's quorum and reports membership views.

    It runs two threads on rank 0. One sends heartbeats. The other requests quorums continuously, since an island that
    only sends heartbeats blocks its peers' quorum. For each view, that thread replaces ``peers``, notifies ``changed``
    and then calls ``on_change``, which must not block for long. Any thread may call ``update`` and ``renew``.

    A recovered or replaced Lighthouse initially knows no members. For ``hold_s``, views that lack previous members are
    ignored; otherwise the first requester would continue alone.

    The jobs of one folder share a replica id. A restarted island thus completes the quorum at once, and its peers learn
    that the earlier process is gone. If that process was only frozen, it may ask again until it finds its folder's lease
    taken. Views in which it has displaced its successor are ignored.

    Args:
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
        lost_since: Epoch seconds since which heartbeats have failed, or None.
        marks_progress: Whether to record the slot at the Lighthouse; see ``net.marks``.
        gaps: Counts the times at which peers may have seen a quorum without this island.
        replaces: The highest ``Origin.replaces`` that the marks have shown. Views leave out the runs before it.
        restarts: Counts the times at which the Lighthouse may have restarted, and so lost its marks.
        view_gaps: The gaps that precede the current view.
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
        try:
            from torchft.coordination import LighthouseClient
        except ImportError as error:
            raise torchft_import_failure("transport.kind = gloo", error) from error
        self._client_class = LighthouseClient
        self.address = address
        self._me = me
        self._replica_id = f"island_{me.island}:{folder_id or me.incarnation}"
        # By replica id: its latest incarnation, and when a quorum last had that one.
        self._holders: dict[str, tuple[Peer, float]] = {self._replica_id: (me, time.monotonic())}
        self.key = key
        self._heartbeat_interval_s = heartbeat_interval_s
        self._quorum_interval_s = quorum_interval_s
        self._on_change = on_change
        self.hold_s = hold_s
        self._on_return = on_return
        self._awake = awake
        self._note = note
        self.gaps = 0
        self.view_gaps = 0
        self.restarts = 0
        self.replaces = 0
        self._answered_at = time.monotonic()  # of the latest heartbeat
        self._was_lost = False  # since the last view
        self._hold_until: float | None = None
        # Id and members of the last quorum.
        self._quorum: tuple[int, frozenset[str]] = (0, frozenset())
        self._epoch = ""
        self._past: set[str] = set()  # ids of all epochs until now
        self._stop = threading.Event()
        self._kick = threading.Event()  # ends the pause between two quorum requests
        self._changing = threading.Lock()
        self.changed = threading.Condition()
        self.peers: list[Peer] = []
        self.other_releases: list[Introduction] = []
        self.other_tokens: list[Peer] = []
        self.quorums = 0
        self.marks_progress = False
        self._marked = me.slot
        self._next_mark = 0.0
        self._mark_client: LighthouseClient | None = None
        self.lost_since: float | None = None
        self._threads: list[threading.Thread] = []

    def start(self, patience_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Raises UserError when the Lighthouse cannot be reached within ``patience_s``.

        ``check`` is called once it answers, and may raise before any peer has seen this island.
        """
        deadline = time.monotonic() + patience_s
        while True:
            try:
                self._connect().heartbeat(self._replica_id, timeout=timedelta(seconds=CONNECT_S))
                break
            except Exception as error:  # TorchFT's errors have many types
                if time.monotonic() > deadline:
                    raise Unanswered(
                        f"lighthouse.address = {self.address}: no Lighthouse answers there within {patience_s:g} s; "
                        "start one with `torchtitan-diloco lighthouse` or correct the address"
                    ) from error
                time.sleep(0.5)
        check()
        self._answered_at = time.monotonic()
        on_failure = end_training_unless(self._stop.is_set)
        self._threads = [
            start_thread("lighthouse-heartbeat", self._heartbeats, on_failure=on_failure),
            start_thread("lighthouse-quorum", self._quorums, on_failure=on_failure),
        ]

    def _connect(self) -> "LighthouseClient":
        return self._client_class(self.address, connect_timeout=timedelta(seconds=CONNECT_S))

    @property
    def phase(self) -> str:
        return self._me.phase

    @property
    def is_offline(self) -> bool:
        """Whether the Lighthouse has had no heartbeat for so long that peers may have evicted this island."""
        return time.monotonic() - self._answered_at >= self.hold_s - CONNECT_S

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
        if epoch is None or epoch.id == self._epoch:
            return None
        if epoch.id in self._past:
            self.renew()
            return None
        self._epoch = epoch.id
        self._past.add(epoch.id)
        return epoch

    def seen_as(self, phase: str) -> bool:
        """Whether the current view shows this island in ``phase``."""
        return any(p.member == self._me.member and p.phase == phase for p in self.peers)

    def close(self, phase: str = "left", linger_s: float = 2.0) -> None:
        """Announce this island's departure to any peers, then stop. ``phase`` is one of ``GONE``.

        Does not wait for a pending quorum request; its thread ends with the process.
        """
        self._awake = lambda: True  # announce the departure even if a rank has died
        if self._threads and self._threads[0].is_alive():
            self.update(phase=phase)
            with self.changed:
                self.changed.wait_for(lambda: self.seen_as(phase) or self._is_alone(), timeout=linger_s)
        self._stop.set()
        self._kick.set()
        if self.marks_progress and self.lost_since is None:
            with suppress(Exception):  # TorchFT's errors have many types
                self._mark(self._connect())

    def mark(self, replica_id: str) -> bool:
        """Leave a mark at the Lighthouse, and return whether it has arrived."""
        with suppress(Exception):  # TorchFT's errors have many types
            self._mark_client = self._mark_client or self._connect()  # TorchFT logs every new client
            self._mark_client.heartbeat(replica_id, timeout=timedelta(seconds=CONNECT_S))
            return True
        self._mark_client = None
        return False

    def _mark_is_due(self) -> bool:
        """Only one of the running islands marks, so that they keep a majority of the Lighthouse's replicas."""
        me = self._me
        is_lowest = not any(p.phase == me.phase and p.island < me.island for p in self.peers)
        is_new = me.slot != self._marked
        return self.marks_progress and is_lowest and is_new and time.monotonic() > self._next_mark

    def _mark(self, client: "LighthouseClient") -> None:
        me = self._me
        mark = progress_mark(me.run_id, me.island, me.slot, time.time(), self.key)
        client.heartbeat(mark, timeout=timedelta(seconds=CONNECT_S))
        self._marked = me.slot
        self._next_mark = time.monotonic() + MARK_EVERY_S

    def _is_alone(self) -> bool:
        return all(p.member == self._me.member or p.phase in GONE for p in self.peers)

    def _heartbeats(self) -> None:
        client = None
        while not self._stop.wait(self._heartbeat_interval_s):
            if not self._awake():
                continue
            try:
                client = client or self._connect()
                client.heartbeat(self._replica_id, timeout=timedelta(seconds=CONNECT_S))
                if self._mark_is_due():
                    self._mark(client)
            except Exception as error:  # noqa: BLE001 - TorchFT's errors have many types
                client = None
                if self.lost_since is None:
                    self.lost_since = time.time()
                    logger.warning("the Lighthouse at %s does not answer: %s", self.address, error)
                continue
            self.gaps += self.is_offline  # before the next line ends that state
            self._answered_at = time.monotonic()
            if self.lost_since is not None:
                seconds = time.time() - self.lost_since
                self._was_lost = True
                logger.info("the Lighthouse at %s answers again, after %.1f s", self.address, seconds)
                self._on_return(seconds)
                self.lost_since = None

    def _quorums(self) -> None:
        client = None
        while not self._stop.is_set():
            if not self._awake():
                self._stop.wait(self._heartbeat_interval_s)
                continue
            request = _request_of(self.describe(), self.key)
            gaps = self.gaps  # a gap during the request may be later than the view that it returns
            try:
                client = client or self._connect()
                quorum = client.quorum(self._replica_id, timedelta(seconds=10), **request)
            except (AttributeError, TypeError):  # another interface of TorchFT, which no retry mends
                raise
            except Exception as error:  # noqa: BLE001 - as above; heartbeats detect outages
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
        present = {p.replica_id: each for p in quorum.participants if (each := _introduction_of(p))}
        readable = {replica: each for replica, each in present.items() if each.protocol == PROTOCOL}
        unproven = [each for each in readable.values() if not _is_proven(each, self.key)]
        proven = {
            replica: peer
            for replica, each in readable.items()
            if each not in unproven
            for peer in _peers_in([each])
        }
        peers = list(proven.values())
        # The id grows by one with each change of the participants.
        has_missed_quorum = int(quorum.quorum_id) > self._quorum[0] + 1
        self.gaps += has_missed_quorum
        self.view_gaps = gaps + has_missed_quorum
        replicas = frozenset(p.replica_id for p in quorum.participants)
        if self._is_believed(int(quorum.quorum_id), replicas, peers) and self._follow_holders(proven):
            self._see_other_tokens(_peers_in(unproven))
            self._see(peers, [each for each in present.values() if each.protocol != PROTOCOL])

    def _follow_holders(self, by_replica: Mapping[str, Peer]) -> bool:
        """Note which incarnation holds each replica id. Return False if one has displaced its successor.

        That verdict lapses after ``hold_s``, because the clock of the successor's node may be behind.
        """
        now = time.monotonic()
        is_current = True
        for replica, peer in by_replica.items():
            holder, seen_at = self._holders.get(replica, (peer, now))
            if _start_of(peer) < _start_of(holder) and now - seen_at < self.hold_s:
                is_current = False
            else:
                self._holders[replica] = peer, now
        holder, _ = self._holders[self._replica_id]
        if _start_of(holder) > _start_of(self._me):
            self._stop.set()  # further requests would only disturb the successor
        return is_current

    def _is_believed(self, number: int, replicas: frozenset[str], peers: list[Peer]) -> bool:
        """Return False if the quorum may lack members only because they have not reconnected to the Lighthouse yet."""
        last_number, last_replicas = self._quorum
        self._quorum = (number, replicas)
        # A Lighthouse that has not restarted gives each new replica set a higher id.
        has_restarted = number <= last_number and replicas != last_replicas
        self.restarts += self._was_lost or has_restarted or number < last_number
        if self._was_lost or has_restarted:
            self._was_lost = False
            self._hold_until = time.monotonic() + self.hold_s
        if self._hold_until is None:
            return True
        here = {p.island for p in peers}
        missing = [p.island for p in self.peers if p.phase not in GONE and p.island not in here]
        if missing and time.monotonic() < self._hold_until:
            return False
        if missing:
            logger.warning("islands %s have not come back to the Lighthouse", missing)
        self._hold_until = None
        return True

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


def sync_replica_name(island: int, key: RunKey) -> str:
    """Return the id of an island's Manager in a `sync` run, to which TorchFT appends a UUID."""
    return f"island_{island}:sync-{key.tag}"


def require_no_other_token(lighthouse: LighthouseConfig, key: RunKey) -> None:
    """Raise WrongToken if a `sync` run with another token is using the Lighthouse.

    Call before the island's first quorum request, because the quorums of such a run cannot leave out a replica.
    """
    with suppress(Resumable):  # the proofs in the group keep it out then
        for replica, age_s in replica_ages(lighthouse.address, READ_REPLICAS_S).items():
            name = _SYNC_REPLICA.match(replica)
            if name and name[2] != key.tag and age_s < lighthouse.heartbeat_timeout_s:
                raise key.refusal(f"island {name[1]}")
