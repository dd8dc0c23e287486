"""Measure how long islands pause on a virtual clock."""

from collections import defaultdict
from itertools import pairwise
from unittest import mock

from torchtitan_diloco.outer.history.stages import Stage
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

EVERY, PAUSE_S, REJOIN_S = 20, 3.0, 6.0
SHAPES = {"README": {"fragments": 1, "overlap": 0}, "streaming": {"fragments": 4, "overlap": 3}}


def plan_stage(sites, step):
    """Give the run a stage, whose threshold its equally fast sites reach at about that step."""
    tokens = step * sum(site.learner.batch_size for site in sites)
    weights = {source.name: 1.0 for source in sites[0].learner.sources}
    for site in sites:
        site.stages = [Stage(tokens, weights, lr_scale=0.5)]


class StepTimes:
    """A context that records when each island ends its steps."""

    def __init__(self, clock):
        self._clock, self._ends = clock, defaultdict(list)

    def __enter__(self):
        count = DiLoCo.count

        def observe(method, *arguments):
            self._ends[method.setup.island].append(self._clock.now)
            count(method, *arguments)

        self._patch = mock.patch.object(DiLoCo, "count", observe)
        self._patch.start()
        return self

    def __exit__(self, *_):
        self._patch.stop()

    def _after(self, site, since):
        return [*(at for at in self._ends[site.island.id] if at > since), self._clock.now]

    def first_after(self, site, since):
        return self._after(site, since)[0]

    def longest_pause(self, site, since):
        ends = [since, *self._after(site, since)]
        return max(later - earlier for earlier, later in pairwise(ends)) - site.step_s
