"""The gateway's side of a gossip run: joining, healing and finishing, and the calls through which all ranks wait for them."""

import logging
import math
from collections.abc import Callable
from concurrent.futures import wait

from torchtitan_diloco.config.run_defaults import DefaultsSource
from torchtitan_diloco.errors import HubUnavailable, OtherDefaults, Resumable, UserError
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.exchange.gossip.session import fetch_state, serve_state
from torchtitan_diloco.exchange.transport import Heal, Waiting
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.outer.history.amendments import differing_values
from torchtitan_diloco.outer.history.membership import absent_leader, may_bootstrap
from torchtitan_diloco.outer.spec import FINGERPRINT, describe_differences
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.gateway_calls import wait_for
from torchtitan_diloco.semi_sync.methods.gossip.mixer import Mixer
from torchtitan_diloco.semi_sync.methods.gossip.state import STAGES, GossipState, round_of, turn_of
from torchtitan_diloco.util.runtime import in_background, time

logger = logging.getLogger(__name__)


POLL_S = 0.02
RETRY_S = 0.5
CHECK_S = 4.0  # between checks of why the run cannot start
LINGER_S = 60.0  # how long the final average waits for an island that has just failed
DECISION_POLL_S = 0.5  # how long the gateway waits for a result before it answers the other ranks


class GossipMembership:
    """Decides from which state and in which round the island takes part.

    The calls that block run in a background thread of rank 0, while training waits in ``Gateway.run``. So they may
    replace ``state``. The island is "joining" while it does, and no peer takes the state of a joining island.
    The calls raise Resumable once the mailbox stops.

    Args:
        final_round: The round of the final average.
    """

    def __init__(self, setup: Setup, state: GossipState, mailbox: Mailbox, final_round: int) -> None:
        self._config = setup.config
        self._state = state
        self._mailbox = mailbox
        self._final_round = final_round
        self._patience_s = mailbox.lighthouse.patience_s
        self._trace = setup.trace
        self._outage = ""
        self._last_seen: dict[int, float] = {}
        self.obstacle = ""
        """Why the run cannot start or end, while the island waits for that."""

    def enter(self, restored: bool, current: bool, saved_round: int = 0) -> Heal | None:
        """Start the run together with the other islands, or join it. Raises UserError if their settings differ.

        Args:
            restored: The island has loaded a checkpoint.
            current: It completed no round after saving that.
            saved_round: The checkpoint's round, which exceeds the state's if a finished run has been extended.
        """
        mailbox = self._mailbox
        state = self._state
        if self._config.found != "wait_all":
            mailbox.record_turn(turn_of(state.round))
        source = self._await_source(saved_round)
        mailbox.update(defaults_source=DefaultsSource.RUN)
        lead = round_of(source) - state.round
        is_running = source.phase in ("training", "done")
        is_far_ahead = lead < -1
        if is_running and not is_far_ahead:
            return self.catch_up()
        # Islands that were stopped together may be on either side of a round's end.
        resumes = restored and lead <= int(current)
        is_source = source.island == mailbox.status.island
        heal = None if resumes or is_source else self._heal()
        mailbox.update(phase="ready", turn=turn_of(state.round))
        # An island that finds its peers training skips a round, so those that start together wait for each other.
        self._wait(self._all_present, min(mailbox.lighthouse.heartbeat_timeout_s, self._patience_s))
        self._wait(lambda: not self._anyone_joining(), self._config.gossip.wait_s)
        mailbox.update(phase="training")
        self.observe()
        return heal

    def catch_up(self) -> Heal:
        """Take a peer's state and skip to the next round that no island has started."""
        self._mailbox.update(phase="joining")
        heal = self._heal()
        state = self._state
        if state.round <= self._final_round:
            latest = max([state.round, *map(round_of, self._members())])
            state.round = min(latest + 1, self._final_round)
        turn = turn_of(state.round)
        self._mailbox.update(phase="training", first_turn=turn, turn=turn)
        self.observe()
        return heal

    def is_behind(self, missed: dict[int, str]) -> bool:
        """Whether a partner missed in the last round has finished the current one too."""
        return any(peer.island in missed and round_of(peer) > self._state.round for peer in self._members())

    def observe(self) -> None:
        """Note which islands are alive. Raises UserError if this one has been rejected."""
        if (outage := self._mailbox.outage()) != self._outage:
            self._outage = outage
            self._trace.alert("alone", outage and f"this island is training alone: {outage}")
        self._last_seen |= dict.fromkeys(self._mailbox.peers(), time.monotonic())

    def await_stragglers(self) -> None:
        """Before the final average, wait for the hub and for islands that are restarting."""
        mailbox = self._mailbox

        def restarting(island: int) -> bool:
            status = mailbox.statuses().get(island)
            failed = status is None or status.phase == "failed"
            return failed and time.monotonic() - self._last_seen[island] < LINGER_S

        def none_is_coming() -> bool:
            return not any(map(restarting, self._last_seen)) and not self._anyone_joining()

        if mailbox.outage():
            if not self._wait(lambda: not mailbox.outage(), self._patience_s):
                raise Resumable(f"the final average is pending: {mailbox.outage()}")
            self._wait(self._all_present, mailbox.lighthouse.heartbeat_timeout_s)
        self._wait(none_is_coming, self._config.gossip.wait_s)

    def has_finished_member(self) -> bool:
        """Whether a present island holds the final model."""
        return any(round_of(peer) > self._final_round for peer in self._members())

    def may_finish(self, absent: list[int]) -> bool:
        """Return whether an average without the ``absent`` islands is the final model, or False if a member has that.

        An island cannot tell whether it is cut off or its peers are dead, so the hub or the Lighthouse decides.
        A partner that has finished with the same average changes nothing, and may leave before it could serve it.
        Raises Resumable if the run has ended without this island, or may yet.
        """
        deadline = time.monotonic() + self._patience_s
        try:
            while obstacle := self._why_not_final(absent):
                if self.has_finished_member():
                    return False
                self.obstacle = obstacle
                if self._mailbox.stopped.wait(RETRY_S) or time.monotonic() > deadline:
                    raise Resumable(f"the final average is pending: {obstacle}")
            return True
        finally:
            self.obstacle = ""

    def _why_not_final(self, absent: list[int]) -> str:
        """Return why the ``absent`` islands may end with another model, or "".

        Raises Resumable if they have, and no member can serve that model.
        """
        mailbox = self._mailbox
        statuses = mailbox.statuses()
        turns = {island: status.turn for island, status in statuses.items()}
        # An island that has left or is joining cannot finish without taking this model.
        harmless = {island for island, one in statuses.items() if one.gone or one.phase == "joining"}
        unknown = set(absent) - harmless
        if unknown:
            if outage := mailbox.outage():
                return outage
            try:
                turns = mailbox.last_turns() | turns
            except Resumable as error:
                return str(error)
        if finished := [island for island in absent if turns.get(island, 0) // STAGES > self._final_round]:
            why = f"islands {finished} have finished the run without this one"
            if self.has_finished_member():
                return why
            raise Resumable(
                f"{why}; start one of them again, so that it serves the final model. If that was an earlier run of "
                f"this name, {mailbox.reset}"
            )
        rivals = unknown & mailbox.listed()
        group = set(range(self._config.num_islands)) - set(absent)
        if rivals and (len(rivals), -min(rivals)) > (len(group), -min(group)):
            return f"islands {sorted(rivals)} are running, but this island cannot reach them"
        return ""

    def serve_final_state(self) -> None:
        """Stay available until all islands have finished, or none has joined within ``lighthouse.patience_s``."""
        self._mailbox.update(phase="done")

        def all_finished() -> bool:
            finished = {i for i, one in self._mailbox.statuses().items() if round_of(one) > self._final_round}
            return len(finished | {self._mailbox.status.island}) >= self._config.num_islands

        self._wait(all_finished, self._patience_s)
        self._wait(lambda: not self._anyone_joining(), self._config.gossip.wait_s)

    def _await_source(self, saved_round: int) -> Status:
        """Return the most advanced member or, at the start of a run, the most advanced of all islands."""
        mailbox = self._mailbox
        config = self._config

        def can_start(overdue: bool = False) -> bool:
            self._raise_if_other_defaults()
            enough = may_bootstrap(config.found, config.num_islands, len(self._candidates()), overdue)
            return not mailbox.outage() and (enough or bool(self._members()))

        deadline = time.monotonic() + self._patience_s
        try:
            while not self._wait(can_start, min(CHECK_S, deadline - time.monotonic())):
                mailbox.raise_if_other_release()
                if not saved_round:
                    mailbox.raise_if_other_token(has_trained=True)
                count = f"{len(self._candidates())} of {config.num_islands} islands are present"
                if can_start(overdue=True):
                    self.obstacle = self._absent_leader(saved_round)
                else:
                    self.obstacle = mailbox.outage() or count
                if time.monotonic() > deadline:
                    if not self.obstacle:
                        break
                    mailbox.raise_if_other_token(has_trained=False)
                    stop = HubUnavailable if mailbox.is_hub_down() else Resumable
                    raise stop(f"the run did not start within lighthouse.patience_s: {self.obstacle}")
        finally:
            self.obstacle = ""
        if not self._members():
            mailbox.raise_if_other_release()
            mailbox.raise_if_other_token(has_trained=True)
        candidates = self._members() or self._candidates()
        self._raise_if_other_defaults()
        for peer in candidates:
            if values := differing_values(mailbox.status.settings, peer.settings, ()):
                shown = describe_differences(values)
                raise UserError(f"this island and island {peer.island} must agree on {shown}")
        return max(candidates, key=_precedence)

    def _candidates(self) -> list[Status]:
        """Return the present islands, except those that are about to leave and return with other defaults."""
        me = self._mailbox.status
        peers = self._mailbox.peers().values()
        return [me, *(peer for peer in peers if not peer.run_defaults.yields_to(me.run_defaults))]

    def _raise_if_other_defaults(self) -> None:
        mine = self._mailbox.status.run_defaults
        theirs = (peer.run_defaults for peer in self._mailbox.peers().values())
        best = max(filter(mine.yields_to, theirs), key=lambda defaults: defaults.source, default=None)
        if best is not None:
            raise OtherDefaults(best)

    def _absent_leader(self, saved_round: int) -> str:
        """Return why the present islands must not start without the others, or ""."""
        mailbox = self._mailbox
        try:
            recorded = {island: turn // STAGES for island, turn in mailbox.last_turns().items()}
        except Resumable as error:
            return str(error)
        present = {island: round_of(peer) for island, peer in mailbox.peers().items()}
        present[mailbox.status.island] = max(saved_round, self._state.round)
        return absent_leader(recorded, present, mailbox.reset)

    def _heal(self) -> Heal:
        """Load a member's state, with no weight in the next Mix1."""
        began = time.monotonic()
        attempt = 0
        state = self._state
        while self._wait(lambda: bool(self._members()), self._patience_s):
            members = sorted(self._members(), key=_precedence, reverse=True)
            if not members:  # the last one has left since the wait
                continue
            source = members[attempt % len(members)]
            try:
                description, tensors = fetch_state(self._mailbox, source)
            except ConnectionError as error:
                logger.warning("%s", error)
                attempt += 1
                if self._mailbox.stopped.wait(RETRY_S) or time.monotonic() - began > self._patience_s:
                    raise Resumable(str(error)) from None
            else:
                state.load(description, tensors)
                state.counts = (0, 0)
                state.anchor_counts = (0, 0)
                size = sum(flat.nbytes for flat in tensors.values())
                return Heal(source.island, size, time.monotonic() - began, state.round)
        raise Resumable("no island offered its state within lighthouse.patience_s")

    def _members(self) -> list[Status]:
        return [peer for peer in self._mailbox.peers().values() if peer.phase != "joining"]

    def _all_present(self) -> bool:
        return len(self._mailbox.peers()) + 1 >= self._config.num_islands

    def _anyone_joining(self) -> bool:
        return any(peer.phase == "joining" for peer in self._mailbox.peers().values())

    def _wait(self, condition: Callable[[], bool], timeout_s: float = math.inf) -> bool:
        deadline = time.monotonic() + timeout_s
        while not condition():
            if self._mailbox.stopped.wait(POLL_S):
                raise Resumable("asked to stop while waiting for other islands")
            if time.monotonic() > deadline:
                return False
        return True


class Gateway:
    """Runs network calls in a background thread of rank 0, while the training threads of all ranks wait together.

    It exists on every rank, but only rank 0 is ever ``connected`` and has the three attributes below. So the work that
    ``run`` gets must look them up when it is called, not before.
    """

    mailbox: Mailbox
    mixer: Mixer
    membership: GossipMembership

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self.connected = False

    def connect(self, state: GossipState, final_round: int, trained: bool) -> None:
        """Open the mailbox and serve ``state`` to joining islands."""
        setup = self._setup
        assert setup.make_mailbox is not None
        settings = setup.settings | {FINGERPRINT: state.layout()}
        defaults = setup.defaults.as_begun() if state.round else setup.defaults
        status = Status(
            setup.island,
            setup.incarnation,
            turn=turn_of(state.round),
            trained=trained,
            settings=settings,
            defaults=defaults.values,
            defaults_source=defaults.source,
        )
        self.mailbox = setup.make_mailbox(status, setup.run_id, setup.group.awake)
        self.mixer = Mixer(setup.config, state, self.mailbox)
        self.membership = GossipMembership(setup, state, self.mailbox, final_round)
        self.connected = True
        self.mailbox.start_thread("gossip-serve", serve_state, self.mailbox, state.snapshot)

    def run[T](
        self, work: Callable[[], T], what: str, phase: Phase = "offer", *, is_download: bool = False
    ) -> T:
        """Run ``work`` on the gateway, and return its small result or raise its error on all ranks.

        A drain request stops the mailbox, which ends the work early.
        """
        setup = self._setup
        since = time.time()
        futures = [in_background(work)] if setup.group.is_gateway else []

        def waiting() -> Waiting:
            why = (self.connected and self.membership.obstacle) or what
            return Waiting("other islands", since, why, is_download=is_download)

        def poll() -> tuple[T] | None:
            # The tuple tells a result of None from no result.
            return (futures[0].result(),) if wait(futures, DECISION_POLL_S).done else None

        with setup.drain.during(phase):
            (result,) = wait_for(
                setup.group, setup.trace, setup.drain, poll, waiting=waiting, on_drain=self._stop
            )
        return result

    def close(self, reason: str) -> None:
        if self.connected:
            self.connected = False
            self.mailbox.close("failed" if reason == "failure" else "left")
            self._setup.trace.event("leave", reason=reason)

    def _stop(self) -> None:
        if self.connected:
            self.mailbox.stopped.set()


def _precedence(status: Status) -> tuple[int, bool, int]:
    return round_of(status), status.trained, -status.island
