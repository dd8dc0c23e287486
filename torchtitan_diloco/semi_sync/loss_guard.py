"""Judge an island's progress by its loss, before any of it is sent. This needs no peer and no support from the hub.

The training losses only raise a suspicion, since harder data raises them too. The verdict comes from evaluating the latest
batches with both the island's weights and the anchors, which cancels the effect of the data.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

from torchtitan_diloco.outer.outliers import MIN_HISTORY
from torchtitan_diloco.semi_sync.base import Setup

COMPARED_STEPS = 4
"""The latest steps whose batches are evaluated again."""
LEVEL_STEPS, WINDOW = 8, 128
"""The usual loss is the lowest mean of ``LEVEL_STEPS`` steps within ``WINDOW`` steps, or two sync intervals if longer."""
SIGMAS = 3.0
"""Standard errors by which the training loss must exceed its usual level to be suspicious."""
RATE_JUMP = 16.0
"""After the learning rate jumps by this factor, a send waits until ``COMPARED_STEPS`` losses show the effect."""
OVERSHOOT = 5.0
"""The multiple of ``loss_rise`` up to which a rise that came with a new anchor is not held against the island."""
PROBATION_SHARE = 0.5
"""The share of ``loss_rise`` that is allowed until an island contributes again after a rejection or such a jump."""
PROOF_SHARE = 0.25
"""The share of ``loss_rise`` that an island must stay within to show that its larger deltas are useful."""


class Rise(NamedTuple):
    """A loss that is clearly above the anchors'."""

    why: str
    rejected: bool


class Comparison(NamedTuple):
    """The ``rise`` of the island's loss above the anchors' ``level``, and how much of it ``came_with_anchors``."""

    rise: float
    level: float
    came_with_anchors: float = 0.0


def has_risen(earlier: Sequence[float], latest: Sequence[float], margin: float) -> bool:
    """Return whether the ``latest`` losses end above the usual level of the ``earlier`` ones, beyond margin and noise."""
    ends = range(len(earlier), min(len(earlier), LEVEL_STEPS) - 1, -LEVEL_STEPS)
    level = min(fmean(earlier[max(0, end - LEVEL_STEPS) : end]) for end in ends)
    changes = [abs(a - b) for a, b in pairwise(earlier)]
    # The median change is not inflated by a trend or a spike.
    noise = median(changes) / (0.6745 * math.sqrt(2)) if len(changes) >= LEVEL_STEPS else 0.0
    return any(
        fmean(latest[-count:]) - level > max(margin, SIGMAS * noise / math.sqrt(count))
        for count in (1, min(len(latest), COMPARED_STEPS), min(len(latest), 4 * COMPARED_STEPS))
    )


class LossGuard:
    """Exists on every rank, with the same state. ``check`` and ``restart`` are collectives.

    It does nothing unless the setup has ``losses`` and the guard's ``loss_rise`` is positive.
    """

    def __init__(self, setup: Setup) -> None:
        self._config, self._group = setup.config.guard, setup.group
        self._source = setup.losses if setup.judges_loss else None
        self._warmup, self._replica = setup.rollback_rewarm_steps, setup.replica
        self._losses: list[float] = []  # the finite ones since the latest restart or rise
        self._trained: deque[float] = deque(maxlen=COMPARED_STEPS)  # of the batches to compare on
        self._rates: deque[float] = deque(maxlen=COMPARED_STEPS + 1)  # the latest steps' learning rates
        self._lowest_rate: float | None = None  # since the latest comparison
        self._withheld = 0  # healthy steps until the island contributes again
        self._on_probation = False  # they follow a rejection or a jump of the learning rate
        self._was_rejected = False  # they follow a rejection
        self._is_trained = False  # the run is past its first intervals
        self._settled_rate = 0.0  # the previous job's last learning rate, if the run was trained by then
        self._proven = 0  # steps for which the latest comparison vouches
        self._steady_steps = 0  # since the island last loaded an anchor
        self._after_anchor: deque[bool] = deque(
            maxlen=COMPARED_STEPS
        )  # whether the latest steps followed one
        self._overshooting = 0  # steps until a rise that came with an anchor is compared again

    @property
    def is_active(self) -> bool:
        return self._source is not None

    @property
    def withholds(self) -> bool:
        """Whether the island has yet to complete a healthy sync interval since a rejection, or its loss is awaited."""
        return self._withheld > 0

    @property
    def defers(self) -> bool:
        """Whether the progress awaits a verdict. The island must keep it, train on, and send it later."""
        return self.withholds and not self._was_rejected

    @property
    def _margin(self) -> float:
        """The rise above the anchors' loss that is allowed now."""
        return self._config.loss_rise * (PROBATION_SHARE if self._on_probation else 1.0)

    @property
    def vouches(self) -> bool:
        """Whether the island has recently done as well as trained anchors, at about its present learning rate."""
        return self._proven > 0

    def count_step(self) -> None:
        self._after_anchor.append(self._steady_steps == 0)
        self._steady_steps += 1

    def anchor_loaded(self) -> None:
        self._steady_steps = 0

    def check(self, step: int, interval: int, can_wait: bool = True) -> Rise | None:
        """Judge the weights after ``step``. ``interval`` is the island's H. If they are rejected, call ``restart``.

        Unless the send ``can_wait`` for further steps, the verdict is final and the guard no longer ``defers``.
        """
        if self._source is None:
            return None
        was_withheld = self.withholds
        if self.defers and not can_wait:
            self._withheld = 0
        if not (steps := self._group.broadcast(self._source.take())):
            return None
        latest, rates = ([each[i] for each in steps] for i in (0, 1))
        self._on_probation &= was_withheld
        self._withheld = max(0, self._withheld - len(steps))
        self._was_rejected &= self.withholds
        was_overshooting, self._overshooting = self._overshooting > 0, max(0, self._overshooting - len(steps))
        self._proven = max(0, self._proven - len(steps))
        self._trained.extend(latest)
        is_trained = self._is_trained = step > MIN_HISTORY * interval
        # No loss shows the latest update yet, so a new process and a higher learning rate call for a comparison too.
        is_new = self._lowest_rate is None and not step == len(steps) > 1
        is_faster = is_trained and rates[-1] > 2 * (self._lowest_rate or rates[-1])
        finite = list(filter(math.isfinite, latest))
        is_suspicious = self._add_losses(finite, max(WINDOW, 2 * interval)) or len(finite) < len(latest)
        has_jumped = self._follow_rates(rates, can_wait)
        has_waited = (was_withheld or has_jumped) and not self.withholds
        is_due = (
            is_new
            or is_faster
            or is_suspicious
            or has_waited
            or (was_overshooting and not self._overshooting)
        )
        self._lowest_rate = (
            rates[-1] if is_due or not is_trained else min(rates[-1], self._lowest_rate or math.inf)
        )
        if not is_due:
            return None
        is_doubted = is_suspicious or was_withheld or was_overshooting or has_waited
        proof_steps = (MIN_HISTORY + 1) * interval if is_trained and not has_jumped else 0
        if is_new and not is_doubted and rates[-1] <= 2 * self._settled_rate:
            proof_steps = self._proven  # a restart alone is no reason for larger deltas
        found = self._compare(is_doubted, proof_steps)
        if found and not math.isfinite(found.rise) and not self._has_finite_weights():
            self._losses.clear()
            self._trained.clear()
            # The sync resets weights that are not finite, but it does not look at withheld ones.
            return Rise("its loss is not finite", True) if self.withholds or was_withheld else None
        if found is None:
            return None
        rejects = self._config.mode == "reject"
        if not math.isfinite(found.rise):
            return Rise("its loss is not finite, unlike the global model's", rejects)
        # Local progress on top of a new anchor can overshoot for a few steps. Only a lasting rise is a fault.
        may_overshoot = not (has_jumped or is_faster) and (is_new or not was_withheld)
        if may_overshoot:
            if found.rise <= min(self._margin + found.came_with_anchors, OVERSHOOT * self._config.loss_rise):
                self._overshooting = COMPARED_STEPS
                return None
            if rejects and can_wait and self._steady_steps < COMPARED_STEPS:
                self._withheld = max(self._withheld, COMPARED_STEPS)
                return None
        if self.withholds and not self._on_probation:  # those steps are not over yet
            return None
        why = f"its loss on the latest batches is {found.rise:.3g} above the global model's {found.level:.3f}"
        return Rise(why, rejects)

    def _follow_rates(self, rates: Sequence[float], can_wait: bool) -> bool:
        """Return whether the learning rate has just jumped. If so, withhold until the training losses show its effect.

        A comparison alone can miss it, because a small model may fit the batch of a ruinous step.
        """
        self._rates.extend(rates)
        if not (0 < RATE_JUMP * self._rates[0] < rates[-1] and self._config.mode == "reject"):
            return False
        while RATE_JUMP * self._rates[0] < rates[-1]:
            self._rates.popleft()
        self._on_probation = True
        if can_wait:
            self._withheld = max(self._withheld, COMPARED_STEPS + 1 - len(self._rates))
        return True

    def _add_losses(self, latest: Sequence[float], window: int) -> bool:
        """Return whether they have risen. If so they replace the earlier ones, since the data may be the cause."""
        losses = [*self._losses, *latest]
        split = max(1, len(losses) - min(len(latest), 4 * COMPARED_STEPS))
        risen = split < len(losses) and has_risen(losses[:split], losses[split:], self._config.loss_rise)
        self._losses = losses[-(COMPARED_STEPS if risen else window) :]
        return risen

    def _compare(self, is_doubted: bool, proof_steps: int) -> Comparison | None:
        """Evaluate the latest batches. Return None if the rise is within the margin.

        If the weights do as well as the anchors, vouch for ``proof_steps`` steps.
        """
        assert self._source is not None
        trained, margin, self._proven = self._trained, self._margin, 0
        own, anchors = self._group.broadcast(self._source.compare(len(trained)))
        # A batch on which the anchors fail too says nothing about the weights.
        usable = [i for i, loss in enumerate(anchors) if math.isfinite(loss)]
        if not usable:
            return None
        level = fmean(anchors[i] for i in usable)
        if not all(math.isfinite(own[i]) for i in usable):
            return Comparison(math.inf, level)
        rise = fmean(own[i] for i in usable) - level
        # The weights have been trained on these batches, which flatters them. The training losses have no such bias, but
        # they are comparable only if the anchors have not changed since.
        gaps = {i: trained[i] - anchors[i] for i in usable if math.isfinite(trained[i])}
        unseen = [gap for i, gap in gaps.items() if i >= len(trained) - self._steady_steps]
        if max(rise, fmean(unseen or [0.0])) <= PROOF_SHARE * self._config.loss_rise:
            self._proven = proof_steps
        # One step may be noise or an overshoot, so the steps before the new anchor must confirm it.
        sample = list(gaps.values()) if len(unseen) == 1 and unseen[0] > margin else unseen
        if is_doubted and len(sample) > 1 and fmean(sample) - stdev(sample) / math.sqrt(len(sample)) > margin:
            rise = max(rise, fmean(unseen))
        return Comparison(rise, level, self._rise_at_anchors(gaps, rise)) if rise > margin else None

    def _rise_at_anchors(self, gaps: Mapping[int, float], rise: float) -> float:
        """Return by how much the gap to the anchors' loss grew where one was loaded. ``rise`` is the present gap."""
        count = len(self._trained)
        loaded = [*self._after_anchor, self._steady_steps == 0][::-1]  # by the age of the step that followed
        gaps = {**gaps, count: rise}
        return sum(
            gaps[i] - gaps[i - 1]
            for i in gaps
            if i - 1 in gaps and count - i < len(loaded) and loaded[count - i]
        )

    def _has_finite_weights(self) -> bool:
        shards = self._replica.tensors(moments=False) if self._replica else []
        return not self._group.any(not all(shard.isfinite().all() for shard in shards))

    def restart(self, interval: int = 0) -> None:
        """Forget the losses of replaced weights. With an ``interval``, withhold that many steps and the whole warm-up."""
        if self._source is not None:
            self._source.take()
            self._losses.clear()
            self._trained.clear()
            self._on_probation = self._was_rejected = True
            self._withheld = max(interval, self._warmup) if interval else 0
            self._proven = self._overshooting = 0

    def state(self) -> dict[str, Any]:
        """The losses are left out, because a new process begins with a comparison."""
        if not self._rates:
            return {}
        causes = {"strict": self._on_probation, "rejected": self._was_rejected}
        proven = {"proven": self._proven} if self._is_trained else {}
        return {"withheld": self._withheld, "lr": self._rates[-1], **causes, **proven}

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Load the result of ``state``; older checkpoints have none."""
        if self.is_active and state and "lr" in state:
            self._withheld, self._proven = int(state["withheld"]), int(state.get("proven", 0))
            self._on_probation, self._was_rejected = state.get("strict", True), state.get("rejected", True)
            if self.defers:  # the losses so far are not stored
                self._withheld = COMPARED_STEPS
            self._is_trained = "proven" in state
            self._settled_rate = float(state["lr"]) if self._is_trained else 0.0
            self._rates.append(float(state["lr"]))
