"""Replay synthetic losses through the production guard, as an island under "decoupled" meets them.

No model is trained. The losses and the answers to the guard's comparisons are modelled as follows:

- A batch's loss is a constant plus noise with a heavy tail, which is correlated from step to step and equal for all weights.
- The island's weights add their *excess* (damage or a spike) and a little noise of their own.
- The weights score ``FLATTERY`` better on batches that they have just trained on.
- The anchors have the mean excess of the latest delta of each fragment, as if the island trained alone.
- A rejection ends the excess at hand.
- Comparisons take no time.
"""

from collections import deque
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from torchtitan_diloco.config.schema.semi_sync import GuardConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard
from torchtitan_diloco.semi_sync.guard.loss import LossGuard
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.store.events import Trace

LEVEL = 2.5
NOISE = 0.06
"""The standard deviation of the noise, whose shocks follow Student's t with ``TAIL`` degrees of freedom."""
TAIL = 4
CORRELATION = 0.3
OWN_NOISE = 0.01
FLATTERY = 0.2


class Pace(NamedTuple):
    """The run's H and fragments, and the island's step time as a multiple of the fastest island's."""

    sync_every: int
    fragments: int
    slowdown: float


def batch_losses(random: np.random.Generator, steps: int) -> np.ndarray:
    """Return the losses of healthy weights on consecutive batches."""
    shocks = random.standard_t(TAIL, steps) * NOISE / np.sqrt(TAIL / (TAIL - 2))
    weights = CORRELATION ** np.arange(16)
    return LEVEL + np.convolve(shocks, weights / np.linalg.norm(weights))[:steps]


def spikes(random: np.random.Generator, steps: int, longest: int, every: int = 400) -> np.ndarray:
    """Return the excess of spikes of 0.1 to 3 nats, which rise within a few steps and fade within ``longest`` steps."""
    excess = np.zeros(steps)
    for begin in random.integers(every // 2, steps - longest, steps // every):
        length = int(random.integers(10, longest + 1))
        height = np.exp(random.uniform(np.log(0.1), np.log(3.0)))
        excess[begin : begin + length] += height * np.interp(range(length), [-1, 3, length], [0, 1, 0]) ** 2
    return excess


@dataclass
class Outcome:
    """Steps are the island's own.

    Attributes:
        sent: The step and the excess of each fragment that was sent.
        passes: The steps' worth of passes that the comparisons took.
        waits: The sends that were deferred.
    """

    sent: list[tuple[int, float]] = field(default_factory=list)
    rejections: list[int] = field(default_factory=list)
    passes: int = 0
    waits: int = 0
    has_exited: bool = False


class Replay:
    """One island, and the parts of its ``Setup`` and its ``Losses`` that the guard uses.

    Args:
        excess: By step, how much worse than healthy ones the weights are.
        gap: How much worse than the anchors healthy weights are, as a replica is beside an average of several.
    """

    judges_loss = True
    rollback_rewarm_steps = DEFAULT_STEPS

    def __init__(self, random: np.random.Generator, excess: np.ndarray, gap: float = 0.0) -> None:
        self.config: Any = self
        self.losses = self
        self.guard = GuardConfig()
        self.group = IslandGroup()
        self.trace = Trace(None, 0, "replay")
        self._batches = batch_losses(random, len(excess))
        self._own = self._batches + gap + random.normal(0.0, OWN_NOISE, len(excess))
        self._excess = excess.copy()
        self._anchors: deque[float] = deque()
        self._taken = self._step = 0
        self._outcome = Outcome()

    def take(self) -> list[tuple[float, float]]:
        steps = slice(self._taken, self._step)
        self._taken = self._step
        return [(loss, 2e-4) for loss in (self._own[steps] + self._excess[steps]).tolist()]

    def compare(self, steps: int) -> tuple[list[float], list[float]]:
        self._outcome.passes += 2 * steps
        latest = slice(self._step - steps, self._step)
        present = self._own[latest] + self._excess[self._step] - FLATTERY
        return present.tolist(), (self._batches[latest] + fmean(self._anchors)).tolist()

    def run(self, pace: Pace) -> Outcome:
        """Send the fragments that are due after each step, in a job that joins a trained run."""
        every, fragments, slowdown = pace
        guard = LossGuard(self)
        deltas = DeltaGuard(self.guard, self.trace, fragments, judges_loss=True)
        outcome = self._outcome
        self._anchors = deque([0.0] * fragments, maxlen=fragments)
        run_step = lambda step: 100 * every + int(step * slowdown)
        for step in range(1, len(self._excess) - 1):
            guard.skip(run_step(step) - run_step(step - 1) - 1)
            slots = range(run_step(step - 1) * fragments // every, run_step(step) * fragments // every)
            if not slots:
                continue
            self._step = step
            verdict = guard.check(run_step(step), every)
            outcome.waits += verdict.action == "defer"
            if verdict.action == "send":
                for slot in slots:
                    self._anchors.append(self._excess[step])
                    outcome.sent.append((step, self._anchors[-1]))
                    deltas.merged(slot % fragments, slot, DeltaReport("reject", 5.0, 1.0, every, 100.0))
            elif verdict.is_rejected:
                outcome.rejections.append(step)
                deltas.risen(slots[0] % fragments, slots[0], verdict)
                guard.begin_probation(every)
                rest = self._excess[self._step :]
                rest[: np.argmax(np.append(rest, 0.0) == 0)] = 0.0
                if deltas.error():
                    outcome.has_exited = True
                    break
        return outcome


def lasting_damage(
    seed: int, pace: Pace, size: float, gap: float = 0.0, steps: int | None = None
) -> tuple[bool, int]:
    """Return whether damage of this size is rejected in time, and the damaged fragments sent.

    The time is ``steps`` of the run, or by default a sync interval.
    """
    random = np.random.default_rng(seed)
    begin = int(random.integers(300, 400))
    excess = np.zeros(begin + int((steps or pace.sync_every) / pace.slowdown) + 2)
    excess[begin:] = size
    outcome = Replay(random, excess, gap).run(pace)
    return any(step >= begin for step in outcome.rejections), sum(damage > 0 for _, damage in outcome.sent)


def healthy_run(seed: int, pace: Pace, steps: int, gap: float = 0.0) -> Outcome:
    return Replay(np.random.default_rng(seed), np.zeros(steps), gap).run(pace)


def spiking_run(seed: int, pace: Pace, steps: int, longest: int, gap: float = 0.0) -> Outcome:
    random = np.random.default_rng(seed)
    return Replay(random, spikes(random, steps, longest), gap).run(pace)
