"""The data assignment of ``data.assignment = "elastic"``: apply the gateway's choice of leases on all ranks."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol, cast

from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import LeaseWalk, Spans
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.outer.history.stages import (
    Mixture,
    by_run_name,
    is_stage,
    mean_share,
    mixtures,
)
from torchtitan_diloco.outer.samples.leases import FULL, Pool, parse_name
from torchtitan_diloco.outer.samples.places import Block
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.assignment import HEALED, DataAssignment, DataMove, SampleFeed, Sharing
from torchtitan_diloco.semi_sync.data.lease_holder import LeaseHolder
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.tape import has_bounded_leases

BARRIER_TERM = 4
"""Sync intervals for which leases last if slots wait for all members. An island that misses one loses its progress anyway."""
STALE_MARGIN = 2
"""With a hub that schedules the slots, the sync intervals by which leases outlast ``max_staleness``."""
RESERVE_DELTAS = 2.5
"""Leases hold at least the samples of this many deltas, because an island learns of a grant up to two deltas later."""
DUPLICATE = "the samples of island {} were leased to another"

EPOCH_SHARE = 0.25
"""The part of the rest of an epoch for which a lease may last."""
BOUNDED_EPOCHS = 4
"""Later epochs of a source leave the term alone. Otherwise a tiny source would keep it short for the whole run."""
PACE_WINDOW = 4
"""Sync intervals over which the run's pace is averaged."""
_TOKENS = "/tokens"  # the key of the merged tokens among those of the sources, which have no slash

SHARE_ALERT = "share"
MIN_SHARE_READ = 0.5
"""The part of a share that must be read, or of the island's part of the run that must be over, before a pace is trusted."""
MIN_SHARE_BEGUN = 0.1
"""Below this part of its share, a source takes its pace from the one that has had the most weight."""
CORPUS_LAG = 0.9
"""The whole corpus has text to offer if it is read less than this many times as far as the share."""


class LeaseTerm:
    """Chooses the term of an island's leases, so that no text is repeated while other text is unread.

    A lease keeps its samples from the other islands until it expires, also while its island is queued or gone. They would
    pass it and begin the next epoch. The term therefore shrinks with the time that is left of the epoch and of the budget.
    Only the requests change, and every member computes the table from them.

    The gateway's training thread follows the run's pace from one header to the next. Terms and times are numbers of
    committed slots.

    Args:
        longest: The term far from any end.
        has_delays: Whether the run goes on while the island's delta is on its way.

    Attributes:
        pace: The samples of each source that the run commits per slot.
    """

    def __init__(self, fragments: int, longest: int, *, has_delays: bool) -> None:
        self._fragments = fragments
        self._longest = longest
        self._has_delays = has_delays
        self.pace: dict[str, float] = {}
        self._turn = 0
        self._counts: dict[str, int] = {}
        self._sent: dict[int, int] = {}  # the turn of each fragment's last header in this job
        self._cycles = [2.0 * fragments] * fragments  # the time between two headers of each fragment

    @property
    def shortest(self) -> int:
        """The term that lasts until the island has learned of its next grant, which takes up to two headers."""
        cycle = max(self._cycles) if self._has_delays else self._fragments / 2
        return min(self._longest, round(2 * cycle) + self._fragments + 1)

    def observe(self, outer: OuterState, fragment: int, pools: Mapping[str, Pool]) -> None:
        """Update the estimates when a fragment's header is written."""
        turn = outer.leases.turn if outer.leases else 0
        counts = {source: pool.count_consumed() for source, pool in pools.items()}
        counts[_TOKENS] = outer.merged_tokens
        if turn < self._turn:  # a rollback or a fork
            self._counts = {}
        self.pace = {name: self._updated_pace(name, count, turn) for name, count in counts.items()}
        self._counts = counts
        self._turn = turn
        if fragment in self._sent:
            cycle = self._cycles[fragment]
            gap = max(self._fragments, turn - self._sent[fragment])
            # Limit the growth, because a gap may be an outage.
            self._cycles[fragment] = max((cycle + gap) / 2, min(gap, 3 * cycle))
        self._sent[fragment] = turn

    def _updated_pace(self, name: str, count: int, turn: int) -> float:
        if name not in self._counts:
            return count / turn if turn else 0.0
        slots = turn - self._turn
        unexpected = count - self._counts[name] - self.pace[name] * slots
        return max(
            0.0, self.pace[name] + unexpected / max(1, slots, min(turn, PACE_WINDOW * self._fragments))
        )

    def choose(
        self,
        outer: OuterState,
        pools: Mapping[str, Pool],
        masks: Mapping[str, int],
        expected: Mapping[str, float],
    ) -> int:
        """Return the term to ask for.

        Args:
            masks: The island's shards of each source.
            expected: The pace if all known islands trained as fast as this one. Any of them may leave its queue.
        """
        terms = [float(self._longest)]
        for source, pool in pools.items():
            epoch, left = pool.rest_of_epoch(masks[source])
            if epoch < BOUNDED_EPOCHS and expected[source]:
                terms.append(EPOCH_SHARE * left / max(self.pace[source], expected[source]))
        budget = AgreedBudget.of(outer.amendments).tokens
        if budget and self.pace[_TOKENS]:
            terms.append((budget - outer.merged_tokens) / self.pace[_TOKENS] / FULL)
        return max(self.shortest, int(min(terms)))

    def state(self) -> dict[str, Any]:
        return {"turn": self._turn, "counts": self._counts, "pace": self.pace, "cycles": list(self._cycles)}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._turn = int(state["turn"])
        self._counts = dict(state["counts"])
        self.pace = dict(state["pace"])
        self._cycles = list(state["cycles"])


class ShareWatch:
    """Raises an alert before an island has read all that its site stores of a corpus, while other text is unread.

    It extrapolates the use of each divided source to the end of the run, by the weights of the stages. Only the gateway's
    training thread uses it.

    Attributes:
        begun: The run's progress at the island's first header, and the samples of each share that were read by then.
            The pace since then includes the site's time in the queue, but not that before it joined.
        offered: The progress at the latest header, and the progress since ``begun`` weighted by each source's share of
            the mixture. The island reads a source in proportion to that.
    """

    def __init__(self, sources: Sequence[Source], paths: Mapping[str, str], trace: Trace) -> None:
        # The part with the fewest samples per shard is the first to repeat.
        self._sizes = {
            source.name: len(source.present) * min(part.samples / part.shards for part in source.parts)
            for source in sources
            if source.parts
        }
        self._paths = paths
        self._trace = trace
        self._short: list[str] = []
        self.begun: dict[str, tuple[float, int]] = {}
        self.offered: dict[str, tuple[float, float]] = {}

    def observe(
        self,
        pools: Mapping[str, Pool],
        masks: Mapping[str, int],
        progress: float,
        ahead: Sequence[Mixture],
    ) -> None:
        """Raise or clear the alert.

        Args:
            progress: The finished part of the run, from 0 to 1.
            ahead: The present mixture, and those of the later stages.
        """
        used = {}
        paces = {}  # the samples that the island reads for each unit of ``offered``
        for source, size in self._sizes.items():
            pool = pools[source]
            blocks = pool.consumed().blocks(Block(masks[source], 0))
            read = sum(pool.layout.size(block) for block in blocks if block.mask)
            used[source] = read / size
            if offered := self._offer(source, progress, read, ahead[0].shares.get(source, 0.0)):
                paces[source] = (read - self.begun[source][1]) / offered
        short = {}
        for source, size in self._sizes.items() if paces else ():
            since = self.begun[source][0]
            if used[source] < MIN_SHARE_READ and progress - since < MIN_SHARE_READ * (1 - since):
                continue
            # A source that a later stage brings in has no pace of its own yet.
            has_pace = source in paces and used[source] >= MIN_SHARE_BEGUN
            model = source if has_pace else max(paces, key=lambda name: self.offered[name][1])
            at_end = used[source] + paces[model] * mean_share(ahead, source) * (1 - progress) / size
            overall = pools[model].count_consumed() / pools[model].layout.samples
            if at_end > 1 and overall < CORPUS_LAG * min(used[model], 1):
                short[source] = (
                    f"{used[source]:.0%} of its share of {self._paths[source]} is read, and at this pace it needs "
                    f"{at_end:.0%} of that share"
                )
        self._report(short)

    def _offer(self, source: str, progress: float, read: int, share: float) -> float:
        """Update ``begun`` and ``offered``, and return the latter's sum."""
        since, _ = self.begun.get(source, (progress, read))
        latest, offered = self.offered.get(source, (since, 0.0))
        offered = max(0.0, offered + share * (progress - latest))
        if progress <= since:  # also after a rollback or a higher budget
            self.begun[source] = progress, read
            offered = 0.0
        self.offered[source] = progress, offered
        return offered

    def _report(self, short: Mapping[str, str]) -> None:
        if list(short) != self._short:
            self._short = list(short)
            remedy = (
                "; it would repeat text while other text is unread, so give it a larger share "
                "(docs/guides/data.md#give-a-site-more)"
            )
            self._trace.alert(SHARE_ALERT, "; ".join(short.values()) + remedy if short else "")


class LeaseFeed(SampleFeed, Protocol):
    """A loader that reads from ``leases`` once they are assigned."""

    leases: LeaseWalk
    batches_per_step: int


class Demand:
    """Estimates the inner steps that a decoupled island takes while every fragment commits once, from its deltas.

    They exceed the sync interval if the hub skips intervals, and fall short of it on a slow island. Only the
    gateway's training thread updates the estimate.
    """

    def __init__(self, fragments: int) -> None:
        self._fragments = fragments
        # The turn and the estimate of each fragment's last delta.
        self._latest: dict[int, tuple[int, float]] = {}

    def update(self, fragment: int, steps: int, turn: int, interval: int) -> float:
        if fragment in self._latest:
            since, previous = self._latest[fragment]
            estimate = steps / max(1, (turn - since) / self._fragments)
        else:  # the delta covers only the slots so far
            estimate = min(interval, steps * self._fragments / (len(self._latest) + 1))
            previous = estimate
        self._latest[fragment] = turn, estimate
        # Limit the growth, because the first delta after an outage includes all the steps made during the outage.
        return min(estimate, 2 * max(1, previous))


class LeasedData(DataAssignment):
    """The leases that one island reads. The method's checkpoint holds their positions; the loader's does not.

    Every rank's training thread has one. The gateway chooses the spans to read from the outer state's lease table, and
    broadcasts them. Progress on samples that the table gives to another island is discarded, so no sample is merged twice.
    """

    is_leased = True

    def __init__(self, setup: Setup, fragments: int, live_config: LiveConfig) -> None:
        config = setup.config
        feed = cast(LeaseFeed, setup.feed)
        if not hasattr(feed, "leases") or not feed.holds():
            raise UserError(
                f'data.assignment = "elastic": island {setup.island} has no shard to read; give it [[data.sources]] '
                "with samples in the shards that are `present`"
            )
        super().__init__(feed, setup.ledger, setup.group, setup.island, config.num_islands)
        self._lease_feed = feed
        self._walk = feed.leases
        hub_clock = config.traits.hub_clock
        intervals = config.decoupled.max_staleness + STALE_MARGIN if hub_clock else BARRIER_TERM
        self._fragments = fragments
        self._longest = intervals * fragments
        self._demand = Demand(fragments) if hub_clock else None
        self._holder = LeaseHolder(
            setup.island, config.num_islands, self._walk.layouts, feed.holds(), self._longest
        )
        self._term = LeaseTerm(fragments, self._longest, has_delays=hub_clock)
        self._drain = setup.drain
        self._trains_during_slots = hub_clock or config.overlap > 0
        paths = {name: about["path"] for name, about in feed.describe()["sources"].items()}
        self._watch = ShareWatch(self._walk.sources, paths, setup.trace)
        self._live_config = live_config
        tape = config.decoupled.replay
        self.has_bounded_leases = not tape or has_bounded_leases(tape, setup.island)
        self._stops: dict[str, int] = {}
        self._taken = self._walk.taken  # samples read, as of the last call of ``stepped``
        self._per_step = 0  # samples
        self._step: int | None = None  # the latest that this job has begun
        self._skipped_steps = 0  # by this job, since its step has last gone back

    @property
    def sharing(self) -> Sharing:
        return Sharing.LEASES

    def move(
        self, move: DataMove, outer: OuterState | None, present: Collection[int], *, has_open_slots: bool
    ) -> bool:
        self.meet(present)
        if outer:
            self.moved_to(outer)
        if move is DataMove.REREAD:
            self.reread(outer, HEALED.format(self._island), has_open_slots=has_open_slots)
            return True
        if move is DataMove.GIVE_UP:
            return False
        return self.follow(outer)

    def after_slot(self, outer: OuterState | None, outcome: Outcome, *, discarded: bool) -> bool:
        self._skip_if_failed(outer, outcome, discarded=discarded)
        if outcome.status == "committed":  # nothing else changes the table
            return self.follow(outer)
        return True

    def may_send_ahead(self, outer: OuterState | None) -> bool:
        # Claimed samples are checked against the table, which the pending slots may change.
        return bool(self._group.broadcast(outer and self.is_secure(outer)))

    def meet(self, present: Collection[int]) -> None:
        self._holder.meet(present)

    def moved_to(self, outer: OuterState) -> None:
        if self._ledger is not None:
            table = outer.leases and outer.leases.description
            self._ledger.head(
                outer.lineage, outer.slot, outer.tokens_total, outer.committed_positions(), table
            )

    def is_valid(self, outer: OuterState) -> bool:
        return self._holder.is_valid(outer, self._walk.positions())

    def is_secure(self, outer: OuterState) -> bool:
        return self._holder.is_secure(outer, self._walk.positions())

    def follow(self, outer: OuterState | None) -> bool:
        return self._apply(outer, self.choose_spans(outer) if outer else None)

    def choose_spans(self, outer: OuterState) -> Spans | None:
        return self._holder.spans(outer, self._walk.positions()) if self.is_valid(outer) else None

    def read_spans(self, outer: OuterState | None, spans: Spans | None) -> None:
        if spans is not None:
            self._assign_spans(spans)
            self.stepped(outer)

    def restart(self, outer: OuterState | None, in_flight: Mapping[str, int], cause: str) -> None:
        self.redistributed = False
        if self._ledger is not None:
            self._ledger.drop(cause)
        self._apply(outer, self._holder.restart(outer, in_flight, self._skipped) if outer else None)

    def seek(self, outer: OuterState | None, kept: Mapping[str, int], cause: str = "") -> None:
        """Continue from the positions of restored progress."""
        if outer is None:
            self._apply(outer, None)
        elif self._holder.is_valid(outer, kept):
            self._apply(outer, self._holder.spans(outer, kept))
        else:  # the next plan discards the restored progress
            self._apply(outer, self._spans() | {name: (end, end) for name, end in kept.items()})

    def _apply(self, outer: OuterState | None, spans: Spans | None) -> bool:
        """Read the gateway's ``spans`` on all ranks. Return False, and change nothing, if they are None."""
        spans = self._group.broadcast(spans)
        self.read_spans(outer, spans)
        return spans is not None

    def _assign_spans(self, spans: Spans) -> None:
        self._walk.assign(spans)
        self._stops = {name: stop for name, (_, stop) in spans.items()}
        self._skipped = {name: end for name, end in self._skipped.items() if name in spans}

    def _spans(self) -> dict[str, tuple[int, int]]:
        return {name: (position, self._stops[name]) for name, position in self._walk.positions().items()}

    def positions(self) -> dict[str, int]:
        """Return the positions of the leases with uncommitted samples."""
        return {
            name: end for name, (_, end) in self._holder.uncommitted(None, self._walk.positions()).items()
        }

    def _read(self, outer: OuterState) -> dict[str, tuple[int, int]]:
        return self._holder.uncommitted(outer.leases, self._walk.positions())

    def before_step(self, outer: OuterState | None, step: int) -> None:
        # The step outlasts a kill, a heal and a purge, and goes back only with the model. Within a job, the steps that
        # the island skips are left out, because each gap in the sequence would add to the error of the sources' shares.
        if self._step is not None and step >= self._step:
            self._skipped_steps += max(0, step - self._step - 1)
        else:
            self._skipped_steps = 0
        self._step = step
        self._walk.seek((step - 1 - self._skipped_steps) * self._lease_feed.batches_per_step)
        # Keep a rare source's first samples out of the grants that a pending header has asked for.
        if unread := self._unread():  # the same on all ranks
            self._apply(outer, self._holder.moved_claims(outer, self._spans(), unread) if outer else None)

    def _unread(self) -> set[str]:
        """Return the sources in the mixture of which the island has only claims, and has read none."""
        unread = {source for source, share in self._walk.shares().items() if share}
        for name, position in self._walk.positions().items():
            lease = parse_name(name)
            if position or lease.claim is None:
                unread.discard(lease.source)
        return unread

    def stepped(self, outer: OuterState | None) -> None:
        read = self._walk.taken - self._taken
        self._per_step = read or self._per_step  # a new assignment also calls this, without a step
        self._taken = self._walk.taken
        super().stepped(outer)

    def header(
        self, outer: OuterState, fragment: int = 0, steps: int = 0, interval: int = 0
    ) -> dict[str, Any]:
        nominal = interval
        if self._demand is not None:
            interval = max(1, round(self._demand.update(fragment, steps, outer.turn, interval)))
        term = self._longest
        if self.has_bounded_leases:
            term = self._bound_term(outer, fragment, self._per_step * max(nominal, interval))
        # Ask for the samples of one term of the leases, so that the reserve lasts through an outage of that length.
        samples = self._per_step * interval * term / self._fragments
        if term < self._longest:  # a short term leaves no room for a low estimate
            samples = max(samples, RESERVE_DELTAS * steps * self._per_step)
        wanted = {source: share * samples for source, share in self._walk.shares().items()}
        request = self._holder.request(outer, self._spans(), wanted)
        if self._trains_during_slots:
            self._holder.expect_grants(outer, request, self._unread())
        self._watch.observe(
            self._holder.pools(outer), self._holder.masks, _progress(outer), self._ahead(outer)
        )
        fields = super().header(outer)
        # A restart may have moved a position back to the end of its lease.
        skipped = {name: min(end, fields["positions"][name]) for name, end in fields["skipped"].items()}
        return fields | {"skipped": skipped, "guest": not self.is_secure(outer), "lease": request}

    def _ahead(self, outer: OuterState) -> list[Mixture]:
        """Return the mixtures of the rest of the run, by the run's names of the sources."""
        mixture = self._live_config.mixture(outer.amendments, outer.inherited_tokens)
        merged = outer.merged_tokens
        # The island reads by a stage's weights only some slots after its threshold.
        weights = {merged: self._walk.shares()}
        changed = [each for each in outer.amendments if WEIGHTS in each.changes]
        if changed and is_stage(changed[-1]):
            weights[merged] = by_run_name(changed[-1].new_value(WEIGHTS), mixture.run_names)
        for at_tokens, later in mixture.later_weights.items():
            weights[max(merged, at_tokens)] = by_run_name(later, mixture.run_names)
        return mixtures(mixture.plan, weights, AgreedBudget.of(outer.amendments).tokens)

    def _bound_term(self, outer: OuterState, fragment: int, per_interval: int) -> int:
        """Choose the term of the next request, for an island that reads ``per_interval`` samples in a sync interval."""
        holder = self._holder
        pools = holder.pools(outer)
        per_slot = holder.islands * per_interval / self._fragments
        expected = {source: share * per_slot for source, share in self._walk.shares().items()}
        self._term.observe(outer, fragment, pools)
        term = self._term.choose(outer, pools, holder.masks, expected)
        # The site that follows may be far faster. Where slots wait for all members, the longest term is short enough.
        if term < self._longest and self._demand is not None and self._drain.reason:
            term = self._term.shortest
        holder.set_term(term, {source: self._term.pace[source] * self._term.shortest for source in pools})
        return term

    def state(self) -> dict[str, Any]:
        spans = list(self._spans().items())  # a list keeps the order of reading
        leases = {
            "spans": spans,
            "per_step": self._per_step,
            "pace": self._term.state(),
            "shares": self._watch.begun,
            "offered": self._watch.offered,
            **self._holder.state(),
        }
        return super().state() | {"leases": leases}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``. If the checkpoint has no leases, the run switches to them at the next join."""
        self.redistributed = "leases" not in state
        if self.redistributed:
            return
        leases = state["leases"]
        self._skipped = {str(name): int(end) for name, end in state["skipped"].items()}
        self._holder.restore(leases)
        if "pace" in leases:  # since 0.8.0
            self._term.restore(leases["pace"])
        self._watch.begun = dict(leases.get("shares", {}))
        self._watch.offered = dict(leases.get("offered", {}))
        self._per_step = int(leases["per_step"])
        spans = {name: (int(position), int(stop)) for name, (position, stop) in leases["spans"]}
        self._assign_spans(spans)

    def compare_founders(self, stored: int | None) -> None:
        """Leases do not depend on the number of islands."""


def _progress(outer: OuterState) -> float:
    """Return the finished part of the run, by its token budget or else by its slots."""
    if budget := AgreedBudget.of(outer.amendments).tokens:
        return outer.merged_tokens / budget
    return outer.slot / outer.clock.amended(outer.amendments).slots if outer.clock else 0.0
