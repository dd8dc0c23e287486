"""Judge an island's progress by its loss, before any of it is sent. This needs no peer and no support from the hub.

A training loss is measured before the weights train on its batch, so it does not flatter them. Harder data raises it too,
however. A *comparison* therefore evaluates the anchors on the same batches, which cancels the effect of the data.
"""

import logging
import math
from collections import deque
from collections.abc import Mapping
from dataclasses import astuple, dataclass
from enum import StrEnum
from statistics import fmean, median, median_low
from typing import Any, Literal, NamedTuple

import numpy as np

from torchtitan_diloco.outer.outliers import MIN_HISTORY
from torchtitan_diloco.semi_sync.base import Losses, Setup
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

COMPARED_STEPS = 2
"""The latest steps whose batches a comparison evaluates."""
WAIT_STEPS = 32
"""The steps within which a raised loss must recover. At most half a sync interval, since a rejection costs about one."""
WAIT_SLOTS = 2 / 3
"""The share of an interval's slots that ends a slow island's wait. Lasting damage is then rejected within an interval."""
LEVEL_STEPS = 16
"""The usual loss is the lowest median of this many steps since the latest comparison."""
NOISE_STEPS = 128
"""The steps from which the noise of the training loss is estimated."""
SUSPICIOUS = {1: 10.0, 4: 3.0, LEVEL_STEPS: 1.0}
"""By number of steps, the multiple of the noise by which their median must exceed the usual loss to start a comparison."""
PROBATION_SHARE = 0.5
"""The share of ``loss_rise`` that a rejected island may add to its usual rise, unless ``miss_slot`` excuses it."""
RELAPSE = 2.0
"""A probation that ends at this multiple of ``loss_rise`` shows a lasting fault, which no gap to the anchors explains."""
BLOW_UP = 5.0
"""A training loss that rises by this multiple of ``loss_rise`` fails the probation of a suspect learning rate.

Ruined weights can relearn the loss of young anchors before the probation ends, and their delta would still do harm.
A change to much harder data looks the same, but fails only one probation, because each comparison resets the usual loss.
"""
PROOF_SHARE = 0.25
"""The share of ``loss_rise`` that an island must stay within to show that its larger deltas are useful."""

RATE_JUMP = 16.0
"""The factor by which a learning rate must rise at once to start a ``RateTrial``."""
TRIAL_REACH = 2.0
"""The multiple of the delta at which a trial evaluates the weights. Outer steps with momentum add up to about this."""
TRIAL_INTERVALS = MIN_HISTORY + 1
"""The sync intervals that a new rate must pass in a row."""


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


@dataclass(slots=True)
class Countdown:
    """What is left of a wait or a probation. It ends early if the run's slots pass faster than the island's steps.

    Slots count as the steps at which they are due, so a countdown also ends while no slot commits.

    Attributes:
        steps: The most steps to train; 0 once the countdown has ended.
        run_steps: The most steps by which the run may advance, including those that the island skips.
        min_steps: The steps to train however far the run advances.
    """

    steps: int = 0
    run_steps: int = 0
    min_steps: int = 1

    def advance(self, trained: int, skipped: int) -> None:
        self.run_steps -= trained + skipped
        self.min_steps -= trained
        self.steps = max(0, min(self.steps - trained, max(self.run_steps, self.min_steps)))


class LossLevel:
    """The usual training loss and its noise. They decide when a comparison is worth its cost, and show a ``BLOW_UP``."""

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


@dataclass(slots=True)
class RateTrial:
    """The island's highest trusted learning rate, and the trial of a much higher one, which is tested at every send.

    At a ruinous rate, an island's weights can have a lower loss than young anchors, but only at that very point. The outer
    step goes past it, and ruins the anchors. During a trial, the guard therefore also evaluates the weights beyond the delta.

    Attributes:
        peak: That rate, or 0 if it is unknown.
        step: The latest step that was recorded.
        steps_left: The steps that must still pass; 0 outside a trial.
    """

    peak: float = 0.0
    step: int = 0
    steps_left: int = 0

    def add(self, step: int, rate: float, interval: int) -> None:
        """Record the learning rate of a step."""
        # The run's warm-up has gone on during any steps that the island has skipped.
        warm_up = max(1.0, (step - 1) / max(1, self.step))
        self.step = step
        if self.steps_left:
            self.steps_left -= 1
        elif 0 < RATE_JUMP * warm_up * self.peak < rate:
            self.steps_left = TRIAL_INTERVALS * interval
        if not self.steps_left:
            self.peak = max(self.peak, rate)

    def doubts(self, rate: float) -> bool:
        """Return whether progress at this rate needs the test. A rate that the user has corrected does not."""
        return self.steps_left > 0 and rate > 2 * self.peak

    def repeat(self, interval: int, probation: int) -> None:
        """Begin a trial again after a rejection, and after the steps of its ``probation``."""
        if self.steps_left:
            self.steps_left = probation + TRIAL_INTERVALS * interval


class LossGuard:
    """Decides whether the island's progress may be sent.

    It runs on the training thread of every rank. The losses are broadcast, so all ranks have the same state and reach the
    same verdict. ``check``, ``restart`` and ``begin_probation`` are collectives.

    It does nothing unless the setup has ``losses`` and the guard's ``loss_rise`` is positive.
    """

    def __init__(self, setup: Setup) -> None:
        self.is_active = setup.judges_loss
        self._setup = setup
        self._margin = setup.config.guard.loss_rise
        self._rejects = setup.config.guard.mode == "reject"
        self._stage = Stage.UNTESTED
        self._left = Countdown()  # until the stage ends with a comparison
        self._skipped = 0  # steps of the run since the previous check
        self._level = LossLevel()
        self._unsent: deque[float] = deque(maxlen=COMPARED_STEPS)  # losses on batches that no anchor has seen
        self._rates: deque[float] = deque(maxlen=COMPARED_STEPS + 1)  # the latest steps' learning rates
        self._tested_rate = 0.0  # the lowest learning rate since the latest comparison; 0 if there was none
        self._vouched_steps = 0
        self._usual_rise = 0.0  # of the latest comparison that passed, since a replica may trail the anchors
        self._trails = False  # see ``miss_slot``
        self._has_relapsed = False  # since the latest comparison that passed
        self._suspects_rate = False  # the probations follow a rejection at an untested learning rate
        self._excess = 0.0  # see ``_add_evidence``
        self._excess_rate = 0.0  # the learning rate at which it was measured
        self._may_be_corrected = True  # since then, by a new job's file or by `amend --lr-scale`
        self._lr_scale = 0.0
        self._has_blown_up = False  # in this probation; see ``BLOW_UP``
        self._is_outdated = False  # see ``outdate``
        self._fresh_steps = 0  # trained since the losses were last outdated
        self._trial = RateTrial()
        self._compared = 0  # the steps whose batches the latest comparison has used
        self._reported = Stage.HEALTHY
        self.is_postponed = False
        """Whether a comparison awaits the next step, because the training losses are outdated."""

    @property
    def _losses(self) -> Losses:
        assert self._setup.losses is not None
        return self._setup.losses

    @property
    def verdict(self) -> Verdict:
        """The verdict that stands until the next ``check``."""
        if self._left.steps and self._stage is not Stage.PROBATION:
            return Verdict("defer")
        if self._stage in (Stage.WAITING, Stage.PROBATION):  # a resumed wait may get no step to end it with
            return Verdict("withhold")
        return Verdict("send", vouched=self._vouched_steps > 0)

    def skip(self, steps: int) -> None:
        """Count steps of the run that the island skips because others are faster."""
        self._skipped += max(0, steps)

    def note_lr_scale(self, scale: float) -> None:
        """Record the factor that `amend --lr-scale` puts on the island's learning rate."""
        self._may_be_corrected |= scale < self._lr_scale
        self._lr_scale = scale

    def miss_slot(self) -> None:
        """Note that a slot has merged other islands' progress without this one's.

        A healthy island trails such anchors by an unknown gap, so its probation allows the whole margin, until a ``RELAPSE``.
        """
        self._trails = True

    def outdate(self) -> None:
        """Note that most anchors are newer than the training losses so far. A ``check`` must follow before the next step.

        A comparison with those losses would take the run's progress for a rise of the island's loss.
        """
        self._is_outdated = True

    def check(self, step: int, interval: int, can_wait: bool = True) -> Verdict:
        """Judge the weights after ``step``. ``interval`` is the island's H.

        Unless the send ``can_wait`` for further steps, the verdict is never "defer".
        """
        if not self.is_active:
            return self.verdict
        self._read_steps(step, interval)
        can_wait &= self._rejects
        if not can_wait and self._stage is not Stage.PROBATION:
            self._left = Countdown()
        # Only one step is awaited, since every loss of a very slow island is outdated.
        may_postpone = can_wait and not self.is_postponed and not self._left.steps
        self.is_postponed &= can_wait and self._left.steps > 0
        if not self._is_due():
            verdict = self.verdict
        elif may_postpone and not self._fresh_steps and math.isfinite(sum(self._unsent)):
            self.is_postponed = True
            self._left = Countdown(1)
            verdict = self.verdict
        else:
            verdict = self._judge(interval, can_wait=can_wait)
        if verdict.action == "send":
            self._unsent.clear()
        if not verdict.is_rejected:  # else a probation begins
            self._report_stage()
        return verdict

    def _read_steps(self, step: int, interval: int) -> None:
        """Record the loss and the learning rate of each step since the previous check."""
        steps = self._setup.group.broadcast(self._losses.take())
        if step == len(steps) > 1:  # the first loss of a run is the anchors' own, so it is a sound level
            self._stage = Stage.HEALTHY
        self._left.advance(len(steps), self._skipped)
        self._vouched_steps = max(0, self._vouched_steps - len(steps) - self._skipped)
        self._skipped = 0
        self._fresh_steps = 0 if self._is_outdated else self._fresh_steps + len(steps)
        self._is_outdated = False
        is_warming_up = step <= MIN_HISTORY * interval
        tests_rate = self._stage is Stage.PROBATION and self._suspects_rate
        may_begin_trial = self._stage is Stage.UNTESTED and not self._trial.steps_left
        for number, (loss, rate) in enumerate(steps, step - len(steps) + 1):
            self._trial.add(number, rate, interval)
            self._unsent.append(loss)
            self._level.add(loss)
            self._has_blown_up |= tests_rate and self._level.has_risen(BLOW_UP * self._margin)
            self._rates.append(rate)
            self._tested_rate = rate if is_warming_up else min(self._tested_rate, rate)
        # A small model can fit the batches of a ruinous step, so only later batches show the damage.
        has_jumped = bool(steps) and 0 < RATE_JUMP * self._rates[0] < self._rates[-1]
        if has_jumped and self._stage in (Stage.HEALTHY, Stage.UNTESTED):
            self._stage = Stage.UNTESTED
            self._left = Countdown(1)
        # The first few steps of a job at a ruinous rate pass the trial, although a single fragment of them does harm.
        if may_begin_trial and self._trial.steps_left and (left := DEFAULT_STEPS - len(steps)) > 0:
            self._left = Countdown(left, left, COMPARED_STEPS)

    def _is_faster(self) -> bool:
        """Return whether the learning rate has more than doubled since a comparison tested it, or none has."""
        return self._rates[-1] > 2 * self._tested_rate

    def _is_due(self) -> bool:
        """Return whether to compare now."""
        if not self._unsent:
            return False
        if not math.isfinite(sum(self._unsent)):
            return True
        if self._left.steps:
            return self._stage is Stage.WAITING and self._level.has_recovered()
        is_untested = self._is_faster() or self._trial.doubts(self._rates[-1])
        return self._stage is not Stage.HEALTHY or is_untested or self._level.has_risen(self._margin)

    def _judge(self, interval: int, can_wait: bool) -> Verdict:
        """Compare, and move to the next stage."""
        began = time.monotonic()
        self.is_postponed = False
        rise, anchors = self._compare()
        # A rise at a higher learning rate is no passing spike. Weights that it ruins can relearn the loss of
        # young anchors within the wait, and their delta would still ruin those anchors.
        can_wait &= not self._is_faster()
        # The schedule's decay is no correction: it leaves the rate as far above the other islands' as before.
        if self._may_be_corrected and 2 * self._rates[-1] < self._excess_rate:
            self._excess = 0.0
        allowed = -math.inf if self._has_blown_up else self._allowed_rise() - self._excess
        stage = transition(self._stage, self._left.steps, rise, allowed, can_wait=can_wait)
        overshoot = self._overshoot(rise, anchors) if stage is Stage.HEALTHY else 0.0
        if overshoot:
            stage = Stage.REJECTED
        self._add_evidence(rise, stage)
        if self._stage is not Stage.PROBATION:
            # After a short warm-up, the new optimizer state alone can blow up a healthy island's loss.
            warms_up = self._setup.rollback_rewarm_steps >= DEFAULT_STEPS
            self._suspects_rate = stage is Stage.REJECTED and self._is_faster() and warms_up
        self._record(anchors + rise, anchors, stage, time.monotonic() - began)
        self._vouch(rise, interval)
        if stage is Stage.REJECTED:
            self._has_relapsed |= self._stage is Stage.PROBATION and rise > RELAPSE * self._margin
            return self._reject(rise, anchors, overshoot)
        if stage is Stage.HEALTHY:
            self._left = Countdown()
            self._has_relapsed = False
            self._suspects_rate = False
            self._usual_rise = max(0.0, rise)
        elif stage is not self._stage:
            logger.info("the loss is %.3g above the global model's; nothing is sent until it recovers", rise)
            steps = min(WAIT_STEPS, math.ceil(interval / 2))
            self._left = Countdown(steps, math.ceil(WAIT_SLOTS * interval), COMPARED_STEPS)
        self._stage = stage
        return self.verdict

    def _compare(self) -> tuple[float, float]:
        """Return by how much the island's loss exceeds the anchors' on the latest batches, and the anchors' loss.

        The present weights have trained on these batches, so their loss can only add evidence. It shows what no training
        loss does yet: gross damage by the latest update, and whether a loss that was not finite still is.
        """
        losses = list(self._unsent)
        if self._fresh_steps:
            losses = losses[-self._fresh_steps :]
        elif self._stage is not Stage.WAITING:  # the present weights alone cannot refute a known rise
            losses = [math.nan] * len(losses)
        self._compared = len(losses)
        present, anchors = np.array(self._setup.group.broadcast(self._losses.compare(len(losses))))
        usable = np.isfinite(anchors)  # a batch on which the anchors fail too says nothing about the weights
        if not usable.any():
            return 0.0, math.nan
        trained = np.where(np.isfinite(losses), losses, -np.inf)
        own = np.where(np.isfinite(present), np.maximum(trained, present), np.inf)
        level = float(anchors[usable].mean())
        rise = float(own[usable].mean()) - level
        # The usual loss stays near the anchors', so that a rise just within the margin cannot hide a further one.
        usual = min(rise, self._margin) / 2
        if not self._rejects and self._margin < rise < math.inf:
            usual = rise  # nothing ends this rise, so it would start a comparison before every send
        self._level.reset(level + usual)
        return rise, level

    def _overshoot(self, rise: float, anchors: float) -> float:
        """During a ``RateTrial``, return the rise of the loss beyond the delta, or 0 if it is harmless."""
        if not self._trial.doubts(self._rates[-1]) or self._setup.config.traits.plain_average:
            return 0.0
        beyond = self._setup.group.broadcast(self._losses.along_delta(self._compared, TRIAL_REACH))
        overshoot = fmean(beyond) - anchors
        # A rise that the guard allows grows with the square of the distance.
        allowed = TRIAL_REACH**2 * max(0.0, rise) + RELAPSE * self._margin
        return overshoot if allowed < overshoot < math.inf else 0.0  # a buffer may have left its valid range

    def _add_evidence(self, rise: float, stage: Stage) -> None:
        """Sum by how much the probations of a suspect learning rate exceed their limit, as a CUSUM test does.

        The next probation has to make up for that sum, so that one lucky comparison cannot clear a ruinous rate. A probation
        adds at most ``loss_rise``, so that a healthy island recovers from a passing fault.
        """
        if stage is Stage.REJECTED and self._stage is Stage.PROBATION and self._suspects_rate:
            self._excess = max(0.0, self._excess + min(rise - self._allowed_rise(), self._margin))
            self._excess_rate = self._rates[-1]
            self._may_be_corrected = False
        elif stage is not Stage.PROBATION:
            self._excess = 0.0

    def _allowed_rise(self) -> float:
        # As the schedule decays, a ruinous rate comes within the usual margin long before it is harmless.
        is_failing_trial = self._excess > 0 and self._trial.steps_left > 0
        if self._stage is Stage.PROBATION and (self._has_relapsed or is_failing_trial or not self._trails):
            return min(self._margin, self._usual_rise + PROBATION_SHARE * self._margin)
        return self._margin

    def _vouch(self, rise: float, interval: int) -> None:
        """Exempt the island from the norm check if it does as well as trained anchors at an untested learning rate."""
        if rise > PROOF_SHARE * self._margin:
            self._vouched_steps = 0
        elif self._is_faster():
            self._vouched_steps = (MIN_HISTORY + 1) * interval
        self._tested_rate = self._rates[-1]

    def _reject(self, rise: float, anchors: float, overshoot: float) -> Verdict:
        was_sending = self.verdict.action == "send"
        self._stage = Stage.HEALTHY  # until the caller begins a probation
        self._left = Countdown()
        why = f"its loss on the latest batches is {rise:.3g} above the global model's {anchors:.3f}"
        if self._has_blown_up:
            why = "its loss has blown up again at this learning rate"
            self._has_blown_up = False
        elif overshoot:
            why = f"at this learning rate, outer steps could raise the global model's loss by {overshoot:.3g}"
        elif self._excess and rise <= self._allowed_rise():
            why = "its loss has been above the global model's in its earlier probations at this learning rate"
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

    def _report_stage(self) -> None:
        """Write an event when a wait or a probation begins or ends, so that alerts can leave out the withheld steps."""
        stage = Stage.HEALTHY if self._stage is Stage.UNTESTED else self._stage
        if stage is not self._reported:
            self._reported = stage
            self._setup.trace.event("guard", state=stage.value)

    def restart(self) -> None:
        """Forget the losses of weights that were replaced."""
        if self.is_active:
            self._losses.take()
        self._unsent.clear()
        self._stage = Stage.UNTESTED
        self._left = Countdown()
        self._skipped = 0
        self._vouched_steps = 0
        self._has_blown_up = False
        self.is_postponed = False

    def begin_probation(self, interval: int) -> None:
        """Withhold the progress of a reset island for the slots of an ``interval`` or of a warm-up, whichever is longer.

        The guard must be active.
        """
        self.restart()
        steps = max(interval, self._setup.rollback_rewarm_steps)
        self._put_on_probation(steps)
        self._trial.repeat(interval, steps)
        self._report_stage()

    def _put_on_probation(self, steps: int) -> None:
        # A comparison tests up to twice its learning rate, so a slow island needs only half of its warm-up.
        min_steps = max(COMPARED_STEPS, math.ceil(self._setup.rollback_rewarm_steps / 2))
        self._stage = Stage.PROBATION
        self._left = Countdown(steps, steps, min_steps)
        self._trails = False
        self._tested_rate = 0.0

    def state(self) -> dict[str, Any]:
        """Describe the guard for a checkpoint. The losses are left out, because a new job begins with a comparison."""
        if not self._rates:
            return {}
        return {
            "withheld": self._left.steps,
            "lr": self._rates[-1],
            "rejected": self._stage is Stage.PROBATION,
            "raised": self._stage is Stage.WAITING,
            "proven": self._vouched_steps,
            "usual_rise": self._usual_rise,
            "suspects_rate": self._suspects_rate,
            "blown_up": self._has_blown_up,
            "excess": [self._excess, self._excess_rate],
            "trial": astuple(self._trial),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``. Checkpoints of earlier releases lack the fields that have a default."""
        if not (self.is_active and "lr" in state):
            return
        steps = int(state["withheld"])
        self._left = Countdown(steps, steps, COMPARED_STEPS)
        self._vouched_steps = int(state.get("proven", 0))
        self._usual_rise = float(state.get("usual_rise", 0.0))
        self._rates.append(float(state["lr"]))
        self._tested_rate = self._rates[-1]
        self._trial = RateTrial(*state.get("trial", ()))
        if steps and state.get("rejected", True):
            self._put_on_probation(steps)
            self._suspects_rate = bool(state.get("suspects_rate"))
            self._has_blown_up = bool(state.get("blown_up"))
            self._excess, self._excess_rate = state.get("excess", (0.0, 0.0))
        elif state.get("raised"):
            self._stage = Stage.WAITING
        self._report_stage()
