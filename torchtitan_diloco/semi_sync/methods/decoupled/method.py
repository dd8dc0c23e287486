"""The learner of Decoupled DiLoCo (arXiv 2604.21428)."""

import math
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.transport import LineageSuperseded
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.island.staging import Staged
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.semi_sync.base import Setup, register_semi_sync
from torchtitan_diloco.semi_sync.data.leased import DUPLICATE
from torchtitan_diloco.semi_sync.guard.corrections import Corrections
from torchtitan_diloco.semi_sync.methods.decoupled.entry import DecoupledEntry
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway, Plan
from torchtitan_diloco.semi_sync.methods.decoupled.replay import is_recorded_before_1_1
from torchtitan_diloco.semi_sync.methods.decoupled.state import DecoupledState
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import Progress
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.store.migrations.run_tokens import estimate_before_1_1
from torchtitan_diloco.util.runtime import in_background, time

EXIT_S = 10.0  # kept free of uploads before the job ends


class TapedCorrections(Corrections):
    """Lets the gateway record each correction on the tape, or take it from there in a replay."""

    _loop: DecoupledState

    def _find_correction(self, than: float) -> float:
        scale = super()._find_correction(than)
        gateway = self._loop.gateway
        return gateway.choose_correction(scale) if gateway else scale


@register_semi_sync("decoupled")
class Decoupled(OuterLoop):
    """After each inner step, apply the results that have arrived and send the fragments that the hub has announced.

    A fragment's *reference* marks where its unsent progress begins::

        send:   delta = reference - local                 reference = local
        apply:  local = anchor - (reference - local)      reference = anchor     apply = "rebase"
                local = anchor                                                   apply = "overwrite"

    Only the ``Gateway`` talks to the hub. It broadcasts one ``Plan`` per step, which all ranks carry out in ``turn``. A delta
    goes from ``_send`` through ``Gateway.send`` to ``Gateway._submit``, which runs in the background. The island waits only
    for the final results, and for overdue ones once its unmerged work covers the token budget.

    The training threads of all ranks make each call together. A fragment has at most one delta outstanding, or two
    while the island stops. ``save_and_leave`` describes what becomes of them.
    """

    corrections_class = TapedCorrections
    loop: DecoupledState
    run_entry: DecoupledEntry
    now: Callable[[], float] = staticmethod(time.monotonic)

    def __init__(self, setup: Setup) -> None:
        super().__init__(DecoupledState(setup), DecoupledEntry)
        self._in_flight: dict[int, Progress] = {}  # the outstanding deltas
        self._awaited: set[int] = set()  # those of them that hold progress
        self._waits = False  # see ``Plan.waits``
        self._checks: list[Future[bool]] = []  # see ``_check_finite``
        tape = setup.config.decoupled.replay
        self._replays_mean_rate = bool(tape) and is_recorded_before_1_1(tape, setup.island)

    @property
    def _joined_gateway(self) -> Gateway:
        """The gateway, for the functions that ``session_calls`` runs there."""
        assert self.loop.gateway is not None
        return self.loop.gateway

    # ---- training --------------------------------------------------------------------------------------------------

    def schedule_step(self, step: int) -> int:
        loop = self.loop
        if not (self._replays_mean_rate and loop.budget):
            return super().schedule_step(step)
        islands = self.setup.config.num_islands
        merged = loop.run_tokens.merged
        tokens = estimate_before_1_1(loop.clock, merged, loop.next_slot, step, loop.counters.tokens, islands)
        return loop.budget.schedule_step(tokens)

    def after_inner_step(self, step: int, tokens: int) -> int:
        self.loop.count_step(tokens)
        if self.loop.gateway:
            self.loop.gateway.stepped(self.now())
        return self.exchange(step)

    def exchange(self, step: int) -> int:
        step = self.turn(step)
        # Further steps would pass the token budget, so take turns without training.
        while self._waits and not self.loop.group.any(self.setup.drain.is_set()):
            step = self.turn(step)
        while step >= self.loop.clock.last_step and not self.complete():
            if self.loop.group.any(self.setup.drain.is_set()):
                raise Resumable("stopped while waiting for the final results")
            step = self.turn(step)
        return step

    def turn(self, step: int) -> int:
        """Carry out the gateway's next plan on all ranks. Return the step to continue from."""
        loop = self.loop
        self._finish_checks()
        try:
            plan: Plan = loop.session_calls.wait(lambda: self._complete_plan(step), "offer")
        except LineageSuperseded as reason:
            self._waits = False
            return self._rejoin(step, str(reason))
        began = loop.stalls.start()
        is_outdated = plan.guard_slots and self._inform_guard(plan, step)
        self._follow_run(plan)
        with self.setup.drain.during("apply"):
            self._apply_results(plan)
        self._account_for_results(plan)
        with self.setup.drain.during("snapshot"):
            self._send_due(plan, step, is_outdated)
        stall_s = loop.stalls.stall_since(began)
        if loop.gateway:
            loop.gateway.end_turn(stall_s)
        loop.token_account.publish()
        return plan.step

    def _complete_plan(self, step: int) -> Plan | None:
        """Return the gateway's plan with what its results need, which would otherwise take further broadcasts."""
        gateway = self._joined_gateway
        plan = gateway.plan(step)
        if plan is None or not (changed := plan.overwrite + plan.rebase):
            return plan
        anchors = {index: gateway.outer.states[index].anchor for index in changed}
        spans = self.loop.data.choose_spans(gateway.outer) if plan.rewind is None else None
        return replace(plan, reserved=self.loop.data_path.reserve(anchors), spans=spans)

    def _inform_guard(self, plan: Plan, step: int) -> bool:
        """Tell the guard how the run has advanced since the previous turn.

        Returns whether the training losses are outdated: several slots have replaced most anchors, as during a compilation.
        """
        loop = self.loop
        replaced = {*plan.rebase, *plan.overwrite}
        loop.loss_guard.skip(plan.step - step)
        if replaced - self._awaited:
            loop.loss_guard.miss_slot()
        is_outdated = plan.next_slot > loop.next_slot + 1 and 2 * len(replaced) > len(loop.fragments)
        if is_outdated:
            loop.loss_guard.outdate()
        return is_outdated

    def _follow_run(self, plan: Plan) -> None:
        """Adopt the run's slot, amendments and token count, and forget the deltas that slots have consumed."""
        loop = self.loop
        self._waits = plan.waits
        loop.next_slot = plan.next_slot
        loop.follow_run(plan.amendments, plan.merged)
        loop.follow_weights(plan.step)
        self._awaited &= set(plan.in_flight)
        self._in_flight = {index: self._in_flight[index] for index in plan.in_flight}

    def _apply_results(self, plan: Plan) -> None:
        """Bring the new anchors and averaged moments into the model, or reset it if the hub has rejected a delta."""
        loop = self.loop
        # No local weights are mixed into the final model, which all islands share, or kept from unusable progress.
        keeps_nothing = self.complete() or plan.rewind is not None
        alpha = 0.0 if keeps_nothing else self.setup.config.mix_alpha
        loop.data_path.expect(plan.reserved)
        for index in plan.overwrite:
            loop.begin_at_anchor(index, alpha)
        for index in plan.rebase:
            loop.rebase(index, alpha)
        for index, names in plan.averaged.items():
            loop.moments.apply(self.outer, index, plan.next_slot, names)
        if plan.rejected:
            self.corrections.reset_rejected()
            loop.data.discard(self.outer)

    def _account_for_results(self, plan: Plan) -> None:
        """Move the data to where the results leave it, and count the progress that they have replaced as lost."""
        loop = self.loop
        if plan.rewind is not None:
            self.mark_checkpoint_outdated()  # the island may repeat a step that it has saved
            loop.count_lost("duplicate" if plan.duplicate else "stale")
            cause = DUPLICATE if plan.duplicate else "a delta of island {} was too stale"
            loop.data.restart(self.outer, plan.rewind, cause.format(self.setup.island))
        loop.data.read_spans(self.outer, plan.spans)
        loop.count_lost("run_ended" if self.complete() else "overwrite", plan.overwrite)

    def _send_due(self, plan: Plan, step: int, is_outdated: bool) -> None:
        """Send the fragments that are due, if the guard passes the island's loss."""
        verdict = self.loop.loss_guard.verdict
        if plan.send or (is_outdated and not self.complete()):
            ahead = (plan.send[0] - plan.next_slot) % len(self.loop.fragments) if plan.send else 0
            verdict = self.corrections.check_loss(step, plan.next_slot + ahead, skips_to=plan.step)
        if self.loop.loss_guard.is_postponed:
            return  # the fragments are still due after the next step
        if verdict.action == "withhold" and plan.guard_slots:
            self._drop_withheld(plan.rebase)
        for index in plan.send:
            if verdict.action == "send":
                self._send(index, step, plan.moments[index])
            else:
                self._send_nothing(index, step)

    def _drop_withheld(self, rebased: list[int]) -> None:
        """Drop the progress that the slots of these fragments went without.

        An island on probation thus stays at its usual distance from the anchors. Progress that piles up on top of the
        other islands' would raise a healthy loss.
        """
        for index in rebased:
            self.loop.drop_unsent(index)
        self.loop.count_lost("rejected", rebased)

    def keep_alive(self) -> None:
        if self.loop.gateway:
            self.loop.gateway.keep_alive()

    def _rejoin(self, step: int, reason: str) -> int:
        """Follow a rollback. Every outstanding delta belongs to the discarded history."""
        loop = self.loop
        if loop.gateway:
            loop.gateway.tape.close()
        loop.gateway = None
        self._in_flight = {}
        loop.hub_keeps_deltas = False
        step = self.run_entry.rejoin(step, reason)
        loop.follow_weights(step)
        return step

    def _send(self, index: int, step: int, chosen: tuple[str, ...] = ()) -> None:
        """Copy a fragment to the host, and hand its unsent progress and the ``chosen`` moments to the gateway."""
        loop = self.loop
        fragment = loop.fragments[index]
        local = loop.parameters.stage(fragment)
        moments = {name: m.stage(fragment) for name, m in loop.moments.sent(index, index, chosen).items()}
        progress = Progress(loop.references[index], local)
        self._in_flight[index] = progress
        delta = loop.data_path.gather(fragment, progress.delta)
        gathers = {name: loop.data_path.gather(fragment, shards) for name, shards in moments.items()}
        loop.references[index] = local
        loop.off_anchor.add(index)
        self._awaited.add(index)
        if loop.gateway:
            # The number is on disk before the hub can see it, so that a crash cannot have a restored delta merged
            # twice.
            loop.saved_progress.sending(index, loop.gateway.number(index))
            loop.gateway.send(index, delta, step, chosen, **gathers)
        loop.counters.reset(index)
        self._check_finite([local, *moments.values()])

    def _check_finite(self, sent: list[Staged]) -> None:
        """Reset the island unless these values are finite. A GPU checks a step later, instead of awaiting the download."""

        def check() -> bool:
            return all(is_finite(staged.flat()) for staged in sent)

        if torch.accelerator.is_available():
            self._checks.append(in_background(check))
        else:
            self._reset_unless(check())

    def _finish_checks(self) -> None:
        checks, self._checks = self._checks, []
        if checks:
            self._reset_unless(all(check.result() for check in checks))

    def _reset_unless(self, is_rank_finite: bool) -> None:
        loop = self.loop
        if loop.group.any(not is_rank_finite):
            loop.reset_damaged("non_finite")
            loop.data.discard(self.outer)

    def _send_nothing(self, index: int, step: int) -> None:
        """Leave a slot without a delta. The fragment keeps its unsent progress."""
        self._in_flight[index] = Progress({}, {})
        if self.loop.gateway:
            self.loop.gateway.withhold(index, step)

    # ---- joining ---------------------------------------------------------------------------------------------------

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        loop = self.loop
        super().restore(description, tensors)
        own = description["own"]
        # If the data is redistributed, other islands now read the samples of the saved deltas.
        if loop.session and not loop.data.redistributed:
            loop.saved_progress.restore(own, tensors, loop.token_account.joins)

    # ---- stopping --------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Prepare a checkpoint of the unmerged deltas, in which the weights are the anchors plus the unsent progress."""
        loop = self.loop
        step = self.setup.trace.step
        gateway = loop.gateway
        # There is nothing to add if the island has not joined, or has paused already.
        if not loop.session_calls.ask(lambda _: gateway is not None and loop.saved_progress.deltas is None):
            return
        self._finish_checks()
        verdict = self.corrections.check_loss(step, loop.next_slot, may_exit=False)
        # Withheld progress stays in the checkpoint, for the next job to judge.
        can_send = loop.hub_keeps_deltas and verdict.action == "send"
        deltas = loop.session_calls.ask(lambda _: self._joined_gateway.stop(step, can_send=can_send))
        loop.saved_progress.stop(deltas)
        for delta in deltas:
            if delta.in_flight:
                gather = loop.data_path.gather(
                    loop.fragments[delta.fragment], self._in_flight.pop(delta.fragment).delta
                )
                if gateway:
                    loop.saved_progress.tensors[delta.tensor_name] = gathered(gather)
        # Take the deltas in flight out of the weights, since the hub may merge them while the island is away.
        for index in sorted(loop.off_anchor):
            loop.rebase(index, alpha=0.0)
        self.mark_checkpoint_outdated()  # a periodic checkpoint of this step lacks the deltas

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        loop = self.loop
        description, tensors = super().state()
        if loop.gateway and loop.saved_progress.deltas is not None:
            description["own"] |= loop.saved_progress.state(loop.token_account.joins)
            tensors |= loop.saved_progress.tensors
        return description, tensors

    def save_and_leave(self, save: Callable[[], None], deadline: float | None = None) -> None:
        """Stop at the walltime or on a signal, without waiting for any result.

        The checkpoint holds the deltas in flight and the unsent progress. The island then uploads both, for as long as
        ``deadline`` allows, and the hub merges them in their fragments' next slots. The next job learns from the hub's
        receipts which were merged, and sends the others again unless they are lost (``unmerged.fates``).

        If the hub's release has no receipts, the island uploads nothing more. The hub may still merge what it has, so the
        next job drops a sent delta once its fragment has advanced.
        """
        if not self.loop.group.broadcast(self.loop.hub_keeps_deltas):
            super().save_and_leave(save, deadline)
            return
        self.pause()
        save()  # first, because the job may be killed during the uploads
        self._flush(deadline)
        self.leave("drain")

    def _flush(self, deadline: float | None) -> None:
        """Send the unsent progress, and wait until the hub has all deltas or stops receiving them."""
        loop = self.loop
        loop.saved_progress.tensors.clear()
        with self.setup.drain.during("offer"):
            for delta in loop.saved_progress.deltas or ():
                if delta.number is not None and not delta.in_flight:
                    self._send(delta.fragment, self.setup.trace.step)
                    self._in_flight.clear()
            loop.data_path.flush()
        loop.token_account.publish()
        began = self.now()
        give_up_at = math.inf if deadline is None else deadline - EXIT_S
        loop.session_calls.wait(
            lambda: self._joined_gateway.poll_uploads(began, give_up_at),
            phase="offer",
            on_drain=lambda _: None,  # the island is stopping already
        )

    def leave(self, reason: str) -> None:
        super().leave(reason)
        if self.loop.gateway:
            self.loop.gateway.tape.close()
