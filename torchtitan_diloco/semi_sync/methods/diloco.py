"""DiLoCo and streaming DiLoCo: inner steps, then deltas are merged and an outer optimizer moves the anchor.

DiLoCo: arXiv 2311.08105, Algorithm 1. Streaming DiLoCo: arXiv 2501.18512, in fragments and while training goes on.
"""

import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.kernels.flat_view import whole
from torchtitan_diloco.outer.optim.lr_schedule import Schedule
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.semi_sync.base import register_semi_sync
from torchtitan_diloco.semi_sync.outer_loop import POLL_S, OuterLoop
from torchtitan_diloco.semi_sync.pending import OverdueSnapshot, PendingSync, trace_round
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps
from torchtitan_diloco.semi_sync.waiting import report

logger = logging.getLogger(__name__)

REMIND_S = 60.0


@register_semi_sync("diloco")
class DiLoCo(OuterLoop):
    """Streaming DiLoCo (arXiv 2501.18512); with one fragment and no overlap it is DiLoCo.

    Every fragment is sent once in ``sync_every`` inner steps, one after the other. Its merged result is applied ``overlap``
    steps later, while training goes on: local = alpha * local + (1 - alpha) * new anchor.

    Where nobody can tell the result when it is due (``Transport.is_cut_off``), training goes on without it, and what is
    learnt from then on stays on top of it when it comes. The fragment is sent again only after that.
    """

    retry_s = POLL_S
    reminded = -math.inf
    """When people were last told that training goes on without a result."""

    def make_optimizer(self) -> OuterSGD:
        outer = self.setup.config.outer
        if outer.name != "sgd":
            raise UserError(f'semi_sync.outer.name: "{outer.name}" is not an outer optimizer; there is "sgd"')
        schedule = Schedule(outer.schedule, outer.min_lr_factor, self.clock)
        return OuterSGD(outer.lr, outer.momentum, outer.nesterov, schedule)

    def after_inner_step(self, step: int, tokens: int) -> int:
        step = self.keep_up(step)
        self.count(step, tokens)
        return self.exchange(step)

    def count(self, step: int, tokens: int) -> None:
        """Account for an inner step."""
        self.steps = [steps + 1 for steps in self.steps]
        self.tokens = [seen + tokens for seen in self.tokens]
        self.data.stepped(self.outer)
        if self.transport:
            self.transport.progress(self.clock.progress(step))

    def exchange(self, step: int, at_once: bool = False) -> int:
        """Apply what is due after ``step``, then send what is due (in this order); training waits only for the former.

        at_once: apply everything. Without data to read, the island goes on listening, from slot to slot, until a committed
        one gives it some. Returns the step to go on from.
        """
        self.withdrawn = False
        step = self._exchange(step, at_once)
        while self.data.idle and step < self.clock.last_step and not self.withdrawn:
            due = max(step, self.clock.due(self.next_slot))
            log_skipped_steps(self.setup, step, due, "no data shard is assigned to it until a slot commits")
            step = self._exchange(due, at_once=True)
            if self.transport:
                self.transport.progress(self.clock.progress(step))
        self.data.weigh(self.amending.weights(self.next_slot))
        return step

    def _exchange(self, step: int, at_once: bool) -> int:
        step = self.apply(step, at_once)
        while (
            self.next_slot < self.clock.reached(step)
            and not self.withdrawn
            and not self._is_under_way(self.clock.fragment_of(self.next_slot))
        ):
            if self.group.any(self.setup.drain.is_set(exchange=True)):
                self.withdrawn = True  # before it has begun
                break
            with self.setup.drain.during("snapshot"):
                self.send(self.next_slot)
            self.next_slot += 1
            step = self.apply(step, at_once)
        return step

    def apply(self, step: int, at_once: bool = False) -> int:
        """Wait for the outcomes that are due after ``step`` and act on them. Returns the step to go on from."""
        at_once = at_once or step >= self.clock.last_step
        while self.flights and (at_once or self._is_due(self.flights[0], step)):
            began, flight = time.monotonic(), self.flights[0]
            # Where shards change hands at slots, what was learnt on top of one would be others' to read.
            patient = at_once or self.hand_over
            outcome = Outcome(flight.slot, "committed") if flight.landed else self._outcome(flight, patient)
            if outcome.status == "open":
                self._go_on_without([f for f in self.flights if self._is_due(f, step)])
                flight.stall_s += time.monotonic() - began
                return step
            with self.setup.drain.during("apply"):
                step = self.settle(outcome, step, began)
        return step

    def _is_due(self, flight: PendingSync, step: int) -> bool:
        """Whether its result is to be applied: at the latest when its fragment is sent again, whatever H has become."""
        return flight.apply_at <= step or self.clock.reached(step) > flight.slot + len(self.fragments)

    def _is_under_way(self, fragment: int) -> bool:
        return any(flight.fragment == fragment for flight in self.flights)

    def _go_on_without(self, due: list[PendingSync]) -> None:
        for flight in (flight for flight in due if flight.overdue is None):
            index = flight.fragment
            values = self.parameters.snapshot(self.fragments[index])
            flight.overdue = OverdueSnapshot(values, self.steps[index], self.tokens[index])
        if self.transport and time.monotonic() - self.reminded >= REMIND_S:
            self.reminded = time.monotonic()
            if waiting := self.transport.waiting():
                report(self.setup.trace, waiting)
            slots = ", ".join(str(flight.slot) for flight in due)
            logger.warning("training goes on without the result of slot %s, until it comes", slots)

    def send(self, slot: int) -> None:
        """Offer the delta of the slot's fragment, as it is now."""
        began = time.monotonic()
        index = self.clock.fragment_of(slot)
        fragment = self.fragments[index]
        local = self.parameters.present(fragment)
        flight = PendingSync(slot, index, self.clock.due(slot) + self.setup.config.overlap)
        self.flights.append(flight)
        self.flights.sort(key=lambda f: f.slot)
        if self.group.is_gateway:
            assert self.outer is not None and self.transport is not None and local is not None
            if self.setup.dump_sends:
                self._dump(f"slot-{slot:06d}", [(index, whole(local))])
            state = self.outer.states[index]
            flight.version = state.version
            delta = PseudoGradient(fragment, state.anchor, local)
            payload = self.wire.encode(index, slot, delta)
            if not delta.finite:
                payload = self.wire.blank(index)
            header = Header(
                island=self.setup.island,
                slot=slot,
                fragment=index,
                version=state.version,
                digest=state.digest,
                lineage=state.lineage,
                tokens_total=state.tokens,
                steps=self.steps[index],
                tokens=self.tokens[index],
                finite=delta.finite,
                asked=self.amending.wanted(slot, self.clock, self.data.sources()),
                **self.data.header(self.outer),
            )
            flight.finite = header.finite
            self.transport.offer(header, payload, self.outer.outer_step(index, slot))
        flight.stall_s = time.monotonic() - began

    def poll(self, flight: PendingSync, patient: bool) -> Outcome | None:
        """The outcome of a flight, if it is known; on the gateway. patient: else it is "open" where that may take long."""
        assert self.transport is not None and self.outer is not None
        cut_off = not patient and self.transport.is_cut_off
        outcome = self.transport.result(flight.slot, 0.0 if cut_off else POLL_S)
        if outcome is None:
            return Outcome(flight.slot, "open") if cut_off else None
        if outcome.status == "committed" and self.outer.states[flight.fragment].version != flight.version:
            outcome = replace(outcome, status="behind", reason="taken from another island meanwhile")
        committed = outcome.status == "committed"
        counted = committed and self.setup.island in outcome.participants
        self.wire.settle(flight.fragment, flight.slot, committed, counted)
        parent, positions = self.outer.lineage, dict(self.outer.positions)
        outcome.apply(self.outer, flight.fragment)
        if committed:
            self.data.committed(parent, positions, self.outer, outcome)
        self.transport.publish(self.outer)
        return replace(outcome, advance=None)

    def settle(self, outcome: Outcome, step: int, began: float) -> int:
        """Act on the first flight's outcome, on all ranks."""
        flight = self.flights.pop(0)
        index = flight.fragment
        failed = outcome.status == "failed" and self.steps[index] > 0
        self.failures = self.failures + 1 if failed else 0
        if outcome.status == "committed":
            self.take_over(flight)
            if outcome.asked:
                self._follow(self.group.broadcast(self.outer.amendments if self.outer else None))
        elif outcome.status == "behind":
            entries = self.entries
            step = self._take_state(self._heal, step, [flight])
            if self.group.broadcast(
                self.outer and (self.outer.slot <= flight.slot and self.entries == entries)
            ):
                # Whoever is past it has not published it yet, or is gone: ask again.
                time.sleep(self.retry_s)
                self.send(flight.slot)
        elif outcome.status == "withdrawn":
            self.withdrawn = True
            self.next_slot = min(self.next_slot, flight.slot)
        if outcome.status in ("committed", "failed") and not self.group.broadcast(flight.finite):
            self._throw_away()
            if self.hand_over and outcome.status == "failed":
                self.data.discard(self.outer)
        if self.hand_over:
            self.data.settle(self.outer, outcome)
        if outcome.status != "withdrawn" and not flight.landed:
            self._trace_round(flight, outcome, flight.stall_s + time.monotonic() - began)
        self._require_hope(outcome.reason)
        return step

    def take_over(self, flight: PendingSync) -> None:
        """Train on from the new anchor, as if it had come in time."""
        index, overdue, alpha = flight.fragment, flight.overdue, self.setup.config.mix_alpha
        if overdue is None:
            return self.begin_at_anchor(index, alpha)
        self.reminded = -math.inf
        fragment = self.fragments[index]
        now = self.parameters.snapshot(fragment)
        if now is not None and self.outer is not None and overdue.values is not None:
            now.sub_(overdue.values).add_(self.outer.states[index].anchor.lerp(overdue.values, alpha))
        self.parameters.scatter(fragment, now)
        self.steps[index] -= overdue.steps
        self.tokens[index] -= overdue.tokens

    def _throw_away(self) -> None:
        """This island's state is not finite. Only such is thrown away, but all of it: what stayed would spoil the rest."""
        for flight in self.flights:
            flight.overdue = None  # from here on there is something to keep again
        for i in range(len(self.fragments)):
            self.begin_at_anchor(i)
        if self.setup.replica is not None:
            self.setup.replica.drop_moments()

    def _require_hope(self, reason: str) -> None:
        """Whatever keeps slots from committing, GPU hours are not spent on it for ever."""
        most = self.setup.config.max_failed_slots
        if most and self.failures >= most:
            raise UserError(
                f"semi_sync.max_failed_slots = {most}: so many slots in a row have failed, the last one because {reason}; "
                "remove the cause, or raise it (0 = no limit)"
            )

    def pause(self) -> None:
        """What has committed all the same is applied when it would have been: after the restart, nothing is different.

        What was still on its way is given up, and sent anew from where the island goes on.
        """
        step, landed = self.setup.trace.step, []
        while self.flights:
            flight = self.flights[0]
            if not flight.landed:
                self._withdraw()
                outcome = self._outcome(flight)
                if outcome.status == "behind":  # and will see to it when it is back
                    outcome = replace(outcome, status="withdrawn")
                early = outcome.status == "committed" and not self._is_due(flight, step)
                if not early or not self.group.broadcast(flight.finite):
                    self.settle(outcome, step, time.monotonic())
                    continue
                self._trace_round(flight, outcome, flight.stall_s)
                flight.landed = True
            landed.append(self.flights.pop(0))
        self.flights = landed

    def _outcome(self, flight: PendingSync, patient: bool = True) -> Outcome:
        phase: Callable[[], Phase] = lambda: (
            "confirm" if self.transport and self.transport.confirming else "offer"
        )
        return self._wait(partial(self.poll, flight, patient), self._withdraw, phase)

    def _trace_round(self, flight: PendingSync, outcome: Outcome, stall_s: float) -> None:
        if self.outer is not None:
            state, method = self.outer.states[flight.fragment], self.setup.config.method
            trace_round(self.setup.trace, method, flight.fragment, state, outcome, stall_s)
