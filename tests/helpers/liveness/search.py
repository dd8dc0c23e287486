"""Inject seeded faults into a run, and require that the work of every island whose faults have ended is merged again.

The method is that of TigerBeetle's "Simulation Testing For Liveness". A deployment supplies the clock, the hub and the
links, and `Search` everything else. The islands run the production methods on a model with a coordinate per sample.
"""

import math
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock

import numpy as np
import torch
from torch import nn

from harness.sites import OUT_OF_DATA, LinkedSite
from harness.virtual_feed import LeasedFeed
from tests.helpers.decoupled import config_of
from tests.helpers.leasing_sites import ELASTIC, source
from tests.helpers.liveness.stalls import Stalls
from torchtitan_diloco.config.defaults import fill
from torchtitan_diloco.config.schema.fields import put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.hub.core.run import HubRun
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.observe.reading import NEVER_MERGED, UNMERGED

SAMPLES, EPOCHS = 1024, 4
STEPS = 100_000  # only a run with a token budget reaches its end
MERGES = 3
"""Merges per island and fragment that show a recovery. An island may have left two deltas at the hub before."""


SHAPE = ("method", "num_islands", "sync_every", "fragments", "overlap")
"""The keys of [semi_sync] that a search chooses."""


def with_defaults(config, transport, tokens):
    """Return the [semi_sync] of a user's file that sets only the ``SHAPE`` of ``config``, a transport and a budget."""
    run = RunConfig()
    given = {f"semi_sync.{key}": getattr(config, key) for key in SHAPE}
    given |= {"transport.kind": transport, "training.tokens": tokens}
    for key, value in given.items():
        put(run, key, value)
    fill([run], [given], {})
    return run.semi_sync


def samples_in(merger, fragment, payload):
    """Return how often each sample is in an encoded delta. Every codec's error is far below one step of ``Marking``."""
    delta = -merger.decode(fragment, payload).whole().numpy()
    assert np.abs(delta - delta.round()).max() < 1e-2 and delta.min() > -0.5
    return delta.round().astype(np.int8)


class Marking(LeasedFeed):
    """Each step adds 1 to the coordinates of its samples, in every fragment."""

    def __init__(self, island, fragments, samples=SAMPLES, batch_size=1):
        super().__init__([source(samples=samples, shards=6)], batch_size, island)
        self.model = nn.ParameterList(torch.zeros(SAMPLES * EPOCHS) for _ in range(fragments))
        self.replica = Replica([self.model], [])

    def weigh(self, weights):
        """The only source has all samples, whatever its weight."""

    def train(self, step):
        _, ids, epochs = self.next_batch()
        for weight in self.model:
            for epoch, sample in zip(epochs, ids, strict=True):
                weight.data[int(epoch) * self.sources[0].samples + int(sample)] += 1
        return len(ids)


class History:
    """The samples of every merge, by lineage, so that rollbacks and abandoned histories do not count."""

    def __init__(self, stack, clock):
        self.parents = {}
        self.merges = []  # time, fragment and island
        run_job, commit, samples = MergeJob.run, HubRun.commit, {}

        def observe_job(job):
            samples[id(job)] = [
                samples_in(job.merger, job.fragment, each.payload) for each in job.contributions
            ]
            run_job(job)

        def observe_commit(run, job, *arguments):
            parent = run.state.states[job.fragment].lineage
            record = commit(run, job, *arguments)
            key = job.fragment, run.state.states[job.fragment].lineage
            deltas = samples.pop(id(job))
            self.parents[key] = parent, sum(deltas)
            self.merges += [(clock.now, job.fragment, island) for island in record.participants]
            return record

        stack.enter_context(mock.patch.object(MergeJob, "run", observe_job))
        stack.enter_context(mock.patch.object(HubRun, "commit", observe_commit))

    def _ancestry(self, state):
        """Yield the fragment and the lineage of every merge that has led to a state."""
        for index, held in enumerate(state.states):
            lineage = held.lineage
            for _ in range(held.version):
                yield index, lineage
                lineage = self.parents[index, lineage][0]

    def counts(self, state):
        """Return how often each sample has entered each fragment of a state."""
        counts = np.zeros((len(state.states), SAMPLES * EPOCHS), dtype=int)
        for index, lineage in self._ancestry(state):
            counts[index] += self.parents[index, lineage][1]
        return counts

    def since(self, time):
        return Counter((fragment, island) for at, fragment, island in self.merges if at > time)


class Search(Stalls):
    """One seed. ``log`` lists its settings and faults, for the message of a failure."""

    site_class = LinkedSite
    steps = STEPS
    assignments = (ELASTIC, ELASTIC, ELASTIC, {})

    def __init__(self, deployment, stack, folder, rng: random.Random, method=None, islands=None):
        self.deployment, self.clock, self.folder, self.rng = deployment, deployment.clock, folder, rng
        self.history = History(stack, self.clock)
        islands = islands or rng.choice([1, 2, 2, 3])
        outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
        shape = self.draw_shape()
        self.config = config_of(islands, {"max_staleness": 32}, outer=outer, found="any", **shape)
        self.config.method = method or rng.choice(["decoupled", "decoupled", "diloco"])
        self.config = self.configure(self.config)
        self.settings = rng.choice(self.assignments)
        self.log = [f"{self.config.method} {shape} {self.settings}"]
        self.sites = []
        for _ in range(islands):
            self.add_site()
        self.interval_s = shape["sync_every"] * max(site.step_s for site in self.sites)
        self.ended, self.stops, self.injected = False, Counter(), Counter()
        self.out_of_data = set()  # the islands whose chains have ended for that reason
        self.reasons = []  # the island and the reason of every job's end

    def draw_shape(self):
        fragments = self.rng.choice([1, 2, 4])
        sync_every = self.rng.choice([4, 8])
        return {"sync_every": sync_every, "fragments": fragments, "overlap": self.rng.choice([0, 1])}

    def configure(self, config):
        """Return the [semi_sync] of all sites."""
        return config

    def new_learner(self, island):
        return Marking(island, self.config.fragments)

    def folder_of(self, island):
        """Return the run's folder at an island's site."""
        return self.folder

    def add_site(self):
        number = len(self.sites)
        link = self.deployment.link(number)
        step_s = self.deployment.step_s * self.rng.choice([1, 1, 1.7, 3] if number else [1])
        site = self.site_class(
            self.deployment, self.config, self.steps, link.island_config(), self.new_learner(number),
            self.folder_of(number), step_s, save_every=self.rng.choice([5, 20]), settings=self.settings, link=link,
        )  # fmt: skip
        self.sites.append(site)
        self.log.append(f"island {number}: {step_s:g} s per step, {link}")
        return site

    def start(self):
        for site in self.sites:
            self.clock.spawn(partial(self._chain, site))

    def _chain(self, site):
        """Run jobs as Slurm would. An error of a job, which would end the chain, fails the search."""
        while not self.ended and not site.done:
            site.running = True
            reason = self.deployment.run_job(site)
            site.running = False
            self.reasons.append((site.island.id, reason))
            phase = site.method.setup.drain.phase
            self.stops[phase if phase in (UNMERGED, NEVER_MERGED) else reason] += not self.ended
            self.note(f"island {site.island.id} ended: {reason}")
            if reason == OUT_OF_DATA:
                self.out_of_data.add(site.island.id)
                return
            self.clock.sleep(self.deployment.step_s)
            self.clock.sleep(math.inf, lambda: self.ended or self.clock.now >= site.queued_until)

    def note(self, text):
        self.log.append(f"{self.clock.now:7.1f} s: {text}")

    # ---- faults: each returns the function that ends it, if it lasts -------------------------------------------------

    def _end_job(self, site, crash):
        site.queued_until = math.inf
        if site.running and crash:
            self.deployment.kill(site)
        elif site.running and site.method:
            site.method.setup.drain.request("walltime")
        return partial(setattr, site, "queued_until", 0.0)

    def process_of(self, site):
        return self.deployment.process_of(site)

    def faults(self, site):
        hub = self.deployment
        return {
            "hub crash": hub.crash_hub,
            "hub restart": hub.restart_hub,
            "hub freeze": hub.freeze_hub,
            "lost hub state": hub.lose_state,
            "rollback": hub.roll_back,
            "amendment": partial(hub.amend, {"semi_sync.sync_every": self.config.sync_every // 2 + 2}),
            "walltime": partial(self._end_job, site, False),
            "crash": partial(self._end_job, site, True),
            **site.link.faults(),
        }

    def inject(self, count, seconds):
        """Inject faults at random times, and return once all have ended. Some outlast several intervals."""
        rng, events, begin = self.rng, [], self.clock.now
        for _ in range(count):
            site = rng.choice(self.sites)
            name, fault = rng.choice(sorted(self.faults(site).items()))
            start = begin + rng.uniform(0, 0.8 * seconds)
            stop = min(begin + seconds, start + seconds * rng.choice([0.02, 0.1, 0.3, 0.8]) * rng.random())
            ending = []
            label = f"{name} (island {site.island.id})"
            events.append((start, f"{label} begins", lambda f=fault, e=ending: e.append(f())))
            events.append((stop, f"{label} ends", lambda e=ending: e[0] and e[0]()))
            self.injected[name] += 1
        for time, text, act in sorted(events, key=lambda event: event[0]):
            self.clock.run(max(0.0, time - self.clock.now))
            self.note(text)
            act()

    # ---- requirements ----------------------------------------------------------------------------------------------

    def require_merges(self, seconds, merges=MERGES):
        """Require that every island's work reaches every fragment ``merges`` times. Return the time that took."""
        began, seen = self.clock.now, [-1, None]
        everything = [
            (index, site.island.id) for index in range(self.config.fragments) for site in self.sites
        ]

        def lacking():
            if seen[0] != len(self.history.merges):
                merged = self.history.since(began)
                seen[:] = (
                    len(self.history.merges),
                    {i for index, i in everything if merged[index, i] < merges},
                )
            return seen[1] - self.out_of_data

        self.clock.run(seconds, lambda: not lacking())
        assert not lacking(), f"islands {sorted(lacking())} are not merged {merges} times in {seconds:.0f} s"
        return self.clock.now - began

    def require_sound_history(self):
        assert self.history.counts(self.deployment.state()).max() == 1, "a sample was merged twice"
        if not self.injected.keys() & {"lost hub state", "rollback"}:
            assert not list(self.folder.glob("island-*/forks/*")), "an island has stored a false fork"

    def stop(self):
        self.ended = True
        for site in self.sites:
            self.deployment.kill(site)
        self.deployment.close(lambda: not any(site.running for site in self.sites))


@contextmanager
def searching(deploy, folder, seed, method=None, islands=None, kind=Search, **options):
    """Start a run on the deployment that ``deploy`` makes. A failure lists the seed's settings and faults."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        search = kind(deploy(stack, folder, rng, **options), stack, folder, rng, method, islands)
        search.start()
        try:
            yield search
        except BaseException as error:
            error.add_note("\n".join(search.log))
            raise
        finally:
            search.stop()
