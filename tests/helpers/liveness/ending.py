"""The liveness search for whole runs: one site may never return, and the others must spend a token budget without it.

The timeouts are those of the 14B recipe. Steps and sync intervals are longer, so that a seed is cheap.
"""

import math
import random
from functools import partial

import torch

from tests.helpers.leasing_sites import ELASTIC
from tests.helpers.liveness.search import Search, searching
from tests.helpers.liveness.virtual import Https, Spool, VirtualDeployment
from torchtitan_diloco.outer.slots import ENDLESS

TIMEOUTS = {"unmerged_timeout_s": 3600.0, "offline_timeout_s": 7200.0}
FAULTS_S = 6000.0
"""All passing faults lie within this time, so no outage reaches ``offline_timeout_s``."""
OUTAGES = ("hub crash", "hub freeze", "dead link", "dead link")
LINKS = ((Https, 2.0), (Https, 20.0), (Spool, 35.0), (Spool, 120.0))
RECIPE_STEPS_S = (6.8, 21.5, 35.0)
DAY_S = 86400.0
QUEUE_S = 600.0  # the shortest delay of a requeue


class WholeRun(Search):
    """``lost`` is the site whose fault never ends, if there is one."""

    lost = None

    @property
    def healthy(self):
        return [site for site in self.sites if site is not self.lost]

    def set_budget(self, seconds):
        """Give the run the tokens that its sites train in that time. Call before the clock runs."""
        self.budget = int(sum(seconds / site.step_s for site in self.sites))
        self.log.append(f"a budget of {self.budget} tokens")
        for site in self.sites:
            site.tokens = self.budget
            site.settings = {**site.settings, "training.tokens": self.budget}

    def faults(self, site):
        """Nobody is left to restore or repeat a run whose sites have finished, so its end is spared those faults."""

        def before_the_end(fault):
            hub = self.deployment.hub
            is_early = hub and hub.run.state and hub.run.state.merged_tokens < self.budget / 2
            is_early = is_early and hub.run.clock.steps == ENDLESS
            return fault() if is_early else None

        faults = super().faults(site)
        return faults | {
            name: partial(before_the_end, faults[name]) for name in ("lost hub state", "rollback")
        }

    def schedule(self, name, site, start, seconds):
        """Have a fault begin at ``start`` and last for ``seconds``."""

        def begin():
            self.note(f"{name} (island {site.island.id}) begins, for {seconds:.0f} s")
            self.clock.at(start + seconds, self.faults(site)[name]())

        self.clock.at(start, begin)

    def lose(self, site, start):
        self.lost = site
        # A dead link also keeps the site away if another fault's end restarts its job.
        self.schedule("dead link", site, start, math.inf)
        if self.rng.random() < 0.7:
            self.schedule("crash", site, start, math.inf)

    def require_end(self, seconds):
        """Require that the healthy sites finish the budget without giving up a job, and that all hold one final model."""
        self.clock.run(seconds, lambda: all(site.done and not site.running for site in self.healthy))
        for island, reason in self.reasons:
            is_harmless = self.sites[island] is self.lost or reason in ("done", "killed", "walltime")
            assert is_harmless, f"healthy island {island} has given up its job: {reason}"
        unfinished = [site.island.id for site in self.healthy if not site.done]
        assert not unfinished, f"islands {unfinished} have not finished in {seconds:.0f} s"
        self.clock.run(2 * self.deployment.poll_s)  # a hub that is down starts
        final = self.deployment.disk.final
        assert final is not None, "the hub has no milestone of the final model"
        assert self.history.counts(final.state).sum(axis=1).max() >= self.budget, "the budget is not spent"
        for site in self.sites:
            for index, weight in enumerate(site.method.setup.feed.model) if site.done else ():
                is_same = torch.equal(weight.data, final.state.states[index].anchor)
                assert is_same, f"island {site.island.id} has finished with another model"
        self.require_sound_history()

    def share_of_tokens(self):
        """Return the healthy sites' tokens in the final model, over those that they could have trained by now."""
        state = self.deployment.state()
        merged = sum(self.history.tokens_of(site.island.id, state) for site in self.healthy)
        return merged / sum(self.clock.now / site.step_s for site in self.healthy)


def run_to_the_end(folder, seed):
    """Run a seed of about two hours. Its budget may run out during the faults."""
    rng = random.Random(f"links {seed}")
    links = rng.choices(LINKS, k=rng.choice([2, 2, 3]))
    options = {"links": links, "slowdown": 25, **TIMEOUTS}
    with searching(VirtualDeployment, folder, seed, None, len(links), WholeRun, **options) as run:
        run.set_budget(FAULTS_S * rng.uniform(0.2, 0.6 if run.config.method == "diloco" else 1.1))
        if seed % 8:
            run.require_merges(FAULTS_S, merges=1)
        began = run.clock.now
        outage_s = FAULTS_S * rng.choice([0.2, 0.2, 0.95])
        start = began + (FAULTS_S - outage_s) * rng.random() ** 2
        if rng.random() < 0.8:
            is_in_outage = rng.random() < 0.5
            when = start + outage_s * rng.random() if is_in_outage else began + FAULTS_S * rng.random() ** 2
            run.lose(rng.choice(run.sites), when)
        if seed % 8:  # a first job does not wait for hours, because its address may be wrong
            run.schedule(rng.choice(OUTAGES), rng.choice(run.healthy), start, outage_s)
        run.inject(3, FAULTS_S if seed % 8 else 1500.0)
        run.clock.run(max(0.0, began + FAULTS_S - run.clock.now))
        run.require_end(20 * FAULTS_S)


def share_at_recipe_proportions(folder, seed):
    """Return `WholeRun.share_of_tokens` of a day at the recipe's speeds, with an outage of 100 minutes and a lost spool site.

    A job that gives up waits for ``QUEUE_S``. The hub's outage and that wait count as time in which a site could train.
    """
    rng = random.Random(f"links {seed}")
    links = [(Https, 20.0), (Https, 20.0)]
    links.insert(lost := rng.choice([1, 2]), (Spool, 35.0))
    kind = partial(WholeRun, shape={"sync_every": 12, "fragments": 4, "overlap": 1})
    options = {"links": links, "slowdown": 10, **TIMEOUTS}
    with searching(VirtualDeployment, folder, seed, "decoupled", 3, kind, **options) as run:
        for site, step_s in zip(run.sites, RECIPE_STEPS_S, strict=True):
            site.step_s = 5 * step_s  # for 12 steps per interval instead of 60
            site.settings = ELASTIC
        run.queue_s = QUEUE_S
        run.set_budget(0.9 * DAY_S)
        run.lose(run.sites[lost], DAY_S * rng.uniform(0.3, 0.9))
        run.schedule("hub crash", run.sites[0], DAY_S * rng.uniform(0.1, 0.7), FAULTS_S)
        for site in run.healthy:
            run.schedule("dead link", site, DAY_S * rng.uniform(0.1, 0.9), 600.0)
        run.clock.run(5 * DAY_S, lambda: run.deployment.hub and run.deployment.hub.run.is_done)
        return run.share_of_tokens()
