"""DiLoCo (arXiv 2311.08105, Algorithm 1) and Streaming DiLoCo (arXiv 2501.18512).

Fault tolerance lives in ``streaming_loop`` (outages and stops) and ``entry`` (joins, heals and rollbacks).
"""

from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.kernels.flat_view import whole
from torchtitan_diloco.runtime import time
from torchtitan_diloco.semi_sync.base import register_semi_sync
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.streaming_loop import StreamingLoop

REMIND_S = 60.0  # seconds between warnings during an outage


@register_semi_sync("diloco")
class DiLoCo(StreamingLoop):
    """Streaming DiLoCo; with one fragment and no overlap, plain DiLoCo.

    The fragments take turns. Once every ``sync_every`` inner steps, each goes through::

        delta  = anchor - local                          send
        anchor = outer_step(anchor, merge(deltas))       in the transport, while training continues
        local  = alpha * local + (1 - alpha) * anchor    take_over, ``overlap`` steps after the send

    That discards the steps since the send. With ``semi_sync.apply = "rebase"`` they stay, for the next delta::

        local  = alpha * sent + (1 - alpha) * anchor + (local - sent)

    The training threads of all ranks make each call together. A subclass that overrides a method must therefore take the
    same path on every rank. ``outer``, which has the anchors, is None except on the gateway.

    Args:
        setup: The settings, the model's parameters and the island's connections.
    """

    def after_inner_step(self, step: int, tokens: int) -> int:
        step = self.keep_up(step)
        self.count(step, tokens)
        return self.exchange(step)  # calls apply_and_send

    def count(self, step: int, tokens: int) -> None:
        """Add an inner step to each fragment's counters, which determine the merge weights."""
        self._count_step(tokens)
        self._report_progress(step)

    def apply_and_send(self, step: int, at_once: bool) -> int:
        """Apply the due results, then send the due fragments. Return the step to continue from."""
        step = self.apply(step, at_once)
        while self.next_slot < self.clock.reached(step) and self.may_send(self.next_slot):
            if not self.send_next(step):
                break
            step = self.apply(step, at_once)  # without overlap, the result is due at once
        return step

    def apply(self, step: int, at_once: bool = False) -> int:
        """Wait for the due results (all, with ``at_once``) and apply them. Return the step to continue from."""
        while self.flights:
            at_once = at_once or step >= self.clock.last_step  # a result may have spent the token budget
            if not (at_once or self.is_due(self.flights[0], step)):
                break
            began = time.monotonic()
            flight = self.flights[0]
            outcome = self.await_result(flight, at_once)
            if outcome.status == "open":
                self.snapshot_overdue(step, REMIND_S)
                flight.stall_s += time.monotonic() - began
                return step
            with self.setup.drain.during("apply"):
                step = self.settle(outcome, step, began)  # calls take_over if the slot committed
        return step

    def send(self, slot: int) -> None:
        """Send the pseudo-gradient of the slot's fragment: anchor - local parameters."""
        began = time.monotonic()
        index = self.clock.fragment_of(slot)
        fragment = self.fragments[index]
        flight = PendingSync(slot, index, apply_at=self.clock.due(slot) + self.setup.config.overlap)
        verdict = self.loss_guard.verdict
        flight.withheld = verdict.action != "send"
        flight.vouched = verdict.vouched
        # Steps that continue from withheld weights are as suspect as those, so the result replaces them too.
        if self.rebases and not flight.withheld:
            local = self.data_path.gather(fragment, self.snapshots.take(flight).copy)
        else:
            local = self.data_path.capture(fragment)
        moments = self.moments.capture(index, slot)
        self.flights.append(flight)
        self.flights.sort(key=lambda f: f.slot)  # a slot that is sent again precedes the later ones
        if self.setup.dump_sends and (values := self.parameters.present(fragment)):
            self._dump(f"slot-{slot:06d}", [(index, whole(values))])
        if self.outer is not None:
            state = self.outer.states[index]

            def subtract() -> PseudoGradient:
                """Collect the ranks' shards. ``OutgoingDelta.send`` calls this, and goes on from here."""
                return PseudoGradient(fragment, state.anchor, local())

            self.offer_delta(flight, subtract, **moments)
        flight.stall_s = time.monotonic() - began

    def take_over(self, flight: PendingSync) -> None:
        """Mix the new anchor into the local parameters."""
        alpha = self.setup.config.mix_alpha
        # A token budget can end the run at a slot that was sent earlier. No delta would carry the steps since.
        if flight.snapshot is None or (flight.sent and self.is_final(flight)):
            self.begin_at_anchor(flight.fragment, alpha)
        else:
            self.apply_overdue(flight.fragment, flight.snapshot, alpha)
        self.moments.apply(self.outer, flight.fragment, flight.slot)
