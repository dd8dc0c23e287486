"""Factored Gossip DiLoCo (arXiv 2606.22768)."""

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.transport import Heal
from torchtitan_diloco.observe.token_counts import Cause
from torchtitan_diloco.outer.buffers import AVERAGE, MARK, OUTER_STEP, SETTING
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.gossip import blocks_of
from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.semi_sync.base import SemiSync, Setup, log_skipped_steps, register_semi_sync
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.semi_sync.guard.deltas import round_fields
from torchtitan_diloco.semi_sync.guard.loss import LossGuard, Verdict
from torchtitan_diloco.semi_sync.methods.gossip.data import FixedShards, count_merged, stretch_name
from torchtitan_diloco.semi_sync.methods.gossip.gateway import Gateway
from torchtitan_diloco.semi_sync.methods.gossip.guard import GossipGuard, is_rejected
from torchtitan_diloco.semi_sync.methods.gossip.guidance import Guidance, initial_plan
from torchtitan_diloco.semi_sync.methods.gossip.mixer import digest_of
from torchtitan_diloco.semi_sync.methods.gossip.state import (
    AveragedBuffers,
    Blocks,
    BufferValues,
    GossipState,
    turn_of,
)
from torchtitan_diloco.semi_sync.rewarm import Rewarm
from torchtitan_diloco.util.runtime import in_background, time

logger = logging.getLogger(__name__)

STOP_S = 5.0  # for Mix1 to notice that the island is leaving


@register_semi_sync("gossip")
class Gossip(SemiSync):
    """Every island has its own anchor and outer momentum. One round is::

        mixed  = Mix1(anchors)                  in the background
        delta  = anchor - InnerSteps(anchor)
        anchor = OuterSGD(mixed, Mix2(deltas))  blocking

    The run ends with the average of all anchors.

    All ranks make each call together, in the training thread. Only rank 0 holds the outer tensors and meets other
    islands, so it broadcasts whatever decides a rank's next collective. The anchor changes only after both mixes, so a
    job that stops during a round repeats them.
    """

    def __init__(self, setup: Setup) -> None:
        config = setup.config
        outer = setup.config.outer
        self.setup = setup
        self.group = setup.group
        self.taken = 0  # times that the island has loaded another island's state
        self.clock = SlotClock(config.sync_every, setup.steps, 1, setup.sync_every)
        schedule = Schedule(outer.schedule, outer.min_lr_factor, self.clock)
        self.optimizer = OuterSGD(outer.lr, outer.momentum, outer.nesterov, schedule)
        self.blocks = blocks_of(setup.parameters.specs.values())
        self.outer = GossipState(self.blocks, initial_plan(config.gossip, self.blocks))
        self.buffers = AveragedBuffers(self.blocks)
        self.gateway = Gateway(setup)
        self.guidance = Guidance(setup, self.outer, self.gateway)
        self.data = FixedShards(setup)
        self.token_account = TokenAccount(setup.trace, setup.run_id, [1])
        self.guard = GossipGuard(setup, self.outer)
        self.loss_guard = LossGuard(setup)
        self.rewarm = Rewarm(setup.replica.optimizers if setup.replica else (), setup.rollback_rewarm_steps)
        self._mix1: Future[Blocks] | None = None
        self._restored = False
        self._pretrained = False
        self._non_finite_rounds = 0

    # ---- rounds ----------------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        self.rewarm.before_step()
        return super().inner_step(step, train)

    def after_inner_step(self, step: int, tokens: int) -> int:
        round_steps, round_tokens = self.outer.counts
        self.outer.counts = (round_steps + 1, round_tokens + tokens)
        self.data.stepped()
        self.token_account.train(tokens)
        self.token_account.publish()
        if self.gateway.connected and (reason := self.gateway.mailbox.offline_too_long()):
            self.setup.drain.request(reason)
        return self._exchange(step)

    def _exchange(self, step: int) -> int:
        """Finish whatever is due after ``step``. Return the step to continue from."""
        gateway = self.gateway
        while not self.complete() and step >= self.clock.due(self.outer.round):
            if self.group.any(self.setup.drain.is_set(exchange=True)):
                break
            if self.outer.round < self.clock.slots:
                began = time.monotonic()
                verdict = self._check_loss(step)
                if verdict.action == "defer":
                    break  # the round waits while the island trains on
                self._finish_round(began, verdict)
                is_behind = gateway.connected and gateway.membership.is_behind(gateway.mixer.missed())
            else:
                is_behind = not self._finish_run()
            if self.group.broadcast(is_behind):
                heal = gateway.run(
                    lambda: gateway.membership.catch_up(),
                    "a peer's state",
                    "membership wait",
                    is_download=True,
                )
                step = self._adopt(heal, step)
                count_merged(self.token_account, self.setup.island, self.outer.contents, "stale")
            self._start_round()
        return step

    def _start_round(self) -> None:
        if self.group.is_gateway:
            self.gateway.mixer.stretch = stretch_name(self.setup.island, self.setup.incarnation, self.taken)
            self.gateway.mixer.begin_round()
            self.gateway.mixer.anchor_report = self.guard.in_anchor
            if self.complete():  # an island that was cut off must learn of the end
                self.gateway.mailbox.record_turn(turn_of(self.outer.round))
            if self.outer.round < self.clock.slots:
                self._mix1 = in_background(self.gateway.mixer.mix1)

    def _finish_round(self, began: float, verdict: Verdict) -> None:
        """Mix the deltas, take the outer step and continue from the new anchor. ``verdict`` is that of the loss guard."""
        outer = self.outer
        gateway = self.gateway
        withheld = verdict.action != "send"
        deltas, local, finite = self._deltas()
        mixed = self._await_mix1()

        report = None
        alone = None  # the guard's finding about the delta by itself
        discarded = False
        if self.group.is_gateway:
            of_anchor = gateway.mixer.of_anchor
            report, alone = self.guard.screen(deltas, of_anchor, withheld=withheld, vouched=verdict.vouched)
            discarded = is_rejected(alone) or is_rejected(of_anchor)
        is_usable = finite and not (discarded or withheld)
        # An island without a usable delta still mixes, with no weight, and so gets its partners' deltas.
        counts = outer.counts if is_usable else (0, 0)
        buffers = self.buffers.rebased(local, outer.anchor, mixed) if is_usable else self.buffers.read(mixed)

        # The probe comes first, because it decides whether Mix2 runs, and on which blocks.
        distance = self.guidance.probe(deltas)
        ranking = self.guidance.ranks_blocks(distance)
        gateway.run(lambda: gateway.mixer.mix2(deltas, counts, ranking, report, buffers, mixed), "Mix2")
        if distance and ranking:
            self.guidance.rank_blocks(distance, deltas)
        self._stop_if_interrupted()

        norms = {}
        rejected = False
        if self.group.is_gateway:
            rejected = self.guard.settle(report, gateway.mixer.of_anchor, alone or gateway.mixer.of_delta)
            norms = self._step_anchor(mixed, deltas, buffers, withheld=withheld)
            norms |= round_fields(alone.report if alone else report)
            if verdict.is_rejected:
                gateway.mixer.count_rejected()
        rejected = self.group.broadcast(rejected)

        is_left_out = rejected or withheld
        self.data.commit(outer.round, finite=finite and not is_left_out)
        outer.anchor_counts = outer.counts
        outer.counts = (0, 0)
        tokens = 0 if rejected else counts[1]
        cause: Cause = "rejected" if is_left_out else "non_finite"
        self._advance(began, tokens, digest=None, cause=cause, **norms)
        if rejected:
            self._restart_rejected()
        was_reset = rejected or verdict.is_rejected  # the same on all ranks, as the broadcast requires
        if was_reset and (error := self.group.broadcast(self.guard.error())):
            raise error

    def _step_anchor(
        self, mixed: Blocks, deltas: Blocks, buffers: BufferValues, *, withheld: bool
    ) -> dict[str, float]:
        """Take the outer step from the mixed anchors, on the gateway. Return its norms for the `round` event."""
        outer = self.outer
        mixer = self.gateway.mixer
        if is_rejected(mixer.of_anchor):
            outer.momentum = {}  # it includes the rejected delta
        norms = {}
        start = self.buffers.replaced(mixed, self.buffers.steadied(buffers, outer.anchor))
        has_no_delta = withheld and not any(delta.any() for delta in deltas.values())
        if has_no_delta:
            outer.skip_step(start)  # the momentum alone would carry the anchor away
        else:
            norms = outer.outer_step(self.optimizer.at(outer.round), start, deltas).metrics()
        outer.origin = mixed if mixer.keeps_origin else {}
        return norms

    def _check_loss(self, step: int) -> Verdict:
        """Judge the island's weights, and return to its anchor if they are rejected."""
        # The next round needs a step of its own, since its steps weight the anchor.
        can_wait = step + 1 < self.clock.due(self.outer.round + 1)
        verdict = self.loss_guard.check(step, self._interval, can_wait)
        if verdict.outlier and self.group.is_gateway:
            self.guard.risen(verdict)
        if verdict.is_rejected:
            self._scatter()
            self._restart_rejected()
        return verdict

    def _restart_rejected(self) -> None:
        if self.setup.replica is not None:
            self.setup.replica.drop_moments()
        if self.loss_guard.is_active:
            self.loss_guard.begin_probation(self._interval)
            self.rewarm.start()

    @property
    def _interval(self) -> int:
        return self.setup.sync_every or self.setup.config.sync_every

    def _deltas(self) -> tuple[Blocks, BufferValues, bool]:
        """Return anchor - local parameters, the averaged buffers, and whether all values are finite.

        The deltas are zero for those buffers, and everywhere if any value is not finite.
        """
        flats = self._gather()
        buffers = self.buffers.read(flats)
        deltas = {name: torch.sub(self.outer.anchor[name], flat, out=flat) for name, flat in flats.items()}
        finite = self.group.broadcast(all(map(is_finite, deltas.values())))
        self.buffers.clear(deltas)
        self._non_finite_rounds = 0 if finite else self._non_finite_rounds + 1
        if not finite:
            if self._non_finite_rounds == self.setup.config.max_failed_slots:
                raise UserError(
                    f"semi_sync.max_failed_slots: the parameters were not finite in {self._non_finite_rounds} "
                    "consecutive rounds; lower optimizer.lr or check this island's hardware"
                )
            logger.warning("round %d: discarding non-finite parameters and optimizer state", self.outer.round)
            for delta in deltas.values():
                delta.zero_()
            if self.setup.replica is not None:
                self.setup.replica.drop_moments()
        return deltas, buffers, finite

    def _await_mix1(self) -> Blocks:
        mixed: Blocks = {}  # filled in place, because ``run`` would broadcast a returned model to all ranks

        def collect() -> None:
            assert self._mix1 is not None
            mixed.update(self._mix1.result())
            self._mix1 = None
            self.gateway.membership.observe()

        self.gateway.run(collect, "Mix1")
        return mixed

    def _finish_run(self) -> bool:
        """Take the final average. Return False if a peer has finished without this island, which must take its model."""
        began = time.monotonic()
        mean = Blocks()

        def average() -> bool:
            membership = self.gateway.membership
            membership.await_stragglers()
            if membership.has_finished_member():
                return False
            mean.update(self.gateway.mixer.final_average())
            absent = self.gateway.mixer.absent()
            return not absent or membership.may_finish(absent)

        if not self.gateway.run(average, "the final average"):
            return False
        self.outer.anchor = mean
        if self.group.is_gateway and (absent := self.gateway.mixer.absent()):
            self.setup.trace.alert(
                "final_average",
                f"the final average lacks islands {absent}, and any work that they had not shared",
            )
        rejected = self.group.is_gateway and self.guard.settle(None, self.gateway.mixer.of_anchor, None)
        cause: Cause = "rejected" if rejected else "non_finite"
        self._advance(began, tokens=0, digest=digest_of(mean), cause=cause)
        return True

    def _stop_if_interrupted(self) -> None:
        """Leave the round open if a drain cut it short, so that the resumed run repeats its mixes."""
        draining = self.group.any(self.setup.drain.is_set())
        if not draining:
            return
        has_missed_partner = self.group.is_gateway and bool(self.gateway.mixer.missed())
        if self.group.broadcast(has_missed_partner):
            raise Resumable("asked to stop during a mix")

    def _advance(self, began: float, tokens: int, digest: str | None, cause: Cause, **norms: float) -> None:
        """Continue from the new anchor in the next round. The tokens that it lacks are lost to ``cause``."""
        self._scatter()
        if self.group.is_gateway:
            self.outer.contents = self.gateway.mixer.contents(tokens)
            count_merged(self.token_account, self.setup.island, self.outer.contents, cause)
            self.setup.trace.event(
                "round",
                round=self.outer.round,
                fragment=0,
                version=self.outer.round + 1,
                method=self.setup.config.method,
                tokens=tokens,
                stall_s=time.monotonic() - began,
                committed=True,
                digest=digest,
                **norms,
                **self.gateway.mixer.report(),
            )
        self.outer.round += 1

    def _gather(self) -> Blocks:
        with self.setup.drain.during("snapshot"):
            flats = {name: self.setup.parameters.snapshot(block) for name, block in self.blocks.items()}
        return {name: flat for name, flat in flats.items() if flat is not None}

    def _scatter(self) -> None:
        with self.setup.drain.during("apply"):
            for block, flat in self.global_parameters():
                self.setup.parameters.scatter(block, flat)

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        """Return this island's anchor, which is global only after the final average."""
        return [(block, self.outer.anchor.get(name)) for name, block in self.blocks.items()]

    def progress(self, step: int) -> int:
        return self.clock.progress(step)

    def last_step(self) -> int:
        return self.clock.last_step

    def complete(self) -> bool:
        return self.outer.round > self.clock.slots

    # ---- joining and leaving ---------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        step = self.clock.own_step(progress)
        self.outer.round = self.clock.reached(step)
        self._pretrained = True
        return step

    def join(self, step: int) -> int:
        outer = self.outer
        gateway = self.gateway
        restored = self._restored
        saved_round = outer.round
        if step < self.clock.last_step:  # a finished run may have been extended
            outer.round = min(outer.round, self.clock.reached(step))
        if not restored:
            outer.anchor = self._gather()
        finished = self.complete()

        def connect() -> None:
            gateway.connect(outer, self.clock.slots, trained=restored or self._pretrained)

        def enter() -> Heal | None:
            if not finished:
                return gateway.membership.enter(
                    restored=restored, current=self.data.is_current(), saved_round=saved_round
                )
            with suppress(Resumable):  # this island has finished either way
                gateway.membership.serve_final_state()
            return None

        gateway.run(connect, "a connection", "membership wait")
        heal = gateway.run(enter, "to join the run", "membership wait")
        if finished:
            return step
        if heal is None:
            self.data.enter(outer.round, restored, healed=False)
        else:
            step = self._adopt(heal, step)
        count_merged(self.token_account, self.setup.island, outer.contents)
        self.token_account.open([outer.counts[1]])
        self.setup.trace.event("join", slot=outer.round)
        self._start_round()
        # The previous job may have stopped between a round's last step and its mixes.
        return self._exchange(step)

    def _adopt(self, heal: Heal, step: int) -> int:
        """Continue on all ranks from the state that the gateway fetched. Return the step at which its round starts."""
        self.outer.round = self.group.broadcast(self.outer.round)
        self._scatter()
        self.guard.replace_anchor()
        self.data.enter(self.outer.round, self._restored, healed=True)
        self.taken += 1
        self.mark_checkpoint_outdated()
        target = self.clock.due(self.outer.round - 1)
        self.setup.trace.step = target
        self.setup.trace.event("heal", **asdict(heal))
        log_skipped_steps(self.setup, step, target, "the other islands are ahead")
        return target

    def pause(self) -> None:
        """Judge the weights now, because the next job may finish the round before it has a batch."""
        verdict = self._check_loss(self.setup.trace.step)
        if verdict.is_rejected:
            self.mark_checkpoint_outdated()

    def leave(self, reason: str) -> None:
        self.token_account.close(reason)
        self.gateway.close(reason)  # stops the mailbox, which ends Mix1
        if self._mix1 is not None:
            wait([self._mix1], STOP_S)
            self._mix1 = None

    # ---- checkpoints -----------------------------------------------------------------------------------------------

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if not self.group.is_gateway:
            return {}, {}
        description, tensors = self.outer.snapshot()
        data = [self.data.lineage, self.data.positions]
        own: dict[str, Any] = {
            "data": data,
            "settings": self._fixed_settings(),
            "account": self.token_account.state(),
        }
        own |= self.rewarm.state()
        if self.buffers:
            own[MARK] = True
        return {"gossip": description, "guard": self.guard.state() | self.loss_guard.state(), **own}, tensors

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        if "gossip" not in description:
            raise ValueError("it belongs to another semi_sync.method")
        for key, value in self._fixed_settings().items():
            if description["settings"][key] != value:
                raise ValueError(f"gossip cannot change {key}; set it back to {description['settings'][key]}")
        rule = AVERAGE if description.get(MARK) else OUTER_STEP
        if description["gossip"]["round"] and (rule == AVERAGE) != bool(self.buffers):
            raise ValueError(f'its run has {SETTING} = "{rule}"; set that, or start a branch')
        self.outer.load(description["gossip"], tensors)
        self.data.lineage, self.data.positions = description["data"]
        self.token_account.restore(description.get("account"), [self.outer.counts[1]])
        self.guard.restore(description.get("guard"))
        self.loss_guard.restore(description.get("guard") or {})
        self.rewarm.restore(description)
        self._restored = True

    def _fixed_settings(self) -> dict[str, Any]:
        config = self.setup.config
        return {
            "semi_sync.num_islands": config.num_islands,
            "semi_sync.sync_every": config.sync_every,
            "island.own_sync_every": self._interval,
            "semi_sync.gossip.mix2": config.gossip.mix2,
            "semi_sync.gossip.mix2_subset": config.gossip.mix2_subset,
        }
