"""The life cycle of a pending sync on all ranks: send, wait, finalize or withdraw. Shared by DiLoCo-style methods."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.data_path import Gather
from torchtitan_diloco.observe.tokens import Cause
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.runtime import time
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.entry_plan import Situation
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.loss_guard import Verdict
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.pace import PaceKeeper
from torchtitan_diloco.semi_sync.pending import OverdueSnapshot, PendingSync
from torchtitan_diloco.semi_sync.session import POLL_S, Session
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps
from torchtitan_diloco.semi_sync.streaming_gateway import StreamingGateway


class StreamingLoop(OuterLoop):
    """An outer loop whose slots overlap with training. Subclasses decide what is sent and when it is applied.

    The training threads of all ranks make each call together, unless it says "Gateway only". A fragment has at most one
    pending sync, and results are applied in slot order. Sending leaves the weights and the counters as they are, so the
    fragment's next delta carries the progress of a slot that fails or is withdrawn.
    """

    retry_s = POLL_S

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._pace = PaceKeeper(self.session_calls) if setup.config.keep_pace else None
        self.rebases = setup.config.keeps_overlap and setup.config.trains_during_slots
        """Whether results keep the steps that were trained since their sends."""
        parts = self.data_path, self.data, self.token_account
        self._gateway = StreamingGateway(setup, self.session, *parts) if self.session else None
        self._gateway_calls = GatewayCalls(setup, self.session, self._gateway)

    @abstractmethod
    def apply_and_send(self, step: int, at_once: bool) -> int:
        """Apply the due results, then send the due fragments. Return the step to continue from."""

    @abstractmethod
    def send(self, slot: int) -> None:
        """Add a pending sync for ``slot`` and offer the island's contribution."""

    def send_next(self, step: int) -> bool:
        """Send the next slot after ``step``. Return False if the guard makes that slot wait while the island trains on."""
        with self.setup.drain.during("snapshot"):
            if self.check_loss(step, self.next_slot).action == "defer":
                return False
            self.send(self.next_slot)
        self.next_slot += 1
        return True

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        if self._pace:
            self._pace.begin_step()
        return super().inner_step(step, train)

    def keep_up(self, step: int) -> int:
        """With ``semi_sync.keep_pace``, also skip the steps that the fastest island has made meanwhile."""
        step = super().keep_up(step)
        if self._pace is None:
            return step
        # The others cannot get far past a slot that this island has yet to send, except during an outage of the hub.
        is_outage = any(flight.overdue for flight in self.flights)
        reached = self._pace.end_step(
            step, self.clock.last_step if is_outage else self.clock.due(self.next_slot)
        )
        self.loss_guard.skip(reached - step)
        results = sum(self.is_due(flight, reached) for flight in self.flights)
        if results > max(1, len(self.fragments) / 2):
            self.loss_guard.outdate()
        return reached

    def exchange(self, step: int, at_once: bool = False) -> int:
        """Run the slots due after ``step``, and further ones while the island has no data. Return the step to continue from.

        With ``at_once``, wait for all pending results, whether due or not.
        """
        self.withdrawn = False
        step = self.apply_and_send(step, at_once)
        if self._pace:
            step = self._make_room_for_step(self._pace, step)
            # The island may have skipped past the end of a token budget before it knew of that end.
            step = min(step, max(self.setup.trace.step, self.clock.last_step))
        step = self._wait_for_shards(step)
        self.data.weigh(self.live_config.weights(self.next_slot))
        # A spent token budget ends the run, whichever step this island has reached.
        if self.budget and self.complete():
            self._drop_unmerged_steps()
            step = max(step, self.clock.last_step)
        self.token_account.publish()
        return step

    def _make_room_for_step(self, pace: PaceKeeper, step: int) -> int:
        """Send the slots that faster islands will reach during this island's next step. Return the step to continue from.

        If results are rebased, the island sends early and trains meanwhile. Otherwise, and while the slot's fragment is
        still in flight, it skips ahead and waits.
        """
        began = step
        while is_late := pace.would_delay(step, due := self.clock.due(self.next_slot)):
            # No slot would merge the steps after a final one.
            if self.rebases and due < self.clock.last_step and self.may_send(self.next_slot):
                if not self.send_next(step):
                    break
                continue
            target = min(self.flights[0].apply_at, self.clock.last_step) if self.flights else due
            # Waiting does not help at the end of the run, during an outage, or while the guard defers a slot.
            is_blocked = self.withdrawn or target <= step
            if is_blocked or not pace.may_idle(step - began, self.clock.every(self.next_slot)):
                break
            self.loss_guard.skip(target - step)
            step = self.apply_and_send(target, at_once=False)
            self._report_progress(step)
            pace.end_wait()
        pace.count_idle(step - began, fits=not is_late)
        return step

    def _drop_unmerged_steps(self) -> None:
        """End with the run's model. A budget can end the run at a slot that the island has missed or trained past."""
        for index, steps in enumerate(self.counters.steps):
            if steps:
                self.begin_at_anchor(index)
                self.count_lost("run_ended", [index])

    def _wait_for_shards(self, step: int) -> int:
        """While the island has no data, follow the slots without training. Return the step to continue from."""
        while self.data.idle and step < self.clock.last_step and not self.withdrawn:
            due = max(step, self.clock.due(self.next_slot))
            log_skipped_steps(self.setup, step, due, "no data shard is assigned to it until a slot commits")
            step = self.apply_and_send(due, at_once=True)
            self._report_progress(step)
        return step

    def _report_progress(self, step: int) -> None:
        if self._gateway:
            self._gateway.transport.progress(self.clock.progress(step))

    def is_due(self, flight: PendingSync, step: int) -> bool:
        """Return whether a result is due: at the latest when its fragment is sent again, even if H was amended."""
        next_slot_of_fragment = flight.slot + len(self.fragments)
        return flight.apply_at <= step or self.clock.reached(step) > next_slot_of_fragment

    def check_loss(self, step: int, slot: int, may_exit: bool = True, skips_to: int = 0) -> Verdict:
        """Also discard progress that is withheld at the end of the run, so that it cannot stay in the final weights."""
        verdict = super().check_loss(step, slot, may_exit, skips_to)
        # Every fragment has a final slot, and a discard loads the whole model.
        if verdict.action == "withhold" and step >= self.clock.last_step and any(self.counters.steps):
            self.progress_resets.discard_progress("rejected")
            self.data.discard(self.outer)
        return verdict

    def may_send(self, slot: int) -> bool:
        """Return whether the slot's fragment has no pending sync and the island is not draining. Collective."""
        fragment = self.clock.fragment_of(slot)
        if self.withdrawn or any(flight.fragment == fragment for flight in self.flights):
            return False
        if self.flights and not self.data.may_send_ahead(self.outer):
            return False
        self.withdrawn = self.group.any(self.setup.drain.is_set(exchange=True))
        return not self.withdrawn

    def offer_delta(
        self, flight: PendingSync, delta: Callable[[], PseudoGradient], **moments: Gather
    ) -> None:
        """Write the slot's header now, and have the data path compute, encode and offer the delta. Gateway only."""
        gateway = self._gateway_calls.target
        asked = self.live_config.wanted(flight.slot, self.clock, self.data.sources())
        gateway.offer(flight, self.counters, asked, delta, moments, self.own_interval(flight.slot))

    def await_result(self, flight: PendingSync, at_once: bool) -> Outcome:
        """Wait for a slot's outcome. During an outage it is "open", unless training cannot or need not continue."""
        if flight.landed:
            return Outcome(flight.slot, "committed")
        # If the slot reassigns shards, training past it would read samples that go to other islands.
        patient = self.has_trained_enough() or at_once or self.data.reassigns
        calls = self._gateway_calls

        def poll() -> tuple[Outcome, bool] | None:
            outcome = self.poll(flight, patient)
            return None if outcome is None else (outcome, flight.finite)

        # All ranks also learn whether the gateway has found the delta finite.
        outcome, flight.finite = calls.wait(
            poll,
            phase=self._gateway.phase if self._gateway else "offer",
            on_drain=lambda _: calls.target.withdraw(),
        )
        return outcome

    def poll(self, flight: PendingSync, patient: bool) -> Outcome | None:
        """Apply a slot's outcome to the outer state and return it; return None while it is unknown. Gateway only.

        Unless ``patient``, return an "open" outcome immediately when the transport is cut off.
        """
        return self._gateway_calls.target.poll(flight, patient)

    def snapshot_overdue(self, step: int, remind_s: float) -> None:
        """Keep training while the results due after ``step`` are unreachable (``Transport.is_cut_off``).

        Their fragments are not sent again until the results arrive. The progress since the snapshot is then added on top.
        """
        due = [flight for flight in self.flights if self.is_due(flight, step)]
        for flight in due:
            if flight.overdue is None:
                flight.overdue = flight.sent or self._snapshot(flight.fragment)
        if self._gateway:
            self._gateway.warn_of_outage([flight.slot for flight in due], remind_s)

    def _snapshot(self, index: int) -> OverdueSnapshot:
        values = self.parameters.stage(self.fragments[index])
        return OverdueSnapshot(values, self.counters.steps[index], self.counters.tokens[index])

    def is_final(self, flight: PendingSync) -> bool:
        """Return whether the run has no later slot for the fragment."""
        return flight.slot + len(self.fragments) >= self.clock.slots

    def apply_overdue(self, index: int, overdue: OverdueSnapshot, alpha: float) -> None:
        """Mix the new anchor into the snapshot of a fragment, and keep the local progress made since."""
        if self._gateway:
            self._gateway.end_outage()
        self.parameters.rebase(self.fragments[index], overdue.values, self.fetch_anchor(index), alpha)
        self.counters.add(index, -overdue.steps, -overdue.tokens)

    def settle(self, outcome: Outcome, step: int, began: float) -> int:
        """Finalize the oldest pending sync on all ranks. Return the step to continue from.

        Args:
            outcome: The outcome of its slot, which the gateway has already applied to the outer state.
            step: The island's last inner step.
            began: The monotonic time at which the island began to wait for the outcome.
        """
        flight = self.flights.pop(0)
        # Only a slot that had work to merge counts towards semi_sync.max_failed_slots.
        had_work = self.counters.steps[flight.fragment] > 0 and not flight.withheld
        rejected = self._is_rejected(outcome)
        if outcome.status == "committed":
            self.take_over(flight)
            self._account_for_commit(flight, outcome)
        elif outcome.status == "behind":
            step = self._heal_and_retry(flight, step)
            if self.run_entry.situation is Situation.ROLLED_BACK:  # the slot belongs to the discarded history
                return step
        elif outcome.status == "withdrawn":
            self.withdrawn = True
            self.next_slot = min(self.next_slot, flight.slot)
            self.snapshots.withdraw(flight)
        non_finite = outcome.status in ("committed", "failed") and not flight.finite
        if non_finite:
            self.reset_non_finite()
        self._move_data(outcome, discarded=non_finite or rejected)
        # A withdrawn slot has no result yet, and the previous job has recorded a landed one.
        if outcome.status != "withdrawn" and not flight.landed:
            self._record_round(flight, outcome, flight.stall_s + time.monotonic() - began)
        # Both of these can end the job, so they follow the record.
        if rejected:
            self.reset_rejected()
        self.failure_limit.record(failed=had_work and outcome.status == "failed", reason=outcome.reason)
        return step

    def _account_for_commit(self, flight: PendingSync, outcome: Outcome) -> None:
        """Count the tokens that a committed slot has lost, and follow what it has decided."""
        index = flight.fragment
        if flight.withheld:
            self.loss_guard.miss_slot()
            self.count_lost("rejected", [index])
        elif flight.finite and not self._is_rejected(outcome):  # otherwise the reset counts the tokens
            self.count_lost(self._cause_of_loss(flight, outcome), [index])
        if outcome.needs_checkpoint:
            self.setup.request_checkpoint()
        if outcome.asked or self.budget:
            amendments = self.session_calls.ask(lambda session: session.state.amendments)
            self.follow_run(amendments, self.tokens_of_run())

    def _heal_and_retry(self, flight: PendingSync, step: int) -> int:
        """Heal, and send the slot again if it is still open. Return the step to continue from."""
        rejoins = self.session.rejoins if self.session else None

        def is_still_open(session: Session) -> bool:
            # A new member continues at the run's next slot anyway.
            return session.state.slot <= flight.slot and session.rejoins == rejoins

        step = self.run_entry.heal(step, settled=[flight])
        self._abandon_feedback(flight)
        if self.run_entry.situation is Situation.ROLLED_BACK:
            return step
        self.count_lost("stale")
        # After an outage, the others may have passed many empty slots. Training up to the next would keep them waiting.
        passed = self.clock.due(self.next_slot - 1)
        log_skipped_steps(self.setup, step, passed, "the run has passed their slots")
        step = max(step, passed)
        if self.session_calls.ask(is_still_open):
            # The island that is ahead has not published this slot yet, or has left.
            time.sleep(self.retry_s)
            self.check_loss(step, flight.slot)  # the weights may have trained on since the first send
            self.send(flight.slot)
        return step

    def _abandon_feedback(self, flight: PendingSync) -> None:
        if self.session:
            self.session.abandon(flight)

    def _record_round(self, flight: PendingSync, outcome: Outcome, stall_s: float) -> None:
        if self._gateway:
            pace = {"stride": round(self._pace.stride, 2)} if self._pace else {}
            self._gateway.record(flight, outcome, stall_s, **pace)

    def _cause_of_loss(self, flight: PendingSync, outcome: Outcome) -> Cause:
        """Name the reason for any tokens that a committed slot has neither merged nor left in the weights."""
        if self.setup.island in outcome.contested:
            return "duplicate"
        if flight.sent is None:
            return "overwrite"
        return "run_ended" if self.is_final(flight) else "stale"

    def _is_rejected(self, outcome: Outcome) -> bool:
        return outcome.status in ("committed", "failed") and self.setup.island in outcome.rejected

    def _move_data(self, outcome: Outcome, *, discarded: bool) -> None:
        owns_samples = self.data.after_slot(self.outer, outcome, discarded=discarded)
        if not owns_samples:
            self.progress_resets.after_lost_lease()

    def pause(self) -> None:
        """Resolve the deltas in flight at the walltime or on a signal. The island then leaves and saves a checkpoint.

        The gateway asks to withdraw each open slot, and waits for its outcome:

        - Withdrawn: the delta's progress stays in the saved weights. The next job sends the slot again, unless the other
          islands have committed the fragment meanwhile. Their anchor then replaces that progress.
        - Committed all the same: the sync has *landed*. The checkpoint holds the new anchor, and the next job applies it
          at the usual step, so that the restart does not change the result. A due or unusual result is applied now.
        - Failed: the progress stays for the fragment's next slot, as it always does.

        With ``semi_sync.apply = "rebase"``, the checkpoint also holds the landed and withdrawn fragments as they were
        sent. An unreachable hub may have merged even a withdrawn delta, and the later steps then go on top of its result.
        """
        step = self.setup.trace.step
        if self.rebases and (self.flights or self.snapshots.withdrawn):
            # A periodic checkpoint of this step lacks the results and the snapshots, and would lose the later steps.
            self.mark_checkpoint_outdated()
        for flight in [flight for flight in self.flights if not flight.landed]:
            self.flights.sort(key=lambda each: each.landed)  # ``settle`` takes the first
            if self._gateway:
                self._gateway.withdraw()
            outcome = self.await_result(flight, at_once=True)
            if outcome.status == "behind":  # heal after the restart
                outcome = replace(outcome, status="withdrawn")
                self._abandon_feedback(flight)
            if self._can_land(flight, outcome, step):
                self._record_round(flight, outcome, flight.stall_s)
                flight.landed = True
            else:
                self.settle(outcome, step, time.monotonic())
        self.flights.sort(key=lambda each: each.slot)
        if self.budget and self.complete():  # the next job will find the run finished, and change nothing
            self._drop_unmerged_steps()
        # Judge the loss now, because the next job may send before it has a batch.
        verdict = self.check_loss(step, self.next_slot, may_exit=False)
        if verdict.is_rejected:
            self.mark_checkpoint_outdated()
        self.snapshots.store(self.flights)
        self.count_lost("overwrite", [flight.fragment for flight in self.flights])

    def _can_land(self, flight: PendingSync, outcome: Outcome, step: int) -> bool:
        """Return whether the next job can apply the result. It will not know of anything unusual about the slot."""
        if outcome.status != "committed" or self.is_due(flight, step):
            return False
        if self.rebases:
            return self.setup.island in outcome.participants
        return flight.finite and not self._is_rejected(outcome)
