"""The gateway's part of a pending sync: encode and offer the delta, and commit the outcome to the outer state."""

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from dataclasses import replace

import torch

from torchtitan_diloco.exchange.transport import LineageSuperseded, Outcome, Transport
from torchtitan_diloco.island.data_path import DataPath, Gather, gathered
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.outer.amendments import Changes
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.outcome import IDLE, Failure
from torchtitan_diloco.outer.sharded import map_parts
from torchtitan_diloco.outer.state import OuterStepResult
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.counters import WorkCounters
from torchtitan_diloco.semi_sync.data_assignment import DataAssignment
from torchtitan_diloco.semi_sync.guard import round_fields
from torchtitan_diloco.semi_sync.pending import PendingSync, trace_round
from torchtitan_diloco.semi_sync.session import POLL_S, Session
from torchtitan_diloco.semi_sync.token_account import TokenAccount
from torchtitan_diloco.semi_sync.waiting import report

logger = logging.getLogger(__name__)

REJECTED = "was an outlier or not finite"


class StreamingGateway:
    """Used from the training thread. No method is a collective."""

    def __init__(
        self, setup: Setup, session: Session, path: DataPath, data: DataAssignment, account: TokenAccount
    ) -> None:
        self._setup = setup
        self._session = session
        self._path = path
        self._data = data
        self._account = account
        self.reminded = -math.inf
        """Monotonic time of the last warning about an overdue result."""

    @property
    def transport(self) -> Transport:
        assert self._session.transport is not None
        return self._session.transport

    def offer(
        self,
        flight: PendingSync,
        counters: WorkCounters,
        asked: dict[str, Changes],
        delta: Callable[[], PseudoGradient],
        moments: Mapping[str, Gather],
        interval: int,
    ) -> None:
        """Write the header now, and leave the rest to the data path. Fills in the gateway's fields of ``flight``.

        ``interval`` is the number of inner steps in a sync interval.
        """
        slot = flight.slot
        index = flight.fragment
        outer = self._session.state
        wire = self._session.wire
        header = self._session.header(
            index, slot, counters, finite=True, asked=asked, **self._data.header(outer, interval=interval)
        )
        if flight.withheld:
            # A slot that reassigns the shards skips the samples of an unusable delta. Otherwise a later header does.
            steps = max(1, header.steps) if self._data.reassigns else 0
            header = replace(header, steps=steps, tokens=0, finite=not steps)
        is_permanent = not (self._data.reassigns or flight.withheld)
        self._account.send(index, slot, header.tokens, header.positions if is_permanent else None)
        transport = self.transport
        outer_step = outer.outer_step(index, slot)
        path = self._path
        fragment = outer.fragments[index]
        guard = self._session.guard
        anchor = outer.states[index].anchor

        def step_and_prefetch(merged: Merged) -> OuterStepResult:
            """Runs in the transport's thread, so that the result reaches the ranks before it is due."""
            result = outer_step(merged)
            for values in (result.anchor, *merged.moments.values()):
                path.prefetch(fragment, values)
            return result

        def encode() -> torch.Tensor:
            values = delta()
            if flight.withheld:
                for gather in moments.values():
                    gather()
                flight.report = guard.report(index, 0.0, 0, header.version, [anchor])
                return wire.blank(index, slot)
            flat = {name: gathered(gather) for name, gather in moments.items()}
            values.finite &= all(all(map_parts(is_finite, moment)) for moment in flat.values())
            payload = wire.encode(index, slot, values, **flat)
            flight.finite = values.finite
            flight.report = guard.report(
                index, math.sqrt(values.square), header.steps, header.version, [anchor], flight.vouched
            )
            return payload if values.finite else wire.blank(index, slot)

        def send() -> None:
            payload = encode()
            transport.offer(
                replace(header, finite=header.finite and flight.finite, guard=flight.report),
                payload,
                step_and_prefetch,
            )

        flight.resets = guard.resets
        flight.version, flight.offered = header.version, path.submit(send)

    def poll(self, flight: PendingSync, patient: bool) -> Outcome | None:
        """See ``StreamingLoop.poll``."""
        outer = self._session.state
        index = flight.fragment
        if not wait([flight.offered], POLL_S).done:
            return None
        flight.offered.result()
        cut_off = not patient and self.transport.is_cut_off
        try:
            if self._session.must_rejoin():
                raise LineageSuperseded("the run is rolled back")
            outcome = self.transport.result(flight.slot, 0.0 if cut_off else POLL_S)
        except LineageSuperseded as reason:
            return Outcome(flight.slot, "behind", reason=str(reason))
        if outcome is None:
            return Outcome(flight.slot, "open") if cut_off else None
        if outcome.status == "committed" and outer.states[index].version != flight.version:
            outcome = replace(outcome, status="behind", reason="taken from another island meanwhile")
        if flight.withheld and outcome.failure is Failure.NO_FINITE_DELTA:
            outcome = replace(outcome, reason=IDLE)
        committed = outcome.status == "committed"
        counted = committed and self._setup.island in outcome.participants
        # A fragment with a snapshot may keep its residual, and only the heal shows whether its delta was merged.
        if not (outcome.status == "behind" and flight.snapshot):
            self._session.wire.settle(index, flight.slot, committed, counted)
        parent = outer.lineage
        positions = outer.committed_positions()
        outcome.apply(outer, index)
        if committed or outcome.status == "failed":
            state = outer.states[index]
            self._account.settle(index, flight.slot, counted, state.version, state.lineage)
            self._session.guard.settle(index, outcome, flight.report, flight.resets)
        if committed:
            self._data.committed(
                parent, positions, outer, outcome, REJECTED if outcome.rejected or flight.withheld else ""
            )
        self.transport.publish(outer)
        return replace(outcome, advance=None)

    def phase(self) -> Phase:
        """Called by signal handlers, also after the island has left."""
        return "confirm" if self._session.transport and self._session.transport.confirming else "offer"

    def withdraw(self) -> None:
        if self._session.transport:
            self._path.flush()
            self.transport.withdraw()

    def record(self, flight: PendingSync, outcome: Outcome, stall_s: float) -> None:
        setup = self._setup
        state = self._session.state.states[flight.fragment]
        if flight.withheld:
            outcome = self._session.guard.with_withheld(outcome)
        trace_round(
            setup.trace,
            setup.config.method,
            flight.fragment,
            state,
            outcome,
            stall_s,
            **round_fields(flight.report),
        )

    def warn_of_outage(self, slots: Sequence[int], remind_s: float) -> None:
        if time.monotonic() - self.reminded >= remind_s:
            self.reminded = time.monotonic()
            if waiting := self.transport.waiting():
                report(self._setup.trace, waiting)
            logger.warning(
                "training continues without the result of slot %s until it arrives",
                ", ".join(map(str, slots)),
            )

    def end_outage(self) -> None:
        self.reminded = -math.inf
