"""A small convex model that learns as a language model does: ever more slowly, with noise, and better after a decay."""

from collections import deque
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from harness.virtual_feed import LeasedFeed
from tests.helpers.leasing_sites import source
from torchtitan_diloco.island.replica import Replica

TENSORS, WIDTH = 4, 16
CURVATURE = np.geomspace(0.3, 0.005, TENSORS * WIDTH).reshape(WIDTH, TENSORS).T.ravel()
"""Times the peak learning rate. Every tensor has directions that take from 3 to 200 steps to learn."""
FLOOR, LEARNABLE, NOISE = 2.0, 4.0, 0.6
"""The best loss, the initial loss above it, and the noise of one sample's target."""
SOURCES = [source("a", 100_000), source("b", 100_000, weight=0.0)]
TARGETS = np.stack([np.ones(TENSORS * WIDTH), 1 + 0.15 * np.resize([1, -1], TENSORS * WIDTH)])
"""The best weights for each source."""
DECAY_RATIO = 0.4


def rate_at(share):
    """Return the learning-rate factor after a share of the run."""
    return min(1.0, max(0.01, (1 - share) / DECAY_RATIO))


def loss_of(weights, sources):
    return FLOOR + LEARNABLE * float(np.mean((weights - TARGETS[sources]) ** 2))


class Step(NamedTuple):
    """An inner step's tokens, those of them from the last stage's source, and its learning-rate factor."""

    tokens: int
    staged: int
    rate: float


class Shared:
    """What all checkpoints of a site's learner refer to. ``steps`` lists every step that its jobs have made."""

    def __init__(self):
        self.site = None
        self.steps = []

    def __deepcopy__(self, memo):
        return self


class ConvexLearner(LeasedFeed):
    """Runs SGD on a quadratic loss, with the run's schedule and mixture, and provides the guard's ``Losses``."""

    def __init__(self, island, batch_size, seed):
        super().__init__(SOURCES, batch_size, island)
        self.model = nn.ParameterList(torch.zeros(WIDTH) for _ in range(TENSORS))
        self.replica = Replica([self.model], [])
        self.shared = Shared()
        self._noise = np.random.default_rng([seed, island])
        self._latest = deque(maxlen=2)
        self._losses_and_rates = []

    def _weights(self):
        return np.concatenate([tensor.detach().numpy() for tensor in self.model])

    def _anchors(self):
        values = {}
        for fragment, anchor in self.shared.site.method.global_parameters():
            values |= {piece.name: view for piece, view in fragment.views(anchor)}
        return np.concatenate([values[name].numpy() for name in sorted(values)])

    def train(self, step):
        site = self.shared.site
        sources, ids, _ = self.next_batch()
        rate = rate_at(site.method.schedule_step(step - 1) / site.steps)
        weights = self._weights()
        self._latest.append(sources)
        self._losses_and_rates.append((loss_of(weights, sources), rate))
        noise = self._noise.normal(0, NOISE / np.sqrt(len(ids)), len(weights))
        weights = weights - rate * CURVATURE * (weights - TARGETS[sources].mean(0) + noise)
        for tensor, values in zip(self.model, weights.reshape(TENSORS, WIDTH), strict=True):
            tensor.detach().numpy()[:] = values
        self.shared.steps.append(Step(len(ids), int(sources.sum()), rate))
        return len(ids)

    def global_loss(self, source_index):
        return loss_of(self._anchors(), source_index)

    def take(self):
        taken = self._losses_and_rates
        self._losses_and_rates = []
        return taken

    def compare(self, steps):
        return self.along_delta(steps, 1.0), self.along_delta(steps, 0.0)

    def along_delta(self, steps, reach):
        anchors = self._anchors()
        weights = anchors + reach * (self._weights() - anchors)
        return [loss_of(weights, sources) for sources in list(self._latest)[-steps:]]
