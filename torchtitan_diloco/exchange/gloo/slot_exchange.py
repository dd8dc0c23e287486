"""Run the slot protocol in one thread, and execute its effects on the control plane and the data plane."""

import logging
import queue
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.collectives import first_line
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.control_plane import PEER_TIMEOUT_S, WATCH_S, Outbox
from torchtitan_diloco.exchange.gloo.data_plane import GlooDataPlane
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.exchange.peer.messages import (
    Abandon,
    Effect,
    Epoch,
    Finished,
    Message,
    Offer,
    Phase,
    Renew,
    Send,
    Transfer,
)
from torchtitan_diloco.exchange.peer.protocol import SlotProtocol
from torchtitan_diloco.exchange.traffic import Traffic
from torchtitan_diloco.exchange.transport import Hello, Merge, Outcome, Waiting
from torchtitan_diloco.outer.outage import STUCK_S
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.state import OuterStep
from torchtitan_diloco.util.phases import timed
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time

logger = logging.getLogger(__name__)

TICK_S = 1.0  # retransmission interval
BLOCKED_S = 10.0
"""A transfer among live islands is stuck after this long without a byte. On a slow link, one message takes seconds."""


class _Wait(NamedTuple):
    """What the oldest open slot lacks. ``is_interrupted`` means that a transfer has failed or a new epoch is needed."""

    slot: int
    phase: Phase
    islands: tuple[int, ...]
    is_interrupted: bool


class SlotExchange:
    """Exchanges slots with peers. Only the exchange thread runs the protocol; other threads post events and poll.

    It lives on rank 0. Merges and outer steps run in the exchange thread too, and each transfer has a thread of its
    own. Until ``stop``, an offered slot ends with one outcome, or ``result`` raises the reason why it cannot.

    Attributes:
        waiting: The island's current wait.
        confirming: Whether the oldest open slot awaits only confirmations.
        blocked_s: The time since the last commit for which slots have lacked a header or repeated a failed transfer.
        unmerged_timeout_s: After this much of that time, the island reports the peers that it waits for; 0 means never.
    """

    def __init__(self, host: str, config: TransportConfig, merge: Merge, connection: Connection) -> None:
        self._merge = merge
        self._connection = connection
        self.traffic = Traffic(time.monotonic)
        self.data_plane = GlooDataPlane(
            host,
            config.exchange_timeout_s,
            config.max_bytes_per_s,
            self.traffic,
            config.streams or 1,
            connection.is_stalled,
            lambda member: peer.store if (peer := self._peer(member)) else "",
            key=connection.key,
        )
        self._outbox: Outbox | None = None
        self._events: queue.SimpleQueue[Callable[[], list[Effect]]] = queue.SimpleQueue()
        self._offered: dict[int, tuple[float, Header]] = {}
        self._outcomes: dict[int, Outcome] = {}
        self._fault: Exception | None = None
        self._changed = threading.Condition()
        self._interruption = ""  # why the others may have continued without this island
        self._stopped = False
        self.waiting: Waiting | None = None
        self.confirming = False
        self.blocked_s = 0.0
        self.unmerged_timeout_s = 0.0
        self._failed_s = 0.0  # the part of ``blocked_s`` up to the latest failed slot
        self._blocked_at: float | None = None
        self._members: tuple[Member, ...] = ()
        self._wait: _Wait | None = None

    def open(self, hello: Hello, on_outcome: Callable[[Header, Outcome], None]) -> None:
        """Accept events, which queue until ``start``. ``on_outcome`` sees each outcome before ``result`` returns it."""
        self._me = hello.member
        self._on_outcome = on_outcome
        self._protocol = SlotProtocol(self._me, self._merge)
        self._outbox = Outbox(self._me, partial(self._connection.key.ticket, hello.run_id), PEER_TIMEOUT_S)

    def start(self) -> None:
        start_thread("exchange", self._process_events, on_failure=self._on_thread_failure)

    def flush(self) -> None:
        """Wait until the queued control messages are sent."""
        if self._outbox is not None:
            self._outbox.flush(PEER_TIMEOUT_S)

    def stop(self) -> None:
        """End the exchange thread and the control connections. The data plane stays open."""
        self._stopped = True
        if self._outbox is not None:
            self._outbox.close()

    # ---- called by the transport -----------------------------------------------------------------------------------

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        self._offered[header.slot] = time.monotonic(), header
        self.traffic.open(header.slot)
        self._events.put(partial(self._protocol.offer, header, unsharded(payload), outer_step, payload))

    @property
    def has_offers(self) -> bool:
        """Whether the island has yet to collect the outcome of any slot that it has offered."""
        return bool(self._offered or self._outcomes)

    def has_result(self, slot: int) -> bool:
        return slot in self._outcomes

    def peek(self, slot: int, timeout_s: float) -> Outcome | None:
        """Wait for a slot's outcome, and leave it for ``result``."""
        with self._changed:
            self._changed.wait_for(lambda: self.has_result(slot) or self._fault is not None, timeout_s)
            if self._fault is not None:
                raise self._fault
            return self._outcomes.get(slot)

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        self.peek(slot, timeout_s)
        return self._outcomes.pop(slot, None)

    def is_stuck(self, waited_s: float) -> bool:
        """Implement ``Transport.is_stuck``. A slow link or a slow island that makes progress is no fault."""
        wait = self._wait
        links = self._connection.links
        if wait is None:
            return False
        if waited_s >= WATCH_S:
            links.watch(wait.islands)
        if wait.phase is Phase.HEADERS:  # the island may have noticed the fault during the overlap
            if not links.silent().keys().isdisjoint(wait.islands):  # a dead process refuses the probe at once
                return True
            waited_s = max(waited_s, WATCH_S + links.watched_s)
        quiet_s = self.traffic.quiet_s(wait.slot)
        if min(waited_s, quiet_s) < STUCK_S:
            return False
        if wait.is_interrupted or (wait.phase is Phase.BULK and quiet_s >= BLOCKED_S):
            return True
        needs_steps = wait.phase is Phase.HEADERS
        return any(links.stalled_s(island, needs_steps=needs_steps) >= STUCK_S for island in wait.islands)

    def has_sent(self, slot: int) -> bool:
        return slot in self._protocol.transferred

    def withdraw(self) -> None:
        self._events.put(self._protocol.withdraw)

    def skip_to(self, slot: int) -> None:
        self._events.put(partial(self._protocol.skip_to, slot))

    def report_wait(self, waiting: Waiting | None) -> None:
        """Report a wait outside of slots, or its end."""
        self.waiting = waiting

    # ---- called by the control server ------------------------------------------------------------------------------

    def deliver(self, sender: Member, message: Message) -> None:
        self._events.put(partial(self._protocol.receive, sender, message))

    def first_with(self, member: Member) -> Future[int | None]:
        """Query the exchange thread after any queued membership changes. Return None if ``member`` is not admitted yet."""
        answer: Future[int | None] = Future()

        def look() -> list[Effect]:
            epoch = self._protocol.epoch
            if answer.set_running_or_notify_cancel():
                known = epoch is not None and member in epoch.members
                answer.set_result(self._protocol.first_with(member) if known else None)
            return []

        self._events.put(look)
        return answer

    # ---- called by the connection ----------------------------------------------------------------------------------

    def enter(self, epoch: Epoch) -> None:
        self._events.put(partial(self._protocol.enter, epoch))

    def interrupt(self, why: str) -> None:
        """Abort transfers after peers continued without this island; they would only waste the peers' bandwidth."""
        logger.warning("%s; aborting its open exchanges", why)
        self.data_plane.interrupt()
        self._interruption = why
        self._events.put(list)  # an event without effects, which wakes the exchange thread

    def fail(self, fault: Exception) -> None:
        """Make ``result`` raise ``fault``."""
        with self._changed:
            self._fault = fault
            self._changed.notify_all()

    # ---- exchange thread -------------------------------------------------------------------------------------------

    def _on_thread_failure(self, error: BaseException) -> None:
        """End the wait for a slot at once, and then any other wait of the island."""
        if isinstance(error, Exception):
            self.fail(error)
        end_training_unless(lambda: self._stopped)(error)

    def _process_events(self) -> None:
        """Feed events to the protocol and execute its effects."""
        due = time.monotonic() + TICK_S
        while not self._stopped:
            try:
                event = self._events.get(timeout=max(0.0, due - time.monotonic()))
            except queue.Empty:
                event = self._protocol.tick
                due = time.monotonic() + TICK_S
            self._handle_interruption()
            for effect in event():
                self._perform(effect)
            event = effect = None  # type: ignore[assignment]  # they hold payloads, and the next may take a second
            self._update_waiting()
        # This object is part of reference cycles, and the island may join again with a new one.
        self._protocol.offers.clear()
        self._outcomes.clear()

    def _handle_interruption(self) -> None:
        """Handle a stall before other events, which may refer to attempts that peers have aborted."""
        while self._connection.is_stalled():  # the detector thread is about to report it
            time.sleep(0.01)
        if self._interruption:
            why = self._interruption
            self._interruption = ""
            for effect in self._protocol.lost_touch(why):
                self._perform(effect)

    def _count_blocked_time(self, waited: tuple[Offer, list[int]] | None) -> None:
        """Update ``blocked_s``, and tell the connection which islands are overdue. See ``control_plane.overdue_island``."""
        now = time.monotonic()
        if self._blocked_at is not None:
            self.blocked_s += min(now - self._blocked_at, 2 * TICK_S)  # without stalls of this process
        members = self._connection.members()
        notes = (p.note for p in self._connection.membership.peers if p.member in members)
        is_anyone_healing = any(note and note.is_downloading for note in notes)
        if members != self._members or is_anyone_healing:
            self._members = members
            self.blocked_s = self._failed_s = 0.0
        # A slot's first transfer may take as long as it needs, because gloo times out if it stops advancing.
        is_blocked = waited is not None and (waited[0].phase is Phase.HEADERS or waited[0].broken)
        self._blocked_at = now if is_blocked else None
        overdue: list[int] = []
        if waited and is_blocked and 0 < self.unmerged_timeout_s < self.blocked_s:
            offer, awaited = waited
            # A failed transfer does not show whose ports are closed.
            overdue = [member.island for member in members] if offer.broken else awaited
        self._connection.overdue = tuple(overdue)

    def _update_waiting(self) -> None:
        waited = self._protocol.waiting_for()
        self._count_blocked_time(waited)
        self.confirming = waited is not None and waited[0].confirming
        if waited is None:
            self._wait = None
            self._connection.awaited = ()
            return
        offer, islands = waited
        late = tuple(islands) if offer.phase is Phase.HEADERS else ()
        is_interrupted = offer.epoch is None or bool(offer.broken)
        self._wait = _Wait(offer.slot, offer.phase, tuple(islands), is_interrupted)
        offered_at, _ = self._offered[offer.slot]
        if late and time.monotonic() - offered_at >= WATCH_S:
            self._connection.links.watch(late)
        self._connection.awaited = late
        target = tuple(islands) or "membership"
        before = self.waiting
        since = (
            before.since if before and (before.target, before.slot) == (target, offer.slot) else time.time()
        )
        peers = self._connection.membership.peers
        addresses = ", ".join(f"island {p.island} is {p.url}" for p in peers if p.island in islands)
        waiting = Waiting(target, since, f"{offer.phase.value} of slot {offer.slot}", offer.slot, late=late)
        self.waiting = waiting.more(addresses)

    def _peer(self, member: Member) -> Peer | None:
        return next((p for p in self._connection.membership.peers if p.member == member), None)

    def _perform(self, effect: Effect) -> None:
        assert self._outbox is not None
        if isinstance(effect, Send):
            if (peer := self._peer(effect.to)) is not None:
                self._outbox.send(effect.to, peer.url, effect.message)
        elif isinstance(effect, Transfer):
            self.traffic.expect(effect.attempt[0], sum(effect.traffic(self._me)))
            start_thread("bulk", self._transfer, effect, on_failure=self._on_thread_failure)
        elif isinstance(effect, Abandon):
            # Its thread ends before its next message, or with its connections; its result is ignored.
            self.data_plane.abandon(effect.attempt)
        elif isinstance(effect, Renew):
            self._connection.membership.renew()
        elif isinstance(effect, Finished):
            self._finish(effect.outcome)

    def _finish(self, outcome: Outcome) -> None:
        self.waiting = None
        self._connection.links.watch(())
        if outcome.empty:  # it needs no transfer, so it does not show that one would succeed again
            self.blocked_s = self._failed_s
        elif outcome.status == "failed":
            self._failed_s = self.blocked_s
        else:
            self.blocked_s = self._failed_s = 0.0
        self.data_plane.settled(outcome.slot)
        if outcome.status in ("failed", "withdrawn"):
            self.data_plane.failed(outcome.slot)
        sent, received = self.traffic.close(outcome.slot)
        began, header = self._offered.pop(outcome.slot)
        outcome = replace(outcome, recorded=outcome.participants)
        # Healing peers get the result now, up to ``overlap`` steps before training applies it.
        self._on_outcome(header, outcome)
        outcome = replace(
            outcome, exchange_s=time.monotonic() - began, bytes_sent=sent, bytes_received=received
        )
        with self._changed:
            self._outcomes[outcome.slot] = outcome
            self._changed.notify_all()

    def _transfer(self, transfer: Transfer) -> None:
        """Run one transfer stage in its own thread, because a stalled peer blocks gloo for the whole timeout."""
        try:
            first = transfer.members[0]  # serves the store
            if (peer := self._peer(first)) is None:
                raise RuntimeError(f"island {first.island} is gone")
            with timed("wire"):
                payloads = self.data_plane.exchange(self._me, transfer, peer.store)
        except RuntimeError as error:
            reason = first_line(error)
            logger.warning("payload transfer of slot %d failed: %s", transfer.attempt[0], reason)
            self._events.put(partial(self._protocol.bulk_failed, transfer.attempt, reason))
        else:
            self._events.put(partial(self._merge_payloads, transfer.attempt, payloads))

    def _merge_payloads(self, attempt: tuple[int, str], payloads: dict[int, torch.Tensor]) -> list[Effect]:
        self._wait = None  # the merge of a large model takes seconds
        return self._protocol.bulk_done(attempt, payloads)
