"""Act on the guard's rejection of an island, whose cause may be the run's learning rate and not a fault of its own.

Only a committed slot adopts an amendment, and no slot commits while the guard rejects every island. A rejected island
therefore takes a lower ``amend --lr-scale`` at once. The slot that merges its next delta then adopts the request.
"""

import logging
import math
import os
from collections import deque
from itertools import pairwise

from torchtitan_diloco.outer.history.amendments import AMENDABLE, LR_SCALE
from torchtitan_diloco.outer.history.in_effect import settings_in_effect, with_pending
from torchtitan_diloco.semi_sync.guard.loss import Verdict
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.session import POLL_S
from torchtitan_diloco.store.amendment_requests import asked
from torchtitan_diloco.store.events import ALL_REJECTED, AWAITS_CORRECTION
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


class Corrections:
    """Resets a rejected island, lowers its learning rate, and decides how it leaves after too many rejections.

    The training threads of all ranks make each call together.
    """

    def __init__(self, loop: LoopState) -> None:
        self._loop = loop
        self._first_scale = math.inf  # when this job joined
        self._joined_at = 0  # the run's standing then
        self._standings: deque[int] = deque(maxlen=3)  # at this job's latest rejections

    def lr_scale(self) -> float:
        """Return the factor of the inner learning rate: the run's, or a lower one that corrects it."""
        return min(self._adopted_scale(), self._loop.lr_scales.corrected or math.inf)

    def _adopted_scale(self) -> float:
        return self._loop.live_config.lr_scale(self._loop.unapplied_slot())

    def after_join(self) -> None:
        """Take a correction that has come while the island was away. Without any news, a requeued job stops again."""
        loop = self._loop
        calls = loop.session_calls
        # The gateway's environment counts, because collectives depend on it.
        is_requeued = calls.ask(lambda _: bool(os.environ.get(AWAITS_CORRECTION)))
        if is_requeued:
            calls.wait(self._poll_hub)
        self._first_scale = self.lr_scale()
        self._joined_at = calls.ask(lambda session: session.state.standing)
        self._after_check()
        is_still_rejected = is_requeued and loop.lr_scales.rejected
        if is_still_rejected and self._joined_at <= calls.ask(lambda session: session.restored_standing):
            self._stop("the run has not changed since the guard stopped this island")

    def _poll_hub(self) -> bool | None:
        """Return None until the hub has listed its requests. Gateway only."""
        transport = self._loop.session_calls.session.transport
        if transport and transport.requested_scales is None and not self._loop.setup.drain.is_set():
            time.sleep(POLL_S)
            return None
        return True

    def check_loss(self, step: int, slot: int, may_exit: bool = True, skips_to: int = 0) -> Verdict:
        """Judge the island's weights before it sends for ``slot`` or stops. Reset it if they are rejected.

        With ``may_exit``, raises Rejected if that has happened too often. The verdict is deferred only if the island
        trains on, after ``step`` or the step that it ``skips_to``.
        """
        loop = self._loop
        can_wait = max(step, skips_to) < loop.clock.last_step and not loop.data.idle
        loop.loss_guard.note_lr_scale(self.lr_scale())
        verdict = loop.loss_guard.check(step, loop.own_interval(slot), can_wait)
        if verdict.outlier and loop.session:
            loop.session.guard.risen(loop.clock.fragment_of(slot), slot, verdict)
        if verdict.is_rejected:
            self._reset_for_probation()
            loop.data.discard(loop.outer)
            self._after_rejection(may_exit)
        else:
            self._after_check()
        return verdict

    def reset_rejected(self) -> None:
        """Reset the island after the guard has rejected its delta. Raises Rejected if that has happened too often."""
        self._reset_for_probation()
        self._after_rejection(may_exit=not self._loop.complete())

    def _reset_for_probation(self) -> None:
        """Reset a rejected island, and put it on probation if the guard judges its loss."""
        loop = self._loop
        loop.reset_damaged("rejected")
        if loop.loss_guard.is_active:
            loop.loss_guard.begin_probation(loop.own_interval(loop.next_slot))
            loop.rewarm.start(loop.setup.rollback_rewarm_steps)

    def _after_check(self) -> None:
        """Follow the guard's verdict. A probation begins again after a correction, since its steps had the old rate."""
        loop = self._loop
        if loop.loss_guard.verdict.action == "send":
            loop.lr_scales.rejected = 0.0
        if self._take_correction():
            self._reset_for_probation()
            loop.data.discard(loop.outer)

    def _after_rejection(self, may_exit: bool) -> None:
        """Call once the island is reset. Raises Rejected if that has happened too often while the others were merged."""
        loop = self._loop
        loop.lr_scales.rejected = max(loop.lr_scales.rejected, self.lr_scale())
        self._take_correction()
        self._standings.append(loop.session_calls.ask(lambda session: session.state.standing))
        if not (may_exit and (error := loop.session_calls.ask(lambda session: session.guard.error()))):
            return
        # After a raise of the rate, the other islands may only take longer to fail.
        if not self._are_others_merged() or self.lr_scale() > self._first_scale:
            self._stop(loop.session_calls.ask(lambda session: session.guard.describe_rejections()))
            return
        loop.data.record_guard_exit()
        raise error

    def _are_others_merged(self) -> bool:
        """Return whether the run has advanced in each of the last two probations. One merge may be of older progress."""
        standings = self._standings if len(self._standings) > 1 else [self._joined_at, *self._standings]
        return all(before < after for before, after in pairwise(standings))

    def _take_correction(self) -> bool:
        """Use the requested scale until the run's is as low. Return whether it is below the one that was rejected."""
        loop = self._loop
        if not (loop.lr_scales.rejected or loop.lr_scales.corrected):
            return False
        limit = max(loop.lr_scales.rejected, self._adopted_scale())
        loop.lr_scales.corrected = loop.session_calls.ask(lambda _: self._find_correction(limit))
        if not 0 < loop.lr_scales.corrected < loop.lr_scales.rejected:
            return False
        logger.info("the rejected island takes `amend --lr-scale %g` at once", loop.lr_scales.corrected)
        loop.lr_scales.rejected = 0.0
        if loop.session:
            loop.session.guard.forget_rejections()
        return True

    def _find_correction(self, than: float) -> float:
        """Return the latest ``--lr-scale`` that this site or the hub has received if it is lower, or else 0. Gateway only."""
        loop = self._loop
        folder = loop.setup.trace.folder
        transport = loop.session_calls.session.transport
        at_hub = (transport and transport.requested_scales) or {}
        pending = {name: {LR_SCALE: scale} for name, scale in at_hub.items()}
        pending |= asked(folder) if folder else {}
        usable = {name: each for name, each in pending.items() if AMENDABLE[LR_SCALE](each.get(LR_SCALE))}
        scale: float = settings_in_effect({}, with_pending(loop.live_config.agreed, usable))[LR_SCALE]
        return scale if scale < than else 0.0

    def _stop(self, finding: str) -> None:
        """Save and leave, so that the job gives up its nodes and keeps its chain."""
        loop = self._loop
        scale = self.lr_scale()
        suspect = f"`amend --lr-scale {scale:g}`" if scale > 1 else "too high an optimizer.lr"
        advised = 1.0 if scale > 1 else scale / 2
        message = (
            f"the guard rejects its progress, and the likely cause is {suspect}. To go on, run "
            f"`torchtitan-diloco amend RUN --lr-scale {advised:g}` once, for the hub or at any site, and start the "
            f"island again unless its job is queued. If the cause is another, correct it and start the island ({finding})"
        )
        # A correction that was made at another site reaches the next job only after that site's probation.
        if loop.session:
            loop.session.guard.forget_rejections()
        loop.setup.trace.alert(ALL_REJECTED, message)
        loop.setup.drain.request(message, ALL_REJECTED)
