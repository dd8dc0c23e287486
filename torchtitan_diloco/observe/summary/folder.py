"""Assemble the view of a run from its folders: the islands' event logs, and the reports that a hub stores.

A hub stores its own report and state, and one file per island with its copy of that island's report. Only the ``save_*``
functions, which are for the hub, write to the folder.
"""

import logging
import multiprocessing
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from pathlib import Path

import msgspec
import tomli
from msgspec.structs import replace

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.chain_record import is_chain_stopped, read_chain
from torchtitan_diloco.observe.summary.builder import SummaryBuilder, outage_cause
from torchtitan_diloco.observe.summary.island_log import IslandLog
from torchtitan_diloco.observe.summary.model import (
    LATEST,
    POINTS,
    HubReport,
    HubState,
    IslandReport,
    Run,
    Sample,
    Series,
    SourceLosses,
    Summary,
    Timeline,
    Totals,
    source_points,
)
from torchtitan_diloco.observe.token_counts import TokenCounts, total_counts
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.store.amendment_requests import unsent_scale
from torchtitan_diloco.store.events import ALL_REJECTED
from torchtitan_diloco.store.folder import ANY_ISLAND, HubPaths, IslandPaths, RunPaths
from torchtitan_diloco.store.migrations import records as migrations
from torchtitan_diloco.store.milestones import tokens_in
from torchtitan_diloco.store.rollbacks import Snapshot, newest_request, requested_rollbacks
from torchtitan_diloco.store.scores import load_scores, not_rolled_back, one_history
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

PARALLEL_BYTES = 32 << 20
"""Unread bytes of event logs above which several processes read them."""
PROCESSES = 4

MOST_LOGS = 4
"""The earlier logs that are kept apart. A late report from one of them, or its return from a backup, counts only once."""


class NotARun(UserError):
    """The path holds neither events nor a hub's reports."""


class RunFolder:
    """A run folder. For islands at other sites it uses the reports stored by a hub, if there is one here."""

    def __init__(self, path: Path, points: int = POINTS, now: Callable[[], float] = time.time) -> None:
        self._path = path
        self._points = points
        self._now = now
        self._logs: dict[int, IslandLog] = {}

    def read(self) -> Run:
        """Return the run, which is valid until the next call. Raises UserError."""
        try:
            self._update()
            stored = load_reports(self._path) | load_reports(RunPaths(self._path).hub)
            now = self._now()
            for i, log in self._logs.items():
                # The hub's copy may have the history of a log that the island has lost.
                report = log.report(now)
                stored[i] = stored[i].followed_by(now, report) if i in stored else Received(now, report)
            islands = dict(self._awaited(now)) | {i: received.aged(now) for i, received in stored.items()}
            homes = [self._path, RunPaths(self._path).hub, *RunPaths(self._path).island_folders().values()]
            scores = one_history(one for home in homes for one in load_scores(home))
        except OSError as error:
            raise UserError(f"{error.filename or self._path} cannot be read: {error.strerror}") from None
        path = self._path.resolve()
        named = path.parent if path.name == RunPaths.hub and not self._logs else path
        run = Run(os.fsencode(named.name).decode(errors="replace"), islands, scores=scores)
        run.hub = load_hub_report(RunPaths(self._path).hub, now) or load_hub_report(self._path, now)
        run.hub_state = load_hub_state(RunPaths(self._path).hub, now) or load_hub_state(self._path, now)
        with suppress(OSError):  # the file exists only after a failure
            run.lighthouse_alert = RunPaths(self._path).lighthouse_alert.read_text(errors="replace")
        run.expect()
        self._add_configuration(run)
        self._add_corrections(run)
        known = {island: max(one.rollbacks, default=0) for island, one in run.summaries().items()}
        reconcile(run, requested_rollbacks(self._path))
        with suppress(UserError):  # the island that follows a damaged request reports it
            if request := newest_request(self._path):
                _count_from(run, request, known)
        if not run.islands:
            raise NotARun(f"{self._path} has no {ANY_ISLAND.events}; {self._remedy()}")
        return run

    def _awaited(self, now: float) -> Iterator[tuple[int, IslandReport]]:
        """Yield the islands that were submitted here, and whose first job has not written an event."""
        for island, folder in RunPaths(self._path).island_folders().items():
            chain = read_chain(folder)
            if island not in self._logs and chain.at:
                is_paused = is_chain_stopped(folder)
                reason = "paused before its first job" if is_paused else "its first job has not started"
                summary = Summary(state="stopped", reason=reason, is_chain_stopped=is_paused)
                queued_s = max(1.0, now - chain.at)
                yield island, IslandReport(summary, queued_s=queued_s, queue_s=chain.queue_s)

    def _remedy(self) -> str:
        if os.path.exists(self._path):
            for parent in self._path.resolve().parents[:3]:
                if RunPaths(parent).island_folders():
                    return f"give the run's folder, {parent}"
        elif re.fullmatch(r"[^/]+:\d+", str(self._path)):
            return f"for a hub, write http://{self._path} or https://{self._path}"
        return "give the folder of a run that has started, <job.dump_folder>/<job.name>, or its hub's URL"

    def _update(self) -> None:
        logs = self._logs = {
            island: self._logs.get(island) or IslandLog(folder, island, self._points)
            for island, folder in RunPaths(self._path).island_folders().items()
            if IslandPaths(folder).events.exists()
        }
        for log in logs.values():
            log.resume()
        if _worth_forking(logs.values()):
            processes = min(PROCESSES, len(logs), os.cpu_count() or 1)
            with ProcessPoolExecutor(processes, multiprocessing.get_context("fork")) as pool:
                self._logs = dict(zip(logs, pool.map(IslandLog.update, logs.values()), strict=True))
        else:
            for log in logs.values():
                log.update()

    def _add_corrections(self, run: Run) -> None:
        for island, folder in RunPaths(self._path).island_folders().items():
            report = run.islands.get(island)
            if report and ALL_REJECTED in report.summary.alerts:
                report.pending_scale = unsent_scale(folder)

    def _add_configuration(self, run: Run) -> None:
        """Fill in what the events of older versions lack. Only `run` writes config.toml, so it is optional."""
        with suppress(OSError, ValueError, LookupError, TypeError):  # the file may have any content
            config = tomli.loads(RunPaths(self._path).config.read_text("utf-8-sig"))
            run.expect(int(config["semi_sync"]["num_islands"]))
            sites = {table["id"]: str(table.get("site", "")) for table in config.get("islands", ())}
            for island, report in run.islands.items():
                report.summary.site = report.summary.site or sites.get(island) or None
                report.summary.method = report.summary.method or str(config["semi_sync"]["method"])


def _worth_forking(logs: Collection[IslandLog]) -> bool:
    safe = threading.active_count() == 1
    return safe and len(logs) > 1 and sum(log.backlog() for log in logs) > PARALLEL_BYTES


def read_folders(*paths: Path) -> Run:
    """Combine the folders that one run has at several sites, leaving out those without events. Raises UserError."""
    views = []
    for path in paths:
        with suppress(NotARun):
            views.append(RunFolder(path).read())
    return combine(views)


def combine(views: Sequence[Run]) -> Run:
    """Combine several views of one run, taking each island from the view that knows the most about it."""
    run = Run(views[0].name if views else "")
    for view in views:
        for island, report in view.islands.items():
            reports = (run.islands.get(island, report), report)
            run.islands[island] = max(reports, key=_knowledge)
    run.hub = max(filter(None, (view.hub for view in views)), key=lambda hub: hub.at, default=None)
    states = filter(None, (view.hub_state for view in views))
    run.hub_state = max(states, key=lambda state: state.at, default=None)
    run.lighthouse_alert = max((view.lighthouse_alert for view in views), default="")
    run.scores = one_history(one for view in views for one in view.scores)
    run.expect()
    reconcile(run)
    return run


def _knowledge(report: IslandReport) -> tuple[float, bool, bool]:
    summary = report.summary
    return summary.totals.t, summary.state != "unknown", bool(summary.package_version)


class Received(msgspec.Struct):
    """A report and its arrival, in epoch seconds on the hub's clock.

    Attributes:
        earlier: The last summaries of the logs that the island has lost, oldest first.
    """

    at: float
    report: IslandReport
    earlier: list[Summary] = []

    def aged(self, now: float) -> IslandReport:
        """Return the report as of ``now``, with the history of the earlier logs."""
        summary = joined_summary([*self.earlier, self.report.summary])
        return replace(self.report, summary=summary, quiet_s=self.report.quiet_s + max(0.0, now - self.at))

    def followed_by(self, at: float, report: IslandReport) -> "Received":
        """Return the island's next report, which keeps this one if it is of another log."""
        return Received(at, report, earlier_logs([*self.earlier, self.report.summary], report.summary.origin))


def save_report(hub_folder: Path, island: int, received: Received) -> None:
    """Raises OSError."""
    _save(HubPaths(hub_folder).island_report(island), received)


def load_reports(hub_folder: Path) -> dict[int, Received]:
    """Return the readable reports by island."""
    found = {}
    for island, path in HubPaths(hub_folder).island_reports().items():
        if received := _load(path, Received):
            found[island] = received
    for summary in (received.report.summary for received in found.values()):
        if summary.absent_publisher is None:
            summary.absent_publisher = migrations.absent_publisher(summary.alerts.values())
    return found


def save_hub_report(hub_folder: Path, report: HubReport) -> None:
    """Raises OSError."""
    _save(HubPaths(hub_folder).own_report, report)


def load_hub_report(hub_folder: Path, now: float | None = None) -> HubReport | None:
    """Return the report if there is a readable one. With ``now``, the age of its merge is brought up to date."""
    report = _load(HubPaths(hub_folder).own_report, HubReport)
    if report is not None and now is not None and report.merge_age_s is not None:
        report.merge_age_s += max(0.0, now - report.at)
    return report


def save_hub_state(hub_folder: Path, state: HubState) -> None:
    """Raises OSError."""
    _save(HubPaths(hub_folder).run_report, state)


def load_hub_state(hub_folder: Path, now: float) -> HubState | None:
    """Return the state as of ``now`` if there is a readable one."""
    state = _load(HubPaths(hub_folder).run_report, HubState)
    return state and replace(state, age_s=max(0.0, now - state.at))


def _save(path: Path, content: msgspec.Struct) -> None:
    path.parent.mkdir(exist_ok=True)
    write_whole(path, [msgspec.json.encode(content)])


def _load[T](path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError) as error:
        logger.warning("ignoring %s: %s", path, error)
        return None


def reconcile(run: Run, requested: Iterable[Rollback] = ()) -> None:
    """Correct the reports and the scores by the rollbacks, and mark the islands that the hub finds retired or unmerged."""
    steps = {rollback.generation: rollback.step for rollback in requested} | run.rollbacks()
    run.scores = not_rolled_back(run.scores, steps)
    for island, summary in run.summaries().items():
        followed = max(summary.rollbacks, default=0)
        if missed := {generation: step for generation, step in steps.items() if generation > followed}:
            after = rolled_back(island, summary, min(missed.values()))
            after.rollbacks = summary.rollbacks | missed
            run.islands[island] = replace(run.islands[island], summary=after)
    for island in run.islands.keys() & (run.hub_state.retired if run.hub_state else ()):
        run.islands[island] = replace(run.islands[island], retired=True)
    for island, report in run.islands.items():
        if (watch := run.watch_of(island)) and watch.is_unmerged:
            run.islands[island] = replace(report, unmerged_s=watch.unmerged_s)


def _count_from(run: Run, request: Snapshot, followed: Mapping[int, int]) -> None:
    """Give a requested rollback's tokens to the hub and the islands that have yet to follow it.

    ``followed`` has the latest generation that each island has followed.
    """
    rollback = request.rollbacks[-1]
    merged = tokens_in(request.outer, request.files)
    budget = AgreedBudget.of(agreed_in(request.outer)).tokens
    if run.hub_state and max(run.hub_state.rollbacks, default=0) < rollback.generation:
        run.hub_state = replace(
            run.hub_state,
            last_slot=rollback.slot - 1 if rollback.slot else None,
            merged_tokens=merged,
            budget_tokens=budget,
            rollbacks={each.generation: each.step for each in request.rollbacks},
            is_done=False,
        )
    for island, summary in run.summaries().items():
        if budget and followed[island] < rollback.generation:
            summary.budget = budget, merged  # `reconcile` has made this summary a copy


def rolled_back(island: int, summary: Summary, step: int) -> Summary:
    """Return a copy without the steps after ``step``. Its token counts are an estimate from the steps."""
    builder = SummaryBuilder(island)
    builder.summary = after = deepcopy(summary)
    if step >= summary.totals.step:
        return after
    builder.roll_back(step)
    after.state = "stopped" if summary.state == "done" else summary.state
    if (counts := after.account) is not None:
        discarded = summary.totals.tokens - after.totals.tokens
        lost = max(counts.pending, min(discarded, counts.merged + counts.pending))
        counts.merged -= lost - counts.pending
        counts.lost["rollback"] = counts.lost.get("rollback", 0) + lost
        counts.sent = []
    return after


def earlier_logs(logs: Sequence[Summary], origin: float | None) -> list[Summary]:
    """Return what to keep of an island's ``logs`` when the one that began at ``origin`` is its current one."""
    kept = [log for log in logs if log.origin not in (None, origin)]
    if len(kept) > MOST_LOGS:
        return [joined_summary(kept[:2]), *kept[2:]]
    return kept


def joined_summary(logs: Sequence[Summary]) -> Summary:
    """Return the last summary, with the counts, curves and faults of the earlier ones before its own.

    An island begins a new log, and thus a new summary, when it has lost its folder.
    """
    return reduce(_continued, logs)


def _source_losses(
    names: Sequence[str], past: Summary, now: Summary, offset_s: float
) -> Series[SourceLosses]:
    joined: Series[SourceLosses] = Series()
    for summary, start in ((past, 0.0), (now, offset_s)):
        for point in summary.source_losses.all():
            values = list(map(summary.losses_by_source(point).get, names))
            joined.add(replace(point, t=start + point.t, values=values), source_points(len(names)))
    return joined


def _continued(past: Summary, now: Summary) -> Summary:
    followed = max(past.rollbacks, default=0)
    if missed := [step for generation, step in now.rollbacks.items() if generation > followed]:
        past = rolled_back(0, past, min(missed))
    assert past.origin is not None
    origin = past.origin + past.totals.t if now.origin is None else now.origin
    # The current log keeps its times, even if the site's clock has been set back.
    offset_s = max(origin - past.origin, past.totals.t)
    before = replace(past.totals, t=offset_s)
    carried = _carried_account(past, now)
    unconfirmed = past.unconfirmed_tokens + (past.account.pending if carried and past.account else 0)

    def later(t: float | None) -> float | None:
        return None if t is None else t + offset_s

    def samples(old: Series[Sample], new: Series[Sample]) -> Series[Sample]:
        return _series([*old.all(), *(_sample_after(before, each) for each in new.all())])

    # The new log's first event ends the interruption that the old one ends with.
    faults = [replace(each, recovery_s=each.recovery_s or offset_s - each.t) for each in past.faults]
    faults += [replace(each, t=each.t + offset_s) for each in now.faults]
    history = [*past.curve()[1:], *(_totals_after(before, each) for each in now.history.all())]
    held_out = [*past.latest_held_out, *(_sample_after(before, each) for each in now.latest_held_out)]
    source_names = list(dict.fromkeys([*past.source_names, *now.source_names]))
    has_other_data = now.validated_on not in (None, past.validated_on)
    validated_since = past.totals.step + 1 if has_other_data else past.validated_since
    return replace(
        now,
        origin=origin - offset_s,
        log_origin=now.origin,
        unconfirmed_tokens=unconfirmed,
        totals=_totals_after(before, now.totals),
        history=_series(history),
        peaks=past.peaks + now.peaks,
        held_out=samples(past.held_out, now.held_out),
        latest_held_out=held_out[-LATEST:],
        losses_as_trained=past.losses_as_trained | now.losses_as_trained,
        source_names=source_names,
        source_losses=_source_losses(source_names, past, now, offset_s),
        validated_since=now.validated_since or validated_since,
        delta_norms=samples(past.delta_norms, now.delta_norms),
        outliers=samples(past.outliers, now.outliers),
        consensus={
            name: samples(past.consensus.get(name, Series()), now.consensus.get(name, Series()))
            for name in past.consensus | now.consensus
        },
        timeline=_timeline(past, now, offset_s),
        faults=faults[-POINTS:],
        fault_count=past.fault_count + now.fault_count,
        contributions=_contributions(past, now),
        landmarks=past.landmarks | {slot: t + offset_s for slot, t in now.landmarks.items()},
        rollbacks=past.rollbacks | now.rollbacks,
        rollback_times={key: t + offset_s for key, t in now.rollback_times.items()} | past.rollback_times,
        stage_times={key: past.stage_times.get(key, t + offset_s) for key, t in now.stage_times.items()},
        deadline=later(now.deadline),
        checkpoint_t=later(now.checkpoint_t),
        merge_t=later(now.merge_t),
        resumed_t=later(now.resumed_t),
        repeated_s=past.repeated_s + now.repeated_s,
        node_s=past.node_s + now.node_s,
        trained_node_s=past.trained_node_s + now.trained_node_s,
        repeated_tokens=past.repeated_tokens + now.repeated_tokens,
        failed_slots=past.failed_slots + now.failed_slots,
        skipped_steps=past.skipped_steps + now.skipped_steps,
        account=_account_after(carried, now.account) if now.account else carried,
        earlier_accounts=[_account_after(carried, each) for each in now.earlier_accounts],
    )


def _contributions(past: Summary, now: Summary) -> dict[int, dict[int, tuple[int, int]]]:
    """The lost log may be the only one that has seen the last deltas of a queued island merged."""
    found = deepcopy(past.contributions)
    for island, fragments in now.contributions.items():
        for fragment, (before, last) in fragments.items():
            earlier = found.setdefault(island, {}).get(fragment, ())
            found[island][fragment] = max([before, *(slot for slot in earlier if slot < last)]), last
    return found


def _carried_account(past: Summary, now: Summary) -> TokenCounts | None:
    """Return the counts that the new log lacks. An island that has lost only its log continues its own account."""
    if past.account is None:
        return None
    inherited = now.account.trained - now.totals.tokens - now.repeated_tokens if now.account else 0
    if now.account and inherited > past.account.trained / 2 and now.account.merged >= past.account.merged:
        return None
    # The unmerged work was in the lost checkpoints.
    return total_counts([past.account, TokenCounts(lost={"purge": past.account.pending})])


def _account_after(carried: TokenCounts | None, own: TokenCounts) -> TokenCounts:
    return replace(total_counts([carried, own]), sent=own.sent) if carried else own


def _totals_after(before: Totals, own: Totals) -> Totals:
    sums = {name: getattr(before, name) + getattr(own, name) for name in Totals.__struct_fields__}
    return replace(Totals(**sums), step=own.step or before.step)  # an island has no step until it has joined


def _sample_after(before: Totals, own: Sample) -> Sample:
    tokens = None if own.tokens is None else before.tokens + own.tokens
    return replace(own, t=before.t + own.t, tokens=tokens, bytes_sent=before.bytes_sent + own.bytes_sent)


def _series[T](items: Sequence[T]) -> Series[T]:
    series: Series[T] = Series()
    for item in items:
        series.add(item, 4 * POINTS)
    return series


def _timeline(past: Summary, now: Summary, offset_s: float) -> Timeline:
    timeline = deepcopy(past.timeline)
    timeline.add(outage_cause(past.state), past.totals.t, offset_s)
    for begin, _, lost in deepcopy(now.timeline).buckets(now.totals.t):
        for cause, seconds in lost.items():
            timeline.add(cause, offset_s + begin, offset_s + begin + seconds)
    return timeline
