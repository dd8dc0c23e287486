"""Run a whole campaign over gloo with seeded queues and faults, and require that it ends with one model.

The queues never end, so there are times when one site runs or none.
"""

import json
import math
import random
import re
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from unittest import mock

import numpy as np

from harness.sites import OUT_OF_DATA, Site
from tests.helpers.leasing_sites import ELASTIC
from tests.helpers.liveness.lighthouse import LIGHTHOUSE, SETTINGS, STEP_S, TRANSPORT, GlooNetwork
from tests.helpers.liveness.search import Marking, samples_in
from tests.helpers.liveness.stalls import Stalls, is_predecessor
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.errors import Unanswered
from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.exchange.peer import protocol
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.state import OuterState

JOB_S, QUEUE_S, FAULTS_S, LIMIT_S = 240.0, 160.0, 500.0, 30_000.0
INT4_STEPS = 7
HANDOVER_S = 60.0
"""A fault that ends this long before a site without data leaves cannot have disturbed its handover."""
IDLE_S = 2 * SETTINGS.patience_s + 4 * TRANSPORT.exchange_timeout_s
"""No job may hold its nodes for longer without a step. It can lose the Lighthouse, lose a peer and then fail to rejoin."""


@dataclass
class GlooSite(Site):
    lighthouse: LighthouseConfig = None
    process: object = None
    stepped_at: float = 0.0

    def make_transport(self, merge):
        self.method.setup.started = self.process.started
        return GlooTransport(self.island, self.lighthouse, TRANSPORT, merge)

    def _sleep(self, seconds, ready=bool):
        self.network.clock.sleep(seconds, ready)
        self.stepped_at = self.network.clock.now

    @property
    def is_running(self):
        return self.process is not None and not self.process.killed

    @property
    def saved_state(self):
        return self._saved and json.loads(self._saved[1])["outer"]


class Campaign(Stalls):
    """One seed. ``log`` lists its settings and faults, for the message of a failure."""

    site_class = GlooSite

    def __init__(self, stack, folder, rng, islands, tokens, found="wait_all", **lighthouse):
        self.network = GlooNetwork(stack, rng)
        self.clock, self.folder, self.rng, self.tokens = self.network.clock, folder, rng, tokens
        shape = rng.choice(
            [{"fragments": 1, "overlap": 0}, *2 * [{"fragments": 2, "overlap": 2, "apply": "rebase"}]]
        )
        outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
        self.config = SemiSyncConfig(num_islands=islands, sync_every=8, outer=outer, found=found, **shape)
        self.lighthouse = replace(SETTINGS, **lighthouse)
        self.log, self.sites = [f"{islands} islands, {shape}"], []
        self.commits = {}  # by fragment and lineage: the parent's lineage, and the samples
        self.initial_tokens = {}  # by fragment and lineage
        self.contributors = set()
        self.merged_at = {}  # by island
        self.out_of_data = {}  # by island: when its chain ended for that reason
        self.faults_until = 0.0
        self.calm_since = 0.0  # the start of the latest fault, or its end if it cuts off the Lighthouse
        for _ in range(islands):
            self.add_site()
        self.rounded_away = {}  # by fragment and lineage: the samples that the merged delta's codec may have dropped
        self._observe_commits(stack)

    def _observe_commits(self, stack):
        transfer, commit = protocol.first_transfer, OuterState.commit
        offered = {}

        def observe_transfer(offer, island, merge):
            header = offer.header
            samples = samples_in(merge, header.fragment, offer.payload)
            offered[island, header.slot, header.lineage] = samples, header.tokens
            return transfer(offer, island, merge)

        def observe(state, slot, index, advance, participants, *arguments):
            before = state.states[index]
            if not before.version:
                self.initial_tokens[index, before.lineage] = before.tokens
            after = commit(state, slot, index, advance, participants, *arguments)
            if (index, after.lineage) not in self.commits:
                if not is_predecessor():  # its commit is lost, unless an island that joins takes it
                    self.contributors.update(participants)
                    self.merged_at |= dict.fromkeys(participants, self.clock.now)
                deltas = [offered[island, slot, before.lineage] for island in participants]
                self.commits[index, after.lineage] = before.lineage, sum(samples for samples, _ in deltas)
                self.rounded_away[index, after.lineage] = self._too_light(deltas)
            return after

        stack.enter_context(mock.patch.object(protocol, "first_transfer", observe_transfer))
        stack.enter_context(mock.patch.object(OuterState, "commit", observe))

    def _too_light(self, deltas):
        """Return the samples of the deltas that weigh at most half an int4 step of the heaviest."""
        half_step = max(tokens for _, tokens in deltas) / INT4_STEPS / 2 * 1.01  # the scale is rounded up
        is_int4 = self.config.codec.result_wire == "int4"
        return sum(samples for samples, tokens in deltas if is_int4 and tokens <= half_step)

    def note(self, text):
        self.log.append(f"{self.clock.now:7.1f} s: {text}")

    def folder_of(self, island):
        """Return the run's folder at an island's site."""
        return self.folder

    def new_learner(self, island):
        return Marking(island, self.config.fragments)

    def add_site(self):
        number = len(self.sites)
        site = self.site_class(
            self.network, self.config, 1000, IslandConfig(id=number), self.new_learner(number),
            self.folder_of(number), STEP_S, save_every=self.rng.choice([10, 40]), save_s=3.0, settings=ELASTIC,
            tokens=self.tokens, lighthouse=self.lighthouse,
        )  # fmt: skip
        self.sites.append(site)
        return site

    def start_job(self, site, seconds=math.inf):
        """Return a list that gets the reason for the job's end."""
        result = []

        def job():
            site.process = self.clock.new_process()
            site.process.island = site.island.id
            site.process.started = site.stepped_at = self.clock.now
            self.note(f"island {site.island.id} starts")
            try:
                result.append(site.run_job(seconds))
            except Unanswered as error:
                result.append(str(error))
            site.process = self.clock.end_process()
            self.note(f"island {site.island.id} ends with step {site.checkpoint_step} saved: {result[0]}")

        self.clock.spawn(job)
        return result

    def chain(self, site):
        """Run jobs as Slurm would. Some crashes are followed by a restart in the same job."""
        reason, alone_since = "", None
        self.out_of_data.pop(site.island.id, None)
        while reason not in ("done", OUT_OF_DATA):
            site.done = False  # it may have been killed during its last save
            restarts = reason == "killed" and self.rng.random() < 0.5
            self.clock.sleep(5.0 if restarts else self.rng.expovariate(1 / QUEUE_S))
            result = self.start_job(site, JOB_S * self.rng.choice([0.5, 1, 1, 3]))
            self.clock.wait_for(result.__len__)
            reason = result[0]
            if alone_since is not None and self.faults_until < alone_since:
                assert not reason.startswith("waited"), "the last island to leave does not resume alone"
            alone_since = self._alone_since(site) if reason == "walltime" else None
            if reason == OUT_OF_DATA:
                self.out_of_data[site.island.id] = self.clock.now
            for awaited in self.awaited_without_data(reason):
                self.clock.spawn(partial(self.chain, awaited))

    def awaited_without_data(self, message):
        """Return the sites that a person submits again, because a job has waited for them after their data had ended.

        Only a fault may make that necessary: the island that has taken their model must have lost it again.
        """
        goal = re.match(r"waited .*? for (island \d+(?: or island \d+)*|\d+ islands)", message)
        named = set(map(int, re.findall(r"island (\d+)", goal[1]))) if goal else set()
        if goal and not named:  # the job has lost its saved membership, and must hear from all
            named = set(self.out_of_data)
        awaited = sorted(named) if named <= self.out_of_data.keys() else []
        for number in awaited:
            ended_at = self.out_of_data.pop(number)
            assert self.faults_until > ended_at - HANDOVER_S, f"island {number} has left without a handover"
            self.note(f"island {number} is submitted again, without data")
        return [self.sites[number] for number in awaited]

    def _alone_since(self, site):
        """Return when another site last made a step, if this site has clearly trained on alone since."""
        others = [other for other in self.sites if other is not site]
        since = max(other.stepped_at for other in others)
        has_trained_on = self.merged_at.get(site.island.id, 0.0) > since + 30
        return since if has_trained_on and not any(other.is_running for other in others) else None

    # ---- faults: each returns the function that ends it, if it lasts -------------------------------------------------

    def kill(self, *sites):
        for site in sites:
            if site.is_running:
                self.clock.kill(site.process)

    def drain(self, *sites, skew_s=0.0):
        for site in sites:
            if site.is_running:
                request = partial(site.method.setup.drain.request, "walltime")
                self.clock.at(self.clock.now + self.rng.uniform(0, skew_s), request)

    def process_of(self, site):
        return site.process

    def note_stall(self, site, seconds, *, is_silent):
        self.calm_since = max(self.calm_since, self.clock.now + seconds * is_silent)
        self.faults_until = max(self.faults_until, self.clock.now + seconds)

    def _kill_the_last(self, site):
        self.drain(*(other for other in self.sites if other is not site))
        self.clock.at(self.clock.now + self.rng.uniform(5, 50), partial(self.kill, site))

    def _lose_membership(self, site):
        """Only one site loses its file, because two could forget an island that they alone have met."""
        if site.island.id == 1 and len(self.sites) == self.config.num_islands:
            self.kill(site)
            (site.folder / "island-1/membership.json").unlink(missing_ok=True)

    def _disturb(self, faults):
        """Inject faults in quick succession, mostly while several islands train."""
        self.clock.sleep(self.rng.uniform(0, FAULTS_S))
        needed = self.rng.choice([0, 2, 2, 2])
        while sum(at > self.clock.now - 10 for at in self.merged_at.values()) < needed:
            self.clock.sleep(5.0)
        for _ in range(faults):
            self.clock.sleep(self.rng.uniform(0, 40))
            self._inject(self.rng.choice([10, 40, 150, 800]) * self.rng.uniform(0.3, 1))

    def _inject(self, seconds):
        rng, network = self.rng, self.network
        site = rng.choice([each for each in self.sites if each.is_running] or self.sites)
        me = site.island.id
        others = [each.island.id for each in self.sites if each is not site]
        inbound, outbound = [(other, me) for other in others], [(me, other) for other in others]
        pair = rng.choice(inbound)
        faults = {
            "kill": partial(self.kill, site),
            "kill of all": partial(self.kill, *self.sites),
            "kill of the last": partial(self._kill_the_last, site),
            "stop of all": partial(self.drain, *self.sites, skew_s=rng.choice([0, 3, 20])),
            "Lighthouse outage": network.stop_lighthouse,
            "Lighthouse restart": lambda: network.stop_lighthouse()(),
            "cut from the Lighthouse": partial(network.cut, [(me, LIGHTHOUSE)]),
            "cut from everything": partial(network.cut, [(me, LIGHTHOUSE), *inbound, *outbound]),
            "cut from all peers": partial(network.cut, inbound + outbound),
            "cut of inbound connections": partial(network.cut, inbound),
            f"cut from island {pair[0]}": partial(network.cut, [pair, pair[::-1]]),
            "loss of the saved membership": partial(self._lose_membership, site),
            "added site": lambda: self.clock.spawn(partial(self.chain, self.add_site())),
        }
        name = rng.choice(sorted(faults))
        end = faults[name]()
        lasts_s = seconds if "Lighthouse" in name or "everything" in name else 0.0
        self.calm_since = max(self.calm_since, self.clock.now + lasts_s)
        self.faults_until = max(self.faults_until, self.clock.now + seconds)
        self.note(f"{name} (island {me})" + (f" for {seconds:.0f} s" if end else ""))
        if end:
            self.clock.at(self.clock.now + seconds, end)

    # ---- requirements ----------------------------------------------------------------------------------------------

    def run(self, seconds, ready=bool):
        """Let time pass, and require that no job idles and that all checkpoints belong to one history."""
        end = self.clock.now + seconds
        while self.clock.now < end and not ready():
            self.clock.run(min(20.0, end - self.clock.now))
            self.require_one_history()
            for site in self.sites:
                idle_s = self.clock.now - site.stepped_at
                assert not site.is_running or idle_s < IDLE_S, (
                    f"island {site.island.id} idles without a deadline"
                )
            stalled = [site.island.id for site in self.sites if self._is_stalled(site)]
            assert len(stalled) < 2, f"each of {stalled} idles without a deadline"

    def require_one_history(self):
        states = {site.island.id: site.saved_state for site in self.sites if site.checkpoint_step}
        forked = [(i, j) for i in states for j in states if i < j and have_diverged(states[i], states[j])]
        assert not forked, f"the run has forked: the checkpoints of {forked} have diverged"
        assert not list(self.folder.glob("island-*/forks")), "the run has forked, and lost one side"

    def _is_stalled(self, site):
        """Whether a member has waited for a slot for far longer than it takes to notice a cut."""
        has_trained = site.is_running and site.stepped_at > site.process.started and not site.has_no_data
        if not has_trained or site.done or site.method.loop.session.must_rejoin():
            return False
        limit_s = 3 * TRANSPORT.exchange_timeout_s
        if not self.config.keep_pace:  # a slot then waits for a slow member's whole interval
            slowest_s = max(each.step_s for each in self.sites if each.is_running)
            limit_s += self.config.sync_every * max(0.0, slowest_s - STEP_S)
        return self.clock.now - max(site.stepped_at, self.calm_since) > limit_s

    def search(self, faults):
        for site in self.sites:
            self.clock.spawn(partial(self.chain, site))
        self.run(LIMIT_S, lambda: self.commits)
        for count in faults:
            self.clock.spawn(partial(self._disturb, count))
        self.run(LIMIT_S, lambda: any(site.done and not site.is_running for site in self.sites))
        self.require_final_model()

    def finished_sites(self):
        return [site for site in self.sites if site.done and not site.is_running]

    def budget_of(self, state):
        return self.tokens

    def require_final_model(self):
        """Require that every fragment holds about the budget in samples, and none of them twice."""
        finished = self.finished_sites()
        assert finished, "the run has not finished"
        for index, held in enumerate(finished[0].saved_state["fragments"]):
            lineage, counts, rounded_away = held["lineage"], 0, 0
            for _ in range(held["version"]):
                rounded_away = rounded_away + self.rounded_away[index, lineage]
                lineage, samples = self.commits[index, lineage]
                counts = counts + samples.astype(int)
            assert np.max(counts) == 1, "a sample was merged twice"
            # The first commit's parent has the tokens of any pretrained weights.
            tokens = np.sum(counts) + self.initial_tokens[index, lineage]
            assert tokens == held["tokens"] > 0.8 * self.budget_of(finished[0].saved_state), (tokens, held)
            has_moved = finished[0].learner.model[index].detach().numpy() > 1e-3
            assert np.all((has_moved == (counts == 1)) | (rounded_away > 0)), "the final weights differ"


@contextmanager
def campaign(folder, seed=0, islands=None, tokens=250, kind=Campaign, **settings):
    """A failure lists the seed's jobs and faults."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        run = kind(stack, folder, rng, islands or rng.choice([2, 2, 3, 4]), tokens, **settings)
        try:
            yield run
        except BaseException as error:
            error.add_note("\n".join(run.log[:400]))
            raise
        finally:
            run.kill(*run.sites)
            run.clock.run(0.0)
