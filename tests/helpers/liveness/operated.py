"""Gloo campaigns in which an operator acts too: purges, repetitions, warm starts, other budgets and rollbacks.

Every site has its own folder and chain, and the Lighthouse keeps its marks as the `lighthouse` command does.
"""

import json
import math
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

from tests.helpers.liveness.actions import Operator
from tests.helpers.liveness.campaign import JOB_S, LIMIT_S, QUEUE_S, GlooSite
from tests.helpers.liveness.lighthouse import LIGHTHOUSE
from tests.helpers.liveness.paced import PacedCampaign
from torchtitan_diloco.checkpoint.outer import write_outer
from torchtitan_diloco.checkpoint.rollbacks import read_snapshot, write_request
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.observe.requests import ask
from torchtitan_diloco.outer.budget import AgreedBudget, highest_budget
from torchtitan_diloco.outer.lineage import have_diverged, turn_of
from torchtitan_diloco.outer.rollback import generation_of, rollbacks_of, rolled_back
from torchtitan_diloco.outer.state import OuterState, agreed_in

REQUEUES = 50
"""The jobs without progress after which a Slurm chain gives up."""


@dataclass
class OperatedSite(GlooSite):
    """Attributes:
    submitted: When its chain was submitted. None once that has ended.
    saves: All checkpoints so far, as targets for a rollback.
    """

    submitted: float | None = None
    job_end: float = 0.0
    saved_at: float = 0.0
    saves: list = field(default_factory=list)

    def run_job(self, seconds):
        self.job_end = self.network.clock.now + seconds
        try:
            return super().run_job(seconds)
        except Unanswered:
            raise
        except UserError as error:
            self.method.leave("failure")
            return f"refused: {error}"

    def was_queued(self, when):
        return self.submitted <= when < self.process.started

    def _train(self, learner):
        setup, clock = self.method.setup, self.network.clock
        setup.tokens_ahead = lambda: int((self.job_end - clock.now) / self.step_s) if self.saves else 0
        return super()._train(learner)

    def _save(self, learner, seconds=0.0):
        super()._save(learner, seconds)
        if self.step:
            self.saves.append(self._saved)
            self.saved_at = self.network.clock.now

    @property
    def has_model(self):
        return bool(self._saved and turn_of(self.saved_state))


def _model_of(site):
    return generation_of(site.saved_state), site.saved_state["fragments"]


class OperatedCampaign(Operator, PacedCampaign):
    """Attributes:
    finishers: The sites that have trained to the end since the run last began or was reopened.
    outdated: The sites whose folders the operator has forgotten to delete before a repetition.
    """

    site_class = OperatedSite

    def __init__(self, stack, folder, rng, islands, tokens, overtake=None, actions=None, **lighthouse):
        overtake = rng.random() < 0.5 if overtake is None else overtake
        super().__init__(stack, folder, rng, islands, tokens, overtake=overtake, **lighthouse)
        self.log.append(f"overtake = {overtake}")
        self.network.keeper = MarkKeeper(folder / "lighthouse")
        self.actions = actions
        self.finishers, self.outdated, self.purged = [], [], []
        self.reopened_at, self.earlier_ends = None, []
        self.has_unmarked_end = False
        commit = OuterState.commit

        def observe(state, *arguments):
            if not state.turn:
                self._require_no_other_model(state)
            return commit(state, *arguments)

        stack.enter_context(mock.patch.object(OuterState, "commit", observe))

    def folder_of(self, island):
        return self.folder / f"site-{island}"

    def add_site(self):
        site = super().add_site()
        site.weights_at = self.sites[0].weights_at
        site.tokens = self.sites[0].tokens
        return site

    # ---- chains ----------------------------------------------------------------------------------------------------

    def submit(self, *sites):
        for site in sites:
            if site.submitted is None:
                site.submitted = self.clock.now
                self.clock.spawn(partial(self._chain, site, site.submitted))

    def chain(self, site):
        """Submit an added site. After the end, that would ask to repeat the run."""
        if not self.finishers and not any(map(self._is_final, self.sites)):
            self.submit(site)

    def _chain(self, site, submitted):
        waits = 0
        while True:
            self.clock.sleep(self.rng.expovariate(1 / QUEUE_S))
            if site.submitted != submitted:
                return
            site.done = False
            result = self.start_job(site, JOB_S * self.rng.choice([0.5, 1, 1, 3]))
            self.clock.wait_for(result.__len__)
            if site.submitted != submitted:
                return
            if self._ends_chain(site, result[0]):
                site.submitted = None
                return
            waits = waits + 1 if result[0].startswith("waited") else 0
            assert waits < REQUEUES or not self.finishers, f"island {site.island.id} never learns of the end"
            if waits == 5:
                self._follow_remedy(site, result[0])

    def _follow_remedy(self, site, message):
        """Submit the finished sites again, in the two cases in which only a person can end a site's wait.

        Either its file alone asks for more than the final model has, or the Lighthouse was down at the end.
        """
        asks_for_more = any(site.tokens > other.tokens for other in self.finishers)
        has_unknown_end = self.has_unmarked_end and self.reopened_at is not None and not self.finishers
        if (asks_for_more and "submit that site again" in message) or has_unknown_end:
            self.note(f"the sites are submitted again with the file of island {site.island.id}")
            for other in self.sites:
                other.tokens = site.tokens
            self._reopen([other for other in self.sites if other.has_model])

    def _ends_chain(self, site, reason):
        number = site.island.id
        if reason.startswith("refused"):
            assert site in self.outdated, f"the healthy island {number} is {reason}"
        elif "so the final model is in their checkpoints" in reason:
            # Until the site that reopens a run has told the Lighthouse, the end stands.
            is_unknown = self.reopened_at is not None and not self._has_trained_since(self.reopened_at)
            has_ended = self.finishers or any(self._is_final(each) for each in self.sites)
            assert has_ended or is_unknown or site in self.outdated, f"an old end stops island {number}"
        elif reason != "done":
            return False
        elif site.tokens > highest_budget(agreed_in(site.saved_state)):  # the job has missed the edit
            self.finishers.append(site)
            self._reopen(self.sites)
            return False
        elif site not in self.outdated and _model_of(site) not in self.earlier_ends:
            is_unmarked_so_far = self.has_unmarked_end or not self.finishers
            self.has_unmarked_end = is_unmarked_so_far and not self.network.reaches(number, LIGHTHOUSE)
            self.finishers.append(site)
        return True

    def _has_trained_since(self, time):
        return any(time < at < self.clock.now - 60 for at in self.merged_at.values())

    def _is_final(self, site):
        """Whether the site's checkpoint is the last one of the budget in its file."""
        if not site.has_model or site.method is None:
            return False
        agreed = agreed_in(site.saved_state)
        is_spent = site.saved_state["slot"] >= site.method.clock.amended(agreed).slots
        return is_spent and site.tokens <= highest_budget(agreed)

    # ---- what an operator does -------------------------------------------------------------------------------------

    def begin(self):
        self.write_files([site for site in self.sites if site not in self.outdated])
        for site in self.sites:
            if site not in self.outdated:
                self._empty(site)
        self.finishers, self.reopened_at, self.earlier_ends, self.purged = [], None, [], []
        self.commits.clear()
        self.submit(*(site for site in self.sites if site not in self.outdated))

    def _empty(self, site):
        self.kill(site)
        self.clock.run(0.1)
        self.delete_folder(site)
        site.saves = []
        self.counted[site.island.id] = 0

    def purge(self):
        """A reopened run may have no other chain, and its purged site then rightly waits for a person."""
        site = self.rng.choice([self.sites[0], self.rng.choice(self.sites)])
        others = [other for other in self.sites if other is not site and other not in self.outdated]
        goes_on = self.reopened_at is None or all(
            other.submitted is not None
            and other.saved_at > self.reopened_at
            and not other.done
            and not (site.has_model and other.has_model and _model_of(other)[0] < _model_of(site)[0])
            for other in others
        )
        if (
            goes_on
            and others
            and site.submitted is not None
            and not (site.done or self._is_final(site) or site in self.outdated)
        ):
            self.note(f"the folder of island {site.island.id} is purged")
            self.purged.append(site)
            self._empty(site)

    def lower_budget(self):
        if running := [site for site in self.sites if site.is_running and site.has_model]:
            site = self.rng.choice(running)
            tokens = max(self.tokens * 3 // 4, site.method.outer.merged_tokens + 60)
            self.note(f"the budget is amended to {tokens} at island {site.island.id}")
            ask(site.folder / f"island-{site.island.id}", f"at-{self.clock.now}", {"training.tokens": tokens})

    def restart_lighthouse(self):
        self.note("the Lighthouse is restarted")
        self.network.stop_lighthouse()()

    def repeat(self):
        for site in self.sites:
            site.submitted = None
        self.kill(*self.sites)
        self.clock.run(1.0)
        # A Lighthouse that was down at the end takes the run for unfinished, and rightly protects a remaining model.
        forgotten = [site for site in self.sites[1:] if site.has_model and not self.has_unmarked_end]
        self.outdated = self.rng.sample(forgotten, 1) if forgotten and self.rng.random() < 0.3 else []
        self.begin()
        if self.outdated:
            began = self.clock.now
            self.run(LIMIT_S, lambda: any(at > began for at in self.merged_at.values()))
            self.submit(*self.outdated)

    def lengthen(self):
        sites = self.rng.choice([self.sites, self.finishers[-1:]])
        self.raise_budget(sites)
        self._reopen(sites)

    def roll_back(self):
        site = self.finishers[-1]
        final = site.saved_state
        saves = [(step, json.loads(text)["outer"], tensors) for step, text, tensors in site.saves]
        targets = [
            (step, outer, tensors)
            for step, outer, tensors in saves
            if turn_of(outer) > 0 and not AgreedBudget.of(agreed_in(outer)).last_step
            if generation_of(outer) == generation_of(final) and not have_diverged(outer, final)
        ]
        if not targets:
            return
        step, outer, tensors = self.rng.choice(targets)
        self.note(f"island {site.island.id} is rolled back to step {step}")
        snapshot = site.folder / f"snapshot-{self.clock.now}"
        write_outer(snapshot, {"outer": outer}, tensors)
        description = rolled_back(outer, step, rollbacks_of(final), self.clock.now)
        write_request(site.folder, read_snapshot(snapshot, step), description)
        others = self.rng.choice([self.sites, []])
        # Submitting a site without a checkpoint would ask to repeat the run, so that waits until the run trains again.
        self._reopen([site, *(other for other in others if other.has_model)])
        self.run(LIMIT_S, lambda: self.finishers or site.saved_at > self.reopened_at)
        self.submit(*(other for other in others if other not in self.outdated and not self.finishers))

    def _reopen(self, sites):
        self.earlier_ends += map(_model_of, self.finishers)
        self.finishers, self.reopened_at = [], self.clock.now
        self.submit(*(site for site in sites if site not in self.outdated))

    # ---- the search ------------------------------------------------------------------------------------------------

    def search(self, faults):
        self._change_speeds()
        self.begin()
        self._finish(faults)
        later = self.allowed("repeat", "lengthen", "roll_back")
        for name in self.rng.sample(later, min(2, len(later))):
            if self.rng.random() < 0.5:
                self.restart_lighthouse()
            getattr(self, name)()
            self._finish(())
        self.run(LIMIT_S, self._have_chains_ended)
        assert self._have_chains_ended(), "a chain never ends"
        self.require_final_model()

    def _finish(self, faults):
        """Act at random times until a site has finished. Sometimes the other chains are left in their queues."""
        began = self.clock.now
        self.run(LIMIT_S, lambda: self.finishers or any(at > began for at in self.merged_at.values()))
        for count in faults:
            self.clock.spawn(partial(self._disturb, count))
        during = self.allowed("purge", "purge", "raise_budget", "lower_budget", "restart_lighthouse")
        for name in self.rng.choices(during, k=3) if during else ():
            self.run(self.rng.uniform(0, 400), self.finishers.__len__)
            if not self.finishers:
                getattr(self, name)()
        self.run(LIMIT_S, lambda: self.finishers and not any(site.is_running for site in self.sites))
        assert self.finishers, "the run has not finished"
        if self.rng.random() < 0.5:
            self.run(LIMIT_S, self._have_chains_ended)
        self.require_final_model()

    def _have_chains_ended(self):
        return all(site.submitted is None for site in self.sites)

    # ---- requirements ----------------------------------------------------------------------------------------------

    def _require_no_other_model(self, state):
        assert state.states[0].anchor[-1] == self.beginning, "the run begins from the wrong weights"
        # A checkpoint may hold the slot that a peer commits only now.
        saved = [site for site in self.sites if site.has_model and site not in self.outdated]
        holders = [site.island.id for site in saved if turn_of(site.saved_state) > self.config.fragments]
        assert not holders, f"a second model begins, although {holders} hold the run's"

    def require_one_history(self):
        sites = [site for site in self.sites if site not in self.outdated]
        if not self.lighthouse.overtake:
            latest = max((generation_of(site.saved_state) for site in sites if site.has_model), default=0)
            states = [site.saved_state for site in sites if site.has_model]
            states = [state for state in states if generation_of(state) == latest]
            assert not any(have_diverged(a, b) for a in states for b in states), "the run has forked"
        for site in sites:
            assert len(list(site.folder.glob("*/forks/overtaken-*"))) <= 1, "forks fill the disk"

    def finished_sites(self):
        return [site for site in self.finishers if site.done and not site.is_running]

    def account_error(self, site):
        """An account remembers only some of its merges, and interpolates the point of a rollback or a fork."""
        if site in self.purged:
            return math.inf
        has_gone_back = site.method.rollbacks or "fork" in site.method.token_account.counts().lost
        return 2 * self.config.sync_every if has_gone_back else 0

    def budget_of(self, state):
        return AgreedBudget.of(agreed_in(state)).tokens

    def require_final_model(self):
        super().require_final_model()
        first = self.finishers[0]
        for site in self.finishers:
            assert _model_of(site) == _model_of(first), "there are two final models"
            self.require_beginning(site.learner.model)
        folders = [site.folder for site in self.sites if site not in self.outdated and site.folder.exists()]
        for audited in [folders, *([folder] for folder in folders)]:
            assert not (problems := audit_run(audited).problems), f"the audit of {audited} fails: {problems}"
