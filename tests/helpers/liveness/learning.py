"""Run a seeded scenario with and without an outage, and require that both runs learn the same.

The islands run the production `diloco` with the defaults and the guard, on the convex model, through a hub or over gloo.
"""

import math
import random
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple
from unittest import mock

import numpy as np

from harness.deployment import VirtualDeployment
from harness.links import Https
from harness.sites import LinkedSite
from tests.helpers.leasing_sites import ELASTIC
from tests.helpers.liveness.campaign import GlooSite
from tests.helpers.liveness.convex import DECAY_RATIO, SOURCES, ConvexLearner, rate_at
from tests.helpers.liveness.lighthouse import LIGHTHOUSE, SETTINGS, STEP_S, GlooNetwork
from tests.helpers.liveness.search import with_defaults
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.data.reading import walk
from torchtitan_diloco.outer.history.stages import Stage
from torchtitan_diloco.outer.outage import HUNG_INTERVALS
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount

EVERY, STEPS = 6, 132
SHAPES = ((1, 0), (1, 0), (2, 2), (4, 3))
"""Fragments and overlap."""
IDLE_STEPS = 12
"""An outage ends early once no island has trained for the time of this many steps."""
LIMIT_STEPS = 20 * STEPS
"""Every run must end within the time of this many steps."""
TOKEN_INTERVALS, STAGE_INTERVALS = 2, 3
"""The sync intervals by which the tokens of the run and of its stage may differ. Both end at a slot, one interval late."""
RATE_PER_INTERVAL = EVERY / (DECAY_RATIO * STEPS)
"""The share of the peak learning rate that the decay passes in one sync interval."""
RATE_ERROR = 0.2
"""Of the peak learning rate."""
LOSS_RISE = 0.05
"""The convex model stays far from its best loss, so it is several times as sensitive to lost progress as a real one."""
OVERSHOOT = 0.01
"""The share by which an outer step may take the anchor past the islands' mean after an outage."""


class SitePlan(NamedTuple):
    """A site's samples per step, its step time in units of ``STEP_S``, and whether it "joins" or "leaves" in mid-run."""

    batch_size: int
    slowness: float
    change: str = ""


@dataclass(frozen=True)
class Scenario:
    """One seed's run. Times are shares of the run's tokens.

    Attributes:
        change_at: When sites join or leave.
        stage_at: With a budget, the threshold of the stage that reads the second source.
        fault: An "outage" of all routes, or a "cut" or a "hang" of the site ``victim``.
        begins_at, length: The fault's. After a change of sites, it begins at least three sync intervals later.
        pause_steps: Site ``victim`` pauses for this long shortly before the fault, so that the sites are out of step.
    """

    seed: int
    sites: tuple[SitePlan, ...]
    fragments: int = 1
    overlap: int = 0
    has_budget: bool = True
    change_at: float = 0.0
    stage_at: float = 0.7
    fault: str = "outage"
    victim: int = 0
    begins_at: float = 0.4
    length: float = 0.25
    pause_steps: int = 0
    method: str = "diloco"

    @classmethod
    def draw(cls, seed):
        rng = random.Random(f"learning {seed}")
        has_budget = rng.random() < 0.75
        count = rng.choice([1, 2, 2, 2, 3, 4] if has_budget else [2, 2, 3])
        change = rng.choice(["", "", "joins", "leaves"]) if has_budget and count > 1 else ""
        sites = [SitePlan(rng.choice([1, 2]), 1.0)]
        for _ in range(1, count):
            sites.append(SitePlan(rng.choice([2, 2, 8]), rng.choice([1.0, 1.0, 1.1, 1.5, 3.0]), change))
        fragments, overlap = rng.choice(SHAPES)
        change_at = rng.uniform(0.3, 0.5) if change == "leaves" else rng.uniform(0.05, 0.15)
        begins_at = rng.choice([rng.uniform(0.05, 0.2), rng.uniform(0.2, 0.75), rng.uniform(0.75, 0.85)])
        # Without a budget, a site that is left out loses its steps for good. Only the small one is cut off there.
        faults = ["outage"] * 3 + (["cut", "hang"] if has_budget else ["cut"])
        fault = rng.choice(faults) if count > 1 and change != "leaves" else "outage"
        return cls(
            seed,
            tuple(sites),
            fragments,
            overlap,
            has_budget,
            change_at=change_at if change else 0.0,
            stage_at=rng.choice([0.5, 0.8]),
            fault=fault,
            victim=rng.randrange(count) if has_budget and not change else 0,
            begins_at=begins_at,
            length=rng.choice([0.05, 0.15, 0.25, 0.25]),
            pause_steps=rng.choice([0, 0, 3, 9]) if has_budget else 0,
        )

    @property
    def judged(self):
        """The sites whose steps must all reach the model, by id.

        Where steps end the run, the others cannot both train on without a site that is cut off and keep its steps for it.
        """
        is_left_out = self.fault != "outage" and not self.has_budget
        return {i: site for i, site in enumerate(self.sites) if not (is_left_out and i == self.victim)}

    @property
    def rate_limit(self):
        """The most by which the fault may move the learning rate, as a share of its peak.

        The others count on a hung site's tokens until they go on without it, after two of their own sync intervals.
        """
        if self.fault != "hang":
            return RATE_ERROR
        speeds = [site.batch_size / site.slowness for site in self.sites]
        intervals = HUNG_INTERVALS * max(site.slowness for site in self.sites)
        return max(RATE_ERROR, RATE_PER_INTERVAL * intervals * speeds[self.victim] / sum(speeds))

    @property
    def tokens(self):
        """The run's tokens: about ``STEPS`` steps of the sites that are there at its end."""
        if not self.has_budget:
            return STEPS * sum(site.batch_size for site in self.sites)
        rates = [site.batch_size / site.slowness for site in self.sites]
        if self.sites[-1].change == "leaves":
            return int(STEPS / (self.change_at / sum(rates) + (1 - self.change_at) / rates[0]))
        return int(STEPS * sum(rates))


class HubPath:
    name = "hub"

    def __init__(self, stack, folder, rng, islands):
        links = [(Https, rng.choice([0.1, 1.0])) for _ in range(islands)]
        self._deployment = VirtualDeployment(stack, folder, rng, links=links, slowdown=2)
        self.clock = self._deployment.clock

    def site(self, island, config, *more, **options):
        link = self._deployment.link(island)
        return LinkedSite(self._deployment, config, STEPS, link.island_config(), *more, link=link, **options)

    def run_job(self, site):
        return self._deployment.run_job(site)

    def outage(self, sites):
        return self._deployment.crash_hub()

    def cut(self, site, sites):
        return site.link.begin("outages")

    def kill(self, site):
        self._deployment.kill(site)


class GlooPath:
    name = "gloo"

    def __init__(self, stack, folder, rng, islands):
        self._network = GlooNetwork(stack, rng)
        self.clock = self._network.clock

    def site(self, island, config, *more, **options):
        lighthouse = replace(SETTINGS, patience_s=3600.0)
        return GlooSite(
            self._network, config, STEPS, IslandConfig(id=island), *more, lighthouse=lighthouse, **options
        )

    def run_job(self, site):
        site.process = self.clock.new_process()
        site.process.island = site.island.id
        site.process.started = self.clock.now
        reason = site.run_job()
        site.process = self.clock.end_process()
        return reason

    def outage(self, sites):
        """Without the Lighthouse, no island can go on without the others."""
        ids = [site.island.id for site in sites]
        mend = self._network.cut([(one, other) for one in ids for other in ids if one != other])
        restart = self._network.stop_lighthouse()
        return lambda: (mend(), restart())

    def cut(self, site, sites):
        me = site.island.id
        others = [each.island.id for each in sites if each is not site]
        return self._network.cut([(me, LIGHTHOUSE), *((me, i) for i in others), *((i, me) for i in others)])

    def kill(self, site):
        if site.is_running:
            self.clock.kill(site.process)


@dataclass
class Learned:
    """What has reached a run's model.

    Attributes:
        merges: For each merge of the first fragment, the steps of each delta.
        loss: The final model's, on the last stage's source.
        rejected: Tokens that the guard has discarded.
        overshoot: The most by which an outer step has lengthened a delta of over three sync intervals, as a share.
    """

    merges: dict = field(default_factory=dict)
    loss: float = 0.0
    rejected: int = 0
    overshoot: float = 0.0

    def _steps(self):
        """Return the merged steps. Those of one merge were trained side by side."""
        placed = [
            (version, (number + 0.5) / len(delta), step)
            for version, deltas in self.merges.items()
            for delta in deltas
            for number, step in enumerate(delta)
        ]
        return [step for _, _, step in sorted(placed)]

    @property
    def tokens(self):
        return sum(step.tokens for step in self._steps())

    @property
    def staged(self):
        return sum(step.staged for step in self._steps())

    def rate_error(self, total):
        """Return by how much the learning-rate factor differs from the schedule's, at the worst twentieth of the tokens."""
        steps = self._steps()
        rates = np.repeat([step.rate for step in steps], [step.tokens for step in steps])
        planned = [rate_at(token / total) for token in range(len(rates))]
        return max(abs(part.mean()) for part in np.array_split(rates - planned, 20))


class LearningRun:
    """One run of a scenario."""

    def __init__(self, stack, folder, scenario, path):
        self._scenario = scenario
        self._folder = folder
        self._path = path(stack, folder, random.Random(scenario.seed), len(scenario.sites))
        self._clock = self._path.clock
        self._learned = Learned()
        self._sent = {}  # by island and slot: the steps of a delta of the first fragment
        self._reasons = {}  # by island: why its latest job has ended
        founders = sum(plan.change != "joins" for plan in scenario.sites)
        shape = SemiSyncConfig(
            num_islands=founders, sync_every=EVERY, fragments=scenario.fragments, overlap=scenario.overlap
        )
        shape.method = scenario.method
        tokens = scenario.tokens if scenario.has_budget else None
        config = with_defaults(shape, path.name, tokens)
        stages = [Stage(int(scenario.stage_at * scenario.tokens), {SOURCES[1].name: 1.0})]
        self._sites = []
        for island, plan in enumerate(scenario.sites):
            learner = ConvexLearner(island, plan.batch_size, scenario.seed)
            learner.shared.site = self._path.site(
                island, config, learner, folder, STEP_S * plan.slowness, save_every=1000, settings=ELASTIC,
                tokens=tokens, stages=stages if tokens else [],
            )  # fmt: skip
            self._sites.append(learner.shared.site)
        self._observe_merges(stack)
        self._observe_outer_steps(stack)
        # The model ignores the samples' ids, and shuffling them would take a fifth of the time.
        stack.enter_context(
            mock.patch.object(walk, "ids_of", lambda picks, _: (picks.position, picks.position))
        )

    def _observe_merges(self, stack):
        send, settle = TokenAccount.send, TokenAccount.settle

        def observe_send(account, index, number, tokens, *more):
            island = account._trace.island
            steps = self._sites[island].learner.shared.steps
            if index == 0 and island in self._scenario.judged:
                self._sent[island, number] = steps[
                    len(steps) - tokens // self._scenario.sites[island].batch_size :
                ]
            send(account, index, number, tokens, *more)

        def observe_settle(account, index, number, merged, *more):
            if merged and (steps := self._sent.pop((account._trace.island, number), None)):
                self._learned.merges.setdefault(number, []).append(steps)
            settle(account, index, number, merged, *more)

        stack.enter_context(mock.patch.multiple(TokenAccount, send=observe_send, settle=observe_settle))

    def _observe_outer_steps(self, stack):
        commit = OuterState.commit
        interval_tokens = EVERY * sum(site.batch_size for site in self._scenario.sites)

        def observe(state, slot, index, advance, participants, tokens, *more):
            if tokens > 3 * interval_tokens:
                stretch = math.sqrt(advance.norms.update_sq / advance.norms.delta_sq)
                self._learned.overshoot = max(self._learned.overshoot, stretch - 1)
            return commit(state, slot, index, advance, participants, tokens, *more)

        stack.enter_context(mock.patch.object(OuterState, "commit", observe))

    def _trained(self):
        return sum(site.trained for site in self._sites)

    def _wait_for_share(self, share):
        while self._trained() < share * self._scenario.tokens and not self._reasons.get(0):
            self._clock.sleep(STEP_S / 2)

    def _chain(self, site, plan):
        if plan.change == "joins":
            self._wait_for_share(self._scenario.change_at)
        while (reason := self._path.run_job(site)) not in ("done", "walltime", "killed"):
            self._clock.sleep(STEP_S)
        self._reasons[site.island.id] = reason

    def _leave(self, site):
        self._wait_for_share(self._scenario.change_at)
        site.method.setup.drain.request("walltime")

    def _disturb(self):
        scenario = self._scenario
        victim = self._sites[scenario.victim]
        if scenario.change_at:
            self._wait_for_share(scenario.change_at)
            self._clock.sleep(4 * EVERY * STEP_S)
        self._wait_for_share(scenario.begins_at)
        if scenario.pause_steps:
            victim.hangs_until = self._clock.now + scenario.pause_steps * STEP_S
            self._clock.sleep((scenario.pause_steps + EVERY / 2) * STEP_S)
        if scenario.fault == "hang":
            victim.hangs_until = self._clock.now + scenario.length * STEPS * STEP_S
            return
        is_cut = scenario.fault == "cut"
        end = self._path.cut(victim, self._sites) if is_cut else self._path.outage(self._sites)
        until = self._trained() + scenario.length * scenario.tokens
        while (trained := self._trained()) < until:
            self._clock.sleep(IDLE_STEPS * STEP_S, lambda trained=trained: self._trained() > trained)
            if self._trained() == trained:
                break
        end()

    def run(self, *, is_disturbed):
        plans = list(zip(self._sites, self._scenario.sites, strict=True))
        for site, plan in plans:
            self._clock.spawn(partial(self._chain, site, plan))
            if plan.change == "leaves":
                self._clock.spawn(partial(self._leave, site))
        if is_disturbed:
            self._clock.spawn(self._disturb)
        try:
            self._clock.run(LIMIT_STEPS * STEP_S, lambda: "done" in self._reasons.values())
            # A site that is cut off at the end may wait for peers that have left.
            self._clock.run(3 * EVERY * STEP_S, lambda: len(self._reasons) == len(self._sites))
            finished = [site for site in self._sites if site.done]
            assert finished, "the run has not finished"
        finally:
            for site in self._sites:
                self._path.kill(site)
            self._clock.run(0.0)
        learned = self._learned
        learned.loss = finished[0].learner.global_loss(int(self._scenario.has_budget))
        for site in filter(lambda site: site.method, self._sites):
            learned.rejected += site.method.loop.token_account.counts().lost.get("rejected", 0)
        return learned


def learn(folder, scenario, path, *, is_disturbed):
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        return LearningRun(stack, folder, scenario, path).run(is_disturbed=is_disturbed)


def differences(scenario, usual, disturbed):
    """Describe how a run with the scenario's fault has learned otherwise than the ``usual`` one, by kind."""
    sites = scenario.judged.values()
    total = scenario.tokens if scenario.has_budget else STEPS * sum(site.batch_size for site in sites)
    # A site that joins or leaves makes the sync intervals unequal, and the largest counts.
    interval = EVERY * sum(site.batch_size / (site.slowness if scenario.has_budget else 1) for site in sites)
    figures = {
        "rejected": (disturbed.rejected + usual.rejected, 0),
        "missing tokens": (min(total, usual.tokens) - disturbed.tokens, TOKEN_INTERVALS * interval),
        "surplus tokens": (disturbed.tokens - max(total, usual.tokens), TOKEN_INTERVALS * interval),
        "stage": (abs(usual.staged - disturbed.staged), STAGE_INTERVALS * interval),
        "rate": (disturbed.rate_error(total) - usual.rate_error(total), scenario.rate_limit),
        "loss": (disturbed.loss / usual.loss - 1, LOSS_RISE),
        "overshoot": (disturbed.overshoot, OVERSHOOT),
    }
    return {kind: f"{value:.3g} > {limit:.3g}" for kind, (value, limit) in figures.items() if value > limit}


def compare(folder, scenario, path):
    """Run a scenario with and without its fault, and return the `differences`."""
    usual = learn(folder / "usual", scenario, path, is_disturbed=False)
    return differences(scenario, usual, learn(folder / "disturbed", scenario, path, is_disturbed=True))
