"""The hub's liveness search with an operator: purges, repetitions, warm starts, other budgets, rollbacks and added sites.

Every site has its own folder and chain of jobs. The budget is about one epoch, so that leases meet the epoch's end.
"""

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from unittest import mock

import torch

from harness.deployment import LEASE_S, Disk
from harness.sites import OUT_OF_DATA
from tests.helpers.leasing_sites import ELASTIC, early_repeats
from tests.helpers.liveness.actions import Operator
from tests.helpers.liveness.reporting import ReportingDeployment, ReportingSite
from tests.helpers.liveness.search import Marking, Search, searching, with_defaults
from tests.helpers.liveness.stored import PUBLISHING, StoredSite
from tests.helpers.liveness.undoing import Undoing
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.exchange.hub_client.state_transfer import LEAST_SAVING_S, LogReader
from torchtitan_diloco.hub.core.run import HubRun
from torchtitan_diloco.hub.storage.store import discard_milestones
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import HubPublisher
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.budget import AgreedBudget, highest_budget
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.outer.history.rollback import since
from torchtitan_diloco.store.folder import MILESTONES
from torchtitan_diloco.store.milestone_progress import MilestoneCommandProgress, progress_in
from torchtitan_diloco.store.milestones import MilestoneWriter

SAMPLES, MOST_EARLY = 512, 1 / 3
"""The corpus, and the share of it that may be repeated early whatever the faults. Ignoring the epochs would repeat half."""
SMALL_CORPUS = {"decoupled": 40, "diloco": 14}
"""The corpus of ``SmallSearch``, in sync intervals of one site. The longest terms are 34 and 4."""
JOB_S, QUEUE_S, LIMIT_S = 80.0, 40.0, 20_000.0
LOOK_S = 20.0
CUT_REPLAYS, RESULTS_PER_STATE = 5, 16
"""The jobs in a row that may end in their replay of the hub's log, and the int4 results that have a state's bytes."""
UNMERGED_S = 60 * LEASE_S
"""``island.unmerged_timeout_s``, in the ratio of the defaults."""
OVERLAP_INTERVALS, OVERLAP_ROUND_TRIPS = 4, 3
"""Epochs may overlap by the samples that all sites read in these sync intervals plus those round trips."""
DURING = ("purge", "purge", "raise_budget", "lower_budget", "restart_hub", "add", "disturb", "disturb")
AFTER = ("repeat", "lengthen", "roll_back")


def has_spent_its_budget(run):
    """Unlike ``is_done``, this also holds if a joining island is about to lengthen the run."""
    return run.state.slot >= run.spec.clock().agreed(run.amendments).slots


@dataclass
class OperatedSite(StoredSite, ReportingSite):
    pass


class OperatedSearch(Operator, Undoing, Search):
    """Attributes:
    chains: A token for the chain of each site that has one, by island.
    finals: The anchors of every state with which the hub has ended the run, by lineage.
    shown: The totals of the last look at the hub's status.
    replays: By island, its jobs that have replayed the hub's log since it last saved another step.
    cut_off_s: The time for which faults have kept a site from the hub. It then reads on in its own shards.
    """

    site_class = OperatedSite
    steps = 1000
    most_early_share = MOST_EARLY
    assignments = (ELASTIC,)
    stalls = 4

    def __init__(self, deployment, stack, *arguments):
        super().__init__(deployment, stack, *arguments)
        self.tokens = int(self.samples * self.rng.uniform(0.85, 1.15))
        self.log.append(f"a budget of {self.tokens} tokens")
        self.chains, self.finals, self.shown = {}, {}, {}
        self.cut_off_s = 0.0
        self.is_purged = False
        self.most_early = 0.0
        self.observe_undoing(stack)
        self._observe_hub(stack)
        self._observe_replays(stack)
        finalize = HubRun._finalize

        def observe(run, *arguments):
            record = finalize(run, *arguments)
            if has_spent_its_budget(run):
                self.finals[run.state.lineage] = [held.anchor.clone() for held in run.state.states]
            return record

        stack.enter_context(mock.patch.object(HubRun, "_finalize", observe))

    def _observe_hub(self, stack):
        """Note the rollbacks that reach the hub, and give it real milestones."""
        adopt, save = HubRun.adopt, Disk.save
        root = self.folder / "hub"
        writer = MilestoneWriter(root / MILESTONES, 4 * self.config.sync_every, PUBLISHING.keep)

        def observe_adopt(run, state):
            if state.generation > self.generation:
                self.note_undo(state.describe(), None)
            self.note_told(state.generation)
            adopt(run, state)

        def observe_save(disk, run, at_once=False):
            generation = disk.saved.state.generation if disk.saved else 0
            save(disk, run, at_once)
            discard_milestones(root, since(run.state.rollbacks, generation))
            writer.offer(run.step, lambda folder: ({}, run.state.describe(), None), run.is_final)

        stack.enter_context(mock.patch.object(HubRun, "adopt", observe_adopt))
        stack.enter_context(mock.patch.object(Disk, "save", observe_save))
        self.clock.spawn(partial(self._run_commands, root))

    def _observe_replays(self, stack):
        self.replays, apply = defaultdict(set), LogReader.apply

        def observe(reader, *arguments):
            island = reader._merge._island
            self.replays[island].add(self.sites[island].jobs)
            return apply(reader, *arguments)

        stack.enter_context(mock.patch.object(LogReader, "apply", observe))

    def _run_commands(self, root):
        """Run the milestone command for as long as each hub lives."""
        while not self.ended:
            hub = self.clock.wait_for(lambda: self.deployment.hub)
            with following(PUBLISHING, HubPublisher(root)):
                self.clock.wait_for(lambda hub=hub: self.deployment.hub is not hub)

    def configure(self, config):
        return with_defaults(config, "hub", tokens=1)  # the budget is drawn later

    def start(self):
        """``begin`` submits the sites."""

    @property
    def samples(self):
        return SAMPLES

    def new_learner(self, island):
        return Marking(island, self.config.fragments, self.samples)

    def folder_of(self, island):
        return self.folder / f"site-{island}"

    @property
    def state(self):
        """The hub's, or None."""
        return self.deployment.hub and self.deployment.hub.run.state

    # ---- chains ----------------------------------------------------------------------------------------------------

    def submit(self, *sites):
        for site in sites:
            if site.island.id not in self.chains:
                self.chains[site.island.id] = chain = object()
                self.clock.spawn(partial(self._chain, site, chain))

    def _chain(self, site, chain):
        """An error of a job, which would end the chain, fails the search."""
        number = site.island.id
        while True:
            self.clock.sleep(self.rng.expovariate(1 / QUEUE_S))
            self.clock.wait_for(lambda: self.clock.now >= site.queued_until)
            if self.ended or self.chains.get(number) is not chain:
                return
            self.note(f"island {number} starts")
            site.running, site.done = True, False
            saved = site.checkpoint_step
            reason = self.deployment.run_job(site, self._walltime(site))
            if site.checkpoint_step != saved:
                self.replays[number].clear()
            site.running = False
            self.note(f"island {number} ends with step {site.checkpoint_step} saved: {reason}")
            if reason == "done" and has_pending_request(site.home):
                continue  # the job has finished just as the rollback was requested
            if reason == "done" and self.chains.get(number) is chain:
                self._require_a_final_model(site)
                del self.chains[number]
            elif reason == OUT_OF_DATA and self.chains.get(number) is chain:
                del self.chains[number]

    def _walltime(self, site):
        """An operator lengthens a site's jobs if they keep ending in their replay of the hub's log, which saves nothing.

        An island prefers the log to the state by their bytes, but on these links each result takes as long as a tensor.
        """
        seconds = JOB_S * self.rng.choice([0.5, 1, 3]) + 4 * site.link.round_trip_s
        if len(self.replays[site.island.id]) >= CUT_REPLAYS:
            seconds += RESULTS_PER_STATE * self.config.fragments * site.link.round_trip_s / 2 + LEAST_SAVING_S
        return seconds

    def note_stall(self, site, seconds, *, is_silent):
        self.cut_off_s += seconds

    def _stop(self, *sites):
        for site in sites:
            self.deployment.kill(site)
        self.clock.run(0.1)
        if started := [site for site in sites if site.running]:  # its next job has begun meanwhile
            self._stop(*started)

    # ---- what an operator does -------------------------------------------------------------------------------------

    def begin(self):
        self.write_files(self.sites[: self.config.num_islands])
        for site in self.sites:
            self.delete_folder(site)
        self.finals, self.shown = {}, {}
        self.is_purged = False
        self.forget_undos()
        self.submit(*self.sites)

    def purge(self, site=None):
        site = site or self.rng.choice(self.sites)
        self.note(f"the folder of island {site.island.id} is purged")
        self._stop(site)
        self.delete_folder(site)
        self.lose_requests(site)
        self.is_purged = True

    def lower_budget(self):
        tokens = self.tokens * 7 // 8
        self.note(f"the budget is amended to {tokens}")
        self.deployment.amend({"training.tokens": tokens})

    def restart_hub(self):
        self.note("the hub is restarted")
        self.deployment.restart_hub()()

    def add(self):
        site = self.add_site()
        site.weights_at = self.sites[0].weights_at
        site.tokens = self.sites[0].tokens
        self.note(f"island {site.island.id} is added")
        self.submit(site)

    def disturb(self):
        """Inject a fault of the machines. With a purge, the loss of the hub's state could lose the only model."""
        site = self.rng.choice(self.sites)
        faults = self.faults(site)
        name = self.rng.choice(sorted(faults.keys() - {"lost hub state", "rollback"}))
        seconds = self.rng.choice([5, 20, 40])
        self.note(f"{name} (island {site.island.id}) for {seconds} s")
        if end := faults[name]():
            self.clock.at(self.clock.now + seconds, end)
        self.cut_off_s += seconds * (name not in ("walltime", "crash", "amendment"))

    def repeat(self):
        """Delete the sites' folders, and mostly the hub's too. The spools keep their files."""
        self.chains.clear()
        self._stop(*self.sites)
        if self.rng.random() < 0.8:
            self.deployment.lose_state()()
            self.tokens //= 3
            self.begin()
            return
        self.note("the run is repeated, but the hub keeps its folder")
        for site in self.sites:
            self.delete_folder(site)
        self.is_purged = True
        self.submit(*self.sites)

    def lengthen(self):
        sites = self.rng.choice([self.sites, [self.rng.choice(self.sites)]])
        self.raise_budget(sites)
        self.submit(*sites)

    def raise_budget(self, sites=None):
        super().raise_budget(sites, more=self.samples // 6)

    def roll_back(self):
        self.note("the run is rolled back")
        generation = self.state.generation
        self.deployment.roll_back()
        self.clock.run(LIMIT_S, lambda: self.state.generation > generation)
        self.submit(*self.rng.choice([self.sites, [self.rng.choice(self.sites)]]))

    def undo(self):
        """Roll back in mid-run, at the hub or at a site that trains or is between two jobs, often after an amendment."""
        rng = self.undo_rng
        site = rng.choice(self.sites)
        if rng.random() < 0.6:
            applied = len(self.applied)
            self._amend_rate(rng.choice([site, rng.choice(self.sites)]), rng.uniform(2, 5))
            self.run(4 * JOB_S, lambda: len(self.applied) > applied or self._has_ended())
        for other in self.sites:
            if rng.random() < 0.4:
                self.clock.at(
                    self.clock.now + rng.choice([60, 300]), self._end_job(other, crash=rng.random() < 0.3)
                )
        self.run(rng.choice([0, 40]), self._has_ended)
        undos = len(self.undos)
        if rng.random() < 0.4:
            self.note("the run is rolled back at the hub")
            self.deployment.roll_back()
            self.run(4 * JOB_S, lambda: len(self.undos) > undos)
        else:
            self.roll_back_at(site)
        if len(self.undos) == undos:
            return
        self.submit(*self.sites)
        if self.allowed("purge") and rng.random() < 0.3:
            self.run(rng.choice([0, 60, 200]), bool)
            self.purge(site)

    def _amend_rate(self, site, factor):
        self.note(f"the learning rate is amended by {factor:.2f}")
        if site.home.exists() and self.undo_rng.random() < 0.7:
            self.ask_for(site, {LR_SCALE: factor})
        else:
            self.deployment.amend({LR_SCALE: factor})

    # ---- the search ------------------------------------------------------------------------------------------------

    def search(self):
        self.begin()
        self.run(LIMIT_S, lambda: self.history.merges)
        self.begin_stalls(self.stalls if self.allowed("stalls") else 0)
        during = self.allowed(*DURING)
        names = self.rng.choices(during, k=4) if during else []
        for _ in range(self.undo_rng.choice([0, 1, 1, 2]) if self.allowed("undo") else 0):
            names.insert(self.undo_rng.randint(0, 2), "undo")
        for name in names:
            self.run(self.rng.uniform(0, self.tokens / 2), self._has_ended)
            if not self._has_ended():
                getattr(self, name)()
        self._finish()
        if after := self.allowed(*AFTER):
            if self.rng.random() < 0.5:
                self.restart_hub()
                self.clock.run(LIMIT_S, lambda: self.state)
            getattr(self, self.rng.choice(after))()
            self._finish()

    def _has_ended(self):
        return bool(self.finals)

    def _finish(self):
        """Wait until all chains have ended. If every job has missed a higher budget, submit the sites again."""
        for _ in range(2):
            self.run(LIMIT_S, lambda: not self.chains and self.state)
            assert not self.chains, f"the chains of islands {sorted(self.chains)} never end"
            budget = highest_budget(self.state.amendments)
            self.submit(*(site for site in self.sites if site.tokens > budget))
        assert not self.chains, "the run ignores a higher budget"
        self.require_final_model()

    def run(self, seconds, ready):
        end = self.clock.now + seconds
        while self.clock.now < end and not ready():
            self.clock.run(min(LOOK_S, end - self.clock.now), ready)
            if self.state:
                self.require_no_early_repeats()
                self.require_that_totals_never_fall()

    # ---- requirements ----------------------------------------------------------------------------------------------

    def require_no_early_repeats(self):
        merged = self.history.counts(self.state).any(axis=0)
        early = early_repeats(merged, self.samples)
        slowest_s = max(site.link.round_trip_s for site in self.sites)
        seconds = OVERLAP_ROUND_TRIPS * slowest_s + self.cut_off_s
        most = sum(OVERLAP_INTERVALS * self.config.sync_every + seconds / site.step_s for site in self.sites)
        most = min(most, self.most_early_share * self.samples)
        self.most_early = max(self.most_early, early / most)
        assert early <= most, f"{early} samples are repeated while others are unread, and {most:.0f} may be"

    def require_that_totals_never_fall(self):
        status = self.deployment.status()
        rows = {"the run": status} | {f"island {row['id']}": row for row in status["islands"]}
        shown = {
            (who, key): row[key] or 0
            for who, row in rows.items()
            for key in ("tokens_trained", "tokens_merged", "tokens_lost")
        }
        # The totals fall again as each island follows a rollback.
        for (who, key), before in self.shown.items() if self.is_purged and not self.undos else ():
            now = shown.get((who, key), 0)
            # Each island's account is rounded. After a purge, both totals of the run take the hub's count into account,
            # unless rounding explains the difference.
            slack = len(self.sites) if who == "the run" else 1
            if key == "tokens_lost":  # a checkpoint can bring lost work back
                continue
            if key == "tokens_merged" and who != "the run":
                # Between two reports, status assumes that an island's merges are those of its last reported deltas.
                # The next report moves the ones that the hub has dropped to the lost tokens.
                slack += max(0, shown.get((who, "tokens_lost"), 0) - self.shown[who, "tokens_lost"])
            assert now >= before - slack, f"the {key} of {who} have fallen from {before} to {now}"
        self.shown = shown

    def _require_a_final_model(self, site):
        number = site.island.id
        anchors = self.finals.get(site.method.outer.lineage)
        assert anchors, f"island {number} has finished before the run"
        for weight, anchor in zip(site.model, anchors, strict=True):
            assert torch.equal(weight.data, anchor), f"island {number} has finished with another model"

    def require_final_model(self):
        state = self.state
        assert self.deployment.hub.run.is_done, "the chains have ended before the run"
        counts = self.history.counts(state)
        assert counts.max() == 1, "a sample was merged twice"
        self.require_beginning(held.anchor for held in state.states)
        budget = AgreedBudget.of(state.amendments).tokens
        interval = len(self.sites) * self.config.sync_every
        assert state.merged_tokens >= budget - interval, "the budget is not spent"
        self.require_audit()
        self.require_undone(state.describe())
        publisher = HubPublisher(self.folder / "hub")
        for _ in range(100):
            if publisher.waiting(progress_in(publisher.folder) or MilestoneCommandProgress()):
                self.clock.run(LOOK_S)
        self.require_published_last(state.describe())

    def require_audit(self):
        folders = [site.folder for site in self.sites if site.folder.exists()]
        if folders:  # the only site may be purged after the end
            assert not (problems := audit_run(folders).problems), f"the audit fails: {problems}"


class SmallSearch(OperatedSearch):
    """The sites' leases can cover this corpus, so it tests their corner cases and not the share of early repeats."""

    most_early_share = 1.0

    @property
    def samples(self):
        return SMALL_CORPUS[self.config.method] * self.config.sync_every


@contextmanager
def operated(folder, seed, actions=None, method=None, kind=OperatedSearch):
    with searching(
        ReportingDeployment, folder, seed, method, kind=kind, unmerged_timeout_s=UNMERGED_S
    ) as search:
        search.actions = actions
        yield search
