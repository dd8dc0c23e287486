"""Judge an island's progress by its loss, before any of it is sent. This needs no peer and no support from the hub.

A training loss is measured before the weights train on its batch, so it does not flatter them. Harder data raises it too,
however. A *comparison* therefore evaluates the anchors on the same batches, which cancels the effect of the data.
"""

import logging
import math
import time
from collections import deque
from collections.abc import Mapping
from enum import StrEnum
from statistics import fmean, median, median_low
from typing import Any, Literal, NamedTuple

import numpy as np

from torchtitan_diloco.outer.outliers import MIN_HISTORY
from torchtitan_diloco.semi_sync.base import Losses, Setup

logger = logging.getLogger(__name__)

COMPARED_STEPS = 2
"""The latest steps whose batches a comparison evaluates."""
WAIT_STEPS = 32
"""The steps within which a raised loss must recover. At most half a sync interval, since a rejection costs about one."""
LEVEL_STEPS = 16
"""The usual loss is the lowest median of this many steps since the latest comparison."""
NOISE_STEPS = 128
"""The steps from which the noise of the training loss is estimated."""
SUSPICIOUS = {1: 10.0, 4: 3.0, LEVEL_STEPS: 1.0}
"""By number of steps, the multiple of the noise by which their median must exceed the usual loss to start a comparison."""
RATE_JUMP = 16.0
"""After the learning rate jumps by this factor, a send waits for the training losses that show the effect."""
PROBATION_SHARE = 0.5
"""The share of ``loss_rise`` that a rejected island may add to its usual rise, if it is to contribute again."""
PROOF_SHARE = 0.25
"""The share of ``loss_rise`` that an island must stay within to show that its larger deltas are useful."""


class Stage(StrEnum):
    """The states of the guard. ``transition`` moves between them."""

    HEALTHY = "healthy"
    """The island sends, and compares only if its training loss or its learning rate rises."""
    UNTESTED = "untested"
    """The job is new or the learning rate has jumped, so the island compares before it sends."""
    WAITING = "waiting"
    """The loss is raised. The island keeps its progress and trains on, for a limited number of steps."""
    REJECTED = "rejected"
    """The progress must be discarded. The island is reset, and its probation begins."""
    PROBATION = "probation"
    """The island trains from the anchors for a sync interval, and slots go on without it."""


class Verdict(NamedTuple):
    """What to do with the progress that is due.

    Attributes:
        action: "defer" is to keep the progress, train on and ask again. "withhold" is to let the slot go on without it.
            "reject" is to do that too, after resetting the island and calling ``LossGuard.begin_probation``.
        vouched: The island has recently done as well as trained anchors, so its deltas are exempt from the norm check.
        outlier: Why the progress is rejected, or would be if the guard did not only warn.
    """

    action: Literal["send", "defer", "withhold", "reject"]
    vouched: bool = False
    outlier: str = ""

    @property
    def is_rejected(self) -> bool:
        return self.action == "reject"

    def __bool__(self) -> bool:
        """Return ``is_rejected``, which is what ``check_loss`` returned to subclasses of ``DiLoCo`` in 0.4.0."""
        return self.is_rejected


def transition(stage: Stage, steps_left: int, rise: float, margin: float, can_wait: bool) -> Stage:
    """Return the stage after a comparison found the loss ``rise`` above the anchors'.

    ``steps_left`` are those of the wait or the probation. Unless the island ``can_wait``, no further step follows.
    """
    if rise == math.inf:
        return Stage.REJECTED
    if steps_left:  # a wait may end early, but not a probation
        return Stage.HEALTHY if stage is Stage.WAITING and rise <= margin else stage
    if rise <= margin:
        return Stage.HEALTHY
    return Stage.WAITING if can_wait and stage in (Stage.HEALTHY, Stage.UNTESTED) else Stage.REJECTED


class LossLevel:
    """The usual training loss and its noise. They only decide when a comparison is worth its cost."""

    def __init__(self) -> None:
        self._level = math.inf
        self._has_new_loss = False  # since the latest reset
        self._recent: deque[float] = deque(maxlen=LEVEL_STEPS)
        # The zeros keep a fault in a job's first steps from passing as noise.
        self._changes: deque[float] = deque([0.0] * (LEVEL_STEPS // 2), maxlen=NOISE_STEPS)

    def reset(self, level: float) -> None:
        """Take ``level`` as the usual loss, and forget the losses so far."""
        self._level = level
        self._has_new_loss = False
        self._recent.extend([level] * LEVEL_STEPS)

    def add(self, loss: float) -> None:
        """Record a training loss, unless it is not finite."""
        if not math.isfinite(loss):
            return
        if not self._recent:
            self.reset(loss)
        self._changes.append(abs(loss - self._recent[-1]))
        self._recent.append(loss)
        self._has_new_loss = True
        self._level = min(self._level, median(self._recent))

    def has_risen(self, margin: float) -> bool:
        """Return whether the latest losses exceed the usual one by more than the margin and the noise."""
        noise = median(self._changes) / (0.6745 * math.sqrt(2))  # a trend or a spike does not inflate it
        recent = list(self._recent)
        return any(
            median_low(recent[-count:]) - self._level > max(margin, factor * noise)
            for count, factor in SUSPICIOUS.items()
        )

    def has_recovered(self) -> bool:
        """Return whether the latest losses are back at the usual one."""
        return self._has_new_loss and fmean(list(self._recent)[-COMPARED_STEPS:]) <= self._level


class LossGuard:
    """Exists on every rank, with the same state. ``check``, ``restart`` and ``begin_probation`` are collectives.

    It does nothing unless the setup has ``losses`` and the guard's ``loss_rise`` is positive.
    """

    def __init__(self, setup: Setup) -> None:
        self.is_active = setup.judges_loss
        self._setup = setup
        self._margin = setup.config.guard.loss_rise
        self._rejects = setup.config.guard.mode == "reject"
        self._stage = Stage.UNTESTED
        self._steps_left = 0  # until the stage ends with a comparison
        self._level = LossLevel()
        self._unsent: deque[float] = deque(maxlen=COMPARED_STEPS)  # losses on batches that no anchor has seen
        self._rates: deque[float] = deque(maxlen=COMPARED_STEPS + 1)  # the latest steps' learning rates
        self._tested_rate = 0.0  # the lowest learning rate since the latest comparison; 0 if there was none
        self._vouched_steps = 0
        self._usual_rise = 0.0  # of the latest comparison that passed, since a replica may trail the anchors

    @property
    def _losses(self) -> Losses:
        assert self._setup.losses is not None
        return self._setup.losses

    @property
    def verdict(self) -> Verdict:
        """The verdict that stands until the next ``check``."""
        if self._steps_left and self._stage is not Stage.PROBATION:
            return Verdict("defer")
        if self._stage in (Stage.WAITING, Stage.PROBATION):  # a resumed wait may get no step to end it with
            return Verdict("withhold")
        return Verdict("send", vouched=self._vouched_steps > 0)

    # Subclasses of ``DiLoCo`` that were written for 0.4.0 read the verdict through these.
    withholds = property(lambda self: self.verdict.action != "send")
    defers = property(lambda self: self.verdict.action == "defer")
    vouches = property(lambda self: self.verdict.vouched)

    def check(self, step: int, interval: int, can_wait: bool = True) -> Verdict:
        """Judge the weights after ``step``. ``interval`` is the island's H.

        Unless the send ``can_wait`` for further steps, the verdict is never "defer".
        """
        if not self.is_active:
            return self.verdict
        self._read_steps(step, interval)
        can_wait &= self._rejects
        if not can_wait and self._stage is not Stage.PROBATION:
            self._steps_left = 0
        verdict = self._judge(interval, can_wait) if self._is_due() else self.verdict
        if verdict.action == "send":
            self._unsent.clear()
        return verdict

    def _read_steps(self, step: int, interval: int) -> None:
        """Record the loss and the learning rate of each step since the previous check."""
        steps = self._setup.group.broadcast(self._losses.take())
        if step == len(steps) > 1:  # the first loss of a run is the anchors' own, so it is a sound level
            self._stage = Stage.HEALTHY
        self._steps_left = max(0, self._steps_left - len(steps))
        self._vouched_steps = max(0, self._vouched_steps - len(steps))
        is_warming_up = step <= MIN_HISTORY * interval
        for loss, rate in steps:
            self._unsent.append(loss)
            self._level.add(loss)
            self._rates.append(rate)
            self._tested_rate = rate if is_warming_up else min(self._tested_rate, rate)
        # A small model can fit the batches of a ruinous step, so only later batches show the damage.
        has_jumped = bool(steps) and 0 < RATE_JUMP * self._rates[0] < self._rates[-1]
        if has_jumped and self._stage in (Stage.HEALTHY, Stage.UNTESTED):
            self._stage = Stage.UNTESTED
            self._steps_left = 1

    def _is_faster(self) -> bool:
        return self._rates[-1] > 2 * self._tested_rate

    def _is_due(self) -> bool:
        """Return whether to compare now."""
        if not self._unsent:
            return False
        if not math.isfinite(sum(self._unsent)):
            return True
        if self._steps_left:
            return self._stage is Stage.WAITING and self._level.has_recovered()
        return self._stage is not Stage.HEALTHY or self._is_faster() or self._level.has_risen(self._margin)

    def _judge(self, interval: int, can_wait: bool) -> Verdict:
        """Compare, and move to the next stage."""
        began = time.monotonic()
        rise, anchors = self._compare()
        # A rise at a higher learning rate is no passing spike. Weights that it ruins can relearn the loss of
        # young anchors within the wait, and their delta would still ruin those anchors.
        can_wait &= not self._is_faster()
        stage = transition(self._stage, self._steps_left, rise, self._allowed_rise(), can_wait)
        self._record(anchors + rise, anchors, stage, time.monotonic() - began)
        self._vouch(rise, interval)
        if stage is Stage.REJECTED:
            return self._reject(rise, anchors)
        if stage is Stage.HEALTHY:
            self._steps_left = 0
            self._usual_rise = max(0.0, rise)
        elif stage is not self._stage:
            logger.info("the loss is %.3g above the global model's; nothing is sent until it recovers", rise)
            self._steps_left = min(WAIT_STEPS, math.ceil(interval / 2))
        self._stage = stage
        return self.verdict

    def _compare(self) -> tuple[float, float]:
        """Return by how much the island's loss exceeds the anchors' on the latest batches, and the anchors' loss.

        The present weights have trained on these batches, so their loss can only add evidence. It shows what no training
        loss does yet: gross damage by the latest update, and whether a loss that was not finite still is.
        """
        present, anchors = np.array(self._setup.group.broadcast(self._losses.compare(len(self._unsent))))
        usable = np.isfinite(anchors)  # a batch on which the anchors fail too says nothing about the weights
        if not usable.any():
            return 0.0, math.nan
        trained = np.where(np.isfinite(self._unsent), self._unsent, -np.inf)
        own = np.where(np.isfinite(present), np.maximum(trained, present), np.inf)
        level = float(anchors[usable].mean())
        rise = float(own[usable].mean()) - level
        # The usual loss stays near the anchors', so that a rise just within the margin cannot hide a further one.
        usual = min(rise, self._margin) / 2
        if not self._rejects and self._margin < rise < math.inf:
            usual = rise  # nothing ends this rise, so it would start a comparison before every send
        self._level.reset(level + usual)
        return rise, level

    def _allowed_rise(self) -> float:
        if self._stage is Stage.PROBATION:
            return min(self._margin, self._usual_rise + PROBATION_SHARE * self._margin)
        return self._margin

    def _vouch(self, rise: float, interval: int) -> None:
        """Exempt the island from the norm check if it does as well as trained anchors at an untested learning rate."""
        if rise > PROOF_SHARE * self._margin:
            self._vouched_steps = 0
        elif self._is_faster():
            self._vouched_steps = (MIN_HISTORY + 1) * interval
        self._tested_rate = self._rates[-1]

    def _reject(self, rise: float, anchors: float) -> Verdict:
        was_sending = self.verdict.action == "send"
        self._stage = Stage.HEALTHY  # until the caller begins a probation
        self._steps_left = 0
        why = f"its loss on the latest batches is {rise:.3g} above the global model's {anchors:.3f}"
        if rise == math.inf:
            if was_sending and not self._has_finite_weights():
                return Verdict("send")  # the sync resets such weights, but it does not look at withheld ones
            why = "its loss is not finite, unlike the global model's"
        return Verdict("reject" if self._rejects else "send", outlier=why)

    def _has_finite_weights(self) -> bool:
        assert self._setup.replica is not None
        shards = self._setup.replica.tensors(moments=False)
        return not self._setup.group.any(not all(shard.isfinite().all() for shard in shards))

    def _record(self, loss: float, anchors: float, stage: Stage, seconds: float) -> None:
        finite = lambda value: value if math.isfinite(value) else None
        self._setup.trace.event(
            "comparison", loss=finite(loss), global_loss=finite(anchors), seconds=seconds, state=stage.value
        )

    def restart(self) -> None:
        """Forget the losses of weights that were replaced."""
        if self.is_active:
            self._losses.take()
        self._unsent.clear()
        self._stage = Stage.UNTESTED
        self._steps_left = 0
        self._vouched_steps = 0

    def begin_probation(self, interval: int) -> None:
        """Withhold the progress of a reset island for ``interval`` steps and its whole warm-up. The guard must be active."""
        self.restart()
        self._stage = Stage.PROBATION
        self._steps_left = max(interval, self._setup.rollback_rewarm_steps)
        self._tested_rate = 0.0

    def state(self) -> dict[str, Any]:
        """Describe the guard for a checkpoint. The losses are left out, because a new job begins with a comparison."""
        if not self._rates:
            return {}
        return {
            "withheld": self._steps_left,
            "lr": self._rates[-1],
            "rejected": self._stage is Stage.PROBATION,
            "raised": self._stage is Stage.WAITING,
            "proven": self._vouched_steps,
            "usual_rise": self._usual_rise,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``. Checkpoints of 0.4.0 have neither "raised" nor "usual_rise"."""
        if not (self.is_active and "lr" in state):
            return
        self._steps_left = int(state["withheld"])
        self._vouched_steps = int(state.get("proven", 0))
        self._usual_rise = float(state.get("usual_rise", 0.0))
        self._rates.append(float(state["lr"]))
        self._tested_rate = self._rates[-1]
        if self._steps_left and state.get("rejected", True):
            self._stage = Stage.PROBATION
            self._tested_rate = 0.0
        elif state.get("raised"):
            self._stage = Stage.WAITING
