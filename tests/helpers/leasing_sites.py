"""Virtual sites with elastic data, whose model has a coordinate per sample, so that each delta shows its samples."""

from collections import Counter
from functools import partial

import numpy as np
import torch
from torch import nn

from harness.sites import Site
from harness.virtual_feed import LeasedFeed
from harness.virtual_network import Route
from tests.helpers.decoupled import config_of
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.island.replica import Replica

EPOCHS, SOURCES = 12, "ab"  # for which the model has coordinates
ELASTIC = {"data.assignment": "elastic"}


def source(name="a", samples=1500, shards=16, **more):
    return Source.cut(name * 12, samples, shards=shards, seed=0, **more)


def early_repeats(merged, samples):
    """Count the samples of later epochs that stand in for unread ones. ``merged`` has a flag per sample, epoch by epoch."""
    merged = np.ravel(merged)
    ends = range(samples, len(merged), samples)
    return int(max(min((~merged[:end]).sum(), merged[end:].sum()) for end in ends))


class Marking(LeasedFeed):
    """Each step adds 1 to the coordinates of its samples, in every fragment."""

    def __init__(self, island, fragments, sources, batch_size):
        super().__init__(sources, batch_size, island)
        self.shape = len(SOURCES), EPOCHS, sources[0].samples
        self.model = nn.ParameterList(torch.zeros(np.prod(self.shape)) for _ in range(fragments))
        self.replica = Replica([self.model], [])
        self.read = np.zeros(self.shape, dtype=bool)

    def train(self, step):
        index, ids, epochs = self.next_batch()
        which = np.array([SOURCES.index(source.name[0]) for source in self.sources])[index]
        self.read[which, epochs, ids] = True
        coordinates = torch.from_numpy(np.ravel_multi_index((which, epochs, ids), self.shape))
        for weight in self.model:
            weight.data.index_add_(0, coordinates, torch.ones(len(ids)))
        return len(ids)


class LeasingFleet:
    """``merged`` counts, by fragment, source, epoch and sample, how often the hub has merged a sample."""

    def __init__(
        self, network, folder, monkeypatch, founders, steps, options=None, method="decoupled", **settings
    ):
        outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
        self.config = config_of(founders, options, outer=outer, found="any", **settings)
        self.config.method = method
        self.network, self.clock, self.folder, self.steps = network, network.clock, folder, steps
        self.sites, self.merged, self.leased = [], None, 0
        self.unread_at_new_epoch = {}
        """(source, epoch) -> the samples of the epoch before that were unread when the first one was merged."""
        run = MergeJob.run
        monkeypatch.setattr(MergeJob, "run", lambda job: (self._observe(job), run(job)))

    def add(self, island, step_s=1.0, sources=None, batch_size=2, upload_s=0.2, settings=ELASTIC):
        learner = Marking(island, self.config.fragments, sources or [source()], batch_size)
        site = Site(
            self.network, self.config, self.steps, IslandConfig(id=island), learner, self.folder, step_s,
            Route(upload_s), settings=settings,
        )  # fmt: skip
        if self.merged is None:
            self.merged = np.zeros((self.config.fragments, *learner.shape), dtype=int)
        self.sites.append(site)
        return site

    def _observe(self, job):
        before = self.merged.any(axis=0)
        for contribution in job.contributions:
            delta = -contribution.payload.view(torch.float32).numpy()
            assert np.abs(delta - delta.round()).max() < 1e-3 and delta.min() > -0.5
            self.merged[job.fragment] += delta.round().astype(int).reshape(before.shape)
        after = read = self.merged.any(axis=0)
        if (
            self.config.method != "decoupled" and self.config.overlap and not self.config.keeps_overlap
        ):  # a result overwrites the steps since its send
            read = np.any([site.learner.read for site in self.sites], axis=0)
        for index, epoch in zip(*np.nonzero(after.any(axis=2) & ~before.any(axis=2)), strict=True):
            if epoch:
                self.unread_at_new_epoch[SOURCES[index], epoch] = int((~read[index, epoch - 1]).sum())

    def run(self, *tasks, limit_s=20_000):
        """Run the tasks, by default one job per site, until all have returned. Return their results."""
        tasks, results = tasks or [site.run_job for site in self.sites], {}
        for number, task in enumerate(tasks):
            self.clock.spawn(lambda number=number, task=task: results.update({number: task()}))
        self.clock.run(self.clock.now + limit_s, lambda: len(results) == len(tasks))
        assert len(results) == len(tasks), f"stuck at steps {[site.step for site in self.sites]}"
        return [results[number] for number in range(len(tasks))]

    def cut(self, site, begin, end):
        def change(outages):
            site.route.outages += outages

        self.clock.at(begin, partial(change, 1))
        self.clock.at(end, partial(change, -1))

    def lost(self):
        return sum((Counter(site.method.loop.token_account.counts().lost) for site in self.sites), Counter())

    def check(self):
        """Check that no sample was merged twice, and that the audit knows all that were merged. Return its rows."""
        assert self.merged.max() == 1
        report = audit_run([self.folder])
        assert report.problems == []
        for row in report.epochs:
            merged = self.merged[:, SOURCES.index(row.source[0]), row.epoch].any(axis=0).sum()
            assert merged <= row.consumed
        return report.epochs


def chain(site, job_s, queue_s, begin_s=0.0):
    """Run jobs until the run is done."""
    site.network.clock.sleep(begin_s)
    while site.run_job(job_s()) != "done":
        site.network.clock.sleep(queue_s())
