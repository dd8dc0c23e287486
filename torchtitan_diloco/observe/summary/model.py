"""What is known about a run. Islands send these structures to the hub as JSON, so new fields need defaults.

Times are seconds since the island's first event unless stated otherwise, so they do not depend on a site's clock.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta, Struct, field

from torchtitan_diloco.config.schema.monitoring import QUEUE_S, STARTUP_S, AlertsConfig
from torchtitan_diloco.observe.summary.watch import Watch
from torchtitan_diloco.observe.token_counts import TokenCounts
from torchtitan_diloco.store.migrations import records as migrations
from torchtitan_diloco.store.scores import Scored
from torchtitan_diloco.util.durations import usual_s

POINTS = 128
"""Default limit on the length of a curve."""
FULL_SOURCES = 32
"""The curves of more sources than this share the points of this many, so that a report to the hub stays small."""
LEAST_POINTS = 16
RECENT = 20
"""Number of merges that count as recent."""
LATEST = 3
"""Number of latest losses that are kept beside the thinned curves."""
LOSS_WINDOW = 1000
"""Steps between two copies of the token account, from which recent losses of work follow."""
FRESH_S = 60.0
"""Age up to which a stored state is taken for that of a running hub."""
UNVERSIONED = "0.3.0 or older"
"""Stands for the version in an event log or a stored report that has none."""
ACTIVE = ("starting", "training", "waiting", "healing", "unmerged")
"""The states of a running island. Only views use "unmerged"."""
STATES = (*ACTIVE, "silent", "down", "stopped", "failed", "out of data", "done", "retired", "unknown")

CAUSES = {
    "exchange": "waiting",
    "startup": "waiting",
    "checkpoint": "waiting",
    "heal": "healing",
    "crash": "down",
    "stopped": "stopped",
    "unresponsive": "down",
    "unmerged": "unmerged",
}
"""Cause of lost time -> its state on the timeline."""


BUCKETS = 256
"""Limit on the buckets of a `Timeline`."""


class Series[T](Struct):
    """A time series of bounded size, which halves its resolution when it is full.

    It has every ``stride``-th item, and always the latest. ``due`` counts the items until the next one that is kept.
    """

    items: list[T] = []
    latest: T | None = None
    stride: int = 1
    due: int = 1

    def add(self, item: T, limit: int, count: int = 1) -> None:
        """Add the last of ``count`` items, where ``count`` is at most ``due``. ``limit`` must be even."""
        self.latest = item
        self.due -= count
        if not self.due:
            self.items.append(item)
            if len(self.items) >= limit:
                self.items = self.items[1::2]
                self.stride = 2 * self.stride
            self.latest = None
            self.due = self.stride

    def all(self) -> list[T]:
        return self.items if self.latest is None else [*self.items, self.latest]

    def last(self) -> T | None:
        return self.items[-1] if self.latest is None and self.items else self.latest

    def pop(self) -> None:
        if self.latest is None:
            self.items.pop()
        self.latest = None


class Timeline(Struct):
    """Seconds lost, by cause and bucket. Bucket 0 starts at time 0, and the width doubles when all are in use."""

    width: Annotated[float, Meta(gt=0)] = 0.125
    lost: dict[str, dict[int, float]] = {}

    def add(self, cause: str, begin: float, end: float, sign: int = 1) -> None:
        """Attribute an interval to ``cause``; a ``sign`` of -1 takes that back."""
        if end <= begin:
            return
        if end > BUCKETS * self.width:
            self.extend(end)
        buckets = self.lost.setdefault(cause, {})
        first = int(begin / self.width)
        if begin >= 0 and end <= (first + 1) * self.width:
            buckets[first] = buckets.get(first, 0.0) + sign * (end - begin)
            return
        for index, seconds in self._split(max(begin, 0.0), end):
            buckets[index] = buckets.get(index, 0.0) + sign * seconds

    def extend(self, end: float) -> None:
        """Widen the buckets until they reach ``end``."""
        while end > BUCKETS * self.width:
            self.width *= 2
            for cause, old in self.lost.items():
                self.lost[cause] = {i // 2: old.get(i, 0.0) + old.get(i ^ 1, 0.0) for i in old}

    def totals(self) -> dict[str, float]:
        return {cause: max(0.0, sum(buckets.values())) for cause, buckets in self.lost.items()}

    def buckets(self, end: float) -> Iterator[tuple[float, float, dict[str, float]]]:
        """Yield the start, the length and the lost seconds of each bucket up to ``end``."""
        self.extend(end)
        for index, seconds in self._split(0.0, end):
            lost = {cause: buckets[index] for cause, buckets in self.lost.items() if index in buckets}
            yield index * self.width, seconds, lost

    def _split(self, begin: float, end: float) -> Iterator[tuple[int, float]]:
        index = int(begin / self.width)
        while begin < end:
            edge = min(end, (index + 1) * self.width)
            yield index, edge - begin
            index = index + 1
            begin = edge


class Totals(Struct, array_like=True, gc=False):
    """Cumulative counters. The difference between two samples gives exact means, however many were dropped."""

    t: float = 0.0
    step: int = 0
    tokens: int = 0
    loss_sum: float = 0.0
    losses: int = 0
    rounds: int = 0
    participants: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    stall_s: float = 0.0
    starts: int = 0


class Sample(Struct, array_like=True, omit_defaults=True, gc=False):
    """A measurement. ``value`` is None if it was not finite.

    A validation also records the island's counters and its latest committed slot.
    """

    t: float
    step: int
    value: float | None
    tokens: int | None = None
    bytes_sent: int = 0
    slot: int | None = None


class SourceLosses(Struct, array_like=True, gc=False):
    """A validation's loss on each of ``Summary.source_names``; None if it was not finite or the source was not scored."""

    t: float
    step: int
    slot: int | None
    values: list[float | None]


def source_points(sources: int, points: int = POINTS) -> int:
    """Return the even limit on the length of each source's curve, where other curves have ``points``."""
    shared = points * FULL_SOURCES // max(FULL_SOURCES, sources)
    return min(points, max(LEAST_POINTS, shared - shared % 2))


class Merge(Struct, array_like=True, gc=False):
    """A committed slot."""

    slot: int
    participants: tuple[int, ...]
    weights: tuple[float, ...]


class Fault(Struct):
    """An interruption, from the last sign of progress to the next logged step, if there is one.

    Attributes:
        is_planned: The island has stopped for its walltime or a signal, and not because something had failed.
    """

    t: float
    step: int
    kind: str
    reason: str = ""
    recovery_s: float | None = None
    is_planned: bool | None = None

    def __post_init__(self) -> None:
        if self.is_planned is None:
            self.is_planned = self.kind == "stopped" and migrations.is_planned(self.reason)


class Stage(Struct, frozen=True, omit_defaults=True):
    """One of a run's [[stages]].

    Attributes:
        number: From 2, because the sources' own weights are the first stage.
        at_tokens: The merged tokens at which it is due. Its settings apply about one sync interval later.
        weights: Those above 0, by the sources' names.
        step: The island's last step before it; None until it has begun.
        listed: The weights in its table, if it keeps those of the other sources. ``weights`` is then a forecast.
    """

    number: int
    at_tokens: int
    weights: dict[str, float]
    lr_scale: float | None = None
    sync_every: int | None = None
    step: int | None = None
    batch_scale: int | None = None
    listed: dict[str, float | str] | None = None


class Summary(Struct):
    """All incarnations of one island, up to the latest event at ``totals.t``.

    Attributes:
        origin: Epoch seconds of the first event, on the island's clock.
        reason: Why the island stopped, or its latest error.
        step_s: Seconds per step in the latest logging interval, including stalls.
        interval_s: Length of that interval; 0 until this incarnation has one.
        contributed: The latest slot that merged this island's update.
        landmarks: Times of some slots shared with other islands, for aligning clocks.
        repeated_s, repeated_tokens: Training time and tokens lost by resuming from an earlier step.
        validated_on: Token count and checksum of the latest validation's data, if known.
        branch_warnings: The state that the island could not take over from its initial checkpoint.
        held_out_sources: The latest validation's loss on each source, if it had several.
        held_out_weights: The sources' shares in that validation's loss; empty if those were the ``mixture``.
        losses_as_trained: Step of a kept validation with such shares -> its loss under the ``mixture`` of that time.
        source_names, source_losses: Each source's held-out curve.
        faults: The latest of ``fault_count`` faults.
        account: The island's token counts, if its method keeps them.
        contributions: Island -> fragment -> the latest two slots that merged its deltas.
        digest: The latest committed slot and its digest, unless the island has loaded another state since.
        alerts, hub_alerts: The current messages of the island and of its hub, by kind.
        optimizer: The inner optimizer's settings, as text.
        sync_every: The most steps that the island has had between two syncs; 0 if unknown.
        merge_t: When the island last saw a slot commit.
        merge_gaps, latest_step_s: The latest times between two such commits, and the latest values of ``step_s``.
        resumed_t: When it last started after a clean stop.
        peaks: The highest finite loss between each two points of ``history``, and its step.
        first_step, first_loss: The first logged step and its loss.
        latest_losses: The training losses logged last, without the first one and those of steps that the guard withholds.
        guard_state: "waiting" or "probation" while the guard withholds the island's progress, and else "healthy".
        validated_since: The first step that was validated on the current data.
        mixture: Each source's share in training, if there are several.
        mixed_since: The first step with these shares; 0 if they have never changed.
        mixed_losses: Step of the last validation before that change -> its loss under the new shares.
        earlier_accounts: The token counts of one and two ``LOSS_WINDOW`` ago.
        delta_norms: The norm of the island's own delta, over the latest slot of each fragment.
        outliers: The same at each of its outliers.
        skipped_steps: Those that ``semi_sync.guard.skip_bad_steps`` left without an update.
        rejections: Island -> how many of its deltas this one saw rejected, and the latest such slot.
        budget: The run's token budget and its merged tokens, as the island last saw them.
        configured_budget: The budget in the island's own configuration.
        stages: The run's [[stages]], as the island last saw them, without those that a branch has passed.
        rollbacks: The run's step after each rollback that the island has followed, by generation.
        package_version: That of the latest incarnation; "" if unknown.
        merge_tokens: Slot of ``merges`` -> the tokens of all its deltas and of the island's own. 0 stands for unknown.
        jobs_left: The jobs of its Slurm chain after the latest one; None if unknown.
        is_chain_stopped: Whether that chain was drained or cancelled. Unless the island has failed, that was on purpose.
        unmerged_s: Its training time without a merge, from its `unmerged` event until its work is merged again.
        weighting: The rule by which merges weigh deltas; "" if unknown.
        stride: The run's steps per step of the island with ``semi_sync.keep_pace``, and otherwise 0.
        lasting_stall: A finding with the cause and the remedy, if the island keeps waiting for its slots.
        sync_delay_s: The median time from sending a fragment to applying its result, over the island's recent merges.
        sync_phases_s: The median time of each phase of its latest job's recent syncs; see `sync_phases.usual_phases`.
        sync_period_s: The median time between two recent merges of the same fragment.
        run_steps, last_step: The run's ``training.steps``, and the island's own step at that end. None with a token
            budget, and before 0.6.0.
        rollback_times: When the island followed each of the ``rollbacks``.
        stage_times: When it first knew that each of the ``begun_stages`` had begun, by number.
        log_origin: The ``origin`` of the island's current log, if the summary also covers logs that the island has lost.
        unconfirmed_tokens: The tokens that were pending in those logs. They count as lost, but a hub may have merged them.
        nodes: Those of its latest Slurm job; 0 outside Slurm, and before 0.8.0.
        absent_publisher: The island that runs ``milestones.command``, while one of ``alerts`` says that it is absent.
        node_s, trained_node_s: The node-seconds of its Slurm jobs, and those of them in which it trained.
    """

    origin: float | None = None
    incarnation: str = ""
    method: str = ""
    site: str | None = None
    num_islands: Annotated[int, Meta(le=1 << 16)] = 0
    state: str = "unknown"
    reason: str = ""
    waiting_for: str = ""
    loss: float | None = None
    mfu: float | None = None
    step_s: float = 0.0
    step_tokens: int = 0
    interval_s: float = 0.0
    deadline: float | None = None
    checkpoint_t: float | None = None
    checkpoint_step: int | None = None
    contributed: int | None = None
    failed_slots: int = 0
    damaged_lines: int = 0
    repeated_s: float = 0.0
    fault_count: int = 0
    totals: Totals = field(default_factory=Totals)
    history: Series[Totals] = field(default_factory=Series)
    held_out: Series[Sample] = field(default_factory=Series)
    consensus: dict[str, Series[Sample]] = {}
    timeline: Timeline = field(default_factory=Timeline)
    merges: list[Merge] = []
    landmarks: dict[int, float] = {}
    faults: list[Fault] = []
    validated_on: tuple[int, int] | None = None
    branch_warnings: list[str] = []
    held_out_sources: dict[str, float | None] = {}
    repeated_tokens: int = 0
    account: TokenCounts | None = None
    contributions: dict[int, dict[int, tuple[int, int]]] = {}
    digest: tuple[int, str] | None = None
    alerts: dict[str, str] = {}
    milestone_step: int | None = None
    hub_alerts: dict[str, str] = {}
    absent_publisher: int | None = None
    optimizer: dict[str, str] = {}
    transport: str = ""
    sync_every: float = 0
    fragments: int = 1
    merge_t: float | None = None
    resumed_t: float | None = None
    merge_gaps: list[float] = []
    latest_step_s: list[float] = []
    first_step: int | None = None
    first_loss: float | None = None
    latest_losses: list[float | None] = []
    latest_held_out: list[Sample] = []
    validated_since: int = 0
    earlier_accounts: list[TokenCounts] = []
    delta_norms: Series[Sample] = field(default_factory=Series)
    outliers: Series[Sample] = field(default_factory=Series)
    rejections: dict[int, tuple[int, int]] = {}
    budget: tuple[Annotated[int, Meta(ge=1)], int] | None = None
    configured_budget: int | None = None
    rollbacks: dict[int, int] = {}
    package_version: str = ""
    merge_tokens: dict[int, tuple[int, int]] = {}
    skipped_steps: int = 0
    jobs_left: int | None = None
    unmerged_s: float | None = None
    weighting: str = ""
    sync_delay_s: float | None = None
    sync_period_s: float | None = None
    guard_state: str = "healthy"
    mixture: dict[str, float] = {}
    mixed_since: int = 0
    mixed_losses: dict[int, float] = {}
    run_steps: int | None = None
    last_step: int | None = None
    rollback_times: dict[int, float] = {}
    lasting_stall: str = ""
    stride: float = 0.0
    log_origin: float | None = None
    unconfirmed_tokens: int = 0
    nodes: int = 0
    node_s: float = 0.0
    trained_node_s: float = 0.0
    is_chain_stopped: bool = False
    peaks: list[tuple[float, int]] = []
    stages: list[Stage] = []
    stage_times: dict[int, float] = {}
    held_out_weights: dict[str, float] = {}
    losses_as_trained: dict[int, float] = {}
    source_names: list[str] = []
    source_losses: Series[SourceLosses] = field(default_factory=Series)
    sync_phases_s: dict[str, float] = {}

    @property
    def begun_stages(self) -> list[Stage]:
        """The stages that the run has adopted, in order."""
        return [stage for stage in self.stages if stage.step is not None]

    @property
    def last_slot(self) -> int:
        """The latest committed slot; -1 before the first."""
        return self.merges[-1].slot if self.merges else -1

    def delay_share(self) -> float | None:
        """Return the delay as a share of the sync interval. It exceeds 1 if the island misses rounds."""
        if self.sync_delay_s is None or self.sync_period_s is None or self.sync_period_s < 1e-6:
            return None
        return self.sync_delay_s / self.sync_period_s

    def usual_interval_s(self) -> float:
        """Return the usual time between syncs. Medians leave out the one step that waited through an outage."""
        return max(self.sync_every * usual_s(self.latest_step_s), usual_s(self.merge_gaps))

    def curve(self) -> list[Totals]:
        """Return the counters over time, from zero to their current values."""
        return [Totals(starts=1), *self.history.all(), self.totals]

    def peaks_by_point(self) -> dict[int, tuple[float, int]]:
        """Map the index of a point in ``curve`` to the highest of the ``peaks`` since the previous point."""
        steps = [point.step for point in self.curve()]
        return {bisect_left(steps, step): (loss, step) for loss, step in sorted(self.peaks)}

    def held_out_shares(self) -> tuple[float, ...]:
        """Return the shares that weigh the held-out loss, in the order of the sources' names."""
        shares = self.held_out_weights or self.mixture
        return tuple(shares.get(name, 0.0) for name in sorted(self.held_out_sources))

    def losses_by_source(self, losses: SourceLosses) -> dict[str, float | None]:
        """Name the values of one of ``source_losses``, which lack the sources that were added later."""
        return dict(zip(self.source_names, losses.values, strict=False))

    def name(self, island: int) -> str:
        return f"island {island} ({self.site})" if self.site else f"island {island}"

    def is_validated(self) -> bool:
        """Whether the island has validated since its latest step."""
        return (last := self.held_out.last()) is not None and last.step >= self.totals.step

    def stall_share(self) -> float | None:
        """Return the fraction of the island's time in the run that it spent blocked on exchanges."""
        lost = self.timeline.totals()
        present_s = self.totals.t - sum(lost.get(cause, 0.0) for cause in ("crash", "stopped", "startup"))
        return min(1.0, lost.get("exchange", 0.0) / present_s) if present_s > 1e-6 else None


class IslandReport(Struct):
    """A summary as seen now.

    Attributes:
        quiet_s: Seconds since the latest event.
        alive: Whether the island's heartbeat is current; None if that is unknown.
        delay_s: How much of ``quiet_s`` may be due to the reporting interval.
        retired: Whether the hub no longer has a token for the island.
        unmerged_s: Its training time without a merge, if the hub finds that too long or has dropped the island.
        queued_s: Seconds since `slurm submit` queued it again, if it has written no event since.
        queue_s, startup_s: The limits in [alerts], for a view without a hub.
        pending_scale: The `amend --lr-scale` that waits in its folder, if the guard has stopped it.
    """

    summary: Summary = field(default_factory=Summary)
    quiet_s: float = 0.0
    alive: bool | None = None
    delay_s: float = 0.0
    retired: bool = False
    unmerged_s: float | None = None
    queued_s: float | None = None
    queue_s: float = QUEUE_S
    startup_s: float = STARTUP_S
    pending_scale: float | None = None


class Outage(Struct):
    """An absence of the hub: its last heartbeat in epoch seconds, and the time until it was back."""

    at: float
    seconds: float


class HubReport(Struct):
    """The hub's view of itself at ``at``, in epoch seconds on its clock.

    Attributes:
        running: False once the hub has shut down cleanly.
        alerts: The current messages, by kind.
        pauses: The outages other than ``crashes``, in which the hub was shut down or frozen.
        is_done: Whether the run had ended, so that no island missed the hub afterwards.
    """

    at: float
    running: bool = True
    alerts: dict[str, str] = {}
    merge_age_s: float | None = None
    crashes: list[Outage] = []
    package_version: str = UNVERSIONED
    pauses: list[Outage] = []
    is_done: bool = False


class HubState(Struct):
    """The run according to its hub at ``at``, in epoch seconds on the hub's clock. Islands' reports may be far older.

    Attributes:
        merged_tokens: None if the hub has no outer state, as with gossip.
        budget_tokens: 0 without a budget.
        rollbacks: The run's step after each rollback, by generation.
        retired: The islands that took part and whose tokens were revoked.
        age_s: Seconds since ``at``.
        watches: The hub's watch of each island; empty before 0.5.0.
        cycles: Each island's usual time between two merges of a fragment.
        queue_s, startup_s: The limits in the hub's [alerts].
        is_done: Whether the run has had its last slot.
        inherited_tokens: The part of ``merged_tokens`` that a branch has from its run, and that no island's account has.
        pending_scale: The latest `amend --lr-scale` that waits at the hub.
    """

    at: float
    last_slot: int | None = None
    merged_tokens: int | None = None
    budget_tokens: int = 0
    rollbacks: dict[int, int] = {}
    retired: list[int] = []
    age_s: float = 0.0
    watches: dict[int, Watch] = {}
    cycles: dict[int, float] = {}
    queue_s: float = QUEUE_S
    startup_s: float = STARTUP_S
    is_done: bool = False
    inherited_tokens: int = 0
    pending_scale: float | None = None


class Run(Struct):
    """All islands of a run, and its hub if that is visible. An expected island without events has an empty report.

    Attributes:
        lighthouse_alert: The failure of a thread in the Lighthouse, if that shares the run's folder.
        marked: The islands as that Lighthouse knows them. They add the run's end, and alerts about the other sites.
        scores: Those of its milestones, oldest first.
    """

    name: str
    islands: dict[int, IslandReport] = {}
    hub: HubReport | None = None
    hub_state: HubState | None = None
    lighthouse_alert: str = ""
    marked: dict[int, IslandReport] = {}
    scores: list[Scored] = []

    def expect(self, count: int = 0) -> None:
        """Add the missing islands, up to ``count`` or the number that the others name, and sort by id."""
        count = max([count, *(report.summary.num_islands for report in self.islands.values())])
        self.islands = {
            i: self.islands.get(i, IslandReport()) for i in sorted({*range(count), *self.islands})
        }

    def set_limits(self, limits: AlertsConfig) -> None:
        """Judge the islands by the [alerts] of the run's file, unless a hub has its own."""
        for report in self.islands.values():
            report.queue_s = limits.queue_s
            report.startup_s = limits.startup_s

    def summaries(self) -> dict[int, Summary]:
        """Return the summaries of the islands that have events."""
        return {i: report.summary for i, report in self.islands.items() if report.summary.origin is not None}

    def rollbacks(self) -> dict[int, int]:
        """Return the run's step after each rollback that an island or the hub has followed, by generation."""
        followed = {key: step for one in self.summaries().values() for key, step in one.rollbacks.items()}
        return followed | (self.hub_state.rollbacks if self.hub_state else {})

    def current_hub_state(self) -> HubState | None:
        """Return the hub's state, unless it has none or is a stored copy that is older than an island's latest event."""
        state = self.hub_state
        if state is None or state.merged_tokens is None:
            return None
        return state if all(state.age_s <= self.islands[i].quiet_s for i in self.summaries()) else None

    def watch_of(self, island: int) -> Watch | None:
        """Return the hub's watch of an island, unless it is an old copy and the island has a later event."""
        state = self.hub_state
        if state is None or state.age_s > max(FRESH_S, self.islands[island].quiet_s):
            return None
        return state.watches.get(island)

    @property
    def hub_version(self) -> str | None:
        return None if self.hub is None else self.hub.package_version

    @property
    def method(self) -> str:
        return next((one.method for one in self.summaries().values() if one.method), "")
