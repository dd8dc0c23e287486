"""The gateway's part of a decoupled island: decide what to apply and send, and account for every delta."""

import logging
from collections import Counter
from concurrent.futures import Future
from dataclasses import asdict, dataclass, field, replace
from functools import partial

import torch

from torchtitan_diloco.data.reading.walk import Spans
from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.exchange.hub_client.follower import HubView
from torchtitan_diloco.exchange.hub_client.state_transfer import Replayed
from torchtitan_diloco.exchange.transport import Heal, LineageSuperseded, Outcome, Waiting
from torchtitan_diloco.island.data_path import Gather, completed, gathered
from torchtitan_diloco.outer import buffers
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.fragments import averaged_names
from torchtitan_diloco.outer.history.amendments import Amendment, Changes
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.outage import is_carried
from torchtitan_diloco.outer.outcome import Failure
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.samples.assignment import furthest
from torchtitan_diloco.outer.sharded import map_parts
from torchtitan_diloco.outer.slots import ENDLESS, new_averages
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.run_tokens import MergedTokens
from torchtitan_diloco.semi_sync.gateway_calls import REPORT_S, report_waiting
from torchtitan_diloco.semi_sync.guard.deltas import round_fields
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import SavedDelta
from torchtitan_diloco.semi_sync.methods.decoupled.uplink import MomentForecast, Uplink
from torchtitan_diloco.semi_sync.pending import trace_round
from torchtitan_diloco.semi_sync.session import POLL_S
from torchtitan_diloco.semi_sync.wait_rules import WaitRules
from torchtitan_diloco.store.tape import TapeWriter, has_fused_rda, has_guard_slots
from torchtitan_diloco.util import write_behind
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

REMIND_S = 60.0  # seconds between reports while training without the hub
ON_TIME = 2  # versions from a delta's base to its result, if it missed at most one merge
DROPPED = "was too stale, an outlier or not finite"


@dataclass(frozen=True, slots=True)
class Plan:
    """The fragments that all ranks overwrite, rebase and send at a step boundary, and the step to continue from.

    Attributes:
        in_flight: The fragments whose earlier deltas are still outstanding.
        rewind: Set if the island's progress was too stale: the data positions of the deltas that can still be merged.
        averaged, moments: By fragment, the moments to load from the outer state, and those to send for averaging.
        rejected: The guard has rejected a delta, so the island restarts from the anchors.
        duplicate: Whether the cause of ``rewind`` is instead that another island has leased its samples.
        waits: Whether another turn follows instead of an inner step, because the token budget is covered.
        guard_slots: Whether the guard follows the run's slots. False only in the replay of a tape from before 0.6.0.
        reserved, spans: The results of ``DataPath.reserve`` for the new anchors, and of ``DataAssignment.choose_spans``.
    """

    step: int
    next_slot: int
    amendments: tuple[Amendment, ...]
    overwrite: list[int]
    rebase: list[int]
    send: list[int]
    in_flight: tuple[int, ...] = ()
    rewind: dict[str, int] | None = None
    averaged: dict[int, tuple[str, ...]] = field(default_factory=dict)
    moments: dict[int, tuple[str, ...]] = field(default_factory=dict)
    merged: MergedTokens | None = None
    rejected: bool = False
    duplicate: bool = False
    waits: bool = False
    guard_slots: bool = True
    reserved: dict[int, int] = field(default_factory=dict)
    spans: Spans | None = None


@dataclass(slots=True)
class Sent:
    """A submission that no applied slot has consumed yet. ``receipt`` is the hub's response once a slot has.

    ``abandoned`` means that it has become too stale, and that the island reads its samples again. ``resets`` is
    ``DeltaGuard.resets`` when it was sent, and ``report`` and ``header.finite`` are set once it is encoded. ``withheld``
    means that the guard has kept the island's progress out of it.
    """

    header: Header
    nbytes: int
    began: float
    submitted: Future[None]
    receipt: Outcome | None = None
    abandoned: bool = False
    resets: int = 0
    report: DeltaReport | None = None
    withheld: bool = False


@dataclass(frozen=True, slots=True)
class Content:
    """What the data path needs for one submission. The outer state may have moved on by the time that it runs.

    Attributes:
        delta, moments: Collect the ranks' shards of the delta and of the optimizer moments.
        version, anchor: The fragment's anchor when the delta was sent.
        vouched: ``Verdict.vouched`` at that time.
    """

    delta: Gather
    moments: dict[str, Gather]
    version: int
    anchor: torch.Tensor
    vouched: bool


class Gateway:
    """Tracks each fragment's base version and pending submission. It lasts for one membership.

    The thread of the join builds it. Then it runs in the gateway's training thread, except for ``_submit`` and
    ``_submit_empty`` on the data path, and ``_prefetch`` in the follower's thread.

    It reads the loop's clock, counters and data, and updates its token account and ledger. It never touches the model or
    starts a collective: whatever all ranks must do goes into the ``Plan``.
    """

    gated = False
    """Whether results are held back until a replay allows them."""

    def __init__(self, loop: LoopState, transport: DecoupledTransport, step: int) -> None:
        assert loop.session is not None
        self.loop = loop
        self.session = loop.session
        self.transport = transport
        self._rules = WaitRules(loop)
        self.options = loop.setup.config.decoupled
        self.tape = TapeWriter(loop.setup.trace.folder)
        is_fused = not self.options.replay or has_fused_rda(self.options.replay)
        self._guard_slots = not self.options.replay or has_guard_slots(self.options.replay, loop.setup.island)
        rules = {"fused_rda": is_fused, "guard_slots": self._guard_slots}
        rules["bounded_leases"] = loop.data.has_bounded_leases
        rules[buffers.MARK] = bool(averaged_names(loop.fragments))
        self.tape.write("start", step, **{name: True for name, applies in rules.items() if applies})
        # The version for which each fragment's unsent progress would be on time.
        self._bases = [state.version for state in self.outer.states]
        self._sent: dict[int, Sent] = {}
        self._restored_at: dict[int, int] = {}  # ``Header.restored_at`` of each fragment's unsent progress
        self._offline_steps: Counter[int] = Counter()  # those of its steps that the hub was away for
        self._step = step  # as last reported to the hub
        self._stepped: float | None = None
        self._step_time = UsualDuration()
        self._stall_s = 0.0
        self._reported = time.monotonic()
        self._stopping = False
        self._cut_off = False
        self._waiting: Waiting | None = None  # while the island waits instead of passing the token budget
        self._dropped = False  # the hub has dropped a stale delta since the last plan
        self._rejected = False  # or an outlier
        self._has_peers = loop.setup.config.num_islands > 1  # as of the latest slot
        self._uplink = Uplink(loop.setup.trace, transport.address)
        self._forecast = MomentForecast(loop.setup.config.optimizer_state.periods)
        if transport.replayed:  # they may follow a state download, which the ledger must show first
            loop.data.moved_to(transport.replayed[0].before)
        for replayed in transport.replayed:  # possibly committed after every island had stopped
            self._write_ledger(replayed)
            if loop.setup.island in replayed.takers:
                self._trace(replayed, replayed.outcome)
        self.follower = transport.follow(self.outer, self.gated, self._prefetch)

    def _prefetch(self, index: int, anchor: torch.Tensor) -> None:
        """Send a new anchor to the ranks before the turn that applies it."""
        self.loop.data_path.prefetch(self.loop.fragments[index], anchor, wait=True)

    @property
    def outer(self) -> OuterState:
        return self.session.state

    def stepped(self, now: float) -> None:
        """Note an inner step. The first one, which includes compilation, does not count for the step time."""
        if self.transport.lacks_coordinator:
            self._offline_steps.update(self._all_fragments())
        if self._stepped is not None:
            self._step_time.add(now - self._stepped)
            if not self.transport.is_cut_off:
                encoding = {sent.header.slot for sent in self._sent.values() if not sent.submitted.done()}
                every = self.loop.clock.every(self.outer.slot)
                unfinished = encoding | self.transport.uploading()
                is_stale = any(s.header.version < self.outer.states[i].version for i, s in self._sent.items())
                self._uplink.sample(unfinished, self._step_time.seconds, every, is_stale)
        self._stepped = now

    def end_turn(self, stall_s: float) -> None:
        self._stall_s += stall_s
        self.tape.turn += 1

    # ---- planning --------------------------------------------------------------------------------------------------

    def plan(self, step: int) -> Plan | None:
        """Adopt the newest outer state and plan this turn. Blocks, briefly, only after the last step.

        Raises LineageSuperseded after a rollback.
        """
        if self.session.must_rejoin():
            raise LineageSuperseded("the run is rolled back")
        self._report_step(step)
        is_blocked = step >= self.loop.clock.last_step or self._waiting is not None
        view = self.follower.take(POLL_S if is_blocked and not self.gated else 0.0)
        averaged = self._averaged_in(view.state)  # before the old state is replaced
        changed = self._adopt(view, step)
        self._report_wait(is_blocked)
        plan = Plan(
            step=step,
            next_slot=self.outer.slot,
            amendments=self.outer.amendments,
            overwrite=[],
            rebase=[],
            send=[],
            averaged=averaged,
            guard_slots=self._guard_slots,
            merged=MergedTokens.of(self.outer),
        )
        clock = self.loop.clock.amended(plan.amendments)
        if self.outer.slot >= clock.slots:  # the run is complete, and its anchors are the final model
            self.tape.write("end", step)
            return replace(plan, step=max(step, clock.last_step), overwrite=self._all_fragments())
        plan = self._plan_results(plan, changed)
        plan = self._plan_sends(plan, view, step)
        waits = self.must_wait(view, plan.step, plan.send) and clock.steps == ENDLESS
        return replace(plan, waits=self._note_wait(waits, step))

    def _plan_results(self, plan: Plan, changed: list[int]) -> Plan:
        """Decide how the ``changed`` anchors enter the model. Unusable progress sends the island back to the run's step."""
        stale = self._dropped or any(self._is_expired(self._bases[i], i) for i in changed)
        duplicate = not stale and not self.loop.data.is_valid(self.outer)
        if stale:
            self._uplink.dropped()
        if stale or duplicate:
            self.tape.write("discard", plan.step)
            return replace(
                plan,
                step=min(plan.step, self.loop.clock.due(self.outer.slot - 1)),
                overwrite=self._all_fragments(),
                rewind=self._abandon(),
                duplicate=duplicate,
            )
        if self.options.apply == "overwrite":
            return replace(plan, overwrite=changed)
        return replace(plan, rebase=changed)

    def _plan_sends(self, plan: Plan, view: HubView, step: int) -> Plan:
        """Decide which fragments to send, and the step to continue from after ``step``."""
        replaced = plan.overwrite
        if self._rejected:  # the reset replaces every fragment
            self._rejected = False
            replaced = self._all_fragments()
            plan = replace(plan, overwrite=[], rebase=[], rejected=True)
        target, send = self.choose(view, plan.step, replaced)
        if target != step or plan.step != step:
            self.tape.write("jump", step, to=target)
        if target < step:
            self._report_step(target)
        moments = {i: self._forecast.due(i, self.outer.states[i].version) for i in send}
        return replace(plan, step=target, send=send, moments=moments, in_flight=tuple(self._sent))

    def _all_fragments(self) -> list[int]:
        return list(range(len(self.loop.fragments)))

    def _report_step(self, step: int) -> None:
        self._step = step
        self.transport.report(step, self._step_time.seconds)

    def keep_alive(self) -> None:
        """Repeat the latest report, which tells the hub that the training loop is not stuck."""
        self._report_step(self._step)

    def must_wait(self, view: HubView, step: int, send: list[int]) -> bool:
        """Return whether to wait for the slots that are due, because further steps would pass the token budget or a stage.

        The hub finalizes those slots without more steps, unless one of them still needs a delta from this island.
        An island that withholds its progress must train on, since only further steps release it.
        """
        clock = self.loop.clock
        slot = self.outer.slot
        # A slow link alone may keep the slots far behind the steps, and is no reason to wait for a stage.
        delays_stage = self.transport.lacks_coordinator and self._rules.delays_stage(step, slot)
        if (
            not (delays_stage or self._rules.has_trained_enough(step))
            or self._withholds()
            or slot >= clock.reached(step)
        ):
            return False
        wanted = {clock.fragment_of(each) for each in view.open if each >= slot}
        return wanted <= {*self._sent, *send}

    def _withholds(self) -> bool:
        return self.loop.loss_guard.verdict.action != "send"

    def _note_wait(self, waits: bool, step: int) -> bool:
        if waits != (self._waiting is not None):
            self.tape.write("wait" if waits else "train", step)
            why = "merges, since the pending work reaches training.tokens or a stage"
            self._waiting = Waiting(self.transport.address, time.time(), why) if waits else None
        return waits

    def _averaged_in(self, state: OuterState) -> dict[int, tuple[str, ...]]:
        """Return, by fragment, the moments of which ``state`` has newer averages than the island's outer state."""
        pairs = enumerate(zip(self.outer.states, state.states, strict=True))
        return {i: names for i, (old, new) in pairs if (names := new_averages(old.extra, new.extra))}

    def _abandon(self) -> dict[str, int]:
        """Give up the progress that is too stale. Return the data positions of the deltas that can still be merged."""
        self._dropped = False
        positions: dict[str, int] = {}
        for index, sent in self._sent.items():
            sent.abandoned = self._is_expired(sent.header.version, index)
            if not sent.abandoned:
                positions = furthest(positions, sent.header.positions)
        return positions

    def _is_expired(self, base: int, index: int) -> bool:
        return self.outer.states[index].version - base > self.options.max_staleness

    def choose(self, view: HubView, step: int, overwrite: list[int]) -> tuple[int, list[int]]:
        """Return the step to continue from and the fragments to send."""
        clock = self.loop.clock
        # An island may be past the last step when it learns that the token budget is spent.
        target = max(step, min(view.step, clock.last_step))
        due = [clock.fragment_of(slot) for slot in view.open if slot >= self.outer.slot]
        # An island that hears of slots only after they close, as over a spool, sends without being asked.
        due += [i for i in range(clock.fragments) if i not in due and self._staleness(i) > 0]
        due = [i for i in due if i not in self._sent]
        if target >= clock.last_step:
            return target, due
        # A fragment's final slot is kept for the delta that includes the last step.
        due = [i for i in due if self.number(i) < clock.slots - clock.fragments]
        return target, [i for i in due if self.loop.counters.steps[i] > 0 and i not in overwrite]

    def number(self, index: int) -> int:
        """Return the first slot that could merge a fragment's unsent progress."""
        count = len(self.loop.fragments)
        sent = self._sent.get(index)
        next_of_fragment = self.outer.slot + (index - self.outer.slot) % count
        after_outstanding = sent.header.slot + count if sent else 0
        return max(next_of_fragment, after_outstanding)

    def amendments_for(self, slot: int) -> dict[str, Changes]:
        return self.loop.amendments_for(slot)

    def carries_outage(self, index: int, slot: int) -> bool:
        """Return whether a fragment's unsent progress is that of an outage. A slow link's long deltas are not."""
        return is_carried(self._offline_steps[index], self.loop.own_interval(slot))

    def choose_correction(self, scale: float) -> float:
        """Return the lower ``lr_scale`` that the island takes, or 0, and record it on the tape."""
        if scale:
            self.tape.write("correct", self._step, lr_scale=scale)
        return scale

    def _staleness(self, index: int) -> int:
        return self.outer.states[index].version - self._bases[index]

    def _report_wait(self, blocked: bool) -> None:
        was_cut_off = self._cut_off
        self._cut_off = self.transport.is_cut_off
        if self._cut_off and not was_cut_off:
            logger.warning(
                "%s is unavailable; training continues, but nothing is merged", self.transport.address
            )
        elif was_cut_off and not self._cut_off:
            logger.info("%s is available again", self.transport.address)
        if not (blocked or self._cut_off):
            self._reported = time.monotonic()
        elif time.monotonic() - self._reported >= (REPORT_S if blocked else REMIND_S):
            self._reported = time.monotonic()
            if waiting := self.transport.waiting() or self._waiting:
                report_waiting(self.loop.setup.trace, waiting)

    # ---- sending and applying --------------------------------------------------------------------------------------

    def send(
        self,
        index: int,
        delta: Gather | None,
        step: int,
        chosen: tuple[str, ...] = (),
        **moments: Gather,
    ) -> None:
        """Have the data path encode and submit a fragment's unsent progress. The ``chosen`` moments are for averaging.

        Without a ``delta``, the header has no steps.
        """
        loop = self.loop
        outer = self.outer
        state = self.outer.states[index]
        slot = self.number(index)
        earlier = self._sent.get(index)
        header = self.session.header(
            index,
            slot,
            loop.counters,
            version=min(self._bases[index], state.version),
            finite=True,
            moments=chosen,
            asked=self.amendments_for(slot),
            **loop.data.header(outer, index, loop.counters.steps[index], loop.own_interval(slot)),
        )
        if delta is None:
            header = replace(header, steps=0, tokens=0)
        else:
            restored_at = self._restored_at.pop(index, None)
            header = replace(header, restored_at=restored_at, is_carried=self.carries_outage(index, slot))
            del self._offline_steps[index]
        # The following steps build on this delta, so they are on time for the version that merges it.
        self._bases[index] = state.version + 1
        self._forecast.sent(index, state.version)
        sent = Sent(
            header=header,
            nbytes=sum(self.session.wire.merge.sizes(index, slot, chosen)) if header.steps else 0,
            began=time.monotonic(),
            submitted=completed(),
            resets=self.session.guard.resets,
            withheld=delta is None,
        )
        if delta is None:
            submit = partial(self._submit_empty, header)
        else:
            vouched = loop.loss_guard.verdict.vouched
            content = Content(delta, moments, state.version, state.anchor, vouched)
            submit = partial(self._submit, sent, content, earlier)
        loop.token_account.send(index, slot, header.tokens)
        self._uplink.begin(slot)
        sent.submitted = loop.data_path.submit(submit)
        self._sent[index] = sent
        counts = {"base": header.version, "steps": header.steps, "tokens": header.tokens}
        carried = {"is_carried": True} if header.is_carried else {}
        self.tape.write("send", step, fragment=index, **counts, **carried, asked=header.asked)

    def _submit(self, sent: Sent, content: Content, earlier: Sent | None) -> None:
        """Compute, measure, encode and upload a delta. Runs on the data path.

        Only a stopping island has an ``earlier`` delta of the fragment outstanding, and continues from its error feedback.
        """
        guard = self.session.guard
        wire = self.session.wire
        index = sent.header.fragment
        slot = sent.header.slot
        if earlier:
            wire.settle(index, earlier.header.slot, committed=False, counted=not earlier.abandoned)
        values = content.delta()
        assert values.spare is not None
        norm = guard.norm_of([values.spare], self.loop.fragments[index].buffer_edges)
        steps = sent.header.steps
        if earlier and earlier.report and self.loop.setup.config.codec.error_feedback:
            # The payload includes the compression error of a delta that may yet be rejected.
            norm = max(norm, earlier.report.norm)
            steps = max(steps, earlier.report.steps)
        sent.report = guard.report(index, norm, steps, content.version, [content.anchor], content.vouched)
        moments = {name: gathered(moment) for name, moment in content.moments.items()}
        flats = (values.spare, *moments.values())
        sent.header = replace(sent.header, finite=all(all(map_parts(is_finite, flat)) for flat in flats))
        payload = wire.encode(index, slot, values, **moments)
        write_behind.flush()  # the token account must have a delta before it leaves
        if slot < self.loop.clock.slots:
            self.transport.submit(replace(sent.header, guard=sent.report), payload)
        if self._stopping:  # free the error feedback, which the next incarnation computes again
            wire.settle(index, slot, committed=False, counted=False)

    def _submit_empty(self, header: Header) -> None:
        if header.slot < self.loop.clock.slots:
            self.transport.submit(header, torch.empty(0, dtype=torch.uint8))

    def withhold(self, index: int, step: int) -> None:
        """Send an empty delta if the slot needs it. Otherwise it would start the grace window before the others' deltas."""
        if self._has_peers and self.options.quorum == 1 and step < self.loop.clock.last_step:
            self.restart(index)
            # A replay must judge the loss in the same turns.
            self.tape.write(
                "send", step, fragment=index, base=self._bases[index], steps=0, tokens=0, asked={}
            )
        else:
            self.send(index, None, step)

    def restart(self, index: int) -> None:
        """Record that a fragment was overwritten with its anchor."""
        self._bases[index] = self.outer.states[index].version
        self._restored_at.pop(index, None)
        del self._offline_steps[index]

    # ---- stopping and resuming -------------------------------------------------------------------------------------

    def stop(self, step: int, can_send: bool) -> list[SavedDelta]:
        """Stop following the hub, and list the unmerged deltas. With ``can_send``, number the unsent ones."""
        loop = self.loop
        self._stopping = True
        self.transport.report(step, 0.0)  # slots wait only for islands with a step time
        self.follower.pause()
        loop.data_path.flush()
        sent = [each.header for each in self._sent.values() if each.header.finite and not each.abandoned]
        deltas = [
            SavedDelta(
                h.fragment, h.version, h.steps, h.tokens, h.slot, in_flight=True, restored_at=h.restored_at
            )
            for h in sent
        ]
        for i, state in enumerate(self.outer.states):
            number = self.number(i) if can_send and self.number(i) < loop.clock.slots else None
            base = min(self._bases[i], state.version)
            unsent = SavedDelta(
                i,
                base,
                loop.counters.steps[i],
                loop.counters.tokens[i],
                number,
                restored_at=self._restored_at.get(i),
            )
            deltas.append(unsent)
            # The checkpoint precedes the upload, and its account must already expect the receipt.
            if number is not None and unsent.steps:
                loop.token_account.send(i, number, unsent.tokens)
        return [delta for delta in deltas if delta.steps]

    def poll_uploads(self, began: float, give_up_at: float) -> bool | None:
        """Return True once a stopping island's uploads have ended, or at ``give_up_at`` (epoch seconds); else None."""
        has_ended = self.transport.await_uploads(began, POLL_S)
        if not has_ended and time.time() < give_up_at:
            return None
        if count := len(self.transport.uploading()):
            logger.warning("%d deltas did not reach the hub; they are sent when this island resumes", count)
        return True

    def encode_again(self, delta: SavedDelta, values: Gather, moments: dict[str, Gather]) -> None:
        """Advance the error feedback past a delta that was merged after the checkpoint."""
        assert delta.number is not None
        flat = {name: gathered(moment) for name, moment in moments.items()}
        self.session.wire.encode(delta.fragment, delta.number, values(), **flat)
        self.session.wire.settle(delta.fragment, delta.number, committed=False, counted=True)

    def resume(self, delta: SavedDelta) -> None:
        """Record that a fragment's unsent progress includes a delta from the checkpoint."""
        self._bases[delta.fragment] = min(delta.base, self._bases[delta.fragment])
        self._restored_at[delta.fragment] = self.outer.slot
        # A long outage ends the job, and the checkpoint does not say which steps the hub was away for.
        if is_carried(delta.steps, self.loop.own_interval(self.outer.slot)):
            self._offline_steps[delta.fragment] += delta.steps

    # ---- accounting ------------------------------------------------------------------------------------------------

    def _adopt(self, view: HubView, step: int) -> list[int]:
        """Make the view's state the island's outer state. Return the fragments whose anchor changed."""
        loop = self.loop
        old = self.outer
        heals = [update for update in view.updates if isinstance(update, Heal)]
        self.session.adopt(view.state)
        for previous, update in zip((None, *view.updates), view.updates, strict=False):
            if isinstance(update, Heal):
                loop.setup.trace.event("heal", **asdict(update))
                self.tape.write("heal", step)
            else:
                if isinstance(previous, Heal):  # the ledger may have no other record of the downloaded state
                    loop.data.moved_to(update.before)
                self.record(update, step)
        if heals:
            loop.data.moved_to(self.outer)
            loop.token_account.follow(self.outer)
            loop.count_lost("stale")
            # Samples that only the abandoned history has committed are free again.
            self._dropped |= loop.data.is_leased and have_diverged(old.describe(), self.outer.describe())
        if view.updates:
            loop.data.stepped(self.outer)
        # A state download skips the records that would name this island.
        for index, sent in list(self._sent.items()):
            if sent.submitted.done():
                sent.submitted.result()  # raises the data path's error
            sent.receipt = self.transport.receipt(sent.header.slot)
            if sent.receipt and sent.receipt.slot < self.outer.slot:
                self._settle(index, sent.receipt)
        return [i for i, state in enumerate(self.outer.states) if state.lineage != old.states[i].lineage]

    def record(self, replayed: Replayed, step: int) -> None:
        """Write a slot to the ledger, the events and the tape. Raises UserError after too many failed slots."""
        setup = self.loop.setup
        outcome = replayed.outcome
        index = self.loop.clock.fragment_of(outcome.slot)
        self._has_peers = any(island != setup.island for island in outcome.participants)
        withheld = self._withholds() and setup.island not in replayed.takers
        state = replayed.after.states[index]
        own = None
        if setup.island in replayed.takers and index in self._sent:
            staleness = replayed.before.states[index].version - self._sent[index].header.version
            sent = self._settle(index, replace(outcome, discount=self.options.discount(max(0, staleness))))
            self._forecast.merged(index, state.version)
            own = sent.report
            withheld = sent.withheld
            outcome = replace(outcome, bytes_sent=sent.nbytes, exchange_s=time.monotonic() - sent.began)
        self._write_ledger(replayed)
        self._trace(replayed, self.session.guard.with_withheld(outcome) if withheld else outcome, own)
        merged = {"participants": outcome.participants, "weights": outcome.weights, "digest": state.digest}
        adopted = {"asked": outcome.asked} if outcome.asked else {}
        self.tape.write("apply", step, slot=outcome.slot, takers=replayed.takers, **merged, **adopted)
        self.loop.failure_limit.record(outcome.status == "failed" and not outcome.empty, outcome.reason)

    def _trace(self, replayed: Replayed, outcome: Outcome, own: DeltaReport | None = None) -> None:
        setup = self.loop.setup
        index = self.loop.clock.fragment_of(outcome.slot)
        state = replayed.after.states[index]
        flush_s = self._uplink.upload_s * len(self.loop.fragments)
        trace_round(
            setup.trace,
            setup.config.method,
            index,
            state,
            outcome,
            self._stall_s,
            self.loop.data_path,
            flush_s=flush_s,
            **round_fields(own),
        )
        self._stall_s = 0.0

    def _write_ledger(self, replayed: Replayed) -> None:
        if replayed.outcome.status == "committed":
            before = replayed.before
            self.loop.data.committed(
                before.lineage, before.committed_positions(), replayed.after, replayed.outcome, DROPPED
            )

    def _settle(self, index: int, outcome: Outcome) -> Sent:
        """Account for a delta that a slot has merged or dropped. The next plan has the consequences for the model."""
        sent = self._sent.pop(index)
        counted = self.loop.setup.island in outcome.participants
        sent.submitted.result()
        self.transport.forget(sent.header.slot)
        self.session.wire.settle(index, outcome.slot, committed=counted, counted=counted)
        header = sent.header
        state = self.outer.states[index]
        self.loop.token_account.settle(
            index, header.slot, counted, state.version, state.lineage, outcome.discount
        )
        if counted:
            self._uplink.discounted(outcome.discount, len(self.loop.fragments))
        self.session.guard.settle(index, outcome, sent.report, sent.resets)
        if counted and state.version - header.version <= ON_TIME:
            self._uplink.merged_on_time()
        elif counted:
            self._uplink.merged_late()
        elif self.loop.setup.island in outcome.rejected:
            self._rejected = True
            self.loop.data.skip(header.positions)
            self.loop.count_lost("rejected", [index])
        elif self.loop.setup.island in outcome.contested:  # the next plan sees the other island's lease
            self.loop.count_lost("duplicate", [index])
        elif header.steps:
            logger.warning("slot %d dropped this island's delta, which %s", outcome.slot, DROPPED)
            if header.finite and outcome.failure is not Failure.OUTER_STEP_NOT_FINITE:
                # The samples were sound, so the next plan reads them again, unless an earlier plan has.
                self._dropped |= not sent.abandoned
                self.loop.count_lost("stale", [index])
            else:
                self.loop.data.skip(header.positions)
                self.loop.count_lost("non_finite", [index])
        return sent
