"""The learner of Decoupled DiLoCo (arXiv 2604.21428)."""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.transport import LineageSuperseded
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.runtime import time
from torchtitan_diloco.semi_sync.base import Setup, register_semi_sync
from torchtitan_diloco.semi_sync.leased_data import DUPLICATE
from torchtitan_diloco.semi_sync.methods.decoupled.entry import DecoupledEntry
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway, Plan
from torchtitan_diloco.semi_sync.methods.decoupled.state import DecoupledState
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import Progress
from torchtitan_diloco.semi_sync.pending import PendingSync

EXIT_S = 10.0  # kept free of uploads before the job ends


@register_semi_sync("decoupled")
class Decoupled(DecoupledState):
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

    entry_class = DecoupledEntry
    run_entry: DecoupledEntry
    now: Callable[[], float] = staticmethod(time.monotonic)

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._references: list[Shards] = [{} for _ in self.fragments]  # each rank keeps its own shards
        self._in_flight: dict[int, Progress] = {}  # the outstanding deltas
        self._awaited: set[int] = set()  # those of them that hold progress
        self._off_anchor: set[int] = set()  # fragments whose reference is not their anchor
        self._waits = False  # see ``Plan.waits``

    @property
    def _joined_gateway(self) -> Gateway:
        """The gateway, for the functions that ``session_calls`` runs there."""
        assert self.gateway is not None
        return self.gateway

    # ---- training --------------------------------------------------------------------------------------------------

    def after_inner_step(self, step: int, tokens: int) -> int:
        self._count_step(tokens)
        if self.gateway:
            self.gateway.stepped(self.now())
        return self.exchange(step)

    def exchange(self, step: int, at_once: bool = False) -> int:
        step = self.turn(step)
        # Further steps would pass the token budget, so take turns without training.
        while self._waits and not self.group.any(self.setup.drain.is_set()):
            step = self.turn(step)
        while step >= self.clock.last_step and not self.complete():
            if self.group.any(self.setup.drain.is_set()):
                raise Resumable("stopped while waiting for the final results")
            step = self.turn(step)
        return step

    def turn(self, step: int) -> int:
        """Carry out the gateway's next plan on all ranks. Return the step to continue from."""
        try:
            plan: Plan = self.session_calls.wait(lambda: self._complete_plan(step), "offer")
        except LineageSuperseded as reason:
            self._waits = False
            return self._rejoin(step, str(reason))
        began = time.monotonic()
        is_outdated = plan.guard_slots and self._inform_guard(plan, step)
        self._follow_run(plan)
        with self.setup.drain.during("apply"):
            self._apply_results(plan)
        self._account_for_results(plan)
        with self.setup.drain.during("snapshot"):
            self._send_due(plan, step, is_outdated)
        if self.gateway:
            self.gateway.end_turn(time.monotonic() - began)
        self.token_account.publish()
        return plan.step

    def _complete_plan(self, step: int) -> Plan | None:
        """Return the gateway's plan with what its results need, which would otherwise take further broadcasts."""
        gateway = self._joined_gateway
        plan = gateway.plan(step)
        if plan is None or not (changed := plan.overwrite + plan.rebase):
            return plan
        anchors = {index: gateway.outer.states[index].anchor for index in changed}
        spans = self.data.choose_spans(gateway.outer) if plan.rewind is None else None
        return replace(plan, reserved=self.data_path.reserve(anchors), spans=spans)

    def _inform_guard(self, plan: Plan, step: int) -> bool:
        """Tell the guard how the run has advanced since the previous turn.

        Returns whether the training losses are outdated: several slots have replaced most anchors, as during a compilation.
        """
        replaced = {*plan.rebase, *plan.overwrite}
        self.loss_guard.skip(plan.step - step)
        if replaced - self._awaited:
            self.loss_guard.miss_slot()
        is_outdated = plan.next_slot > self.next_slot + 1 and 2 * len(replaced) > len(self.fragments)
        if is_outdated:
            self.loss_guard.outdate()
        return is_outdated

    def _follow_run(self, plan: Plan) -> None:
        """Adopt the run's slot, amendments and token count, and forget the deltas that slots have consumed."""
        self._waits = plan.waits
        self.next_slot = plan.next_slot
        self.follow_run(plan.amendments, plan.merged)
        self.data.weigh(self.live_config.weights(self.next_slot))
        self._awaited &= set(plan.in_flight)
        self._in_flight = {index: self._in_flight[index] for index in plan.in_flight}

    def _apply_results(self, plan: Plan) -> None:
        """Bring the new anchors and averaged moments into the model, or reset it if the hub has rejected a delta."""
        # No local weights are mixed into the final model, which all islands share, or kept from unusable progress.
        keeps_nothing = self.complete() or plan.rewind is not None
        alpha = 0.0 if keeps_nothing else self.setup.config.mix_alpha
        self.data_path.expect(plan.reserved)
        for index in plan.overwrite:
            self.begin_at_anchor(index, alpha)
        for index in plan.rebase:
            self._rebase(index, alpha)
        for index, names in plan.averaged.items():
            self.moments.apply(self.outer, index, plan.next_slot, names)
        if plan.rejected:
            self.reset_rejected()
            self.data.discard(self.outer)

    def _account_for_results(self, plan: Plan) -> None:
        """Move the data to where the results leave it, and count the progress that they have replaced as lost."""
        if plan.rewind is not None:
            self.mark_checkpoint_outdated()  # the island may repeat a step that it has saved
            self.count_lost("duplicate" if plan.duplicate else "stale")
            cause = DUPLICATE if plan.duplicate else "a delta of island {} was too stale"
            self.data.restart(self.outer, plan.rewind, cause.format(self.setup.island))
        self.data.read_spans(self.outer, plan.spans)
        self.count_lost("run_ended" if self.complete() else "overwrite", plan.overwrite)

    def _send_due(self, plan: Plan, step: int, is_outdated: bool) -> None:
        """Send the fragments that are due, if the guard passes the island's loss."""
        verdict = self.loss_guard.verdict
        if plan.send or (is_outdated and not self.complete()):
            ahead = (plan.send[0] - plan.next_slot) % len(self.fragments) if plan.send else 0
            verdict = self.check_loss(step, plan.next_slot + ahead, skips_to=plan.step)
        if self.loss_guard.is_postponed:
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
            self.parameters.load(self.fragments[index], self._references[index])
            self._forget_unsent(index)
        self.count_lost("rejected", rebased)

    def find_correction(self, than: float) -> float:
        return self.gateway.find_correction(than) if self.gateway else super().find_correction(than)

    def keep_alive(self) -> None:
        if self.gateway:
            self.gateway.keep_alive()

    def _rejoin(self, step: int, reason: str) -> int:
        """Follow a rollback. Every outstanding delta belongs to the discarded history."""
        if self.gateway:
            self.gateway.tape.close()
        self.gateway = None
        self._in_flight = {}
        self.hub_keeps_deltas = False
        return self.run_entry.rejoin(step, reason)

    def _rebase(self, index: int, alpha: float) -> None:
        """Put the fragment's unsent progress on top of its new anchor."""
        anchor = self.fetch_anchor(index)
        self.parameters.rebase(self.fragments[index], self._references[index], anchor, alpha)
        self._references[index] = anchor
        self._off_anchor.discard(index)

    def _send(self, index: int, step: int, chosen: tuple[str, ...] = ()) -> None:
        """Copy a fragment to the host, and hand its unsent progress and the ``chosen`` moments to the gateway."""
        fragment = self.fragments[index]
        local = self.parameters.stage_for_rebase(fragment)
        moments = {name: m.stage(fragment) for name, m in self.moments.sent(index, index, chosen).items()}
        staged = [values for shards in (local, *moments.values()) for values in shards.values()]
        is_rank_finite = all(map(is_finite, staged))
        finite = not self.group.any(not is_rank_finite)
        progress = Progress(self._references[index], local)
        self._in_flight[index] = progress
        delta = self.data_path.gather(fragment, progress.delta)
        gathers = {name: self.data_path.gather(fragment, shards.copy) for name, shards in moments.items()}
        self._references[index] = local
        self._off_anchor.add(index)
        self._awaited.add(index)
        if self.gateway:
            # The number is on disk before the hub can see it, so that a crash cannot have a restored delta merged
            # twice.
            self.saved_progress.sending(index, self.gateway.number(index))
            self.gateway.send(index, delta, finite, step, chosen, **gathers)
        self.counters.reset(index)
        if not finite:
            self.reset_non_finite()
            self.data.discard(self.outer)

    def _send_nothing(self, index: int, step: int) -> None:
        """Leave a slot without a delta. The fragment keeps its unsent progress."""
        self._in_flight[index] = Progress({}, {})
        if self.gateway:
            self.gateway.withhold(index, step)

    def begin_at_anchor(self, index: int, alpha: float = 0.0) -> None:
        self._references[index] = self.fetch_anchor(index)
        self._off_anchor.discard(index)
        self.parameters.load(self.fragments[index], self._references[index], alpha)
        self._forget_unsent(index)

    def _forget_unsent(self, index: int) -> None:
        self.counters.reset(index)
        if self.gateway:
            self.gateway.restart(index)

    def take_over(self, flight: PendingSync) -> None:
        self.begin_at_anchor(flight.fragment)

    def unmerged_tokens(self, index: int) -> int:
        return self.counters.tokens[index] + self.token_account.in_flight(index)

    # ---- joining ---------------------------------------------------------------------------------------------------

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        super().restore(description, tensors)
        own = description["own"]
        # If the data is redistributed, other islands now read the samples of the saved deltas.
        if self.session and not self.data.redistributed:
            self.saved_progress.restore(own, tensors, self.token_account.joins)

    # ---- stopping --------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Prepare a checkpoint of the unmerged deltas, in which the weights are the anchors plus the unsent progress."""
        step = self.setup.trace.step
        gateway = self.gateway
        # There is nothing to add if the island has not joined, or has paused already.
        if not self.session_calls.ask(lambda _: gateway is not None and self.saved_progress.deltas is None):
            return
        verdict = self.check_loss(step, self.next_slot, may_exit=False)
        # Withheld progress stays in the checkpoint, for the next job to judge.
        can_send = self.hub_keeps_deltas and verdict.action == "send"
        deltas = self.session_calls.ask(lambda _: self._joined_gateway.stop(step, can_send=can_send))
        self.saved_progress.stop(deltas)
        for delta in deltas:
            if delta.in_flight:
                gather = self.data_path.gather(
                    self.fragments[delta.fragment], self._in_flight.pop(delta.fragment).delta
                )
                if gateway:
                    self.saved_progress.tensors[delta.tensor_name] = gathered(gather)
        # Take the deltas in flight out of the weights, since the hub may merge them while the island is away.
        for index in sorted(self._off_anchor):
            self._rebase(index, alpha=0.0)
        self.mark_checkpoint_outdated()  # a periodic checkpoint of this step lacks the deltas

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        description, tensors = super().state()
        if self.gateway and self.saved_progress.deltas is not None:
            description["own"] |= self.saved_progress.state(self.token_account.joins)
            tensors |= self.saved_progress.tensors
        return description, tensors

    def save_and_leave(self, save: Callable[[], None], deadline: float | None = None) -> None:
        """Stop at the walltime or on a signal, without waiting for any result.

        The checkpoint holds the deltas in flight and the unsent progress. The island then uploads both, for as long as
        ``deadline`` allows, and the hub merges them in their fragments' next slots. The next job learns from the hub's
        receipts which were merged, and sends the others again unless they are lost (``unmerged.fates``).

        If the hub's release has no receipts, the island uploads nothing more. The hub may still merge what it has, so the
        next job drops a sent delta once its fragment has advanced.
        """
        if not self.group.broadcast(self.hub_keeps_deltas):
            super().save_and_leave(save, deadline)
            return
        self.pause()
        save()  # first, because the job may be killed during the uploads
        self._flush(deadline)
        self.leave("drain")

    def _flush(self, deadline: float | None) -> None:
        """Send the unsent progress, and wait until the hub has all deltas or stops receiving them."""
        self.saved_progress.tensors.clear()
        with self.setup.drain.during("offer"):
            for delta in self.saved_progress.deltas or ():
                if delta.number is not None and not delta.in_flight:
                    self._send(delta.fragment, self.setup.trace.step)
                    self._in_flight.clear()
            self.data_path.flush()
        self.token_account.publish()
        began = self.now()
        give_up_at = math.inf if deadline is None else deadline - EXIT_S
        self.session_calls.wait(
            lambda: self._joined_gateway.poll_uploads(began, give_up_at),
            phase="offer",
            on_drain=lambda _: None,  # the island is stopping already
        )

    def leave(self, reason: str) -> None:
        super().leave(reason)
        if self.gateway:
            self.gateway.tape.close()
