"""The liveness search for whole runs: one site may never return, and the others must spend a token budget without it.

The timeouts are those of the 14B recipe. Steps and sync intervals are longer, so that a seed is cheap.
"""

import math
import random
from functools import partial

import torch

from harness.deployment import VirtualDeployment
from harness.links import Https, Spool
from harness.sites import OUT_OF_DATA
from tests.helpers.liveness.search import Search, searching
from torchtitan_diloco.outer.slots import ENDLESS

TIMEOUTS = {"unmerged_timeout_s": 3600.0, "offline_timeout_s": 7200.0}
FAULTS_S = 6000.0
"""All passing faults lie within this time, so no outage reaches ``offline_timeout_s``."""
OUTAGES = ("hub crash", "hub freeze", "dead link", "dead link")
LINKS = ((Https, 2.0), (Https, 20.0), (Spool, 35.0), (Spool, 120.0))


class WholeRun(Search):
    """``lost`` is the site whose fault never ends, if there is one."""

    lost = None

    @property
    def healthy(self):
        return [
            site for site in self.sites if site is not self.lost and site.island.id not in self.out_of_data
        ]

    @property
    def dispensable(self):
        """The sites without which the others have the data to finish."""
        return self.sites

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
            is_harmless = self.sites[island] is self.lost or reason in (
                "done",
                "killed",
                "walltime",
                OUT_OF_DATA,
            )
            assert is_harmless, f"healthy island {island} has given up its job: {reason}"
        unfinished = [site.island.id for site in self.healthy if not site.done]
        assert not unfinished, f"islands {unfinished} have not finished in {seconds:.0f} s"
        self.clock.run(2 * self.deployment.poll_s)  # a hub that is down starts
        final = self.deployment.disk.final
        assert final is not None, "the hub has no milestone of the final model"
        assert self.history.counts(final.state).sum(axis=1).max() >= self.budget, "the budget is not spent"
        for site in self.sites:
            for index, weight in enumerate(site.model) if site.done else ():
                is_same = torch.equal(weight.data, final.state.states[index].anchor)
                assert is_same, f"island {site.island.id} has finished with another model"
        self.require_sound_history()


def run_to_the_end(folder, seed, kind=WholeRun):
    """Run a seed of about two hours. Its budget may run out during the faults."""
    rng = random.Random(f"links {seed}")
    links = rng.choices(LINKS, k=rng.choice([2, 2, 3]))
    options = {"links": links, "slowdown": 25, **TIMEOUTS}
    with searching(VirtualDeployment, folder, seed, None, len(links), kind, **options) as run:
        run.set_budget(FAULTS_S * rng.uniform(0.2, 0.6 if run.config.method == "diloco" else 1.1))
        if seed % 8:
            run.require_merges(FAULTS_S, merges=1)
        began = run.clock.now
        outage_s = FAULTS_S * rng.choice([0.2, 0.2, 0.95])
        start = began + (FAULTS_S - outage_s) * rng.random() ** 2
        if rng.random() < 0.8:
            is_in_outage = rng.random() < 0.5
            when = start + outage_s * rng.random() if is_in_outage else began + FAULTS_S * rng.random() ** 2
            run.lose(rng.choice(run.dispensable), when)
        if seed % 8:  # a first job does not wait for hours, because its address may be wrong
            run.schedule(rng.choice(OUTAGES), rng.choice(run.healthy or run.sites), start, outage_s)
        run.inject(3, FAULTS_S if seed % 8 else 1500.0)
        run.clock.run(max(0.0, began + FAULTS_S - run.clock.now))
        run.require_end(20 * FAULTS_S)
