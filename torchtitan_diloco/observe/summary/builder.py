"""Fold an island's events into a summary. The result does not depend on how the events are batched."""

import math
from collections.abc import Iterable
from itertools import groupby
from typing import Any, get_args

from msgspec import Struct, field
from msgspec.structs import replace

from torchtitan_diloco.config.traits import method_traits, transport_traits
from torchtitan_diloco.observe.scores import mixture_loss
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.model import (
    ACTIVE,
    LATEST,
    LOSS_WINDOW,
    POINTS,
    RECENT,
    UNVERSIONED,
    Fault,
    Merge,
    Sample,
    Series,
    SourceLosses,
    Summary,
    Totals,
    source_points,
)
from torchtitan_diloco.observe.summary.timing import DelayMeter, NodeMeter, StallMeter
from torchtitan_diloco.outer.history.amendments import SYNC_EVERY
from torchtitan_diloco.store.events import ALL_REJECTED, MILESTONE_COMMAND, NOT_JOINED, describe_wait

TEXT_LIMIT = 500  # characters
LANDMARKS = 128
LOSS_DIGITS = 4  # of each source's curve
FROZEN_S, FROZEN_INTERVALS = 10.0, 10
"""A gap without events counts as lost time if it exceeds both this many seconds and this many logging intervals."""
REORDER_S = 1.0
"""Threads may write events slightly out of order. A larger step back in time is a change of clock."""
HANDLERS = {kind: f"_{kind.__name__.lower()}" for kind in get_args(records.Known)}
UNTIMED = {
    records.Job,
    records.Account,
    records.Budget,
    records.Stages,
    records.Skip,
    records.Mixture,
    records.Guard,
}
"""The events that do not move the island's clock. One from within a step would hide a gap between steps."""
SURVIVABLE = ("fork", "checkpoint", "amend")


class SummaryBuilder(Struct):
    """Keeps ``summary`` up to date, with at most ``points`` samples per curve.

    Its fields are its whole state, so that ``island_log`` can store it and a later process can continue.
    """

    island: int
    points: int = POINTS
    summary: Summary = field(default_factory=Summary)
    zero: float = 0.0
    """Epoch seconds of time 0 on the clock of the latest event."""
    jobs_at_start: int | None = None
    """``Summary.jobs_left`` as the latest job has counted them."""
    _joined: bool = False
    _async_checkpoint: bool = False
    _lost_count: bool = False  # whether a restart lost part of the trainer's token count
    _previous_t: float = 0.0
    _contributed_t: float = 0.0
    _stepped_t: float | None = None  # of this incarnation's latest `inner` event
    _booked_t: float = 0.0  # earlier time is accounted for
    _booked_s: float = 0.0  # the part of the next slot's stall that is already on the timeline
    _norms: dict[int, float] = {}  # of each fragment's latest delta
    _unmerged_t: float = 0.0  # earlier unmerged training is on the timeline
    _job_end: float | None = None  # the deadline in the latest `start` event
    _delay: DelayMeter = field(default_factory=lambda: DelayMeter(0))
    _stalls: StallMeter = field(default_factory=lambda: StallMeter(0))
    _nodes: NodeMeter = field(default_factory=NodeMeter)

    def __post_init__(self) -> None:
        self._delay.island = self._stalls.island = self.island

    def add(self, events: Iterable[records.Record]) -> None:
        group: Any
        for kind, group in groupby(events, type):
            if kind is records.Inner:
                steps = list(group)
                self._inner(steps)
                self._nodes.add(steps[-1], self.summary)
                continue
            handle = getattr(self, HANDLERS[kind])
            for event in group:
                if kind in UNTIMED:
                    handle(event)
                else:
                    handle(event, self._advance(event))
                    self._nodes.add(event, self.summary)
        self._delay.update(self.summary)
        self._nodes.update(self.summary)
        self.summary.lasting_stall = self._stalls.finding

    def _advance(self, event: records.Record) -> float:
        """Move to the event's time, which never decreases, and return it."""
        summary, totals = self.summary, self.summary.totals
        if summary.origin is None:
            summary.origin = self.zero = event.t
        self._previous_t, t = totals.t, event.t - self.zero
        if t > totals.t:
            totals.t = t
        elif t < totals.t - REORDER_S:
            self.zero = event.t - totals.t
        return totals.t

    # ---- training --------------------------------------------------------------------------------------------------

    def _job(self, event: records.Job) -> None:
        self._nodes.add(event, self.summary)

    def _budget(self, event: records.Budget) -> None:
        self.summary.budget = event.tokens, event.merged
        self.summary.configured_budget = event.configured

    def _skip(self, event: records.Skip) -> None:
        self.summary.skipped_steps += event.count

    def _guard(self, event: records.Guard) -> None:
        self.summary.guard_state = event.state[:TEXT_LIMIT]
        self.summary.latest_losses = []

    def _account(self, event: records.Account) -> None:
        counts = event.counts
        earlier = self.summary.earlier_accounts
        if counts.steps >= (earlier[-1].steps if earlier else 0) + LOSS_WINDOW:
            earlier[:] = [*earlier[-1:], replace(counts, sent=[])]
        self.summary.account = counts

    def _inner(self, events: list[records.Inner]) -> None:
        """Add consecutive `inner` events. They make up most of a log, so evenly timed ones are added in bulk."""
        previous, shortest, longest = events[0].t, math.inf, 0.0
        for event in events[1:]:  # faster than min and max on these short lists
            gap, previous = event.t - previous, event.t
            if gap < shortest:
                shortest = gap
            if gap > longest:
                longest = gap
        even, at = shortest >= 0 and not _is_freeze(longest, shortest), 0
        while at < len(events):
            batch = events[at : at + (self.summary.history.due if even else 1)]
            self._resume_training(batch[0], self._advance(batch[0]))
            self._train(batch)
            at += len(batch)

    def _resume_training(self, event: records.Inner, t: float) -> None:
        summary = self.summary
        if not self._joined:  # not all methods write a `join` event
            self._joined = True
            self._go_back(event.step - (event.steps or 1))
        if self._stepped_t is None:
            self._unmerged_t = t
        usual_s = summary.interval_s
        if usual_s and _is_freeze(t - self._previous_t, usual_s):
            summary.timeline.add("unresponsive", self._previous_t, t - usual_s)
        if summary.faults and summary.faults[-1].recovery_s is None:
            summary.faults[-1].recovery_s = t - summary.faults[-1].t
        summary.state, summary.waiting_for = "training", ""

    def _train(self, batch: list[records.Inner]) -> None:
        summary, totals, last = self.summary, self.summary.totals, batch[-1]
        before = batch[-2].t - self.zero if len(batch) > 1 else self._stepped_t
        self._stepped_t = self._booked_t = t = self._advance(last)
        summary.interval_s = 0.0 if before is None else t - before
        if summary.unmerged_s is not None:
            summary.unmerged_s += self._book_unmerged(self._unmerged_t, t)
        summary.loss, summary.mfu = last.loss, last.mfu
        if is_first := summary.first_step is None:
            summary.first_step, summary.first_loss = batch[0].step, batch[0].loss
        if summary.guard_state == "healthy":
            summary.latest_losses += [event.loss for event in batch[max(is_first, len(batch) - LATEST) :]]
        summary.latest_step_s += [event.seconds for event in batch[-LATEST:]]
        del summary.latest_losses[:-LATEST], summary.latest_step_s[:-LATEST]
        summary.step_s, summary.step_tokens = last.seconds, last.tokens
        summary.deadline = last.deadline - self.zero if last.deadline else summary.deadline
        step, steps, loss_sum, losses = totals.step, 0, totals.loss_sum, len(batch)
        counted = step
        highest, highest_step = -math.inf, 0
        for event in batch:
            if event.loss is None:
                losses -= 1
            else:
                loss_sum += event.loss
                if event.loss >= highest:
                    highest, highest_step = event.loss, event.step
            if event.steps:  # the step number jumped, so the event says how many steps were trained
                steps += step - counted + event.steps
                counted = step = event.step
            elif event.step > step:
                step = event.step
        totals.step, totals.loss_sum = step, loss_sum
        totals.losses += losses
        totals.tokens += last.tokens * (steps + step - counted)
        if losses:
            self._add_peak(highest, highest_step)
        summary.history.add(replace(totals), self.points, len(batch))

    def _add_peak(self, loss: float, step: int) -> None:
        summary = self.summary
        kept_step = summary.history.items[-1].step if summary.history.items else 0
        if summary.peaks and summary.peaks[-1][1] > kept_step:
            summary.peaks[-1] = max(summary.peaks[-1], (loss, step))
            return
        if len(summary.peaks) >= self.points:  # the history has been thinned out
            summary.peaks = [peak for _, peak in sorted(summary.peaks_by_point().items())]
        summary.peaks.append((loss, step))

    def _unlogged_tokens(self, step: int) -> int:
        """Return the tokens from the latest `inner` event to ``step``. For an island that skips steps, it is an estimate."""
        summary = self.summary
        return summary.step_tokens * int(max(0, step - summary.totals.step) / max(1.0, summary.stride))

    def _trained_to(self, step: int) -> None:
        totals = self.summary.totals
        if step > totals.step:
            totals.tokens += self._unlogged_tokens(step)
            totals.step = step

    def _go_back(self, step: int) -> None:
        """Discard the progress after ``step``, if any. Time and traffic stay spent."""
        summary, totals = self.summary, self.summary.totals
        if step >= totals.step:
            return
        if (validated := summary.held_out.last()) and validated.step > step:
            summary.held_out_sources = {}
        curves: list[Series[Any]] = [summary.history, summary.held_out, *summary.consensus.values()]
        curves += [summary.delta_norms, summary.outliers, summary.source_losses]
        for series in curves:
            while (last := series.last()) is not None and last.step > step:
                series.pop()
        summary.peaks = [peak for peak in summary.peaks if peak[1] <= step]
        summary.latest_losses, self._norms = [], {}
        summary.latest_held_out = [sample for sample in summary.latest_held_out if sample.step <= step]
        summary.validated_since = min(summary.validated_since, step + 1)
        if summary.mixed_since > step:  # the island reports its earlier mixture again
            summary.mixture = {}
        summary.mixed_since = min(summary.mixed_since, step + 1)
        if (summary.milestone_step or 0) > step:
            summary.milestone_step = None
        kept, steps = summary.curve()[-2], totals.step - step
        summary.repeated_s += min(steps * summary.step_s, totals.t - kept.t)
        repeated = min(totals.tokens - kept.tokens, steps * summary.step_tokens)
        summary.repeated_tokens += repeated
        totals.tokens -= repeated
        totals.step, totals.loss_sum, totals.losses = step, kept.loss_sum, kept.losses

    def _branch(self, event: records.Branch, t: float) -> None:
        self.summary.branch_warnings = [warning[:TEXT_LIMIT] for warning in event.warnings]

    def _validation(self, event: records.Validation, t: float) -> None:
        summary, totals = self.summary, self.summary.totals
        tokens = totals.tokens + self._unlogged_tokens(event.step)
        slot = summary.merges[-1].slot if summary.merges else None
        summary.held_out_sources = {name: score.loss for name, score in event.sources.items()}
        summary.held_out_weights = _shares(event.weights)
        # Up to 0.6.0, the event's own loss weighed the sources by their sizes.
        loss = event.loss if event.weights else self._mixed_loss() or event.loss
        sample = Sample(t, event.step, loss, tokens, totals.bytes_sent, slot)
        self._add_source_losses(sample)
        summary.held_out.add(sample, self.points)
        summary.latest_held_out = [*summary.latest_held_out, sample][-LATEST:]
        data = (event.tokens, event.checksum) if event.tokens else None
        if summary.validated_on not in (None, data):
            summary.validated_since = event.step
        summary.validated_on = data
        summary.mixed_losses.pop(event.step, None)
        self._add_loss_as_trained(event.step, self._mixed_loss() if event.weights else None)

    def _add_loss_as_trained(self, step: int, loss: float | None) -> None:
        summary = self.summary
        losses = summary.losses_as_trained
        losses.pop(step, None)
        if loss is not None:
            losses[step] = loss
        if len(losses) > self.points + LATEST:  # the curve has been thinned out
            kept = {sample.step for sample in (*summary.held_out.all(), *summary.latest_held_out)}
            summary.losses_as_trained = {at: value for at, value in losses.items() if at in kept}

    def _add_source_losses(self, sample: Sample) -> None:
        summary = self.summary
        if not (losses := summary.held_out_sources):
            return
        names = summary.source_names = list(dict.fromkeys([*summary.source_names, *losses]))
        values = [value and round(value, LOSS_DIGITS) for value in map(losses.get, names)]
        point = SourceLosses(sample.t, sample.step, sample.slot, values)
        summary.source_losses.add(point, source_points(len(names), self.points))

    def _mixture(self, event: records.Mixture) -> None:
        """Begin a new comparison of losses if the shares change, from the latest validation under the new shares."""
        summary = self.summary
        shares = _shares(event.weights)
        is_unchanged = summary.mixture in ({}, shares)
        summary.mixture = shares
        if is_unchanged:
            return
        summary.mixed_since = max(1, event.step)
        loss = self._mixed_loss()
        summary.mixed_losses = {latest.step: loss for latest in summary.latest_held_out[-1:] if loss}
        summary.validated_since = min(summary.mixed_losses, default=summary.mixed_since)

    def _stages(self, event: records.Stages) -> None:
        summary = self.summary
        known = summary.stage_times
        summary.stages = event.stages
        summary.stage_times = {
            one.number: known.get(one.number, summary.totals.t) for one in summary.begun_stages
        }

    def _mixed_loss(self) -> float | None:
        """Return the latest validation's loss under the current shares; None without finite losses by source."""
        losses = self.summary.held_out_sources
        finite = {name: loss for name, loss in losses.items() if loss is not None}
        return mixture_loss(finite, self.summary.mixture) if finite == losses else None

    def _checkpoint(self, event: records.Checkpoint, t: float) -> None:
        self.summary.checkpoint_t, self.summary.checkpoint_step = t, event.step
        if self.summary.alerts.pop("checkpoint", None) == self.summary.reason:
            self.summary.reason = ""
        if not self._async_checkpoint and event.step >= self.summary.totals.step:
            self._book("checkpoint", t - event.seconds, t)

    def _milestone(self, event: records.Milestone, t: float) -> None:
        self.summary.milestone_step = event.step

    # ---- exchanges -------------------------------------------------------------------------------------------------

    def _round(self, event: records.Round, t: float) -> None:
        summary, totals, stall_s = self.summary, self.summary.totals, event.stall_s or 0.0
        summary.method = event.method or summary.method
        totals.bytes_sent += event.bytes_sent
        totals.bytes_received += event.bytes_received
        if self._joined:
            totals.stall_s += stall_s
            summary.timeline.add("exchange", t - stall_s + self._booked_s, t)
            self._booked_t, self._booked_s = t, 0.0
            self._end_wait()
        if event.local_delta_norm is not None:
            self._add_norm(event.fragment, event.local_delta_norm, t, event.step)
        for island in event.rejected:
            summary.rejections[island] = summary.rejections.get(island, (0, 0))[0] + 1, event.round
        if not event.committed:
            summary.failed_slots += not event.empty
            return
        if summary.merge_t is not None:
            summary.merge_gaps = [*summary.merge_gaps, t - summary.merge_t][-LATEST:]
        summary.merge_t = t
        self._delay.add(event, t, summary)
        traits = method_traits(summary.method)
        if traits.shared_anchor and not traits.hub_clock:
            self._stalls.add(event, t, summary)
            summary.stride = event.stride or 0.0
        totals.rounds += 1
        totals.participants += len(event.participants)
        # A gossip island's event has only its own tokens.
        own = event.tokens if traits.gossip else event.local_steps * summary.step_tokens
        summary.merges.append(Merge(event.round, event.participants, event.weights))
        summary.merge_tokens[event.round] = event.tokens, own
        if len(summary.merges) > RECENT:
            summary.merge_tokens.pop(summary.merges.pop(0).slot, None)
        summary.digest = (event.round, event.digest) if event.digest else None
        for island in event.participants:
            slots = summary.contributions.setdefault(island, {})
            before = slots.get(event.fragment, (-1, -1))[1]
            slots[event.fragment] = before if before < event.round else -1, event.round
        if self.island in event.participants:
            summary.contributed, self._contributed_t = event.round, t
            summary.unmerged_s = None
            if len(event.participants) > 1:
                self._add_landmark(event.round, t)

    def _unmerged(self, event: records.Unmerged, t: float) -> None:
        if event.action == "merged":
            self.summary.unmerged_s = None
        else:
            self._book_unmerged(max(t - event.seconds, self._unmerged_t), t)
            self.summary.unmerged_s = max(event.seconds, self.summary.unmerged_s or 0.0)

    def _book_unmerged(self, begin: float, end: float) -> float:
        """Show an interval as training that is not merged, and return its length."""
        self.summary.timeline.add("unmerged", begin, end)
        self._unmerged_t = end
        return end - begin

    def _add_norm(self, fragment: int, norm: float, t: float, step: int) -> None:
        is_complete = fragment in self._norms or len(self._norms) + 1 >= self.summary.fragments
        self._norms[fragment] = norm
        if is_complete:
            self.summary.delta_norms.add(Sample(t, step, math.hypot(*self._norms.values())), self.points)

    def _outlier(self, event: records.Outlier, t: float) -> None:
        others = (norm for fragment, norm in self._norms.items() if fragment != event.fragment)
        norm = None if event.norm is None else math.hypot(event.norm, *others)
        self.summary.outliers.add(Sample(t, event.step, norm), self.points)

    def _amend(self, event: records.Amend, t: float) -> None:
        old, new = event.changes.get(SYNC_EVERY, (1, 1))
        if isinstance(old, int) and isinstance(new, int) and new > old > 0:
            self.summary.sync_every *= new / old

    def _alert(self, event: records.Alert, t: float) -> None:
        alerts = self.summary.hub_alerts if event.source == "hub" else self.summary.alerts
        alerts.pop(event.kind, None)
        if event.kind == MILESTONE_COMMAND and event.source != "hub":
            self.summary.absent_publisher = event.absent_publisher
        if event.message:
            alerts[event.kind] = event.message[:TEXT_LIMIT]

    def _add_landmark(self, slot: int, t: float) -> None:
        """Keep the latest slots and those divisible by high powers of two, so that islands keep the same ones."""
        marks = self.summary.landmarks
        marks[slot] = t
        if len(marks) > LANDMARKS:
            for dropped in sorted(list(marks)[:-RECENT], key=lambda n: n & -n)[: LANDMARKS // 2]:
                del marks[dropped]

    def _consensus(self, event: records.Consensus, t: float) -> None:
        for name, value in (("js", event.js), ("l2", event.l2), ("cosine", event.cosine)):
            if value is not None:
                self.summary.consensus.setdefault(name, Series()).add(
                    Sample(t, event.step, value), self.points
                )

    def _waiting(self, event: records.Waiting, t: float) -> None:
        summary = self.summary
        if summary.state in ACTIVE:
            summary.state = "healing" if event.is_download else "waiting"
            wait = {"for": event.target, "why": event.why, "brief": event.brief}
            summary.waiting_for = describe_wait(wait)[:TEXT_LIMIT]
        self._booked_s += self._book(self._wait_cause(), event.since - self.zero if self._joined else 0.0, t)

    def _heal(self, event: records.Heal, t: float) -> None:
        summary, begin = self.summary, t - event.seconds
        summary.totals.bytes_received += event.bytes
        summary.digest = None
        if self._joined:
            self._fault(self._contributed_t, "fell behind")
            summary.totals.step = max(summary.totals.step, event.step)
            if method_traits(summary.method).hub_clock:
                return  # downloaded in the background
        else:
            self._book("startup", 0.0, begin)
        # `waiting` events may have booked part of the download.
        overlap_s = min(self._booked_s, max(0.0, self._booked_t - begin))
        summary.timeline.add(self._wait_cause(), self._booked_t - overlap_s, self._booked_t, sign=-1)
        self._booked_t -= overlap_s
        self._booked_s += self._book("heal", begin, t) - overlap_s
        self._end_wait()

    def _wait_cause(self) -> str:
        return "exchange" if self._joined else "startup"

    def _end_wait(self) -> None:
        if self.summary.state in ACTIVE:
            self.summary.state, self.summary.waiting_for = "training", ""

    def _book(self, cause: str, begin: float, end: float) -> float:
        """Attribute the part of an interval that is not accounted for to ``cause``, and return its length."""
        begin, self._booked_t = max(begin, self._booked_t), max(end, self._booked_t)
        self.summary.timeline.add(cause, begin, end)
        return max(0.0, end - begin)

    # ---- starting and stopping -------------------------------------------------------------------------------------

    def _start(self, event: records.Start, t: float) -> None:
        summary = self.summary
        if summary.state in ACTIVE:
            self._stop("down", "")
        # Another deadline means another Slurm job. However the last one ended, the island has been queued since.
        is_new_job = event.deadline is not None and event.deadline != self._job_end
        self._job_end = event.deadline
        self._book(outage_cause(summary.state), 0.0, self._previous_t if is_new_job else t)
        self._book("stopped", 0.0, t)
        if summary.state in ("stopped", "done"):
            summary.resumed_t = t
        summary.totals.starts += 1
        # A hub that can be reached again must not send an alert about the previous job.
        kept = [ALL_REJECTED] if transport_traits(event.transport).uses_hub else [ALL_REJECTED, NOT_JOINED]
        summary.alerts = {kind: text for kind, text in summary.alerts.items() if kind in kept}
        summary.hub_alerts = {}
        summary.guard_state = "healthy"
        summary.optimizer = event.optimizer
        summary.transport, summary.fragments = event.transport, event.fragments
        summary.package_version = event.package_version[:TEXT_LIMIT] or UNVERSIONED
        # The event has the configured interval, which an amendment may have raised.
        summary.sync_every = max(event.sync_every, summary.sync_every)
        self._lost_count |= summary.totals.step > (summary.checkpoint_step or 0)
        summary.incarnation, summary.num_islands = event.incarnation, event.num_islands
        summary.method, summary.site = event.method or summary.method, event.site
        summary.state, summary.reason, summary.interval_s = "starting", "", 0.0
        summary.deadline = event.deadline and event.deadline - self.zero
        summary.jobs_left = self.jobs_at_start = event.jobs_left
        summary.run_steps = event.run_steps
        summary.last_step = event.last_step
        summary.weighting = event.weighting
        self._delay.start(event)
        self._stalls = StallMeter(self.island, event)
        self._joined, self._stepped_t, self._booked_s = False, None, 0.0
        self._async_checkpoint = event.async_checkpoint

    def _join(self, event: records.Join, t: float) -> None:
        self.summary.alerts.pop(NOT_JOINED, None)
        self.summary.alerts.pop(ALL_REJECTED, None)  # the job raises it again if the run has not changed
        self._book("startup", 0.0, t)
        self._go_back(event.step)
        self.summary.totals.step = event.step
        self._joined, self._booked_s, self._contributed_t = True, 0.0, t
        self._end_wait()

    def _rewind(self, event: records.Rewind, t: float) -> None:
        if event.generation in self.summary.rollbacks:  # it has crashed before its first save since
            return
        if event.generation:
            self.summary.rollbacks[event.generation] = event.to
            self.summary.rollback_times[event.generation] = t
        self.roll_back(event.step)

    def roll_back(self, step: int) -> None:
        """Discard the history after ``step``, on purpose."""
        summary = self.summary
        if step < summary.totals.step:
            self._go_back(step)
            point, before = summary.curve()[-2], summary.curve()[-3:][0]
            losses = point.losses - before.losses
            summary.loss = (point.loss_sum - before.loss_sum) / losses if losses > 0 else None
            summary.budget, self._lost_count = None, True  # until the island reports its merged tokens again
        stages = [one if (one.step or 0) <= step else replace(one, step=None) for one in summary.stages]
        self._stages(records.Stages(t=summary.totals.t, stages=stages))
        if (summary.checkpoint_step or 0) > step:
            summary.checkpoint_t = summary.checkpoint_step = None
        summary.merges, summary.contributed, summary.contributions, summary.digest = [], None, {}, None
        summary.rejections, summary.merge_tokens = {}, {}

    def _drain(self, event: records.Drain, t: float) -> None:
        self._trained_to(event.step)
        self._stop("stopped", event.reason, event.is_planned)
        self._booked_t = t

    def _leave(self, event: records.Leave, t: float) -> None:
        if event.reason == "failure" and self.summary.state in ACTIVE:
            self._stop("down", "")

    def _error(self, event: records.Error, t: float) -> None:
        if event.kind in SURVIVABLE:
            self.summary.reason = event.message[:TEXT_LIMIT]
            if event.kind in ("checkpoint", "fork"):  # until the next save, and the next start
                self.summary.alerts[event.kind] = self.summary.reason
        else:
            self._book_queue(t)
            self._stop("failed" if event.kind == "config" else "down", event.message)

    def _book_queue(self, t: float) -> None:
        """Account for the wait for a job that has failed before it could write a `start` event."""
        summary = self.summary
        is_later_job = summary.deadline is not None and t > summary.deadline
        if is_later_job or summary.state in ("stopped", "done"):
            self._book("stopped", 0.0, t)

    def _end(self, event: records.End, t: float) -> None:
        self._trained_to(event.step)
        self.summary.state, self.summary.waiting_for, self._booked_t = "done", "", t
        self.summary.unmerged_s = None
        self._limit_tokens(event.tokens)

    def _limit_tokens(self, tokens: int) -> None:
        """Apply the trainer's own count, which excludes skipped steps that no `inner` event reported."""
        summary = self.summary
        if tokens and not self._lost_count:
            points: list[Totals | Sample] = [*summary.curve(), *summary.held_out.all()]
            for point in (*points, *summary.latest_held_out):
                point.tokens = min(point.tokens or 0, tokens)

    def _stop(self, state: str, reason: str, is_planned: bool | None = False) -> None:
        summary = self.summary
        summary.state, summary.reason, summary.waiting_for = state, reason[:TEXT_LIMIT], ""
        self._fault(self._booked_t, outage_cause(state), summary.reason, is_planned)

    def _fault(self, t: float, kind: str, reason: str = "", is_planned: bool | None = False) -> None:
        """Record a fault, unless the island has not yet recovered from the previous one."""
        faults = self.summary.faults
        if faults and faults[-1].recovery_s is None:
            faults[-1].reason = faults[-1].reason or reason
        else:
            self.summary.fault_count += 1
            faults.append(Fault(t, self.summary.totals.step, kind, reason, is_planned=is_planned))
            del faults[: -self.points]


def _shares(weights: dict[str, float]) -> dict[str, float]:
    total = sum(weights.values()) or 1.0
    return {name: round(weight / total, 9) for name, weight in weights.items()}


def _is_freeze(gap_s: float, usual_s: float) -> bool:
    return gap_s > FROZEN_S and gap_s > FROZEN_INTERVALS * usual_s


def outage_cause(state: str) -> str:
    """Return the cause of the time lost while an island is not running."""
    if state in ("stopped", "done", "retired", "out of data"):
        return "stopped"
    return "unresponsive" if state == "silent" else "crash"
