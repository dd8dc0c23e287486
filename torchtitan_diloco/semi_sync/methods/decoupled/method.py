"""The learner of Decoupled DiLoCo (arXiv 2604.21428)."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.exchange.transport import Joined, LineageSuperseded
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.semi_sync.base import Setup, register_semi_sync
from torchtitan_diloco.semi_sync.leased_data import DUPLICATE
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway, Plan
from torchtitan_diloco.semi_sync.methods.decoupled.replay import ReplayGateway
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import Fate, SavedDelta, SavedProgress
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.session import POLL_S

logger = logging.getLogger(__name__)

EXIT_S = 10.0  # kept free of uploads before the job ends


@dataclass(frozen=True, slots=True)
class Progress:
    """A rank's shards of one fragment, at the beginning and at the end of some inner steps."""

    reference: Shards
    local: Shards

    def delta(self) -> Shards:
        """Return reference - local. The data path calls this on its own thread, while the island trains on.

        As in ``PseudoGradient``, the reference is rounded to the training dtype.
        """
        return {
            piece: self.reference[piece].to(piece.spec.dtype) - values for piece, values in self.local.items()
        }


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

    A stopping island checkpoints its unmerged deltas and then leaves them at the hub. When it resumes, the hub's receipts
    show which of them were merged, and it continues with the others.
    """

    now: Callable[[], float] = staticmethod(time.monotonic)

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self.gateway: Gateway | None = None
        self._references: list[Shards] = [{} for _ in self.fragments]  # each rank keeps its own shards
        self._in_flight: dict[int, Progress] = {}  # the outstanding deltas
        self._awaited: set[int] = set()  # those of them that hold progress
        self._off_anchor: set[int] = set()  # fragments whose reference is not their anchor
        self._saved = SavedProgress(setup.trace.folder)
        self._hub_keeps_deltas = False
        self._waits = False  # see ``Plan.waits``

    # ---- training --------------------------------------------------------------------------------------------------

    def after_inner_step(self, step: int, tokens: int) -> int:
        self._count_step(tokens)
        if self.gateway:
            self.gateway.stepped(self.now())
        return self.exchange(step)

    def exchange(self, step: int, at_once: bool = False) -> int:
        step = self.turn(step)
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
            plan: Plan = self._wait(partial(self.gateway.plan, step) if self.gateway else None, "offer")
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
        self._follow(plan.amendments, plan.merged)
        self.data.weigh(self.live_config.weights(self.next_slot))
        self._awaited &= set(plan.in_flight)
        self._in_flight = {index: self._in_flight[index] for index in plan.in_flight}

    def _apply_results(self, plan: Plan) -> None:
        """Bring the new anchors and averaged moments into the model, or reset it if the hub has rejected a delta."""
        keeps_nothing = self.complete() or plan.rewind is not None
        alpha = 0.0 if keeps_nothing else self.setup.config.mix_alpha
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
            self.taken += 1
            self.count_lost("duplicate" if plan.duplicate else "stale")
            cause = DUPLICATE if plan.duplicate else "a delta of island {} was too stale"
            self.data.restart(self.outer, plan.rewind, cause.format(self.setup.island))
        elif plan.overwrite or plan.rebase:
            self.data.follow(self.outer)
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
            self.counters.reset(index)
            if self.gateway:
                self.gateway.restart(index)
        self.count_lost("rejected", rebased)

    def keep_alive(self) -> None:
        if self.gateway:
            self.gateway.keep_alive()

    def _rejoin(self, step: int, reason: str) -> int:
        """Follow a rollback. Every outstanding delta belongs to the discarded history."""
        if self.gateway:
            self.gateway.tape.close()
        self.gateway = None
        self._in_flight = {}
        self._hub_keeps_deltas = False

        def enter(step: int) -> Joined:
            assert self.session is not None
            return self.session.rejoin(reason, partial(self._enter, step))

        self.data.redistribute()
        return self._load_state(enter, step)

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
        finite = not self.group.any(not all(map(is_finite, staged)))
        progress = self._in_flight[index] = Progress(self._references[index], local)
        delta = self.data_path.gather(fragment, progress.delta)
        gathers = {name: self.data_path.gather(fragment, shards.copy) for name, shards in moments.items()}
        self._references[index] = local
        self._off_anchor.add(index)
        self._awaited.add(index)
        if self.gateway:
            self._saved.sending(index, self.gateway.number(index))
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
        if self.session and not self.data.redistributed:
            self._saved.restore(own, tensors, self.token_account.joins)

    def _resume(self, step: int) -> int:
        """Restart from the run's anchors and data positions, plus the checkpoint's deltas that can still be merged."""
        saved = self._ask(lambda _: self._saved.deltas) or []
        values = [self._saved_values(delta) for delta in saved]
        residuals = self.session.wire.residuals() if self.session and self._saved.is_first_resume else {}
        positions = self.data.positions()
        self.data.redistribute()
        self.moments.keep_own(self.outer)
        rollbacks = self.rollbacks
        step = super()._resume(step)
        if self.rollbacks != rollbacks:
            residuals = {}
        outcomes = self._ask(lambda _: self._saved.fates)
        if self.session and residuals:
            self.session.wire.restore(residuals)
        feedback = self.group.broadcast(bool(residuals))
        del residuals
        for delta, fate in zip(saved, outcomes, strict=True):
            self._restore_delta(delta, fate, values.pop(0), feedback)
        self._saved.resumed(self.token_account.joins + 1)
        if "kept" in outcomes and positions:
            self.data.seek(self.outer, positions)
        return step

    def _saved_values(self, delta: SavedDelta) -> Shards:
        fragment = self.fragments[delta.fragment]
        if delta.in_flight:
            return self.data_path.fetch(fragment, self._saved.tensors.pop(delta.tensor_name, None))
        return Progress(self.fetch_anchor(delta.fragment), self.parameters.stage(fragment)).delta()

    def _restore_delta(self, delta: SavedDelta, fate: Fate, values: Shards, feedback: bool) -> None:
        index = delta.fragment
        fragment = self.fragments[delta.fragment]
        if fate == "kept":
            self.parameters.load(fragment, Progress(self.parameters.stage(fragment), values).delta())
            self.counters.add(index, delta.steps, delta.tokens)
            if self.gateway:
                self.gateway.resume(delta)
        elif fate == "merged" and feedback:
            # Encoding is deterministic, so this recovers the residual of the merged payload.
            gather = self.data_path.gather(fragment, values.copy)
            moments = self.moments.capture(index, index)
            if self.session:
                assert delta.number is not None
                flat = {name: gathered(moment) for name, moment in moments.items()}
                self.session.wire.encode(index, delta.number, gather(), **flat)
                self.session.wire.settle(index, delta.number, False, True)
        elif fate == "lost" and self.session:
            self.session.wire.reset(index)

    def _enter(self, step: int, finished: bool = False) -> Joined:
        assert self.session is not None
        outer = self.session.state
        options = self.setup.config.decoupled
        before = outer.describe()
        if self._saved.deltas is None and self.begun is None and not finished:
            step = min(step, self.clock.due(outer.slot - 1))  # the later steps are lost
        joined = super()._enter(step, finished)
        transport = self.session.transport
        if not isinstance(transport, DecoupledTransport):
            raise UserError(
                f'transport.kind: {type(transport).__name__} does not implement DecoupledTransport, which "decoupled" '
                'needs; derive it from HubTransport, or set semi_sync.method = "diloco"'
            )
        if finished:
            return joined
        self._hub_keeps_deltas = joined.receipts is not None
        outcomes = self._saved.decide(before, outer.describe(), joined.receipts, options.max_staleness)
        if "kept" in outcomes or set(outcomes) == {"merged"}:
            # The hub announces slots one step ahead, so a lead of one step is no reason to skip it, unless a fragment
            # has had its final slot.
            is_ending = outer.slot > self.clock.slots - len(self.fragments)
            if joined.step <= step + 1 and not is_ending:
                joined = replace(joined, step=step)
        self.gateway = (ReplayGateway if options.replay else Gateway)(self, transport, joined.step)
        return joined

    # ---- stopping --------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Prepare a checkpoint of the unmerged deltas, in which the weights are the anchors plus the unsent progress."""
        step = self.setup.trace.step
        gateway = self.gateway
        if not self._ask(lambda _: gateway is not None and self._saved.deltas is None):
            return
        verdict = self.check_loss(step, self.next_slot, may_exit=False)
        # Withheld progress stays in the checkpoint, for the next job to judge.
        can_send = self._hub_keeps_deltas and verdict.action == "send"
        self._saved.stop(self._ask(lambda _: gateway.stop(step, can_send) if gateway else []))
        for delta in self._saved.deltas or ():
            if delta.in_flight:
                gather = self.data_path.gather(
                    self.fragments[delta.fragment], self._in_flight.pop(delta.fragment).delta
                )
                if gateway:
                    self._saved.tensors[delta.tensor_name] = gathered(gather)
        for index in sorted(self._off_anchor):
            self._rebase(index, 0.0)
        self.taken += 1  # a periodic checkpoint of this step lacks the deltas

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        description, tensors = super().state()
        if self.gateway and self._saved.deltas is not None:
            description["own"] |= self._saved.state(self.token_account.joins)
            tensors |= self._saved.tensors
        return description, tensors

    def save_and_leave(self, save: Callable[[], None], deadline: float | None = None) -> None:
        if not self.group.broadcast(self._hub_keeps_deltas):
            super().save_and_leave(save, deadline)
            return
        self.pause()
        save()  # first, because the job may be killed during the uploads
        self._flush(deadline)
        self.leave("drain")

    def _flush(self, deadline: float | None) -> None:
        """Send the unsent progress, and wait until the hub has all deltas or stops receiving them."""
        self._saved.tensors.clear()
        with self.setup.drain.during("offer"):
            for delta in self._saved.deltas or ():
                if delta.number is not None and not delta.in_flight:
                    self._send(delta.fragment, self.setup.trace.step)
                    self._in_flight.clear()
            self.data_path.flush()
        self.token_account.publish()
        began = self.now()

        def poll() -> bool | None:
            assert self.gateway is not None
            transport = self.gateway.transport
            if not transport.await_uploads(began, POLL_S) and (
                deadline is None or time.time() < deadline - EXIT_S
            ):
                return None
            if count := len(transport.uploading()):
                logger.warning(
                    "%d deltas did not reach the hub; they are sent when this island resumes", count
                )
            return True

        self._wait(poll, "offer", on_drain=lambda _: None)

    def leave(self, reason: str) -> None:
        super().leave(reason)
        if self.gateway:
            self.gateway.tape.close()
