"""The searches of both paths with a team's own loader, which cannot seek and may end.

Each search keeps its faults, its operator and its requirement that no sample is merged twice.
"""

import random

import torch
from torch import nn

from tests.helpers.liveness.campaign import Campaign
from tests.helpers.liveness.ending import WholeRun
from tests.helpers.liveness.operated import OperatedCampaign
from tests.helpers.liveness.operated_hub import LIMIT_S, OperatedSearch
from tests.helpers.liveness.search import EPOCHS, SAMPLES
from torchtitan_diloco.island.replica import Replica

STRIDE = 8
"""The most sites of a search. Site i has the samples i, i + STRIDE and so on."""


class Numbered:
    """Yields lists of sample numbers. Its position is in the checkpoint, and only iterating moves it."""

    def __init__(self, island, rows, samples):
        self.island = island
        self.rows = rows
        self.samples = samples
        self.read = 0

    def __iter__(self):
        while self.read + self.rows <= self.samples:
            self.read += self.rows
            yield [self.island + STRIDE * number for number in range(self.read - self.rows, self.read)]


class OwnLearner:
    """Each step adds 1 to the coordinates of its samples, in every fragment."""

    def __init__(self, island, fragments, batch_size, samples, coordinates):
        self.batch_size = batch_size
        self.loader = Numbered(island, batch_size, samples)
        self.model = nn.ParameterList(torch.zeros(coordinates) for _ in range(fragments))
        self.replica = Replica([self.model], [])

    def train(self, step, batch):
        for weight in self.model:
            weight.data[batch] += 1
        return len(batch)


class SiteLoaders:
    """A part of a search.

    Attributes:
        lengths: The samples of the sites whose data ends.
        lasting: The site that has enough in any case, or the last initial one if the run has fewer.
    """

    lengths = {}
    lasting = 0
    coordinates = SAMPLES * EPOCHS
    assignments = ({},)

    def new_learner(self, island):
        rows = super().new_learner(island).batch_size
        enough = self.coordinates // STRIDE - 1  # the last weight has no sample
        samples = self.lengths[island] if self.runs_out(island) else enough
        return OwnLearner(island, self.config.fragments, rows, samples, self.coordinates)

    def runs_out(self, island):
        return island in self.lengths and island != min(self.lasting, self.config.num_islands - 1)

    @property
    def lasting_site(self):
        return next(site for site in self.sites if not self.runs_out(site.island.id))

    def require_audit(self):
        """Such a loader has no ledger."""

    def add_site(self):
        site = super().add_site()
        site.settings = {}
        return site


def with_lengths(kind, seed):
    """Return a search in which, for two of three seeds, the data ends at all but one of the first sites."""
    rng = random.Random(f"lengths {seed}")
    lengths = {island: rng.choice([3, 20, 45, 90]) for island in range(4) if seed % 3}
    return type(kind.__name__, (kind,), {"lengths": lengths, "lasting": rng.choice([0, 1])})


class OwnCampaign(SiteLoaders, Campaign):
    pass


class OwnOperatedCampaign(SiteLoaders, OperatedCampaign):
    coordinates = 4 * SiteLoaders.coordinates  # a loader does not go back to the batches of lost histories

    def _reopen(self, sites):
        """An operator who reopens a run at a site without data also submits one that can train."""
        is_in_vain = all(self.runs_out(site.island.id) for site in sites)
        super()._reopen([*sites, *([self.lasting_site] if is_in_vain else [])])


class OwnWholeRun(SiteLoaders, WholeRun):
    @property
    def dispensable(self):
        return [site for site in self.sites if self.runs_out(site.island.id)] or self.sites


class OwnOperatedSearch(SiteLoaders, OperatedSearch):
    samples = 256  # about the budget

    def raise_budget(self, sites=None):
        super().raise_budget(sites and [*sites, self.lasting_site])

    def submit(self, *sites):
        """An operator who reopens a run at a site without data also submits one that can train."""
        is_in_vain = sites and all(self.runs_out(site.island.id) for site in sites)
        super().submit(*sites, *([self.lasting_site] if is_in_vain else []))

    def _finish(self):
        """A rollback can reach the hub just after the site with data has finished."""
        self.run(LIMIT_S, lambda: not self.chains and self.state)
        if self.undos and not self.deployment.hub.run.is_done:
            self.submit(self.lasting_site)
        super()._finish()

    def require_no_early_repeats(self):
        """These loaders have no second epoch."""
