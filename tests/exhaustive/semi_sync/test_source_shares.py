"""With elastic data, every source gets its share of the samples, however small, through all that befalls a site."""

import copy
import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from harness.sites import Site, virtual_network
from harness.virtual_feed import LeasedFeed
from harness.virtual_network import Route
from tests.helpers.decoupled import config_of
from tests.helpers.leasing_sites import ELASTIC, source
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.data.reading.streams import shares_of
from torchtitan_diloco.data.reading.walk import LeaseWalk
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.history.reweighting import reweightings
from torchtitan_diloco.outer.history.stages import Stage

STEPS = 160
FRAGMENTS = 2
BATCH = 1 << 15
WEIGHTS = {"a": 1.0, "b": 1e-3, "c": 1e-5, "d": 1e-5, "e": 3e-6, "f": 1e-6, "g": 1e-6}
STAGE = {"a": 1.0, "b": 0.0, "c": 1e-6, "d": 1e-2, "e": 1e-5, "f": 1e-5, "g": 1e-6}
SLACK = 3
"""The samples by which a source may miss its share of one stretch of steps."""


class Counting(LeasedFeed):
    """Counts each source's samples in the steps that the site's model has, and the samples that were due."""

    def __init__(self, island, batch_size=BATCH, weights=WEIGHTS, sizes=None):
        sources = [
            source(name, (sizes or {}).get(name, 10**9), weight=weight) for name, weight in weights.items()
        ]
        super().__init__(sources, batch_size, island)
        self.model = nn.ParameterList(torch.zeros(2) for _ in range(FRAGMENTS))
        self.replica = Replica([self.model], [])
        self.record = Record()

    def train(self, step):
        shares = self.leases.shares()
        due = self.batch_size * np.array([shares[each.name] for each in self.sources])
        before = self.leases.positions()
        self.leases.next_batch(0, 1)  # one sample's id is enough, since the walk advances by the whole batch
        read = dict.fromkeys(shares, 0)
        for name, position in self.leases.positions().items():
            read[name.partition("/")[0]] += position - before[name]
        self.record.steps.append((step, np.array(list(read.values())), due))
        self.record.leases |= before.keys()
        return self.batch_size


class Record:
    """Outlasts the checkpoints of its learner."""

    def __init__(self):
        self.steps = []
        self.leases = set()

    def __deepcopy__(self, memo):
        return self

    def errors(self):
        """Return the miss of each source in each stretch of consecutive steps with equal weights."""
        stretches = []
        previous = None
        for step, read, due in self.steps:
            if previous != (step - 1, *due):
                stretches.append(np.zeros(len(due)))
            stretches[-1] += read - due
            previous = step, *due
        return np.array(stretches)

    def totals(self):
        _, read, due = zip(*self.steps, strict=True)
        return sum(read), sum(due)


def sites_of(network, folder, method, learners, steps=STEPS):
    more = {"apply": "rebase"} if method == "diloco" else {}
    config = config_of(len(learners), None, found="any", sync_every=4, fragments=FRAGMENTS, overlap=1, **more)
    config.method = method
    return [
        Site(network, config, steps, IslandConfig(id=i), learner, folder, route=Route(0.2), settings=ELASTIC)
        for i, learner in enumerate(learners)
    ]


def run(network, *tasks):
    done = []
    for task in tasks:
        network.clock.spawn(lambda task=task: done.append(task()))
    network.clock.run(network.clock.now + 20_000, lambda: len(done) == len(tasks))
    assert len(done) == len(tasks)


def troubled_chain(site, rng):
    """Run jobs that end at their walltime or are killed, and purge the site's checkpoint after the second."""
    clock = site.network.clock
    fresh = copy.deepcopy(site.learner)
    while not site.done:
        seconds = rng.uniform(25, 45)
        if site.jobs % 2:
            clock.at(clock.now + seconds - 1, site.kill)
        site.run_job(seconds)
        if site.jobs == 2:
            site.learner = fresh
            site._saved = None
        clock.sleep(rng.uniform(6, 10))


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=3, sweep=50))
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_each_source_gets_its_share_through_stops_kills_a_purge_and_a_stage(tmp_path, method, seed):
    rng = random.Random(seed)
    learners = [Counting(island) for island in range(2)]
    with virtual_network() as network:
        steady, troubled = sites = sites_of(network, tmp_path, method, learners)
        for site in sites:
            site.tokens = 2 * STEPS * BATCH
            weights = {name * 12: weight for name, weight in STAGE.items()}
            site.stages = [Stage(site.tokens // 2, weights)]
        run(network, steady.run_job, partial(troubled_chain, troubled, rng))
    assert troubled.jobs > 3
    for learner in learners:
        record = learner.record
        assert len(record.leases) > 25
        assert record.steps[-1][2] == pytest.approx(BATCH * np.array([*shares_of(STAGE).values()]))
        assert np.abs(record.errors()).max() <= 2 * SLACK
        read, due = record.totals()
        assert due.min() > 3 and np.abs(read - due).max() <= 2 * SLACK
        # No stretch of the sequence is drawn twice, except for steps that a kill has discarded.
        assert len({step for step, *_ in record.steps}) > 0.8 * len(record.steps)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_a_cap_and_a_share_hold_at_a_hub_through_stages_and_stops(tmp_path, method):
    """Without the cap, "b" would have a quarter of the run. It may have a tenth, all in the first half."""
    budget = 2 * STEPS * BATCH
    learners = [
        Counting(island, weights={"a": 1.0, "b": 1.0, "c": 0.0}, sizes={"b": budget // 10})
        for island in range(2)
    ]
    _, b, c = (each.name for each in learners[0].sources)
    capped = {"data.shared": True, "data.max_epochs": 1, "data.held_out": 0.0, "training.seq_len": 1}
    with virtual_network() as network:
        steady, stopping = sites = sites_of(network, tmp_path, method, learners)
        for site in sites:
            site.tokens = budget
            site.settings = site.settings | capped
            site.stages = [Stage(budget // 2, {b: 0.0, c: "30%"}, keeps_others=True)]
        run(network, steady.run_job, lambda: [stopping.run_job(seconds) for seconds in (40, 60, 1000)])
    plans = reweightings(steady.method.loop.live_config.agreed).values()
    first, second = (list(shares_of(each.weights).values()) for each in plans)
    assert first == pytest.approx([0.804, 0.196, 0], abs=1e-3) and second == pytest.approx([0.7, 0, 0.3])
    for learner in learners:
        assert learner.record.steps[-1][2] == pytest.approx(BATCH * np.array(second))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_a_slow_site_that_skips_steps_gets_the_shares_too(tmp_path, method):
    learners = [Counting(island) for island in range(2)]
    with virtual_network() as network:
        fast, slow = sites_of(network, tmp_path, method, learners)
        fast.config.keep_pace = method == "diloco"
        fast.tokens = slow.tokens = 2 * STEPS * BATCH
        slow.step_s = 2.3
        run(network, fast.run_job, slow.run_job)
    assert len(learners[1].record.errors()) > 20
    for learner in learners:
        read, due = learner.record.totals()
        assert np.abs(read - due).max() <= 2 * SLACK


def test_a_run_of_an_earlier_release_keeps_its_order(tmp_path):
    learner = Counting(0, batch_size=32, weights={"a": 1.0} | dict.fromkeys("bcdefg", 0.002))
    learner.leases = LeaseWalk(learner.sources, 32, by_lease=True)
    with virtual_network() as network:
        (site,) = sites_of(network, tmp_path, "diloco", [learner], steps=100)
        run(network, site.run_job)
    read, _ = learner.record.totals()
    assert read.tolist() == [3166, 8, 3, 9, 3, 9, 2]  # as release 1.0.0 has read them
