"""What islands tell each other through TorchFT's Lighthouse, and what follows from a list of them.

Quorum ids restart at 1 with the Lighthouse and change only with the replica set, so they cannot identify an epoch. Each
island puts its incarnation and a renewal counter in the quorum data. The epoch hashes those of all ready islands: it is
equal on all recipients of a quorum and changes on every renewal.
"""

import hashlib
import json
from dataclasses import dataclass, field

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.peer.messages import Epoch
from torchtitan_diloco.outer.history.lineage import EARLIEST_ORIGIN, Origin, is_replaced
from torchtitan_diloco.outer.history.membership import RUNNING, SavedMembership
from torchtitan_diloco.outer.history.rollback import standing, unpack
from torchtitan_diloco.outer.outage import ActivityReport
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import Pace

GONE = ("left", "lost")
"""Phases of islands that have announced their departure."""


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


def start_of(peer: Peer) -> tuple[float, str]:
    """Orders an island's incarnations."""
    return peer.started, peer.incarnation


def newest(peers: list[Peer]) -> list[Peer]:
    """Select one incarnation per island, sorted by island id.

    A later incarnation may have been started with the wrong id. It wins only if it saw the earlier one gone or dead, or
    became a member in its absence.
    """
    best: dict[int, Peer] = {}
    for peer in sorted(peers, key=start_of):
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
