"""The gateway's part of a sync, in order.

OutgoingDelta.send         1. subtract, 2. encode
Transport.offer            3. exchange, 4. merge, 5. step, in the transport's threads while the island trains on
StreamingGateway.poll      6. commit
"""

import logging
import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch

from torchtitan_diloco.exchange.transport import LineageSuperseded, Outcome, Transport
from torchtitan_diloco.island.data_path import Gather, gathered
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.outage import Outage, is_carried, latest
from torchtitan_diloco.outer.outcome import IDLE, Failure
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.sharded import map_parts
from torchtitan_diloco.outer.slots import SKIP_RATIO
from torchtitan_diloco.outer.state import OuterStep
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.gateway_calls import report_waiting
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard, round_fields
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import Content, Measurement, PendingSync, Submission, trace_round
from torchtitan_diloco.semi_sync.session import POLL_S, Session
from torchtitan_diloco.semi_sync.wait_rules import WaitRules
from torchtitan_diloco.util import write_behind
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

REJECTED = "was an outlier or not finite"
FIRST_POLL_S = 0.1
EMPTY_SLOTS_S = 1.0  # how long an island waits for the empty slots of a backlog, between two steps
REMIND_S = 60.0  # seconds between warnings during an outage

Subtract = Callable[[torch.Tensor], PseudoGradient]


@dataclass(frozen=True, slots=True, kw_only=True)
class OutgoingDelta:
    """A delta on its way to the transport. It runs on the gateway's data path, while the island may train on.

    It holds what it needs of the outer state as of the send, and reports back only through ``measured``.

    Attributes:
        subtract: Collects the ranks' shards, and sets up the anchor minus those. ``DiLoCo.send`` defines it. None if
            the sync is empty.
        moments: Collect the ranks' shards of the optimizer moments.
        outer_step: Computes the new anchor from the merged delta. The transport holds it until the slot ends, so it must
            not refer to the delta's buffers.
        vouched: ``Verdict.vouched`` at the send.
    """

    content: Content
    vouched: bool
    header: Header
    anchor: torch.Tensor
    subtract: Subtract | None
    moments: Mapping[str, Gather]
    outer_step: OuterStep
    wire: Compressor
    guard: DeltaGuard
    transport: Transport
    measured: Future[Measurement] = field(default_factory=Future)

    def send(self) -> None:
        index = self.header.fragment
        slot = self.header.slot

        if self.content is not Content.DELTA or self.subtract is None:
            self._discard_shards()
            finite = True
            report = self.guard.report(index, 0.0, 0, self.header.version, [self.anchor])
            payload = self.wire.blank(index, slot)
        else:
            # 1. Set up the subtraction, which the encoder runs tile by tile in ``PseudoGradient.read``.
            delta = self.subtract(self.anchor)
            moments = {name: gathered(gather) for name, gather in self.moments.items()}
            are_moments_finite = all(all(map_parts(is_finite, moment)) for moment in moments.values())

            # 2. Encode. Only then are the delta's norm and finiteness known.
            payload = self.wire.encode(index, slot, delta, **moments)
            finite = delta.finite and are_moments_finite
            norm = math.sqrt(delta.square)
            report = self.guard.report(
                index, norm, self.header.steps, self.header.version, [self.anchor], self.vouched
            )
            if not finite:
                payload = self.wire.blank(index, slot)
            del delta, moments  # the merge can then reuse their buffers
        self.measured.set_result(Measurement(finite, report))

        # 3. Exchange, 4. merge and 5. step. Over gloo, ``SlotExchange.offer`` leads to ``SlotProtocol.bulk_done``.
        header = replace(self.header, finite=self.header.finite and finite, guard=report)
        write_behind.flush()  # the token account must have a delta before it leaves
        self.transport.offer(header, payload, self.outer_step)

    def _discard_shards(self) -> None:
        # The other ranks send their shards in any case, so the gateway has to receive them.
        if self.subtract is not None:
            self.subtract(self.anchor)
        for gather in self.moments.values():
            gather()


class SlowestPace(NamedTuple):
    """Where the slowest island is, in a run whose islands all train every step.

    A faster island usually waits for it at each slot, and keeps to that pace in an outage too. The slowest would otherwise
    have to skip the steps in between, or train them all without a merge.

    Attributes:
        step, at: The inner step and the ``time.monotonic()`` at which the latest result arrived in time.
        step_s: The slowest island's time per step of this one, or 0 if none is slower.
    """

    step: int = 0
    at: float = 0.0
    step_s: float = 0.0

    def lead_s(self, step: int) -> float:
        """Return the seconds until the slowest island reaches ``step``."""
        return max(0.0, self.at + (step - self.step) * self.step_s - time.monotonic())


class StreamingGateway:
    """Offers deltas and receives outcomes in the gateway's training thread. No method is a collective.

    An outcome enters the error feedback, the outer state, the token account and the ledger in one call, so that no
    checkpoint sees it in only some of them.
    """

    def __init__(self, loop: LoopState, session: Session) -> None:
        self._loop = loop
        self._setup = loop.setup
        self._session = session
        self._rules = WaitRules(loop)
        self._reminded = -math.inf  # monotonic time of the last warning about an overdue result
        # By fragment: ``Outage.passed`` when the guard began to withhold it.
        self._withheld: dict[int, int] = {}
        self._first_poll = (0, 0.0)  # the step after which the island has last polled, and when it began to
        self._slowest = SlowestPace()

    @property
    def transport(self) -> Transport:
        assert self._session.transport is not None
        return self._session.transport

    def offer(self, flight: PendingSync, subtract: Subtract | None, moments: Mapping[str, Gather]) -> None:
        """Write the header now, and leave the rest to the data path. Sets the ``submission`` of ``flight``."""
        loop = self._loop
        slot = flight.slot
        index = flight.fragment
        outer = self._session.state
        asked = loop.amendments_for(slot)
        samples = loop.data.header(outer, interval=loop.own_interval(slot))
        header = self._session.header(
            index, slot, loop.counters, finite=True, asked=asked, heads=outer.heads, **samples
        )
        passed = loop.activity.outage.passed if loop.activity else 0
        if flight.is_withheld:
            self._withheld.setdefault(index, passed)
            # A slot that reassigns the shards skips the samples of an unusable delta. Otherwise a later header does.
            steps = max(1, header.steps) if loop.data.reassigns else 0
            header = replace(header, steps=steps, tokens=0, finite=not steps)
        elif flight.is_empty:
            header = replace(header, steps=0, tokens=0, postpones=flight.content is Content.POSTPONEMENT)
        else:
            # After `amend` has shortened the sync interval, a fragment's next delta still has the earlier length.
            interval = max(loop.own_interval(slot), loop.own_interval(max(0, slot - len(loop.fragments))))
            # The guard's wait also makes a delta long, but that is no outage.
            was_only_withheld = self._withheld.pop(index, None) == passed
            if is_carried(header.steps, interval) and not was_only_withheld:
                header = replace(header, is_carried=True)
        is_permanent = not loop.data.reassigns and flight.content is Content.DELTA
        positions = header.positions if is_permanent else None
        loop.token_account.send(index, slot, header.tokens, positions, header.version + 1)
        outgoing = OutgoingDelta(
            content=flight.content,
            vouched=loop.loss_guard.verdict.vouched,
            header=header,
            anchor=outer.states[index].anchor,
            subtract=subtract,
            moments=moments,
            outer_step=loop.data_path.prefetching(outer.fragments[index], outer.outer_step(index, slot)),
            wire=self._session.wire,
            guard=self._session.guard,
            transport=self.transport,
        )
        flight.version = header.version
        resets = self._session.guard.resets
        flight.submission = Submission(outgoing.measured, loop.data_path.submit(outgoing.send), resets)

    def poll(self, flight: PendingSync, step: int, patient: bool) -> Outcome | None:
        """Wait briefly for the slot's outcome, apply it to the outer state and return it; return None while it is unknown.

        Unless ``patient``, return an "open" outcome if the island should train on from ``step``.
        """
        outer = self._session.state
        index = flight.fragment
        if self._loop.activity:
            self._loop.activity.mark()
        submission = _submission_of(flight)
        if not wait([submission.offered], POLL_S).done:
            return None
        submission.offered.result()  # raises the data path's error
        flight.finite = submission.measured.result().finite
        outage = self.follow_outage(step)
        may_train_on = not (patient or outage.is_ending or self._must_wait(flight, step))
        is_stuck = may_train_on and self._is_stuck(submission)
        trains_on = is_stuck or (may_train_on and self._is_backlog(outage, flight, step))
        # Short waits come first, so that short stalls have a cause too.
        timeout_s = min(POLL_S, max(FIRST_POLL_S, submission.polled_s / 4))
        if trains_on:  # the rest of a lead over the slowest island is spent waiting for the result
            lead_s = self._slowest.lead_s(step)
            trains_on = lead_s <= timeout_s
            timeout_s = min(timeout_s, lead_s)
        try:
            if self._session.must_rejoin():
                raise LineageSuperseded("the run is rolled back")
            submission.polled_s += timeout_s
            outcome = self.transport.result(flight.slot, timeout_s)
        except LineageSuperseded as reason:
            return Outcome(flight.slot, "behind", reason=str(reason))
        if outcome is None:
            self._count_wait(submission, timeout_s)
            if is_stuck:
                self._note_stuck(flight, step)
            return Outcome(flight.slot, "open") if trains_on else None
        if outcome.status == "committed" and outer.states[index].version != flight.version:
            # A heal has replaced the anchor from which this result was computed.
            outcome = replace(outcome, status="behind", reason="taken from another island meanwhile")
        if flight.is_withheld and outcome.failure is Failure.NO_FINITE_DELTA:
            # ``offer`` has marked the withheld delta as not finite only to have its samples skipped.
            outcome = replace(outcome, **IDLE._asdict())
        self._reminded = -math.inf  # any outage has ended
        if self._loop.trains_every_step and not flight.is_overdue and not flight.is_empty:
            self._measure_pace(outage, step)
        self._commit(flight, outcome)
        # The outcome is broadcast, and the anchor reaches the ranks through the data path instead.
        return replace(outcome, advance=None)

    def _must_wait(self, flight: PendingSync, step: int) -> bool:
        """Return whether further steps without the result would change what the run learns."""
        # A peer's fault ends with its timeout, but the hub or the Lighthouse can be away for hours.
        if not self.transport.lacks_coordinator:
            return False
        rules = self._rules
        return rules.delays_stage(step, flight.slot) or rules.exceeds_unmerged_share(step, flight.slot)

    def _measure_pace(self, outage: Outage, step: int) -> None:
        """Note that all islands are level after ``step``, and how fast the slowest goes on from there."""
        if (activity := self._loop.activity) and activity.interval:
            step_s = outage.interval_s / activity.interval
            is_slower = step_s > SKIP_RATIO * activity.step_s
            self._slowest = SlowestPace(step, time.monotonic(), step_s if is_slower else 0.0)

    def _is_stuck(self, submission: Submission) -> bool:
        if submission.awaited_at is None:
            submission.awaited_at = time.monotonic()
        waited_s = time.monotonic() - submission.awaited_at
        return self.transport.is_cut_off or bool(self._loop.activity and self.transport.is_stuck(waited_s))

    def _is_backlog(self, outage: Outage, flight: PendingSync, step: int) -> bool:
        if self._first_poll[0] != step:
            self._first_poll = step, time.monotonic()
        # An empty slot takes only a round trip, and no delta is merged before all of them have passed.
        if flight.is_empty and time.monotonic() - self._first_poll[1] < EMPTY_SLOTS_S:
            return False
        clock = self._loop.clock
        due = clock.progress(flight.apply_at)
        return outage.is_backlog(due, clock.progress(step), clock.every(flight.slot))

    def follow_outage(self, step: int, own: Outage | None = None) -> Outage:
        """Return the latest outage that this island or a peer knows of after ``step``, including its ``own``."""
        activity = self._loop.activity
        if activity is None:
            return Outage()
        is_ending = self._rules.has_trained_enough(step)
        known = activity.outage._replace(is_ending=is_ending)
        outage = latest([known, own or Outage(), self.transport.outage_of_peers()])
        activity.outage = outage._replace(is_ending=is_ending, interval_s=0.0)
        return outage

    def _note_stuck(self, flight: PendingSync, step: int) -> None:
        self.follow_outage(step, Outage(stuck_at=self._loop.clock.progress(step)))
        if time.monotonic() - self._reminded >= REMIND_S:
            self._reminded = time.monotonic()
            if waiting := self.transport.waiting():
                report_waiting(self._setup.trace, waiting)
            logger.warning("training continues without the result of slot %d until it arrives", flight.slot)

    def _commit(self, flight: PendingSync, outcome: Outcome) -> None:
        """6. Make the outer step's result the fragment's state, or pass a slot that has failed."""
        outer = self._session.state
        index = flight.fragment
        committed = outcome.status == "committed"
        # A member gets the result even if its own delta was left out, and then keeps its residual and its pending tokens.
        counted = committed and self._setup.island in outcome.participants
        # A fragment with a snapshot may keep its residual, and only the heal shows whether its delta was merged.
        if not (outcome.status == "behind" and flight.snapshot):
            self._session.wire.settle(index, flight.slot, committed=committed, counted=counted)
        if counted and self._loop.activity:
            self._loop.activity.excluded_at = None
        parent = outer.lineage
        positions = outer.committed_positions()
        outcome.apply(outer, index)
        if committed:
            self._session.recipients = sorted(outcome.members)
        if committed or outcome.status == "failed":
            state = outer.states[index]
            self._loop.token_account.settle(index, flight.slot, counted, state.version, state.lineage)
            submission = _submission_of(flight)
            self._session.guard.settle(index, outcome, submission.measured.result().report, submission.resets)
        if committed:
            self._loop.data.committed(
                parent, positions, outer, outcome, REJECTED if outcome.rejected or flight.is_withheld else ""
            )
        self.transport.publish(outer)  # last, so that no peer heals from a half-committed state

    def _count_wait(self, submission: Submission, waited_s: float) -> None:
        """Book a wait to the islands that have yet to reach the slot."""
        if waiting := self.transport.waiting():
            for island in waiting.late:
                submission.late_s[island] = round(submission.late_s.get(island, 0.0) + waited_s, 3)

    def phase(self) -> Phase:
        """Called by signal handlers, also after the island has left."""
        return "confirm" if self._session.transport and self._session.transport.confirming else "offer"

    def withdraw(self) -> None:
        if self._session.transport:
            self._loop.data_path.flush()  # an offer that is still being encoded would escape the withdrawal
            self.transport.withdraw()

    def record(self, flight: PendingSync, outcome: Outcome, stall_s: float, **fields: Any) -> None:
        setup = self._setup
        submission = _submission_of(flight)
        if submission.late_s:
            fields["late_s"] = sorted(submission.late_s.items())
        state = self._session.state.states[flight.fragment]
        if flight.is_withheld:
            outcome = self._session.guard.with_withheld(outcome)
        elif flight.is_postponed_by(outcome):
            outcome = replace(outcome, reason="a later slot carries the steps of the outage")
        trace_round(
            setup.trace,
            setup.config.method,
            flight.fragment,
            state,
            outcome,
            stall_s,
            self._loop.data_path,
            **round_fields(submission.measured.result().report),
            **fields,
        )


def _submission_of(flight: PendingSync) -> Submission:
    assert flight.submission is not None
    return flight.submission
