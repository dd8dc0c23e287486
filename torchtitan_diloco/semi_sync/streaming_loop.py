"""The life cycle of a pending sync: offer, poll, finalize or withdraw. Shared by DiLoCo-style methods."""

import math
import time
from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import wait
from dataclasses import replace
from functools import partial

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.data_path import Gather, gathered
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.sharded import map_parts
from torchtitan_diloco.outer.state import OuterStep, OuterStepResult
from torchtitan_diloco.semi_sync import healing, shard_handover
from torchtitan_diloco.semi_sync.outer_loop import POLL_S, OuterLoop
from torchtitan_diloco.semi_sync.pending import PendingSync, trace_round


class StreamingLoop(OuterLoop):
    """An outer loop whose slots overlap with training. Subclasses decide what is sent and when it is applied."""

    retry_s = POLL_S
    reminded = -math.inf
    """Monotonic time of the last warning about an overdue result."""

    @abstractmethod
    def apply_and_send(self, step: int, at_once: bool) -> int:
        """Apply the due results, then send the due fragments. Return the step to continue from."""

    @abstractmethod
    def send(self, slot: int) -> None:
        """Add a pending sync for ``slot`` and offer the island's contribution."""

    def exchange(self, step: int, at_once: bool = False) -> int:
        """Run the slots due after ``step``, and further ones while the island has no data. Return the step to continue from.

        With ``at_once``, wait for all pending results, whether due or not.
        """
        self.withdrawn = False
        step = self.apply_and_send(step, at_once)
        step = shard_handover.wait_for_shards(self, step)
        self.data.weigh(self.amending.weights(self.next_slot))
        self.token_account.publish()
        return step

    def is_due(self, flight: PendingSync, step: int) -> bool:
        """Return whether a result is due: at the latest when its fragment is sent again, even if H was amended."""
        return flight.apply_at <= step or self.clock.reached(step) > flight.slot + len(self.fragments)

    def may_send(self, slot: int) -> bool:
        """Return whether the slot's fragment has no pending sync and the island is not draining. Collective."""
        fragment = self.clock.fragment_of(slot)
        if self.withdrawn or any(flight.fragment == fragment for flight in self.flights):
            return False
        self.withdrawn = self.group.any(self.setup.drain.is_set(exchange=True))
        return not self.withdrawn

    def offer_delta(
        self, flight: PendingSync, delta: Callable[[], PseudoGradient], **moments: Gather
    ) -> None:
        """Write the slot's header now, and have the data path compute, encode and offer the delta. Gateway only."""
        assert self.outer is not None and self.transport is not None
        slot, index = flight.slot, flight.fragment
        state = self.outer.states[index]
        flight.version = state.version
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
            finite=True,
            asked=self.amending.wanted(slot, self.clock, self.data.sources()),
            **self.data.header(self.outer),
        )
        self.token_account.send(index, slot, header.tokens, None if self.hand_over else header.positions)
        transport = self.transport
        outer_step = partial(self._step_and_prefetch, index, self.outer.outer_step(index, slot))

        def offer() -> None:
            payload, flight.finite = self._encode(index, slot, delta(), moments)
            transport.offer(replace(header, finite=flight.finite), payload, outer_step)

        flight.offered = self.data_path.submit(offer)

    def _encode(
        self, index: int, slot: int, delta: PseudoGradient, moments: dict[str, Gather]
    ) -> tuple[torch.Tensor, bool]:
        """Return the payload and whether it is usable."""
        flat = {name: gathered(gather) for name, gather in moments.items()}
        delta.finite &= all(all(map_parts(is_finite, moment)) for moment in flat.values())
        payload = self.wire.encode(index, slot, delta, **flat)
        return payload if delta.finite else self.wire.blank(index, slot), delta.finite

    def _step_and_prefetch(self, index: int, outer_step: OuterStep, merged: Merged) -> OuterStepResult:
        """Run in the transport's thread, so that the result reaches the ranks before it is due."""
        result = outer_step(merged)
        for values in (result.anchor, *merged.moments.values()):
            self.data_path.prefetch(self.fragments[index], values)
        return result

    def await_result(self, flight: PendingSync, at_once: bool) -> Outcome:
        """Wait for a slot's outcome. During an outage it is "open", unless training cannot continue without it."""
        if flight.landed:
            return Outcome(flight.slot, "committed")
        # If the slot reassigns shards, training past it would read samples that go to other islands.
        return self._outcome(flight, patient=at_once or self.hand_over)

    def poll(self, flight: PendingSync, patient: bool) -> Outcome | None:
        """Apply a slot's outcome to the outer state and return it; return None while it is unknown. Gateway only.

        Unless ``patient``, return an "open" outcome immediately when the transport is cut off.
        """
        assert self.transport is not None and self.outer is not None
        if not wait([flight.offered], POLL_S).done:
            return None
        flight.offered.result()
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
        if committed or outcome.status == "failed":
            state = self.outer.states[flight.fragment]
            self.token_account.settle(flight.fragment, flight.slot, counted, state.version, state.lineage)
        if committed:
            self.data.committed(parent, positions, self.outer, outcome)
        self.transport.publish(self.outer)
        return replace(outcome, advance=None)

    def settle(self, outcome: Outcome, step: int, began: float) -> int:
        """Finalize the oldest pending sync on all ranks. Return the step to continue from."""
        flight = self.flights.pop(0)
        index = flight.fragment
        failed = outcome.status == "failed" and self.steps[index] > 0
        self.failures = self.failures + 1 if failed else 0
        if outcome.status == "committed":
            self.take_over(flight)
            if flight.finite:
                self.count_lost(
                    "duplicate" if self.setup.island in outcome.contested else "overwrite", [index]
                )
            if outcome.asked:
                self._follow(self.group.broadcast(self.outer.amendments if self.outer else None))
        elif outcome.status == "behind":
            entries = self.entries
            step = self._take_state(self._heal, step, [flight])
            self.count_lost("stale")
            if self.group.broadcast(
                self.outer and (self.outer.slot <= flight.slot and self.entries == entries)
            ):
                # The island that is ahead has not published this slot yet, or has left: retry.
                time.sleep(self.retry_s)
                self.send(flight.slot)
        elif outcome.status == "withdrawn":
            self.withdrawn = True
            self.next_slot = min(self.next_slot, flight.slot)
        discarded = outcome.status in ("committed", "failed") and not flight.finite
        if discarded:
            healing.reset_non_finite(self)
        shard_handover.after_slot(self, outcome, discarded)
        if outcome.status != "withdrawn" and not flight.landed:
            self._trace_round(flight, outcome, flight.stall_s + time.monotonic() - began)
        self._check_failure_limit(outcome.reason)
        return step

    def _check_failure_limit(self, reason: str) -> None:
        """Raise UserError after ``max_failed_slots`` consecutive failed slots."""
        most = self.setup.config.max_failed_slots
        if most and self.failures >= most:
            raise UserError(
                f"semi_sync.max_failed_slots = {most}: that many slots in a row have failed, the last one because {reason}; "
                "fix the cause, or raise the limit (0 = no limit)"
            )

    def pause(self) -> None:
        """Withdraw uncommitted slots before a checkpoint; they are sent again after the restart.

        A slot that commits anyway is applied at its usual step, so that the restart does not change the result.
        """
        step, landed = self.setup.trace.step, []
        while self.flights:
            flight = self.flights[0]
            if not flight.landed:
                self._withdraw()
                outcome = self._outcome(flight)
                if outcome.status == "behind":  # heal after the restart
                    outcome = replace(outcome, status="withdrawn")
                early = outcome.status == "committed" and not self.is_due(flight, step)
                if not early or not flight.finite:
                    self.settle(outcome, step, time.monotonic())
                    continue
                self._trace_round(flight, outcome, flight.stall_s)
                flight.landed = True
            landed.append(self.flights.pop(0))
        self.flights = landed
        self.count_lost("overwrite", [flight.fragment for flight in landed])

    def _outcome(self, flight: PendingSync, patient: bool = True) -> Outcome:
        phase: Callable[[], Phase] = lambda: (
            "confirm" if self.transport and self.transport.confirming else "offer"
        )

        def poll() -> tuple[Outcome, bool] | None:
            outcome = self.poll(flight, patient)
            return None if outcome is None else (outcome, flight.finite)

        outcome, flight.finite = self._wait(poll, self._withdraw, phase)
        return outcome

    def _trace_round(self, flight: PendingSync, outcome: Outcome, stall_s: float) -> None:
        if self.outer is not None:
            state, method = self.outer.states[flight.fragment], self.setup.config.method
            trace_round(self.setup.trace, method, flight.fragment, state, outcome, stall_s)
