"""Gloo campaigns in which an operator acts too: purges, wrong ids, repetitions, warm starts, amendments and rollbacks.

Every site has its own folder and chain, and the Lighthouse keeps its marks as the `lighthouse` command does.
"""

import math
import time
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from unittest import mock

from harness.sites import HANDS_OVER, OUT_OF_DATA
from tests.helpers.liveness.actions import Operator
from tests.helpers.liveness.campaign import JOB_S, LIMIT_S, QUEUE_S, GlooSite
from tests.helpers.liveness.lighthouse import LIGHTHOUSE, TRANSPORT
from tests.helpers.liveness.paced import PacedCampaign
from tests.helpers.liveness.search import Marking, with_defaults
from tests.helpers.liveness.stored import PUBLISHING, StoredSite
from tests.helpers.liveness.undoing import Undoing
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.exchange.gloo.marker import Marker
from torchtitan_diloco.exchange.gloo.start_rule import Action
from torchtitan_diloco.exchange.gloo.starter import Starter
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.mark_status import ask_lighthouse
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.outer.budget import AgreedBudget, highest_budget
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history import amendments
from torchtitan_diloco.outer.history.in_effect import requests_of
from torchtitan_diloco.outer.history.lineage import have_diverged, tokens_of, turn_of
from torchtitan_diloco.outer.history.membership import choose_initial_member
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.token_account import HISTORY, TokenAccount
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.store.amendment_requests import asked
from torchtitan_diloco.store.events import MILESTONE_COMMAND
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.rollbacks import fallbacks

REQUEUES = 50
"""The jobs without progress after which a Slurm chain gives up."""
STEPS, LARGE_BATCH = 160, 3
"""The length of a run without a token budget, and the batch of its first site. The others have one sample."""
DURING = (
    *2 * ["purge"],
    *4 * ["amend"],
    "use_wrong_id",
    "take_turns",
    "raise_budget",
    "lower_budget",
    "restart_lighthouse",
)
"""What the operator does while the run trains."""
UNMERGED_S = 6 * TRANSPORT.exchange_timeout_s
"""``island.unmerged_timeout_s``, in the ratio of the defaults."""
MARK_S = 10.0
"""An amendment outlasts its site's history once the site has had this long to tell the Lighthouse."""


@dataclass
class OperatedSite(StoredSite, GlooSite):
    """Attributes:
    submitted: When its chain was submitted. None once that has ended.
    best: The highest generation and tokens that it has saved since its folder was last deleted.
    queued_until: No job of its chain starts earlier.
    had_slot_for: The requests that were in its folder when it sent a slot.
    took_part: Whether it has had the model of the latest run that has trained.
    has_marked_end: Whether its latest mark at the Lighthouse says that it holds a final model.
    stale_end_until: Until when the Lighthouse has shown a final model of this site that a purge has deleted.
    is_stranded: Whether its chain has stopped for an end of the run that a purge or a rollback has undone.
    unsettled: By fragment, the tokens of the deltas whose outcome it did not know when it overtook.
    thinned, estimated: The fragments whose account has forgotten some totals, and those that have gone back since.
    """

    submitted: float | None = None
    job_end: float = 0.0
    saved_at: float = 0.0
    publisher: int = 0
    had_slot_for: set = field(default_factory=set)
    best: tuple = (0, 0)
    took_part: bool = False
    queued_until: float = 0.0
    has_marked_end: bool = False
    stale_end_until: float = -math.inf
    is_stranded: bool = False
    unsettled: Counter = field(default_factory=Counter)
    thinned: set = field(default_factory=set)
    estimated: set = field(default_factory=set)

    def run_job(self, seconds):
        self.job_end = self.network.clock.now + seconds
        try:
            return super().run_job(seconds)
        except Unanswered:
            raise
        except UserError as error:
            self.method.leave("failure")
            return f"refused: {error}"

    def _train(self, learner):
        setup, clock, batch = self.method.setup, self.network.clock, learner.batch_size
        setup.tokens_ahead = lambda: (
            batch * int((self.job_end - clock.now) / self.step_s) if self.saves else 0
        )
        return super()._train(learner)

    def _save(self, learner, seconds=0.0):
        super()._save(learner, seconds)
        if self.step:
            self.saved_at = self.network.clock.now
        if self.has_model:
            assert _rank_of(self) >= self.best, (
                f"island {self.island.id} gives up its history for a shorter one"
            )
            self.best, self.took_part = _rank_of(self), True

    @property
    def has_model(self):
        return bool(self._saved and turn_of(self.saved_state))


def _model_of(site):
    return generation_of(site.saved_state), site.saved_state["fragments"]


def _budget_of(site):
    return highest_budget(agreed_in(site.saved_state))


def _rank_of(site):
    return generation_of(site.saved_state), tokens_of(site.saved_state)


class OperatedCampaign(Operator, Undoing, PacedCampaign):
    """Attributes:
    finishers: The sites that have trained to the end since the run last began or was reopened.
    outdated: The sites whose folders the operator has forgotten to delete before a repetition.
    acknowledged: By id, the requests of which `amend` has reported that the islands have agreed.
    is_legacy: Whether the first run has no identity, as if a release before 0.8.0 had begun it.
    """

    site_class = OperatedSite
    stalls = 4

    def __init__(self, stack, folder, rng, islands, tokens, overtake=None, actions=None, **lighthouse):
        overtake = rng.random() < 0.5 if overtake is None else overtake
        self.actions = actions
        if self.allowed("no budget") and (rng.random() < 0.25 or actions):
            tokens = None
        self.is_legacy = bool(self.allowed("legacy")) and rng.random() < 0.2
        super().__init__(stack, folder, rng, islands, tokens, overtake=overtake, **lighthouse)
        self.observe_undoing(stack)
        self._observe_marks(stack)
        self.log.append(f"overtake = {overtake}, tokens = {tokens}, is_legacy = {self.is_legacy}")
        self.network.keeper = MarkKeeper(folder / "lighthouse")
        self.acknowledged = {}
        self.finishers, self.outdated, self.purged = [], [], []
        self.reopened_at, self.earlier_ends, self.earlier_rank = None, [], (0, 0)
        self.has_unmarked_end = False
        commit = OuterState.commit

        def observe(state, slot, index, *arguments):
            if state.turn:
                return commit(state, slot, index, *arguments)
            assert state.states[0].anchor[-1] == self.beginning, "the run begins from the wrong weights"
            first = commit(state, slot, index, *arguments)
            self._require_no_other_model(state.generation, index, first.lineage)
            if not state.generation:  # every site has lost its model, and the run begins again
                self.undos = []
                for site in self.sites:
                    site.took_part &= site.has_model and site not in self.outdated
            return first

        stack.enter_context(mock.patch.object(OuterState, "commit", observe))
        self.clock.strftime, self.clock.gmtime = (
            time.strftime,
            time.gmtime,
        )  # for the refusal of a live duplicate
        self._observe_amendments(stack)
        name_run = Starter.name_run

        def name_unless_legacy(starter, state):
            name_run(starter, state)
            # A run that begins again after a rollback of this release is named by this release too.
            self.is_legacy &= not self.undos
            if self.is_legacy and self.runs == 1:
                state.origin = None

        stack.enter_context(mock.patch.object(Starter, "name_run", name_unless_legacy))
        self._observe_accounts(stack)

    def configure(self, config):
        return with_defaults(config, "gloo", self.tokens)

    def _observe_accounts(self, stack):
        """Note the two situations in which an account cannot be exact. See ``account_error``."""
        start = Starter.start

        def observe_start(starter, decision, state):
            if decision.action is Action.OVERTAKE:
                site = self.sites[starter._hello.island]
                for index in range(self.config.fragments):
                    site.unsettled[index] += site.method.loop.token_account.in_flight(index)
            start(starter, decision, state)

        def observing(go_back):
            def observe(account, *arguments):
                site = self.sites[account._trace.island]
                before = [fragment.history[:] for fragment in account.fragments]
                go_back(account, *arguments)
                site.thinned |= {index for index, history in enumerate(before) if len(history) >= HISTORY}
                site.estimated |= {i for i in site.thinned if account.fragments[i].history != before[i]}

            return observe

        stack.enter_context(mock.patch.object(Starter, "start", observe_start))
        ways_back = {name: observing(getattr(TokenAccount, name)) for name in ("follow", "abandon")}
        stack.enter_context(mock.patch.multiple(TokenAccount, **ways_back))

    def _observe_marks(self, stack):
        send = Marker._send

        def observe(marker, mark):
            has_arrived = send(marker, mark)
            if has_arrived:
                self.note_told(mark.generation)
                site = self.sites[mark.island]
                site.has_marked_end = bool(mark.ended)
                site.stale_end_until = min(site.stale_end_until, self.clock.now)
            return has_arrived

        stack.enter_context(mock.patch.object(Marker, "_send", observe))

    def _observe_amendments(self, stack):
        follow, wanted = LiveConfig.follow, LiveConfig.wanted

        def observe(config, agreed):
            site = self.sites[config._trace.island]
            known = requests_of(config.agreed)
            if new := {name: each for name, each in requests_of(agreed).items() if name not in known}:
                self.clock.spawn(partial(self._acknowledge, site, new, self.runs, self.reopened_at))
            follow(config, agreed)

        def observe_header(config, *arguments):
            self.sites[config._trace.island].had_slot_for |= asked(config._trace.folder).keys()
            return wanted(config, *arguments)

        stack.enter_context(mock.patch.multiple(LiveConfig, follow=observe, wanted=observe_header))

    def _acknowledge(self, site, requests, *epoch):
        jobs = site.jobs
        for _ in range(int(MARK_S)):
            self.clock.sleep(1.0)
            is_killed = site.jobs != jobs or not (site.is_running or site.saved_at > self.clock.now - MARK_S)
            if is_killed or not self.network.reaches(site.island.id, LIGHTHOUSE):
                return
        if epoch == (self.runs, self.reopened_at):
            requests = self._not_undone(requests)
            self.note(f"island {site.island.id} has acknowledged {requests}")
            self.acknowledged |= requests

    def _not_undone(self, requests):
        """Leave out those from before a rollback that its target lacks."""
        return {
            name: request
            for name, request in requests.items()
            if all(name in undo.kept or undo.rollback.precedes(name) for undo in self.undos)
        }

    def new_learner(self, island):
        is_large = island == 0 and not self.tokens
        return Marking(island, self.config.fragments, batch_size=LARGE_BATCH if is_large else 1)

    def allowed(self, *names):
        of_budgets = ("raise_budget", "lower_budget", "lengthen")
        return [name for name in super().allowed(*names) if name not in of_budgets or self.tokens]

    def write_files(self, candidates):
        """A run without an identity cannot tell whose weights it awaits, so it starts from scratch."""
        actions = self.actions
        if self.is_legacy and not self.runs:
            self.actions = ()
        super().write_files(candidates)
        self.actions = actions

    def folder_of(self, island):
        return self.folder / f"site-{island}"

    def add_site(self):
        site = super().add_site()
        site.weights_at = self.sites[0].weights_at
        site.tokens = self.sites[0].tokens
        site.island.unmerged_timeout_s = UNMERGED_S
        site.steps = site.steps if self.tokens else STEPS
        return site

    # ---- chains ----------------------------------------------------------------------------------------------------

    def submit(self, *sites):
        for site in sites:
            if site.submitted is None:
                site.submitted = self.clock.now
                site.is_stranded = False
                self.out_of_data.pop(site.island.id, None)
                self.clock.spawn(partial(self._chain, site, site.submitted))

    def chain(self, site):
        """Submit an added site."""
        self.submit(site)

    def _chain(self, site, submitted):
        waits = 0
        while True:
            self.clock.sleep(self.rng.expovariate(1 / QUEUE_S))
            self.clock.wait_for(lambda: self.clock.now >= site.queued_until)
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
            self.submit(*self.awaited_without_data(result[0]))
            if result[0] == HANDS_OVER:  # it may wait for a site whose folder is refused
                self._submit_empty([other for other in self.outdated if not other.submitted])
            waits = waits + 1 if result[0].startswith("waited") else 0
            assert waits < REQUEUES or not self.finishers, f"island {site.island.id} never learns of the end"
            if waits and waits % 5 == 0:
                self._follow_remedy(site, result[0])

    def _follow_remedy(self, site, message):
        """Submit the finished sites again, in the cases in which only a person can end a site's wait.

        Its file alone asks for more than the final model has, the Lighthouse was down at the end, or a site is stranded.
        """
        if "oldest checkpoint anyway" in message and self.undos:
            self._continue_discarded(site)
        if self.finishers and "cancel this site's jobs" in message:
            self.note(f"the chain of island {site.island.id} is cancelled")
            site.submitted = None
        elif self.finishers and self.has_unmarked_end:
            self.submit(*self.finishers)
        elif not self.finishers:
            self.submit(*(other for other in self.sites if other.is_stranded and other not in self.outdated))
        # A site that has lost its saved membership must hear from all others, also from one that was refused.
        named = [other for other in self.outdated if f"for island {other.island.id}," in message]
        self._submit_empty([other for other in named if not other.submitted])
        asks_for_more = self.tokens and any(site.tokens > other.tokens for other in self.finishers)
        has_unknown_end = self.has_unmarked_end and self.reopened_at is not None and not self.finishers
        if (asks_for_more and "submit that site" in message) or has_unknown_end:
            self.note(f"the sites are submitted again with the file of island {site.island.id}")
            for other in self.sites:
                other.tokens = site.tokens
            self._reopen([other for other in self.sites if other.has_model])

    def _continue_discarded(self, site):
        """Give a rollback up, after purges and pruning have left no site a state from before its target."""
        for other in self.sites:
            found = [] if other in self.outdated else fallbacks(other.home, other.checkpoints)
            surviving = [
                one for one in found if turn_of(one.outer) and not one.is_discarded_by(self._rollbacks)
            ]
            assert not surviving, f"the run waits, although island {other.island.id} has a surviving state"
        self.note(f"island {site.island.id} is asked to train on from a discarded checkpoint")
        (site.home / IslandPaths.resume_alone).touch()
        self.undos = []

    @property
    def _rollbacks(self):
        return [undo.rollback for undo in self.undos]

    def _submit_empty(self, refused):
        for site in refused:
            self.note(f"island {site.island.id} is submitted with an empty folder, as its refusal has asked")
            self.outdated.remove(site)
            self.clear(site)
            self.submit(site)

    def _ends_chain(self, site, reason):
        number = site.island.id
        if reason.startswith("refused"):
            assert site in self.outdated, f"the healthy island {number} is {reason}"
        elif "so the final model is in their checkpoints" in reason:
            # Until the site that reopens a run has told the Lighthouse, the end stands.
            is_unknown = self.reopened_at is not None and not self._has_trained_since(self.reopened_at)
            has_ended = self.finishers or any(self._is_final(each) for each in self.sites)
            # A site that the finished run never knew cannot tell a repetition from being late. The run starts without it.
            is_late = not site.took_part and not self._is_needed_to_begin(site)
            is_only_requested = any(undo.told_at is None for undo in self.undos[-1:])
            # The Lighthouse learns that a final model is purged only from the next job of its site.
            site.is_stranded = any(other.stale_end_until > site.process.started for other in self.sites)
            is_excused = (
                is_unknown or is_only_requested or is_late or site.is_stranded or site in self.outdated
            )
            assert has_ended or is_excused, f"an old end stops island {number}"
        elif reason == OUT_OF_DATA:
            self.out_of_data[number] = self.clock.now
        elif reason != "done":
            return False
        elif generation_of(site.saved_state) < self.generation:
            told_at = self.undos[-1].told_at
            has_started_earlier = told_at is None or told_at > site.process.started
            is_cut_off = (
                self.calm_since > site.process.started
            )  # a fault may have hidden the marks from its job
            assert has_started_earlier or is_cut_off, f"island {number} finishes with a discarded sync"
            site.is_stranded = True
            return site is not self.undos[-1].site
        elif self._asks_for_more(site):  # the job has missed the edit
            if any(not self._asks_for_more(each) for each in self.finishers):
                self.earlier_ends.append(_model_of(site))  # the others have finished the longer run meanwhile
            else:
                self.finishers.append(site)
                self._reopen(self.sites)
            return False
        elif site not in self.outdated and _model_of(site) not in self.earlier_ends:
            is_unmarked_so_far = self.has_unmarked_end or not self.finishers
            self.has_unmarked_end = is_unmarked_so_far and not self.network.reaches(number, LIGHTHOUSE)
            self.finishers.append(site)
            # After a purge, a site with a lower budget in its file may have been the first to finish.
            highest = max(map(_budget_of, self.finishers))
            self.finishers = [
                each for each in self.finishers if _budget_of(each) == highest or not self.purged
            ]
        return True

    def _is_needed_to_begin(self, site):
        founder = choose_initial_member(self.lighthouse.first_island, site.weights_at)
        is_one_of_all = self.config.found == "wait_all" and site.island.id < self.config.num_islands
        return is_one_of_all if founder is None else founder == site.island.id

    def _asks_for_more(self, site):
        return bool(self.tokens) and site.tokens > _budget_of(site)

    def _has_trained_since(self, when):
        return any(when < at < self.clock.now - 60 for at in self.merged_at.values())

    def _is_final(self, site):
        """Whether the site's checkpoint is the last one of the budget in its file."""
        if not site.has_model or site.method is None:
            return False
        agreed = agreed_in(site.saved_state)
        is_spent = site.saved_state["slot"] >= site.method.loop.clock.amended(agreed).slots
        return is_spent and not self._asks_for_more(site)

    # ---- what an operator does -------------------------------------------------------------------------------------

    def begin(self):
        self.write_files([site for site in self.sites if site not in self.outdated])
        for site in self.sites:
            if site not in self.outdated:
                self.empty(site)
        self.finishers, self.reopened_at, self.earlier_ends, self.purged = [], None, [], []
        self.acknowledged, self.earlier_rank = {}, (0, 0)
        self.commits.clear()
        self.forget_undos()
        self.submit(*(site for site in self.sites if site not in self.outdated))

    def empty(self, site):
        self.kill(site)
        self.clock.run(0.1)
        if (
            site.is_running
        ):  # its next job has just read the account, whose tokens would not be in ``counted``
            return self.empty(site)
        self.clear(site)

    def clear(self, site):
        self.delete_folder(site)
        site.saves, site.best, site.had_slot_for = [], (0, 0), set()
        site.unsettled, site.thinned, site.estimated = Counter(), set(), set()
        self.forget_account(site.island.id)

    def purge(self):
        self._purge(self.rng.choice([self.sites[0], self.rng.choice(self.sites)]))

    def _purge(self, site):
        """If the site had the only copy of a history, the run returns to the best one that is left."""
        if site in self.outdated:
            return
        self.note(f"the folder of island {site.island.id} is purged")
        self.purged.append(site)
        self.empty(site)
        self.lose_requests(site)
        self.finishers = [other for other in self.finishers if other is not site]
        holders = [other for other in self.sites if other.has_model and other not in self.outdated]
        if all(_rank_of(other) <= self.earlier_rank for other in holders):
            # No history is left that has a slot in which to adopt an amendment.
            self.earlier_ends, self.earlier_rank, self.acknowledged = [], (0, 0), {}
        if site.has_marked_end:
            site.stale_end_until = math.inf
        for other in self.sites:  # the run may have no other final model, or none of its present length
            other.is_stranded |= other.submitted is None
        self.faults_until = max(self.faults_until, self.clock.now)
        self.submit(site)

    def lower_budget(self):
        if running := [site for site in self.sites if site.is_running and site.has_model]:
            site = self.rng.choice(running)
            tokens = max(self.tokens * 3 // 4, site.method.outer.merged_tokens + 60)
            self.note(f"the budget is amended to {tokens} at island {site.island.id}")
            self.ask_for(site, {amendments.TOKENS: tokens})

    def amend(self):
        """Change any other setting, at a site that trains if there is one, and otherwise at a queued one."""
        rng = self.rng
        holders = [site for site in self.sites if site.has_model and site not in self.outdated]
        training = [site for site in holders if self.merged_at.get(site.island.id, 0) > self.clock.now - 40]
        requests = [
            *4 * [{amendments.LR_SCALE: rng.uniform(0.1, 1)}],
            {amendments.LR: rng.uniform(0.6, 1)},
            {amendments.SYNC_EVERY: rng.choice([6, 7, 8])},
            {amendments.SCHEDULE: "cosine", amendments.MIN_LR_FACTOR: rng.uniform(0.6, 1)},
            {amendments.WEIGHTS: [rng.uniform(1, 9)]},
        ]
        if holders:
            site, request = (
                rng.choice(rng.choice([holders, *3 * [training or holders]])),
                rng.choice(requests),
            )
            self.note(f"island {site.island.id} is asked for {request}")
            self.ask_for(site, request)

    def take_turns(self):
        """Have one site train alone, and then stay queued while the others may overtake it. Each side may be amended."""

        def holders():
            return [site for site in self.sites if site.has_model and site not in self.outdated]

        self.run(2 * JOB_S, lambda: len(holders()) > 1 or self.finishers)
        if len(holders()) < 2:
            return
        first, *others = holders()
        self.note(f"island {first.island.id} and the others take turns")
        self._take_turn([first], self.rng.uniform(30, 200), is_amended=True)
        first.queued_until = self.clock.now + self.rng.choice([250, 400, 3000])
        self._take_turn(others, 60.0, is_amended=self.rng.random() < 0.5)

    def _take_turn(self, sites, seconds, is_amended):
        queued = [site for site in self.sites if site not in sites]
        until = [site.queued_until for site in queued]
        for site in queued:
            site.queued_until = math.inf
        self.drain(*queued)
        began = self.clock.now + 20
        self.run(4 * JOB_S, lambda: self.finishers or any(at > began for at in self.merged_at.values()))
        if self.allowed("amend") and is_amended and not self.finishers:
            self.ask_for(sites[0], {amendments.LR_SCALE: self.rng.uniform(0.1, 1)})
        self.run(seconds, self.finishers.__len__)
        for site, when in zip(queued, until, strict=True):
            site.queued_until = when

    def use_wrong_id(self):
        """Submit one job of a site's island at another site."""
        if holders := [site for site in self.sites if site.has_model and site not in self.outdated]:
            site = self.rng.choice([holders[0], self.rng.choice(holders)])
            self.note(f"island {site.island.id} is submitted at another site")
            wrong = replace(site, folder=self.folder / "wrong-site", process=None, saves=[], best=(0, 0))
            self.delete_folder(wrong)
            wrong.jobs += 1000
            result = self.start_job(wrong, JOB_S)
            self.run(LIMIT_S, result.__len__)
            assert not wrong.has_model, "an island has trained at the wrong site"

    def purge_finished(self):
        """Purge a site after the end, and submit it again."""
        self._purge(self.rng.choice([self.sites[0], self.rng.choice(self.finishers)]))

    def restart_lighthouse(self):
        self.note("the Lighthouse is restarted")
        self.network.stop_lighthouse()()

    def repeat(self):
        for site in self.sites:
            site.submitted = None
        self.kill(*self.sites)
        self.clock.run(1.0)
        forgotten = [site for site in self.sites[1:] if site.has_model]
        self.outdated = self.rng.sample(forgotten, 1) if forgotten and self.rng.random() < 0.4 else []
        self.begin()
        # Without the request, the run starts again only once every holder has come back empty.
        if self.outdated or self.rng.random() < 0.3:
            self.ask_to_start_again(self.sites[min(self.sites[0].weights_at, default=0)])
        began = self.clock.now
        self.run(LIMIT_S, lambda: any(at > began for at in self.merged_at.values()))
        self.submit(*self.sites)

    def ask_to_start_again(self, site):
        self.note(f"island {site.island.id} is asked to start the run again")
        folder = site.folder / f"island-{site.island.id}"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / IslandPaths.resume_alone).touch()

    def lengthen(self):
        sites = self.rng.choice([self.sites, self.finishers[-1:]])
        self.raise_budget(sites)
        self._reopen(sites)

    def roll_back(self):
        """Roll the finished run back."""
        site = self.finishers[-1]
        if not self._roll_back_at(site):
            return
        others = self.rng.choice([self.sites, []])
        self.submit(*(other for other in others if other not in self.outdated))
        # A site that starts before the Lighthouse has heard of the rollback ends its chain.
        self.run(LIMIT_S, lambda: self.finishers or site.saved_at > self.reopened_at)
        self.submit(*(other for other in others if other not in self.outdated and not self.finishers))

    def _roll_back_at(self, site):
        self.ask_lighthouse(site)
        if not self.roll_back_at(site):
            return False
        self.acknowledged = self._not_undone(self.acknowledged)
        self._reopen([site])
        return True

    def undo(self):
        """Roll back in mid-run, at a site that trains or is between two jobs, and often soon after an amendment.

        Other sites may stay queued until long after the end, and the site may be purged once it has followed.
        """
        rng = self.undo_rng
        holders = [site for site in self.sites if site.has_model and site not in self.outdated]
        if not holders:
            return
        site = rng.choice(holders)
        if rng.random() < 0.6:
            applied = len(self.applied)
            self.ask_for(site, {amendments.LR_SCALE: rng.uniform(2, 5)})
            self.run(2 * JOB_S, lambda: len(self.applied) > applied or self.finishers)
        for other in self.sites:
            if rng.random() < 0.4:
                other.queued_until = self.clock.now + (60 if other is site else rng.choice([300, 4000]))
                self.drain(other)
        self.run(rng.choice([0, 40]))
        if not self._roll_back_at(site):
            return
        if rng.random() < 0.4:
            self.clock.run(0.01)
            self.ask_for(site, {amendments.LR_SCALE: 0.5})
        if self.allowed("purge") and rng.random() < 0.4:
            self.run(4 * JOB_S, lambda: self.undos[-1].told_at if self.undos else True)
            self.run(rng.choice([0, 60]))
            self._purge(site)

    def _command(self, site, call):
        """Run a command on the site's login node."""
        ended = []

        def run():
            self.clock.new_process().island = site.island.id
            ended.append(call())

        self.clock.spawn(run)
        self.clock.run(LIMIT_S, ended.__len__)

    def ask_lighthouse(self, site):
        config = RunConfig()
        config.job.name, config.job.dump_folder = "run", str(site.folder)
        config.semi_sync, config.lighthouse = self.config, self.lighthouse
        self._command(site, partial(ask_lighthouse, config, site.island.id, site.home, site.checkpoints))

    def publish(self, site):
        def call():
            publisher = site.island_publisher()
            with following(PUBLISHING, publisher, by_hand=True) as finish:
                finish(bool)

        self.note(f"`publish` runs at island {site.island.id}")
        self.ask_lighthouse(site)
        self._command(site, call)

    def has_alert(self, site):
        if not (site.home / "events.jsonl").exists():
            return False
        alerts = find_alerts(RunFolder(site.folder, now=self.clock.time).read())
        return any(alert.active and alert.kind == MILESTONE_COMMAND for alert in alerts)

    def _answer_alerts(self):
        """Run `publish` at a site with the final model, if any site's alert asks for that."""
        if any(self.has_alert(site) for site in self.sites if site not in self.outdated):
            self.publish(self.finishers[0])

    def _reopen(self, sites):
        self.earlier_ends += map(_model_of, self.finishers)
        self.earlier_rank = max([self.earlier_rank, *map(_rank_of, self.finishers)])
        self.finishers, self.reopened_at = [], self.clock.now
        self.submit(*(site for site in sites if site not in self.outdated))

    # ---- the search ------------------------------------------------------------------------------------------------

    def search(self, faults):
        self._change_speeds()
        self.begin()
        self.begin_stalls(self.stalls if self.allowed("stalls") else 0)
        self._finish(faults)
        later = self.allowed("repeat", "lengthen", "roll_back", "purge_finished")
        for name in self.rng.sample(later, min(2, len(later))):
            if self.rng.random() < 0.5:
                self.restart_lighthouse()
            getattr(self, name)()
            self._finish(())
        self.run(LIMIT_S, self._have_chains_ended)
        assert self._have_chains_ended(), "a chain never ends"
        self.require_final_model()
        self._require_publication()

    def _finish(self, faults):
        """Act at random times until a site has finished. Sometimes the other chains are left in their queues."""
        began = self.clock.now
        self.run(LIMIT_S, lambda: self.finishers or any(at > began for at in self.merged_at.values()))
        for count in faults:
            self.clock.spawn(partial(self._disturb, count))
        during = self.allowed(*DURING)
        names = self.rng.choices(during, k=6) if during else []
        for _ in range(self.undo_rng.choice([0, 1, 1, 2]) if faults and self.allowed("undo") else 0):
            names.insert(self.undo_rng.randint(0, 3), "undo")
        for name in names:
            self.run(self.rng.uniform(0, 200), self.finishers.__len__)
            if not self.finishers:
                getattr(self, name)()
        self.run(LIMIT_S, lambda: self.finishers and not any(site.is_running for site in self.sites))
        assert self.finishers, "the run has not finished"
        self._require_alert()
        self._answer_alerts()
        if self.rng.random() < 0.5:
            self.run(LIMIT_S, self._have_chains_ended)
        self.require_final_model()

    def _have_chains_ended(self):
        return all(site.submitted is None for site in self.sites)

    # ---- requirements ----------------------------------------------------------------------------------------------

    def _require_no_other_model(self, generation, index, lineage):
        """Require that every saved model descends from this first merge, which a slow peer may commit much later."""
        saved = [site for site in self.sites if site.has_model and site not in self.outdated]
        # A rollback to a checkpoint from before the first slot discards their models.
        saved = [site for site in saved if generation_of(site.saved_state) >= generation]
        holders = [site.island.id for site in saved if lineage not in self._ancestors(site, index)]
        assert not holders, f"a second model begins, although {holders} hold the run's"

    def _ancestors(self, site, index):
        """Return the lineages of a fragment's versions in the history that the site has saved."""
        lineages = [site.saved_state["fragments"][index]["lineage"]]
        while (index, lineages[-1]) in self.commits:
            lineages.append(self.commits[index, lineages[-1]][0])
        return lineages

    def require_one_history(self):
        sites = [site for site in self.sites if site not in self.outdated]
        for site in (site for site in sites if site.has_model):
            lineage = site.saved_state["fragments"][0]["lineage"]
            is_known = (0, lineage) in self.commits or not site.saved_state["fragments"][0]["version"]
            assert is_known, f"island {site.island.id} has taken an earlier run's model"
        if not (self.lighthouse.overtake or self.purged):
            latest = max((generation_of(site.saved_state) for site in sites if site.has_model), default=0)
            states = [site.saved_state for site in sites if site.has_model]
            states = [state for state in states if generation_of(state) == latest]
            assert not any(have_diverged(a, b) for a in states for b in states), "the run has forked"
        for site in sites:
            assert len(list(site.folder.glob("*/forks/overtaken-*"))) <= 1, "forks fill the disk"

    def finished_sites(self):
        return [site for site in self.finishers if site.done and not site.is_running]

    def account_error(self, site, index):
        # An account that goes back to a merge whose total it no longer remembers can only estimate that.
        estimate = 2 * self.config.sync_every * site.learner.batch_size if index in site.estimated else 0
        # A site that overtakes after a crash cannot learn whether the winner has the deltas that it had last sent.
        return estimate + site.unsettled[index]

    def may_lose_outage(self, site):
        # A lower budget from another site's `amend` can end the run at a stuck slot, past which this one has trained.
        return any(amendments.TOKENS in each for each in requests_of(agreed_in(site.saved_state)).values())

    def budget_of(self, state):
        return AgreedBudget.of(agreed_in(state)).tokens

    def require_final_model(self):
        super().require_final_model()
        first = self.finishers[0]
        for site in self.finishers:
            assert _model_of(site) == _model_of(first), "there are two final models"
            self.require_beginning(site.learner.model)
        self.require_undone(first.saved_state)
        self.require_no_discarded_publication()
        self._require_longest_history(first)
        self._require_amendments(first)
        self.require_audit()

    def _require_alert(self):
        """Require that a site that has finished without the publisher says so."""
        for site in self.finished_sites():
            recipients = site.method.loop.session.recipients
            if recipients is not None and site.publisher not in recipients and not self._is_published():
                assert self.has_alert(site), (
                    f"island {site.island.id} raises no alert for the absent publisher"
                )

    def _is_published(self):
        return any(one.outer["fragments"] == _model_of(self.finishers[0])[1] for one in self.published)

    def _require_publication(self):
        if not self._is_published():
            self._answer_alerts()
        if (
            not self._is_published() and self.purged
        ):  # a purge has deleted the alert, or the milestone that waited
            self.publish(self.finishers[0])
        self.require_published_last(self.finishers[0].saved_state)

    def require_audit(self):
        folders = [site.folder for site in self.sites if site not in self.outdated and site.folder.exists()]
        for audited in [folders, *([folder] for folder in folders)]:
            assert not (problems := audit_run(audited).problems), f"the audit of {audited} fails: {problems}"

    def _require_longest_history(self, finisher):
        """A site whose chain goes on may yet finish a longer history, or reopen the run."""
        for site in self.sites:
            has_given_up = site.has_model and site.submitted is None and site not in self.outdated
            assert not has_given_up or _rank_of(site) <= _rank_of(finisher), "a shorter history ends the run"

    def _require_amendments(self, finisher):
        """Require the latest request for each setting, of those that were acknowledged or that the final history has."""
        if self.purged and any(site.has_model and _rank_of(site) > _rank_of(finisher) for site in self.sites):
            return  # a purged site has fetched an earlier final model, and lengthens the run again
        adopted = requests_of(agreed_in(finisher.saved_state))
        in_effect = {key: value for request in adopted.values() for key, value in request.items()}
        # A request of a purged history waits if the one that is left has sent its last slot before it heard of it.
        waiting = asked(finisher.home).keys() - finisher.had_slot_for if self.purged else ()
        due = {name: request for name, request in self.acknowledged.items() if name not in waiting}
        requests = dict(sorted((adopted | due).items()))
        raised = _budget_of(finisher) if _budget_of(finisher) != self.tokens else 0
        for key, name in {key: name for name, request in requests.items() for key in request}.items():
            if key == amendments.TOKENS and name not in adopted and raised > requests[name][key]:
                continue  # a file's raised budget outlasts the lower one of a lost history
            assert name in adopted, f"the final history lacks the amendment {requests[name]}"
            assert in_effect[key] == requests[name][key], f"an older amendment has replaced {requests[name]}"
