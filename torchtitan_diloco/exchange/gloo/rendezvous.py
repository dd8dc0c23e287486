"""Join a run by bootstrapping it with other islands or downloading a member's state.

Training starts only afterwards, so no island trains on or contributes weights that were not agreed on.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import httpx

from torchtitan_diloco.config.island_variable import OWN_ID
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import OtherDefaults, Resumable, RunEnded, UserError, drop_tracebacks
from torchtitan_diloco.exchange.deadline import Deadline
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.control_plane import PEER_TIMEOUT_S, PeerClient
from torchtitan_diloco.exchange.gloo.lighthouse_link import CONNECT_S
from torchtitan_diloco.exchange.gloo.marker import Marker
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import GONE, Peer, latest_generation, other_start
from torchtitan_diloco.exchange.gloo.primary import PrimaryComponent, presence
from torchtitan_diloco.exchange.gloo.start_rule import UNREAD, Action, Decision
from torchtitan_diloco.exchange.gloo.starter import Starter
from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.transport import (
    EndedWithoutHistory,
    Heal,
    Hello,
    Joined,
    LineageSuperseded,
    Waiting,
)
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.outer.history.amendments import differences, differing_values
from torchtitan_diloco.outer.history.lineage import loses_to, several_ends
from torchtitan_diloco.outer.history.membership import RUNNING, WAITING, may_bootstrap
from torchtitan_diloco.outer.history.sources import exemptions
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.spec import describe_differences
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import threading, time

logger = logging.getLogger(__name__)

View = list[Peer]
RETRY_S = 0.5
LOOK_S = 0.05  # short, because peers keep training
OTHER_DEFAULTS = Decision(
    Action.WAIT, "the run's defaults from another island (check the firewalls and island.advertise)"
)
NO_QUORUM = "the Lighthouse has yet to form a quorum, which a stopped island can delay by lighthouse.heartbeat_timeout_s"


def holders(peers: View) -> View:
    """The islands that hold the run's state."""
    return in_phase(peers, *RUNNING)


def in_phase(peers: View, *phases: str) -> View:
    return [p for p in peers if p.phase in phases]


def founders(peers: View) -> View:
    """The islands that wait for a run to be bootstrapped."""
    return in_phase(peers, *WAITING)


def _defaults_of(peer: Peer) -> RunDefaults:
    return peer.note.defaults if peer.note else RunDefaults()


def _yields(peer: Peer, peers: View) -> bool:
    """Whether ``peer`` is about to leave, and to return with the defaults of another island."""
    return any(_defaults_of(peer).yields_to(_defaults_of(other)) for other in peers)


def _raise_if_final(decision: Decision) -> None:
    """Raise the error of a decision after which the island's job chain ends."""
    if decision.action is Action.END:
        raise RunEnded(decision.why)
    if decision.action is Action.REFUSE:
        raise UserError(decision.why)


class Rendezvous:
    """Joins one island to a run. Calls block, and raise Resumable on ``stop`` or timeout.

    ``start_rule`` decides when a run that is not running may start. An island that starts it alone becomes "ready" at once.

    A run is bootstrapped when all islands are present, or enough of them once one has timed out and is "due". The island
    with the longest lineage (lowest id on ties) becomes the "founder". The others download its state where theirs differs
    and become "ready", followed by the founder.

    Later arrivals download the state of the most advanced member and become "ready". An island that brings a rollback to a
    running run becomes "ready" at once, and the members join it.

    It runs on rank 0: ``join``, ``heal`` and ``serve`` in a background thread, and the short queries in the training
    thread. The island publishes a state before it becomes "ready", because peers wait for it in every slot from then
    on.

    Args:
        adopted: Called with the state and step downloaded from another island.
        note: Called with the reason for waiting.
        last_served: Returns the ``time.monotonic()`` at which this island last sent a chunk of its state. The timeout
            counts from the last chunk sent or received.
        is_rolled_back: See ``Connection``. Waits then raise LineageSuperseded.
        connection: Supplies the saved membership and the routes to peers. Without it, every start is a bootstrap.

    Attributes:
        last_received: The ``time.monotonic()`` of the latest downloaded chunk of state.
    """

    def __init__(
        self,
        hello: Hello,
        membership: Membership,
        patience_s: float,
        stop: threading.Event,
        adopted: Callable[[OuterState, int], None],
        note: Callable[[Waiting | None], None],
        last_served: Callable[[], float] = lambda: float("-inf"),
        is_rolled_back: Callable[[], bool] = lambda: False,
        connection: Connection | None = None,
    ) -> None:
        self._connection = connection
        self._primary = connection.primary if connection else PrimaryComponent(hello, 0, lambda: "joining")
        self._marker = connection.marker if connection else Marker(hello, membership, self._primary)
        config = connection.config if connection else LighthouseConfig()
        config = replace(config, patience_s=patience_s)
        self._starter = Starter(hello, membership, self._primary, self._marker, config)
        hello = replace(hello, found=self._starter.found)
        self._is_rolled_back = is_rolled_back
        self._generation = 0  # of the state that the island joins with
        self._hello = hello
        self._membership = membership
        self._patience_s = patience_s
        self._stop = stop
        self._adopted = adopted
        self._note = note
        self.last_received = float("-inf")
        self._deadline = Deadline(patience_s, lambda: max(self.last_received, last_served()))
        self._downloader = StateDownloader()
        self._bootstrapping = False  # the state came from the founder
        self._is_first_join = False  # true only while that join runs
        self._overdue = False  # bootstrapping with fewer islands than configured

    def join(self, state: OuterState) -> Joined:
        """Get the run's state and become a member.

        Raises:
            OtherDefaults: The defaults of a peer take precedence.
            OtherRelease: The run goes on with another release, or the island has waited in vain beside one.
            WrongToken: Likewise, with another token.
            UserError: Two islands differ in their settings.
        """
        self._starter.begin(state)
        self._is_first_join = not self._hello.is_rejoining
        joined = self._enter(state)
        self._is_first_join = False
        self._marker.note_join()
        # Only the run's state shows which of the marked amendments have been adopted.
        self._starter.carry_amendments(state)
        return joined

    def _enter(self, state: OuterState) -> Joined:
        self._deadline.restart()
        self._claim()
        self._deadline.restart()
        self._generation = state.generation
        is_founder = False
        joined: Joined | None = None
        while joined is None:  # another try follows the loss of the source or of a founding island
            if self._brings_rollback():
                joined = Joined(self._hello.step)
                break
            decision, peers = self._await_run(state)
            if decision.action is Action.ROLL_BACK:
                self._starter.repeat_rollback(state)
                raise LineageSuperseded(decision.why)
            if decision.action not in (Action.JOIN, Action.BOOTSTRAP):
                self._starter.start(decision, state)
                return self._restart(state)
            is_founder = self._is_initial_member(state, peers)
            if is_founder:
                joined = self._found(state)
            elif self._await_routes():
                joined = self._take(state, whole=True)
        return self._become_member(state, joined, is_founder=is_founder)

    def _become_member(self, state: OuterState, joined: Joined, *, is_founder: bool) -> Joined:
        """Announce that this island holds the run's state, and wait until its peers include it in their slots."""
        self._primary.file.clear_override()
        is_final = self._is_final(state)
        self._adopted(state, joined.step)  # from now on it answers only for slots before this state
        self._membership.update(phase="ready")
        self._deadline.restart()
        self._wait("admission", self._is_admitted, keep_waiting=self._is_founder_busy)
        self._deadline.restart()
        if is_founder:
            # It is late only if it stalled for so long that the others finished a slot without it.
            slot = state.slot
            caught_up = self._catch_up(state, joined)
            if caught_up.heals or state.slot != slot:
                joined = caught_up
        elif self._bootstrapping:
            # Peers request again only after processing the view that includes us, so the next quorum proves they have.
            seen = self._membership.quorums
            self._wait("admission", lambda peers: self._membership.quorums > seen)
        else:
            joined = self._catch_up(state, joined)
        # An island trains only once a member has saved its admission. Otherwise that member could restart without it.
        if not is_final:
            self._wait("admission", self._is_member)
        return self._with_present(joined)

    def _is_founder_busy(self, peers: View) -> bool:
        """Whether the founder may still be sending its state to another island. Its own timeout bounds that."""
        return self._membership.link.lost_since is None and bool(in_phase(self._others(), "founder"))

    def _is_member(self, peers: View) -> bool:
        return self._connection is None or self._hello.island in self._primary.known(peers).members

    def _brings_rollback(self) -> bool:
        """Whether the run exists, and no member has this island's generation yet."""
        peers = self._membership.peers
        has_just_left = self._hello.was_member and not self._starter.is_restart(peers)
        is_running = self._primary.is_primary(peers) or has_just_left
        return bool(self._generation and is_running and not self._others())

    def _is_final(self, state: OuterState) -> bool:
        clock = self._hello.clock
        return clock is not None and state.slot >= clock.amended(state.amendments).slots

    def finished_islands(self, state: OuterState) -> list[int]:
        """Return the islands that have told the Lighthouse that they have finished the run of ``state``."""
        return [] if self._stop.is_set() else self._marker.finished_islands()

    def _claim(self) -> None:
        """Wait until no earlier incarnation holds this island's membership.

        An unresponsive incarnation is replaced immediately. Raises UserError if one stays alive.
        """
        me = self._hello
        since = time.time()
        until = None

        def held_by(peers: View) -> Peer | None:
            return other_start(me.member, [p for p in peers if p.phase not in GONE])

        def is_listed(peers: View) -> bool:
            return bool(held_by(peers)) or self._membership.seen_as("joining")

        def may_be_delayed(peers: View) -> bool:
            # Recent marks count as silent replicas, and can delay the first quorum.
            return time.time() < since + self._membership.hold_s

        while True:
            peers = self._wait("its place in the run", is_listed, keep_waiting=may_be_delayed)
            if (holder := held_by(peers)) is None:
                return
            # An incarnation that still answers may be shutting down.
            until = until or time.monotonic() + self._membership.hold_s
            # With ``succeeds``, peers prefer this incarnation at once, without waiting for the other's heartbeats to lapse.
            if not self._answers(holder):
                self._membership.update(succeeds=holder.incarnation)
            elif time.monotonic() > until:
                begun = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(holder.started))
                raise UserError(
                    f"island.id: island {me.island} is in this run already, at {holder.url} since {begun}, and "
                    f"alive; {OWN_ID}, or stop the other process first"
                )
            why = f"an earlier incarnation of this island, at {holder.url}, to end; if that is another site, {OWN_ID}"
            self._pause(Waiting((me.island,), since, why), RETRY_S)

    def _client(self, peer: Peer, timeout_s: float) -> PeerClient:
        return PeerClient(peer.url, self._membership.ticket_for(peer.member), timeout_s)

    def _answers(self, peer: Peer) -> bool:
        try:
            with self._client(peer, CONNECT_S) as client:
                client.step()
            return True
        except (httpx.HTTPError, ValueError, KeyError):
            return False

    def _catch_up(self, state: OuterState, joined: Joined) -> Joined:
        """Download the slots that the run has committed, or is about to commit, without this island.

        Peers wait for it from now on. Without this it would be behind in its first slot and waste a training window.
        """
        since = time.time()

        def is_caught_up(first: int | None) -> bool:
            return (
                first is not None
                and first <= state.slot
                and all(p.slot <= state.slot for p in self._others())
            )

        while not is_caught_up(first := self._first_slot()):
            later = None if first is None else self._take(state, whole=True)
            if later is None or not later.heals:
                others = tuple(p.island for p in self._others()) or "the others"
                self._pause(Waiting(others, since, "a slot began before this island came"))
            if later is not None:
                joined = Joined(later.step, joined.heals + later.heals)
        self._note(None)
        return replace(joined, step=max(joined.step, self.reached()), late=True)

    def _first_slot(self) -> int | None:
        """Return the first slot in which all peers can include this island, or None while one is undecided.

        Unresponsive peers are treated as leaving.
        """
        me = self._hello.member
        slot = 0
        for peer in self._others():
            with suppress(httpx.HTTPError, ValueError, KeyError):
                with self._client(peer, PEER_TIMEOUT_S) as client:
                    first = client.first_with(me)
                if first is None:
                    return None
                slot = max(slot, first)
        return slot

    def _pause(self, waiting: Waiting, seconds: float = LOOK_S) -> None:
        self._note(waiting)
        self._raise_if_superseded()
        if self._stop.wait(seconds):
            raise Resumable(f"stopped while waiting for {waiting}")
        if self._deadline.expired:
            raise Resumable(f"waited {self._patience_s:g} s (lighthouse.patience_s) for {waiting}")

    def _raise_if_superseded(self) -> None:
        if self._connection and self._connection.excluded:
            raise LineageSuperseded(self._connection.excluded)
        if self._is_rolled_back():
            raise LineageSuperseded("the run was rolled back")

    def _with_present(self, joined: Joined) -> Joined:
        islands = {p.island for p in holders(self._membership.peers)} | {self._hello.island}
        return replace(joined, present=tuple(sorted(islands)))

    def progress(self) -> str:
        """Describe the progress of the state download; "" if there is none."""
        return self._downloader.progress()

    def heal(self, state: OuterState, *, has_offers: bool = False) -> Joined:
        """Update ``state`` from the most advanced member, waiting for one if necessary.

        An island that ``has_offers`` for later slots must end its membership if its history loses, so this raises
        LineageSuperseded then. Those offers could otherwise put anchors of the lost history into the run's.
        """
        self._deadline.restart()
        while True:
            self._wait("an island with the run's state", lambda peers: bool(self._others()))
            joined = self._take(state, whole=False, has_offers=has_offers)
            if joined is not None:
                return self._with_present(joined)

    def serve(self, behind: Callable[[], list[int]]) -> Joined:
        """Serve the final state until no island is ``behind``."""
        self._deadline.restart()
        logger.info(
            "this island has finished; waiting at most %g s (lighthouse.patience_s) for unfinished islands to fetch "
            "the final state",
            self._patience_s,
        )
        self._wait("islands that have not finished", lambda peers: not behind(), whom=lambda peers: behind())
        return Joined(self._hello.step)

    def several_ends(self, state: OuterState) -> str:
        """Apply ``outer.history.lineage.several_ends`` to the reachable peers."""
        others = {}
        for peer in self._others():
            with (
                suppress(httpx.HTTPError, ValueError, KeyError),
                self._client(peer, CONNECT_S) as client,
            ):
                others[peer.island] = client.state()["state"]
        return several_ends(self._hello.island, state.describe(), others)

    # ---- waiting for the run, and restarting it --------------------------------------------------------------------

    def _await_run(self, state: OuterState) -> tuple[Decision, View]:
        """Wait until the island may join or start the run. Raises RunEnded, or UserError if it holds an earlier run."""
        starter = self._starter
        decision = Decision(Action.WAIT)

        def is_decided(peers: View) -> bool:
            nonlocal decision
            decision = self._decide(state, peers)
            return decision.action is not Action.WAIT

        def look() -> None:
            if decision.why:
                starter.mark_wait(state)
            starter.look(state)
            if decision is OTHER_DEFAULTS:
                with suppress(httpx.HTTPError, ValueError):
                    self._raise_if_other_defaults()

        def whom(peers: View) -> list[int]:
            return [] if starter.is_restart(peers) else self._missing(founders(peers))

        def keep_waiting(peers: View) -> bool:
            if self._request_bootstrap(self._decide(state, peers, is_overdue=True)):
                return True
            # The wait has timed out. If an ignored island is present, the cause is more useful than the timeout.
            if self._is_first_join and (others := self._membership.other_releases):
                raise others[0].mismatch(self._hello.island)
            if self._is_first_join and (unproven := self._membership.other_tokens):
                raise self._membership.key.refusal(f"island {unproven[0].island}")
            return False

        peers = self._wait(lambda _: decision.why, is_decided, whom, keep_waiting, look)
        if decision.action is Action.END and (fork := starter.lost_fork(state)):
            raise EndedWithoutHistory(decision.why, fork)
        _raise_if_final(decision)
        return decision, peers

    def _decide(self, state: OuterState, peers: View, *, is_overdue: bool = False) -> Decision:
        """Apply the start rule, unless an island's token, its release or its defaults forbid that for now."""
        decision = self._starter.decide(state, peers, is_overdue=is_overdue)
        action = decision.action
        if decision is not UNREAD and not holders(peers) and (wait := self._beside_other_tokens(decision)):
            return wait
        if decision is UNREAD or action in (Action.REFUSE, Action.END):
            return decision
        # The user repeats the run, which then has this island's defaults.
        is_repeating = action is Action.FOUND and self._primary.file.is_overridden()
        if self._source_of_defaults(peers) and not is_repeating:
            return OTHER_DEFAULTS
        if action is Action.BOOTSTRAP and any(_yields(p, peers) for p in founders(peers)):
            return Decision(Action.WAIT, "an island to return with the run's defaults")
        for other in self._membership.other_releases:
            # That island applies the rule as if this one were absent, so it may be about to restart the run.
            is_blocked = other.phase in RUNNING or action in (Action.OVERTAKE, Action.WAIT)
            if is_blocked and not holders(peers):
                goal = decision.why if action is Action.WAIT else "an upgrade"
                return Decision(Action.WAIT, f"{goal}; {other.mismatch(self._hello.island)}")
        return decision

    def _beside_other_tokens(self, decision: Decision) -> Decision | None:
        """Keep a site that lacks the run's token from training a second model. Raises WrongToken.

        An island with a model tells its own run from a colleague's by the origin, and ignores the colleague's. An island
        without one cannot, so it leaves if such a run has begun and its own has not.
        """
        marker = self._marker
        key = self._membership.key
        others = self._membership.other_tokens
        if not marker.is_new:
            others = [p for p in others if p.note and p.note.origin == marker.origin and not p.note.is_new]
        elif marker.knows_own_model or self._primary.file.is_overridden():
            others = []
        elif marker.knows_other_model and self._is_first_join:
            raise key.refusal(f'the run "{self._hello.run_id}"')
        if self._is_first_join and (training := holders(others)):
            raise key.refusal(f"island {training[0].island}")
        # That island applies the rule as if this one were absent, so it may be about to restart the run.
        has_rival = any(p.note and not p.note.is_new for p in others)
        if has_rival and decision.action in (Action.OVERTAKE, Action.FOUND):
            return Decision(Action.WAIT, f"the run's token; {key.refusal(f'island {others[0].island}')}")
        return None

    def _source_of_defaults(self, peers: View) -> Peer | None:
        """Return the peer whose defaults this island must take, if any."""
        me = next((p for p in peers if p.member == self._hello.member), None)
        if me is None or not self._is_first_join or self._membership.phase not in WAITING:
            return None
        sources = [p for p in peers if p.phase not in GONE and _yields(me, [p])]
        return max(sources, key=lambda p: (_defaults_of(p).source, p.tokens_total), default=None)

    def _raise_if_other_defaults(self) -> None:
        """Raise OtherDefaults if those of a peer take precedence, or the error with which their download fails."""
        if peer := self._source_of_defaults(self._membership.peers):
            with self._client(peer, CONNECT_S) as client:
                raise OtherDefaults(RunDefaults(client.defaults(), _defaults_of(peer).source))

    def _raise_if_other_release_trains(self) -> None:
        """Raise OtherRelease if this island would train a second model."""
        training = [other for other in self._membership.other_releases if other.phase in RUNNING]
        if training and self._is_first_join and not self._others():
            raise training[0].mismatch(self._hello.island)

    def _restart(self, state: OuterState) -> Joined:
        """Continue from this island's state. The other islands join as they would join any running island."""
        self._adopted(state, self._hello.step)
        self._membership.update(phase="ready")

        def is_listed(peers: View) -> bool:
            return self._membership.seen_as("ready")

        def have_joined(peers: View) -> bool:
            # An island with the same state needs no download, and keeps its unmerged steps if no slot passes it.
            equal = [p for p in founders(peers) if presence(p).standing == state.standing]
            return not equal or time.monotonic() > until

        self._deadline.restart()
        until = time.monotonic() + self._membership.hold_s
        self._wait("admission", is_listed, keep_waiting=lambda _: time.monotonic() < until)
        # The peers could not begin to join before this quorum, which the heartbeats of earlier jobs may have delayed.
        until = time.monotonic() + self._membership.hold_s
        self._wait("admission", have_joined, keep_waiting=lambda _: True)
        return self._with_present(Joined(self._hello.step))

    def _await_routes(self) -> bool:
        """Wait for routes to and from every running island, whose slots this island would otherwise block.

        Return whether the run is still running.
        """

        def unreachable(peers: View) -> View:
            links = self._connection and self._connection.links
            return [p for p in holders(peers) if links and not links.connects(p)]

        def describe(peers: View) -> str:
            names = ", ".join(f"island {p.island} at {p.url}" for p in unreachable(peers))
            return f"connections to and from {names} (check the firewalls and island.advertise)"

        peers = self._wait(describe, lambda peers: not unreachable(peers))
        return self._primary.is_primary(peers)

    # ---- bootstrap -------------------------------------------------------------------------------------------------

    def _is_initial_member(self, state: OuterState, peers: View) -> bool:
        """Return whether this island provides the initial state. Otherwise wait for the island that does.

        Raises UserError if this island's settings differ from the initial member's.
        """
        if holders(peers):
            return False
        self._overdue = bool(in_phase(peers, "due"))
        # All founders must choose the same island from their views: the most advanced, and of those the lowest.
        first = max(founders(peers), key=lambda p: (p.tokens_total, p.slot, -p.island))
        if first.island == self._hello.island:
            return True
        with suppress(httpx.HTTPError):
            try:
                self._check_settings(first, state)
            except UserError as disagreement:
                if not self._is_outvoted(first.member, founders(peers), state):
                    raise
                logger.warning(
                    "the settings of island %d differ from those of most islands, so that island will exit: %s",
                    first.island,
                    disagreement,
                )

        def has_founded_or_left(peers: View) -> bool:
            return bool(holders(peers)) or all(p.member != first.member for p in peers)

        self._wait(
            f"island {first.island} to bootstrap the run", has_founded_or_left, whom=lambda _: [first.island]
        )
        return False

    def _request_bootstrap(self, overdue: Decision) -> bool:
        """After the timeout, request a bootstrap with the present islands if the rule allows an ``overdue`` one."""
        _raise_if_final(overdue)
        if overdue.action is not Action.BOOTSTRAP or self._membership.seen_as("due"):
            return False
        hello = self._hello
        logger.warning("bootstrapping the run without all of its islands (semi_sync.found = %s)", hello.found)
        self._deadline.restart()
        self._membership.update(phase="due")
        return True

    def _all_are_in(self, peers: View) -> bool:
        """On the initial member: whether all bootstrapping islands have its state."""
        hello = self._hello
        ready = len(in_phase(peers, "ready"))
        if ready >= hello.num_islands - 1:
            return True
        are_enough = may_bootstrap(hello.found, hello.num_islands, ready + 1, overdue=True)
        return self._overdue and are_enough and not founders(peers)

    def _found(self, state: OuterState) -> Joined | None:
        """Bootstrap the run from this island's state. Return None if another island is lost meanwhile.

        Islands with different settings exit (see ``_is_initial_member``), and this island waits for their return. Raises
        UserError if no island agrees with it, or a larger group agrees on other settings.
        """
        peers = self._membership.peers
        if any(_yields(p, peers) for p in founders(peers)):
            return None
        others = [p for p in peers if p.island != self._hello.island]
        disagreements: list[UserError] = []
        try:
            for peer in others:
                try:
                    self._check_settings(peer, state)
                except UserError as error:
                    disagreements.append(error)
            outvoted = bool(disagreements) and self._is_outvoted(self._hello.member, others, state)
        except httpx.HTTPError as error:
            logger.warning("an island was lost while bootstrapping: %s", error)
            self._pause(Waiting("the other founders", time.time(), str(error)), RETRY_S)
            return None
        all_disagree = len(disagreements) == len(others)
        if disagreements and (outvoted or all_disagree):
            raise disagreements[0]
        for disagreement in disagreements:
            logger.warning("the run cannot start until all islands have the same settings: %s", disagreement)
        if self._primary.known(others).islands:  # islands that are missing now are no longer part of the run
            self._primary.take_over()
        self._starter.name_run(state)
        self._adopted(state, self._hello.step)
        self._membership.update(phase="founder")
        self._wait(
            "the other founders", self._all_are_in, whom=lambda peers: self._missing(in_phase(peers, "ready"))
        )
        return Joined(self._hello.step)

    def _is_admitted(self, peers: View) -> bool:
        return not in_phase(peers, "founder") and self._membership.seen_as("ready")

    def _missing(self, here: View) -> list[int]:
        """Return the initial islands that are absent."""
        present = {p.island for p in here} | {self._hello.island}
        return [island for island in range(self._hello.num_islands) if island not in present]

    def _wait(
        self,
        what: str | Callable[[View], str],
        ready: Callable[[View], bool],
        whom: Callable[[View], list[int]] = lambda peers: [],
        keep_waiting: Callable[[View], bool] = lambda peers: False,
        look: Callable[[], None] = lambda: None,
    ) -> View:
        """Wait until the membership view satisfies ``ready``.

        Args:
            what: Names the goal, for messages.
            whom: The islands being waited for, if known.
            keep_waiting: Called after the timeout, which takes effect only if this returns False.
            look: Called before each wait. Unlike ``ready``, it may block.
        """
        since = time.time()
        membership = self._membership
        while True:
            look()
            with membership.changed:
                membership.changed.wait_for(lambda: ready(membership.peers), timeout=RETRY_S)
                peers = membership.peers
                self._raise_if_other_release_trains()
            # The goal is tested before the stop and the deadline, so that a wait that has succeeded never fails.
            if ready(peers):
                self._note(None)
                return peers
            self._raise_if_superseded()
            why = f"islands present: {', '.join(str(p.island) for p in peers) or 'none'}"
            if membership.link.lost_since is not None:
                why += f"; lighthouse.address = {membership.link.address} does not answer"
            elif not peers:
                why = NO_QUORUM
            goal = what if isinstance(what, str) else what(peers)
            islands = tuple(whom(peers))
            self._note(
                Waiting(islands, since, f"{why}; for {goal}") if islands else Waiting(goal, since, why)
            )
            if self._stop.is_set():
                raise Resumable(f"stopped while waiting for {goal}")
            if self._deadline.expired and not keep_waiting(peers):
                raise Resumable(f"waited {self._patience_s:g} s (lighthouse.patience_s) for {goal}; {why}")

    # ---- state download --------------------------------------------------------------------------------------------

    def _others(self) -> View:
        """Return the peers that hold the run's state, except those that have yet to follow a rollback."""
        others = [p for p in holders(self._membership.peers) if p.island != self._hello.island]
        return [p for p in latest_generation(others) if p.generation >= self._generation]

    def _take(self, state: OuterState, *, whole: bool, has_offers: bool = False) -> Joined | None:
        """Download the most advanced member's state. Return None if this attempt fails."""
        source = max(
            self._others(),
            key=lambda p: (p.tokens_total, p.slot, p.phase == "founder", -p.island),
            default=None,
        )
        self._raise_if_superseded()
        if source is None:
            return None
        self._bootstrapping = source.phase == "founder"  # then all begin at its step
        last_received = self.last_received
        try:
            self._raise_if_other_defaults()
            self._check_settings(source, state)
            return self._copy(state, source, whole=whole, has_offers=has_offers)
        except (httpx.HTTPError, Unreachable, ValueError) as error:
            drop_tracebacks(error)
            if isinstance(error, ValueError):  # a corrupt state is discarded, so it is no progress
                self.last_received = last_received
            logger.warning("the state of island %d could not be downloaded: %s", source.island, error)
            if self._stop.is_set() or self._deadline.expired:
                raise Resumable(f"cannot download the state from island {source.island}: {error}") from error
            time.sleep(RETRY_S)
            return None

    def reached(self) -> int:
        """Return the run progress of the most advanced peer."""
        step = 0
        for peer in self._others():
            with (
                suppress(httpx.HTTPError, ValueError, KeyError),
                self._client(peer, CONNECT_S) as client,
            ):
                step = max(step, client.step())
        return step

    def _copy(self, state: OuterState, source: Peer, *, whole: bool, has_offers: bool = False) -> Joined:
        """Copy the source's state, or only its newer fragments, into ``state``. Only differences are transferred."""
        began = time.monotonic()
        self._note(Waiting((source.island,), time.time(), f"its state, from {source.url}", is_download=True))
        with self._client(source, PEER_TIMEOUT_S) as client:
            offered = client.state()
            if has_offers and loses_to(state.describe(), offered["state"]):
                raise LineageSuperseded("the others continued from a history with more tokens")
            received = self._downloader.take(
                state,
                offered,
                partial(client.fetch, offered["key"], moved=self._received),
                whole=whole,
                clock=self._hello.clock,
                # A takeover, which can fork the run, erases the entries of the other islands.
                is_ancestor=self._hello.island in self._primary.known([source]).islands,
            )
        self._downloader.done()
        self._note(None)
        step = int(offered["step"])
        self._adopted(state, step)
        version = max(fragment.version for fragment in state.states)
        heal = Heal(source.island, received, time.monotonic() - began, version)
        return Joined(step, (heal,) if received else ())

    def _received(self, nbytes: int) -> None:
        """Record a downloaded chunk. Raises Resumable after a stop request."""
        self.last_received = time.monotonic()
        if self._stop.is_set():
            raise Resumable("stopped while downloading the run's state")

    def _check_settings(self, peer: Peer, state: OuterState) -> None:
        """Raise UserError if the peer's settings differ. Amended ones may, because the run's values override them."""
        theirs, changed = self._settings_of(peer)
        if values := differing_values(
            self._hello.settings, theirs, {*changed, *exemptions(state.amendments)}
        ):
            shown = describe_differences(values)
            raise UserError(f"island {self._hello.island} and island {peer.island} must agree on {shown}")

    def _settings_of(self, peer: Peer) -> tuple[dict[str, Any], list[str]]:
        """Return a peer's settings and the run's amended settings."""
        with self._client(peer, PEER_TIMEOUT_S) as client:
            return client.settings()

    def _is_outvoted(self, founder: Member, peers: View, state: OuterState) -> bool:
        """Whether more initial islands agree with one another than with ``founder``. All islands get the same result."""
        settings = {self._hello.member: self._hello.settings}
        changed = exemptions(state.amendments)
        for peer in peers:
            if peer.member != self._hello.member:
                settings[peer.member], theirs = self._settings_of(peer)
                changed |= set(theirs)
        sides = {
            m: {n for n in settings if not differences(settings[m], settings[n], changed)} for m in settings
        }
        return any(founder not in side and len(side) > len(sides[founder]) for side in sides.values())
