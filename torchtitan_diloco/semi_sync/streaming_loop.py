"""Follow the run's slots on all ranks: keep pace with its steps, and carry each pending sync through its life cycle.

A sync is prepared, awaited, and then finalized, healed or withdrawn.
"""

from collections import deque
from dataclasses import replace

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.device_clock import Stopwatch
from torchtitan_diloco.observe.token_counts import Cause
from torchtitan_diloco.outer.outage import Outage, is_carried
from torchtitan_diloco.outer.slots import IDLE_STRIDES, LATE_STEPS, slots_in_flight, stride
from torchtitan_diloco.semi_sync.base import log_skipped_steps
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.guard.corrections import Corrections
from torchtitan_diloco.semi_sync.guard.loss import Verdict
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import PendingSync, Snapshot, SyncState
from torchtitan_diloco.semi_sync.session import POLL_S, Session
from torchtitan_diloco.semi_sync.streaming_gateway import StreamingGateway
from torchtitan_diloco.util.durations import usual_s
from torchtitan_diloco.util.runtime import time

TIMED_STEPS = 3
"""The step time is the median of this many, so that one slow step does not change it."""


class PaceKeeper:
    """Works out where the run is while a slower island trains (``semi_sync.keep_pace``).

    All islands count the steps of the fastest. A slower one advances by its *stride* with each step, which is the ratio of
    the two step times. That needs no common clock, and tolerates late reports. The island cannot drift ahead, because it
    waits for the results that are due, nor behind, because it never stays below the step that the fastest has reported.

    Every rank's training thread has one. The gateway's times count, so all ranks take the same decisions.

    Attributes:
        stride: The run's steps per step of this island. It is 1 on the fastest, and while a step time is unknown.
    """

    def __init__(self, calls: GatewayCalls[Session]) -> None:
        self._calls = calls
        self._times: deque[float] = deque(maxlen=TIMED_STEPS)
        self._stopwatch = Stopwatch(lambda: time.monotonic())
        self._began = 0.0
        self._has_stepped = False
        self._fastest_step = 0
        self._fraction = 0.0  # of a step, by which the run is past the island's step number
        self._idled = 0  # steps of the run since a step of this island last fitted between its slots
        self.stride = 1.0

    def begin_step(self) -> None:
        self._began = self._stopwatch.start()

    def end_step(self, step: int, limit: int) -> int:
        """Return the step that the run has reached during the island's ``step``, skipping no further than ``limit``."""
        # An island that idles takes few steps, so each of them decides. Otherwise a GPU's time may come a step late.
        for seconds in self._stopwatch.stop(self._began, wait=self._idled > 0):
            if self._has_stepped:  # the first step compiles the model
                self._times.extend([seconds] * (TIMED_STEPS if self._idled else 1))
            self._has_stepped = True
        self._update()
        position = max(step - 1 + self._fraction + self.stride, self._fastest_step)
        reached, self._fraction = divmod(max(step, min(position, limit)), 1)
        return int(reached)

    def would_delay(self, step: int, due: int) -> bool:
        """Return whether the step after ``step`` would keep faster islands waiting for a slot that is ``due``."""
        return self.stride > 1 and step + self._fraction + self.stride > due + LATE_STEPS

    def end_wait(self) -> None:
        """Note that the island has waited for a result. The fastest island may have left meanwhile."""
        self._fraction = 0.0
        self._update()

    def may_idle(self, steps: int, interval: int) -> bool:
        """Return whether the island keeps waiting for a gap that fits its step, after waiting for ``steps`` of the run.

        Only a step shows whether the island is still that slow. The limit doubles with each, so a passing fault costs little.
        """
        return steps <= interval + min(self._idled, IDLE_STRIDES * self.stride)

    def count_idle(self, steps: int, *, fits: bool) -> None:
        """Record the wait before the island's next step, and whether that step ``fits`` before its next slot."""
        self._idled = 0 if fits else self._idled + max(0, steps)

    def _update(self) -> None:
        self.stride, self._fastest_step = self._calls.ask(self._compare)

    def _compare(self, session: Session) -> tuple[float, int]:
        """Report the island's step time. Return its stride, and the step of the island that it follows or else 0."""
        if len(self._times) < 2 or session.transport is None:
            return 1.0, 0
        step_s = usual_s(self._times)
        fastest = session.transport.fastest_peer(step_s)
        if fastest is None or (ratio := stride(step_s, fastest.step_s)) == 1:
            return 1.0, 0
        return ratio, fastest.step


class StreamingLoop:
    """Carries the syncs in ``LoopState.flights`` through their slots, while the island trains on.

    The training threads of all ranks make each call together. A fragment has at most one pending sync, and results are
    applied in slot order. Sending leaves the weights and the counters as they are, so the fragment's next delta carries the
    progress of a slot that fails or is withdrawn.

    Attributes:
        gateway: None on the other ranks.
        rebases: Whether results keep the steps that were trained since their sends.
        withdrawn: Whether a slot was withdrawn because the island is draining.
        last_empty_slot: The latest that this island or another has left empty because an outage had taken it past it.
        unbooked_s: The time that the guard has blocked training since the last slot was recorded.
    """

    retry_s = POLL_S

    def __init__(self, loop: LoopState, entry: Entry, corrections: Corrections) -> None:
        setup = loop.setup
        self._loop = loop
        self._entry = entry
        self._corrections = corrections
        self.gateway = StreamingGateway(loop, loop.session) if loop.session else None
        self._calls = GatewayCalls(setup, loop.session, self.gateway)
        self.pace = PaceKeeper(loop.session_calls) if setup.config.keep_pace else None
        self.rebases = setup.config.keeps_overlap and setup.config.trains_during_slots
        self.withdrawn = False
        self.last_empty_slot: int | None = None
        self.unbooked_s = 0.0
        self._may_skip_until = 0

    def keep_up(self, step: int) -> int:
        """Return the step to continue from. Skipped steps do not count towards the merge weight.

        An island skips ahead if it joined or stalled while the others were training. With ``semi_sync.keep_pace``, it also
        skips the steps that the fastest island has made meanwhile.
        """
        loop = self._loop
        if (step_s := self._entry.catch_up.step_time()) is not None:
            step = self._entry.skip_ahead(step, step_s, "it joined while the other islands were training")
            step = self._follow_slots(step)
            self._allow_skips(step)
        if self.pace is not None:
            step = self._follow_fastest(self.pace, step)
        if loop.trains_through_faults:
            step = self._follow_outage(step)
        return step

    def _follow_slots(self, step: int) -> int:
        """Skip to the run's latest slot, if the island has joined at the step of a shorter history that then lost."""
        loop = self._loop
        passed = loop.clock.due(loop.next_slot - 1)
        if passed - step <= loop.own_interval(loop.next_slot):
            return step
        log_skipped_steps(loop.setup, step, passed, "the run has passed their slots")
        return self._skip_to(step, passed)

    def _follow_fastest(self, pace: PaceKeeper, step: int) -> int:
        loop = self._loop
        # The others report it if they get past a slot that this island has yet to send, except in an outage.
        is_overdue = any(flight.is_overdue for flight in loop.flights)
        # Under a budget, a skipped step costs nothing, and the estimate of the run's tokens needs the others' steps.
        is_cut_off = is_overdue and (
            bool(loop.budget) or self._calls.ask(lambda gateway: gateway.transport.is_cut_off)
        )
        limit = loop.clock.last_step if is_cut_off else loop.clock.due(loop.next_slot)
        return self._skip_to(step, pace.end_step(step, limit))

    def _follow_outage(self, step: int) -> int:
        """Skip the steps that other islands have trained meanwhile. They would otherwise wait for those at a later slot."""
        loop = self._loop
        is_overdue = any(flight.is_overdue for flight in loop.flights)

        def follow(gateway: StreamingGateway) -> tuple[int, float]:
            assert loop.activity is not None
            loop.activity.interval = loop.own_interval(loop.next_slot)
            outage = gateway.follow_outage(
                step, Outage(passed=loop.clock.progress(step)) if is_overdue else None
            )
            # A hub that has dropped the island tells it the others' step only after it has rejoined.
            has_stalled = not gateway.transport.is_cut_off and loop.activity.take_stall()
            return outage.passed, loop.activity.step_s if has_stalled else 0.0

        passed, stalled_step_s = self._calls.ask(follow)
        # Where steps end the run, a skipped step is never trained, so only an island that was away gives up any.
        if stalled_step_s:
            self._allow_skips(step)
        may_skip = step < self._may_skip_until or not loop.trains_every_step
        reached = max(step, loop.clock.own_step(passed)) if may_skip else step
        # A slower island skips a few steps after each of its own, which is not worth a warning.
        if reached - step > loop.own_interval(loop.next_slot):
            log_skipped_steps(loop.setup, step, reached, "the other islands have trained on during an outage")
        if stalled_step_s:
            reason = "it stalled while the other islands were training"
            reached = self._entry.skip_ahead(reached, stalled_step_s, reason)
        return self._skip_to(step, reached) if reached > step else step

    def _allow_skips(self, step: int) -> None:
        """Follow the other islands' steps for a sync interval, since their reports may take some steps to arrive."""
        self._may_skip_until = step + self._loop.own_interval(self._loop.next_slot)

    def _skip_to(self, step: int, reached: int) -> int:
        loop = self._loop
        loop.loss_guard.skip(reached - step)
        results = sum(self.is_due(flight, reached) for flight in loop.flights)
        # The guard must not compare the losses from before the skip with anchors that are mostly newer.
        if results > max(1, len(loop.fragments) / 2):
            loop.loss_guard.outdate()
        return reached

    def report_progress(self, step: int) -> None:
        if self.gateway:
            self.gateway.transport.progress(self._loop.clock.progress(step))

    def may_send(self, slot: int, step: int) -> bool:
        """Return whether the slot's fragment has no pending sync and the island is not draining."""
        loop = self._loop
        fragment = loop.clock.fragment_of(slot)
        if self.withdrawn or any(flight.fragment == fragment for flight in loop.flights):
            return False
        if loop.trains_through_faults and self._must_queue(slot, step):
            return False
        if loop.flights and not loop.data.may_send_ahead(loop.outer):
            return False
        # A signal may reach only one rank, and a send is a collective.
        self.withdrawn = loop.group.any(loop.setup.drain.is_set(exchange=True))
        return not self.withdrawn

    def _must_queue(self, slot: int, step: int) -> bool:
        """Return whether a slot that an outage has delayed must follow the deltas in flight."""
        loop = self._loop
        deltas = sum(not flight.is_empty for flight in loop.flights)
        if not (deltas and any(flight.is_overdue for flight in loop.flights)):
            return False
        # Each delta takes memory. One that spends the budget could also make an empty slot its fragment's last.
        usual = slots_in_flight(loop.setup.config.overlap, len(loop.fragments), loop.own_interval(slot))
        return deltas >= usual or self.is_passed(slot, step)

    def is_passed(self, slot: int, step: int) -> bool:
        """Return whether an outage has taken the island so far past a slot that the fragment's next one is nearer.

        Such a slot stays empty, and one later delta carries the outage. Each would otherwise take a whole transfer and an
        outer step for a few inner steps. The islands' steps differ, so one that holds the outage postpones the slot for all.
        """
        loop = self._loop
        if loop.loss_guard.verdict.action == "defer":  # the guard has delayed the slot, and must judge it
            return False
        is_late = step - loop.clock.due(slot) > loop.own_interval(slot) / 2
        # Once one fragment has sent its delta, all others follow, or one of them could be passed again and again.
        since_empty = 0 if self.last_empty_slot is None else slot - self.last_empty_slot
        is_carrying = 1 < since_empty <= len(loop.fragments)
        if not (loop.trains_through_faults and is_late) or loop.clock.is_final(slot) or is_carrying:
            return False

        def announce(gateway: StreamingGateway) -> bool:
            # An empty slot can take minutes with a spool, whose island does not skip ahead and may be given the samples.
            if not gateway.transport.is_prompt:
                return False
            # The others must skip to this step, which a job that has resumed after the outage has not told them yet.
            gateway.follow_outage(step, Outage(passed=loop.clock.progress(step)))
            return True

        return self._calls.ask(announce)

    def overlaps(self, flight: PendingSync, outcome: Outcome) -> bool:
        """Return whether a result holds the other islands' part of an outage, and the local weights still hold this one's.

        A postponement prevents that, unless this island had sent the slot before the outage and another only after it.
        """
        loop = self._loop
        snapshot = flight.snapshot
        if not outcome.is_carried or snapshot is None:
            return False
        interval = loop.own_interval(flight.slot)
        kept_steps = loop.counters.steps[flight.fragment] - snapshot.steps
        return is_carried(kept_steps, interval) and not is_carried(flight.steps, interval)

    def check_loss(self, step: int, slot: int, may_exit: bool = True) -> Verdict:
        """Judge the loss as ``Corrections`` does, and keep progress that is withheld at the end out of the final weights."""
        loop = self._loop
        verdict = self._corrections.check_loss(step, slot, may_exit)
        # Every fragment has a final slot, and a discard loads the whole model.
        if verdict.action == "withhold" and step >= loop.clock.last_step and any(loop.counters.steps):
            loop.discard_progress("rejected")
            loop.data.discard(loop.outer)
        return verdict

    def is_due(self, flight: PendingSync, step: int) -> bool:
        """Return whether a result is due: at the latest when its fragment is sent again, even if H was amended."""
        next_slot_of_fragment = flight.slot + len(self._loop.fragments)
        return flight.apply_at <= step or self._loop.clock.reached(step) > next_slot_of_fragment

    def upload_next(self, step: int) -> None:
        """Start to upload what the result that is due after the next step needs. The upload then runs beside that step."""
        loop = self._loop
        if loop.flights and (flight := loop.flights[0]).apply_at == step + 1 and not flight.is_empty:
            sent = [flight.snapshot.values] if flight.snapshot else []
            loop.data_path.upload(loop.fragments[flight.fragment], *sent)

    def await_result(self, flight: PendingSync, step: int, at_once: bool) -> Outcome:
        """Wait for a slot's outcome. During an outage it is "open", unless training cannot or need not continue."""
        if flight.has_landed:
            return Outcome(flight.slot, "committed")
        loop = self._loop
        # If the slot reassigns shards, training past it would read samples that go to other islands.
        awaits_shards = loop.data.reassigns and (loop.data.has_shards or not loop.trains_through_faults)
        patient = at_once or awaits_shards

        def poll() -> tuple[Outcome, bool] | None:
            outcome = self._calls.target.poll(flight, step, patient)
            return None if outcome is None else (outcome, flight.finite)

        # All ranks also learn whether the gateway has found the delta finite.
        outcome, flight.finite = self._calls.wait(
            poll,
            phase=self.gateway.phase if self.gateway else "offer",
            on_drain=lambda _: self._calls.target.withdraw(),
        )
        return outcome

    def snapshot_overdue(self, step: int) -> None:
        """Keep training while the results due after ``step`` are held up by an outage.

        Their fragments are not sent again until the results arrive. The progress since the snapshot is then added on top.
        """
        due = [flight for flight in self._loop.flights if self.is_due(flight, step)]
        for flight in due:
            if flight.snapshot is None:
                flight.at_due = self._snapshot(flight.fragment)
            if flight.state is SyncState.OPEN:
                flight.state = SyncState.OVERDUE

    def _snapshot(self, index: int) -> Snapshot:
        loop = self._loop
        values = loop.parameters.stage(loop.fragments[index])
        return Snapshot(values, loop.counters.steps[index], loop.counters.tokens[index])

    def heal(self, flight: PendingSync, step: int) -> tuple[int, bool]:
        """Heal after a slot has found the island behind. Return the step to continue from, and whether the slot is open."""
        loop = self._loop
        rejoins = loop.session.rejoins if loop.session else None

        def is_still_open(session: Session) -> bool:
            # A new member continues at the run's next slot anyway.
            return session.state.slot <= flight.slot and session.rejoins == rejoins

        step = self._entry.heal(step, settled=[flight])
        if loop.session:
            loop.session.abandon(flight)
        if self._entry.situation is Situation.ROLLED_BACK:
            return step, False
        loop.count_lost("stale")
        # After an outage, the others may have passed many empty slots. Training up to the next would keep them waiting.
        passed = loop.clock.due(loop.next_slot - 1)
        log_skipped_steps(loop.setup, step, passed, "the run has passed their slots")
        is_open = loop.session_calls.ask(is_still_open)
        if is_open:  # the island that is ahead has not published this slot yet, or has left
            time.sleep(self.retry_s)
        return max(step, passed), is_open

    def finalize(self, flight: PendingSync, outcome: Outcome, began: float) -> None:
        """Account for an outcome that the weights have followed, and reset the island if its delta was unusable."""
        loop = self._loop
        # Only a slot that had work to merge counts towards semi_sync.max_failed_slots.
        had_work = loop.counters.steps[flight.fragment] > 0 and not flight.is_withheld
        rejected = self._is_rejected(outcome)
        if outcome.status == "committed":
            self._account_for_commit(flight, outcome)
        elif outcome.status == "withdrawn":
            self.withdrawn = True
            loop.next_slot = min(loop.next_slot, flight.slot)  # the next job sends it again
            loop.snapshots.withdraw(flight)
        if is_postponed := flight.is_postponed_by(outcome):
            self.last_empty_slot = max(flight.slot, self.last_empty_slot or 0)
        non_finite = outcome.status in ("committed", "failed") and not flight.finite
        if non_finite:
            loop.reset_damaged("non_finite")
        owns_samples = loop.data.after_slot(loop.outer, outcome, discarded=non_finite or rejected)
        if not owns_samples:
            loop.reset_after_lost_lease()
        # A withdrawn slot has no result yet, and the previous job has recorded a landed one.
        if outcome.status != "withdrawn" and not flight.has_landed:
            self._record_round(flight, outcome, flight.stall_s + loop.stalls.stall_since(began))
        # Both of these can end the job, so they follow the record.
        if rejected:
            self._corrections.reset_rejected()
        has_failed = outcome.status == "failed"
        # Empty slots follow every slow failure, and must not end the series.
        if not (is_postponed or (flight.is_empty and has_failed)):
            loop.failure_limit.record(failed=had_work and has_failed, reason=outcome.reason)

    def _account_for_commit(self, flight: PendingSync, outcome: Outcome) -> None:
        """Count the tokens that a committed slot has lost, and follow what it has decided."""
        loop = self._loop
        index = flight.fragment
        if flight.is_withheld:
            loop.loss_guard.miss_slot()
            loop.count_lost("rejected", [index])
        elif flight.finite and not self._is_rejected(outcome):  # otherwise the reset counts the tokens
            loop.count_lost(self._cause_of_loss(flight, outcome), [index])
        if outcome.needs_checkpoint:
            loop.setup.request_checkpoint()
        if outcome.asked or loop.budget:
            amendments = loop.session_calls.ask(lambda session: session.state.amendments)
            loop.follow_run(amendments, loop.tokens_of_run(), flight.sent_at)

    def _record_round(self, flight: PendingSync, outcome: Outcome, stall_s: float) -> None:
        if self.gateway:
            pace = {"stride": round(self.pace.stride, 2)} if self.pace else {}
            self.gateway.record(flight, outcome, stall_s + self.unbooked_s, **pace)
        self.unbooked_s = 0.0

    def _cause_of_loss(self, flight: PendingSync, outcome: Outcome) -> Cause:
        """Name the reason for any tokens that a committed slot has neither merged nor left in the weights."""
        if self._loop.setup.island in outcome.contested:
            return "duplicate"
        if flight.sent is None:
            return "overwrite"
        return "run_ended" if self._loop.clock.is_final(flight.slot) else "stale"

    def _is_rejected(self, outcome: Outcome) -> bool:
        return outcome.status in ("committed", "failed") and self._loop.setup.island in outcome.rejected

    def withdraw(self, flight: PendingSync, step: int) -> Outcome:
        """Ask to withdraw an open slot, because the island stops after ``step``. Wait for the outcome:

        - Withdrawn: the delta's progress stays in the saved weights. The next job sends the slot again, unless the other
          islands have committed the fragment meanwhile. Their anchor then replaces that progress.
        - Committed all the same: the sync has landed. The checkpoint holds the new anchor, and the next job applies it
          at the usual step, so that the restart does not change the result. A due or unusual result does not land.
        - Failed: the progress stays for the fragment's next slot, as it always does.

        With ``semi_sync.apply = "rebase"``, the checkpoint also holds the landed and withdrawn fragments as they were
        sent. An unreachable hub may have merged even a withdrawn delta, and the later steps then go on top of its result.
        """
        if self.gateway:
            self.gateway.withdraw()
        outcome = self.await_result(flight, step, at_once=True)
        if outcome.status == "behind":  # heal after the restart
            outcome = replace(outcome, status="withdrawn")
            if self._loop.session:
                self._loop.session.abandon(flight)
        if self._can_land(flight, outcome, step):
            self._record_round(flight, outcome, flight.stall_s)
            flight.state = SyncState.LANDED
        return outcome

    def _can_land(self, flight: PendingSync, outcome: Outcome, step: int) -> bool:
        """Return whether the next job can apply the result. It will not know of anything unusual about the slot."""
        if outcome.status != "committed" or self.is_due(flight, step):
            return False
        if self.rebases:
            return self._loop.setup.island in outcome.participants
        return flight.finite and not self._is_rejected(outcome)
