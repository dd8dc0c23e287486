"""Enter a run on all ranks: at the start of a job, and again after falling behind or a rollback.

Every entry has three stages, which ``Entry.load`` shows:

1. The gateway reaches the run and takes its outer state (``gateway``). A conflicting state is stored first (``histories``).
2. ``plan.plan_entry`` names the situation, and decides on the weights, the deltas in flight and the data.
3. All ranks carry that plan out.

A running decoupled island that falls behind does not enter again; ``methods.decoupled.entry`` says what it does instead.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict

from torchtitan_diloco.errors import Resumable, RunRepeated, UserError
from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.island.data_path import gathered
from torchtitan_diloco.outer.slots import slots_in_flight
from torchtitan_diloco.semi_sync.base import Setup, log_skipped_steps
from torchtitan_diloco.semi_sync.entry.gateway import EntryGateway
from torchtitan_diloco.semi_sync.entry.histories import Saved
from torchtitan_diloco.semi_sync.entry.plan import (
    CatchUp,
    EntryPlan,
    IslandFacts,
    Rewind,
    RunFacts,
    Situation,
    StateChange,
    plan_entry,
)
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.guard.lr_scales import LrScales
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import Content, PendingSync

logger = logging.getLogger(__name__)


class Entry:
    """Joins, resumes and heals an outer loop. The training threads of all ranks make each call together.

    After an entry, the weights, the pending syncs and the data positions all belong to the gateway's outer state.

    Args:
        checkpoint: The method's ``state``, with which the gateway stores a conflicting history.

    Attributes:
        gateway: None on the other ranks.
        situation, catch_up: Those of the latest entry.
        taken: How often the island has loaded another island's state, which may have moved it back to an earlier step.
    """

    gateway_class = EntryGateway

    def __init__(self, loop: LoopState, checkpoint: Callable[[], Saved]) -> None:
        self._loop = loop
        self.gateway = self.gateway_class(loop, loop.session, checkpoint) if loop.session else None
        self._calls = GatewayCalls(loop.setup, loop.session, self.gateway)
        self.situation: Situation | None = None
        self.catch_up = CatchUp()
        self.taken = 0

    # ---- the ways in; each returns the step to continue from ---------------------------------------------------------

    def join(self, step: int) -> int:
        """Enter at the start of a job, with or without a restored checkpoint."""
        loop = self._loop
        is_complete = step >= loop.clock.last_step and loop.complete()
        if is_complete and self._stays_finished(step):
            return self.decide(step, run=None).step
        if not self._calls.ask(EntryGateway.has_state):
            self._start_from_local_weights(step)
        elif self.gateway:
            self.gateway.accept_rollback_in_place(step)
        try:
            step = self._resume(step)
        except Resumable:
            loop.is_reopened = is_complete
            raise
        # Only now, because the run may have supplied averaged moments.
        if self._calls.ask(EntryGateway.needs_rewarm):
            loop.rewarm.start()
        loop.data.require_samples()
        return step

    def _resume(self, step: int) -> int:
        """Enter with the deltas that were in flight when the previous job stopped."""
        loop = self._loop
        loop.snapshots.resume(loop.flights, loop.token_account.joins)
        step = self.load(self._connect, step)
        # The run's state has now shown which of the withdrawn deltas were merged after all.
        loop.snapshots.withdrawn = []
        return step

    def heal(self, step: int, settled: Sequence[PendingSync] = ()) -> int:
        """Enter again after a slot has found the island behind. See ``load`` for ``settled``."""
        return self.load(self._download, step, settled)

    def _connect(self, step: int) -> Joined:
        return self._calls.target.connect(step)

    def _download(self, step: int) -> Joined:
        return self._calls.target.download(step)

    # ---- deciding and carrying out -----------------------------------------------------------------------------------

    def load(self, reach: Callable[[int], Joined], step: int, settled: Sequence[PendingSync] = ()) -> int:
        """Take the run's outer state, bring the island in line with it, and return the step to continue from.

        Args:
            reach: Updates the outer state, given the step. Runs on the gateway, in the background.
            step: The island's last inner step.
            settled: Syncs that are no longer in ``flights``, but whose results the run's state may hold.
        """
        loop = self._loop
        loop.data_path.flush()  # a delta that is being encoded still reads the old anchor
        sent = {flight.fragment: flight for flight in (*loop.snapshots.withdrawn, *loop.flights, *settled)}
        run = RunFacts(*self._calls.start_and_wait(lambda gateway: gateway.start_loading(reach, step, sent)))

        plan = self.decide(step, run)

        # The rollback comes first: it needs the old amendments and counters, and must not drop the moments loaded below.
        if plan.rewind:
            self._roll_back(plan.rewind, run.change)
        loop.follow_run(run.change.amendments, loop.tokens_of_run() if plan.recounts_tokens else None)
        loop.moments.heal(loop.outer, plan.replaced)
        self.adopt(plan, run, sent, step)
        if loop.setup.background:
            self._reserve_buffers()  # adopting has released the spare ones
        return plan.step

    def decide(self, step: int, run: RunFacts | None) -> EntryPlan:
        loop = self._loop
        island = IslandFacts(
            step=step,
            next_slot=loop.next_slot,
            clock=loop.clock,
            sharing=loop.data.sharing,
            flights=loop.flights,
            rollbacks=loop.rollbacks,
        )
        plan = plan_entry(island, run)
        self.situation = plan.situation
        logger.debug("entering at step %d: %s, data %s", plan.step, plan.situation.name, plan.data.name)
        return plan

    def adopt(self, plan: EntryPlan, run: RunFacts, sent: Mapping[int, PendingSync], step: int) -> None:
        """Carry out the plan for the weights, the deltas in flight and the data. ``sent`` has the syncs by fragment."""
        loop = self._loop
        joined = run.joined
        self.catch_up = CatchUp(late=joined.late, healed=bool(plan.replaced))

        # The weights.
        self.taken += bool(plan.changed)
        if loop.session and plan.changed:
            loop.session.recipients = None
        for index in plan.changed:
            if index in plan.rebased:
                # The slot has left out this island's postponement, and may have merged the others' part of the outage.
                loop.take_over(sent[index], overlaps=sent[index].content is Content.POSTPONEMENT)
            else:
                loop.begin_at_anchor(index)

        # The deltas in flight and the error feedback. The kept syncs take their snapshots from the new weights.
        if loop.session:
            loop.session.discard(run.change, sent, plan.dropped_flights)
        loop.flights = list(plan.kept_flights)
        loop.snapshots.restart(loop.flights, plan.changed)
        loop.next_slot = plan.next_slot

        # The data comes last, because the samples of a kept sync may still be merged.
        loop.data.note_receipts(joined.receipts)
        owns_samples = loop.data.move(
            plan.data, loop.outer, joined.present, has_open_slots=loop.has_open_slots()
        )
        if not owns_samples:
            loop.reset_after_lost_lease()

        if plan.situation is Situation.FORKED:  # otherwise the next job would resume the abandoned history
            loop.setup.request_checkpoint()
        if joined.heals:
            loop.setup.trace.event("heal", **asdict(joined.as_one_heal()))
        if plan.replaced:
            log_loaded_step(loop.setup, step, plan.step, new_member=joined.new_member)

    def _roll_back(self, rewind: Rewind, change: StateChange) -> None:
        """Reset what the island has learned from the discarded history.

        The outer state is already the target's: the anchors, the outer optimizer, the slot, the amendments, the merged
        tokens and the committed data positions. The rest of ``load`` moves the weights, the step (and with it the
        learning-rate schedule) and the data there, and drops the deltas in flight and the error feedback. The
        discarded samples are thus read again, unless ``rollback --skip-data`` has moved the committed positions past them.

        An island that has not passed the target keeps its inner optimizer's state, apart from loading the run's averaged
        moments. It keeps its weights and landed syncs only if ``RollbackRequests.accept_in_place`` accepts its checkpoint.
        Otherwise, and always under "decoupled", it restarts from the anchors.

        A hub also drops its pending deltas, and makes its islands join again.
        """
        loop = self._loop
        setup = loop.setup
        latest = rewind.missed[-1]
        loop.rollbacks = change.rollbacks
        if self.gateway:
            logger.warning("island %d follows the rollback to step %d", setup.island, latest.step)
        setup.trace.event("rewind", step=rewind.kept_step, to=rewind.target, generation=latest.generation)
        # The trainer sets the later checkpoints and milestones aside, and rewinds its metrics.
        setup.on_rollback(change.rollbacks, rewind.kept_step)
        # The requests for the undone amendments are withdrawn, or the run would adopt them again.
        loop.live_config.roll_back(change.amendments, change.rollbacks)
        loop.data.roll_back(rewind.missed)
        loop.failure_limit.record(failed=False, reason="")
        # The guards and the inner optimizer may carry the fault, unless their state dates from the target or earlier.
        if rewind.discards_steps:
            if loop.session:
                loop.session.guard.roll_back(loop.session.state.slot)
            loop.moments.drop()
            loop.loss_guard.restart()
            loop.lr_scales = LrScales()
            loop.rewarm.start(setup.rollback_rewarm_steps)
            loop.data.forget_skipped()
        for index, tokens in enumerate(loop.counters.tokens):
            held = min(tokens, loop.unmerged_tokens(index))  # the counters still include a landed delta
            loop.token_account.retain(index, 0 if index in change.changed else held, "rollback")

    # ---- before and after an entry -----------------------------------------------------------------------------------

    def _start_from_local_weights(self, step: int) -> None:
        """Create the outer state of an island without a checkpoint, which may have to found the run."""
        loop = self._loop
        anchors = []
        for fragment in loop.fragments:
            gather = loop.data_path.capture(fragment)
            if self.gateway:
                anchors.append(gathered(gather))
            loop.group.any(flag=False)  # a barrier, so that the ranks stage one fragment at a time
        if self.gateway:
            self.gateway.found(anchors, step)

    def _reserve_buffers(self) -> None:
        """Prepare the host memory that the slots will need on an accelerator, before the first of them does."""
        loop = self._loop
        config = loop.setup.config
        in_flight = slots_in_flight(config.overlap, len(loop.fragments), loop.own_interval(loop.next_slot))
        unstepped = loop.session_calls.ask(
            lambda session: sum(not each.version for each in session.state.states)
        )
        # A slot has the next anchor and the outer optimizer's next state, which a new run also lacks for good.
        of_part = in_flight + len(loop.optimizer.state_names) * (in_flight + unstepped)
        of_part += config.trains_during_exchanges  # the mean; a blocking slot puts it where its delta was
        # A rank holds the fragment as it was sent, and receives the result. A blocking slot needs one after the other.
        of_rank = in_flight * (config.trains_during_exchanges + (loop.group.size > 1))
        part = max(map(loop.data_path.gateway_numel, loop.fragments))
        loop.parameters.reserve_host_buffers(loop.fragments, of_rank, part, of_part)

    def _stays_finished(self, step: int) -> bool:
        """Serve the final state to islands that failed near the end. Return False if a rollback has reopened the run."""
        loop = self._loop
        if not self._calls.ask(EntryGateway.prepare_serving):
            return False
        # With leases, more islands can have joined than have founded the run.
        may_have_peers = loop.setup.config.num_islands != 1 or loop.data.is_leased
        if may_have_peers or loop.setup.has_hub:  # only the hub knows of a rollback that was made there
            try:
                self._calls.start_and_wait(lambda gateway: gateway.start_serving(step))
            except RunRepeated:
                raise
            except (Resumable, UserError) as reason:  # this island has finished either way
                logger.warning("this island has finished and stops waiting for the others: %s", reason)
        is_rolled_back = self._calls.ask(EntryGateway.has_met_rollback)
        if self.gateway:
            self.gateway.end_serving(is_rolled_back=is_rolled_back)
        return not is_rolled_back

    def skip_ahead(self, step: int, step_s: float, reason: str) -> int:
        """Return the step from which an island continues that is late and takes ``step_s`` seconds per step."""
        target = self._calls.ask(lambda gateway: gateway.step_to_keep_up(self.catch_up, step, step_s))
        log_skipped_steps(self._loop.setup, step, target, reason)
        return target


def log_loaded_step(setup: Setup, step: int, run_step: int, new_member: bool) -> None:
    """Explain on the gateway why the island continues from the run's step instead of its own."""
    if setup.group.is_gateway and step == 0 < run_step:
        logger.warning(
            "run %s is at step %d: this island has no checkpoint, so it loads the run's state and continues from "
            "there; a new run needs another job.name",
            setup.run_id,
            run_step,
        )
    elif setup.group.is_gateway and new_member and step != run_step:
        logger.warning(
            "the run is at step %d: this island continues from there, not from step %d of its checkpoint",
            run_step,
            step,
        )
    else:
        log_skipped_steps(setup, step, run_step, "it fell behind and loaded the run's current state")
