"""DiLoCo (arXiv 2311.08105, Algorithm 1), Streaming DiLoCo (arXiv 2501.18512), and Local SGD as their special case.

Fault tolerance lives in ``streaming_loop`` (outages, failed slots and stops) and ``entry`` (joins, heals and rollbacks).
"""

from collections.abc import Callable

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.kernels.tiles import whole
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.semi_sync.base import Setup, log_skipped_steps, register_semi_sync
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.pending import Content, PendingSync
from torchtitan_diloco.semi_sync.streaming_loop import PaceKeeper, StreamingLoop


@register_semi_sync("diloco")
class DiLoCo(OuterLoop):
    """Streaming DiLoCo; with one fragment and no overlap, plain DiLoCo.

    The fragments take turns. Once every ``sync_every`` inner steps, each goes through::

        delta  = anchor - local                          send
        anchor = outer_step(anchor, merge(deltas))       in the transport, while training continues
        local  = alpha * local + (1 - alpha) * anchor    LoopState.take_over, ``overlap`` steps after the send

    That discards the steps since the send. With ``semi_sync.apply = "rebase"`` they stay, for the next delta::

        local  = alpha * sent + (1 - alpha) * anchor + (local - sent)

    The training threads of all ranks make each call together. A subclass that overrides a method must therefore take the
    same path on every rank. ``outer``, which has the anchors, is None except on the gateway.

    Args:
        setup: The settings, the model's parameters and the island's connections.
        optimizer: Takes the place of the outer optimizer in the settings.
    """

    def __init__(self, setup: Setup, optimizer: OuterOptimizer | None = None) -> None:
        super().__init__(LoopState(setup, optimizer))
        self.syncs = StreamingLoop(self.loop, self.run_entry, self.corrections)

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        if self.syncs.pace:
            self.syncs.pace.begin_step()
        return super().inner_step(step, train)

    def after_inner_step(self, step: int, tokens: int) -> int:
        step = self.syncs.keep_up(step)
        self.count(step, tokens)
        return self.exchange(step)

    def count(self, step: int, tokens: int) -> None:
        """Count an inner step towards the merge weights, and report it to the other islands."""
        self.loop.count_step(tokens)
        self.syncs.report_progress(step)

    def exchange(self, step: int) -> int:
        """Run the slots due after ``step``, and further ones while the island cannot train."""
        loop = self.loop
        self.syncs.withdrawn = False
        step = self.apply_and_send(step)
        if self.syncs.pace:
            step = self._make_room_for_step(self.syncs.pace, step)
        step = self._wait_for_shards(step)
        loop.follow_weights(step)
        # A spent token budget ends the run, whichever step this island has reached.
        if loop.budget and loop.complete():
            self._drop_unmerged_steps()
            step = max(step, loop.clock.last_step)
        self.syncs.upload_next(step)
        loop.token_account.publish()
        return step

    def _drop_unmerged_steps(self) -> None:
        """End with the run's model. A budget can end the run at a slot that the island has missed or trained past."""
        loop = self.loop
        for index, steps in enumerate(loop.counters.steps):
            if steps:
                loop.begin_at_anchor(index)
                loop.count_lost("run_ended", [index])

    def apply_and_send(self, step: int, at_once: bool = False) -> int:
        """Apply the due results, then send the due fragments. Return the step to continue from."""
        loop = self.loop
        step = self.apply(step, at_once)
        while loop.next_slot < loop.clock.reached(step) and self.syncs.may_send(loop.next_slot, step):
            if not self.send_next(step):
                break
            step = self.apply(step, at_once)  # without overlap, the result is due at once
        return step

    def send_next(self, step: int) -> bool:
        """Send the next slot after ``step``. Return False if the guard makes that slot wait while the island trains on."""
        loop = self.loop
        with self.setup.drain.during("snapshot"):
            if self.syncs.is_passed(loop.next_slot, step):
                self._send_empty(loop.next_slot)
            elif not self._send_checked(loop.next_slot, step):
                return False
        loop.next_slot += 1
        return True

    def _send_checked(self, slot: int, step: int) -> bool:
        loop = self.loop
        with loop.busy_with("send"):
            began = loop.stalls.start()
            verdict = self.syncs.check_loss(step, slot)
            self.syncs.unbooked_s += loop.stalls.stall_since(began)
            if verdict.action == "defer":
                return False
            self.send(slot)
        for flight in loop.flights:
            if flight.slot == slot:
                flight.sent_at = step
        return True

    def _send_empty(self, slot: int) -> None:
        """Take part in a slot without a delta. The first slot that no island postpones then carries the outage."""
        loop = self.loop
        index = loop.clock.fragment_of(slot)
        # An island that has only just returned has nothing to protect, and must not keep the others from merging.
        holds_outage = 2 * loop.counters.steps[index] > loop.own_interval(slot)
        content = Content.POSTPONEMENT if holds_outage else Content.EMPTY
        flight = PendingSync(slot, index, loop.clock.due(slot), content, anchor=loop.anchor(index))
        loop.flights.append(flight)
        self.syncs.last_empty_slot = slot
        if gateway := self.syncs.gateway:
            gateway.offer(flight, subtract=None, moments={})

    def send(self, slot: int) -> None:
        """Send the pseudo-gradient of the slot's fragment: anchor - local parameters."""
        loop = self.loop
        began = loop.stalls.start()
        index = loop.clock.fragment_of(slot)
        fragment = loop.fragments[index]
        flight = PendingSync(slot, index, apply_at=loop.clock.due(slot) + self.setup.config.overlap)
        if loop.loss_guard.verdict.action == "send":
            flight.steps = loop.counters.steps[index]
        else:
            flight.content = Content.WITHHELD
        # Steps that continue from withheld weights are as suspect as those, so the result replaces them too.
        if self.syncs.rebases and not flight.is_withheld:
            local = loop.data_path.gather(fragment, loop.snapshots.take(flight))
        else:
            local = loop.data_path.capture(fragment)
        moments = loop.moments.capture(index, slot)
        loop.flights.append(flight)
        loop.flights.sort(key=lambda f: f.slot)  # a slot that is sent again precedes the later ones
        if self.setup.dump_sends and (values := loop.parameters.present(fragment)):
            self._dump(f"slot-{slot:06d}", [(index, whole(values))])
        if gateway := self.syncs.gateway:
            # The data path collects the ranks' shards, possibly while the island trains on.
            gateway.offer(flight, lambda anchor: PseudoGradient(fragment, anchor, local()), moments)
        flight.stall_s = loop.stalls.stall_since(began)

    def apply(self, step: int, at_once: bool = False) -> int:
        """Wait for the due results (all, with ``at_once``) and apply them. Return the step to continue from."""
        loop = self.loop
        while loop.flights:
            flight = loop.flights[0]
            at_once = at_once or step >= loop.clock.last_step  # a result may have spent the token budget
            if not (at_once or self.syncs.is_due(flight, step)):
                break
            began = loop.stalls.start()
            outcome = self.syncs.await_result(flight, step, at_once)
            if outcome.status == "open":
                self.syncs.snapshot_overdue(step)
                flight.stall_s += loop.stalls.stall_since(began)
                return step
            with self.setup.drain.during("apply"):
                step = self.settle(outcome, step, began)
        return step

    def settle(self, outcome: Outcome, step: int, began: float) -> int:
        """Follow the outcome of the oldest pending sync. Return the step to continue from.

        Args:
            outcome: The outcome of its slot, which the gateway has already applied to the outer state.
            step: The island's last inner step.
            began: The result of ``LoopState.stalls.start`` when the island began to wait for the outcome.
        """
        flight = self.loop.flights.pop(0)
        if outcome.status == "committed":
            with self.loop.busy_with("apply"):
                self.loop.take_over(flight, overlaps=self.syncs.overlaps(flight, outcome))
        elif outcome.status == "behind":
            step, must_resend = self.syncs.heal(flight, step)
            if self.run_entry.situation is Situation.ROLLED_BACK:  # the slot belongs to the discarded history
                return step
            if must_resend:
                # The weights may have trained on since the first send.
                self.syncs.check_loss(step, flight.slot)
                self.send(flight.slot)
        self.syncs.finalize(flight, outcome, began)
        return step

    def _make_room_for_step(self, pace: PaceKeeper, step: int) -> int:
        """Send the slots that faster islands will reach during this island's next step. Return the step to continue from.

        If results are rebased, the island sends early and trains meanwhile. Otherwise, and while the slot's fragment is
        still in flight, it skips ahead and waits.
        """
        loop = self.loop
        began = step
        while is_late := pace.would_delay(step, due := loop.clock.due(loop.next_slot)):
            # No slot would merge the steps after a final one.
            sends_early = self.syncs.rebases and due < loop.clock.last_step
            if sends_early and self.syncs.may_send(loop.next_slot, step):
                if not self.send_next(step):
                    break
                continue
            target = min(loop.flights[0].apply_at, loop.clock.last_step) if loop.flights else due
            # Waiting does not help at the end of the run, during an outage, or while the guard defers a slot.
            is_blocked = self.syncs.withdrawn or target <= step
            if is_blocked or not pace.may_idle(step - began, loop.clock.every(loop.next_slot)):
                break
            loop.loss_guard.skip(target - step)
            step = self.apply_and_send(target)
            self.syncs.report_progress(step)
            pace.end_wait()
        pace.count_idle(step - began, fits=not is_late)
        # The island may have skipped past the end of a token budget before it knew of that end.
        return min(step, max(self.setup.trace.step, loop.clock.last_step))

    def _wait_for_shards(self, step: int) -> int:
        """While the island has no data, follow the slots without training. Return the step to continue from."""
        loop = self.loop
        while loop.data.idle and step < loop.clock.last_step and not self.syncs.withdrawn:
            due = max(step, loop.clock.due(loop.next_slot))
            log_skipped_steps(self.setup, step, due, "no data shard is assigned to it until a slot commits")
            step = self.apply_and_send(due, at_once=True)
            self.syncs.report_progress(step)
        return step

    def pause(self) -> None:
        """Resolve the deltas in flight at the walltime or on a signal. See ``StreamingLoop.withdraw`` for the outcomes."""
        loop = self.loop
        step = self.setup.trace.step
        has_snapshots = self.syncs.rebases and (loop.flights or loop.snapshots.withdrawn)
        if has_snapshots or any(flight.is_overdue for flight in loop.flights):
            # A periodic checkpoint of this step lacks the results and the snapshots, and would lose the later steps.
            self.mark_checkpoint_outdated()
        for flight in [flight for flight in loop.flights if not flight.has_landed]:
            loop.flights.sort(key=lambda each: each.has_landed)  # ``settle`` takes the first
            outcome = self.syncs.withdraw(flight, step)
            if not flight.has_landed:
                self.settle(outcome, step, loop.stalls.start())
        loop.flights.sort(key=lambda each: each.slot)
        if loop.budget and loop.complete():  # the next job will find the run finished, and change nothing
            self._drop_unmerged_steps()
        # Judge the loss now, because the next job may send before it has a batch.
        verdict = self.syncs.check_loss(step, loop.next_slot, may_exit=False)
        if verdict.is_rejected:
            self.mark_checkpoint_outdated()
        loop.snapshots.store(loop.flights)
        loop.count_lost("overwrite", [flight.fragment for flight in loop.flights])


@register_semi_sync("local_sgd")
class LocalSGD(DiLoCo):
    """DiLoCo with outer lr 1 and no momentum (``semi_sync.outer`` is not used).

    The anchor becomes the weighted mean of the islands' parameters.
    """

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, OuterSGD(lr=1.0))
