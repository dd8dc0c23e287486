"""Follow the event logs in a run folder, without writing to it."""

import multiprocessing
import os
import re
import threading
import time
import tomllib
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.chain_record import is_chain_stopped, read_chain
from torchtitan_diloco.observe.summary.island_log import IslandLog
from torchtitan_diloco.observe.summary.model import POINTS, IslandReport, Run, Summary
from torchtitan_diloco.observe.summary.rollbacks import apply_rollbacks, mark_retired, mark_unmerged
from torchtitan_diloco.observe.summary.stored import Received, load_hub_report, load_hub_state, load_reports
from torchtitan_diloco.store.amendment_requests import unsent_scale
from torchtitan_diloco.store.events import ALL_REJECTED
from torchtitan_diloco.store.folder import ANY_ISLAND, IslandPaths, RunPaths
from torchtitan_diloco.store.rollback_requests import requested_rollbacks

PARALLEL_BYTES = 32 << 20
PROCESSES = 4


class NotARun(UserError):
    """The path holds neither events nor a hub's reports."""


class RunFolder:
    """A run folder. For islands at other sites it uses the reports stored by a hub, if there is one here."""

    def __init__(self, path: Path, points: int = POINTS, now: Callable[[], float] = time.time) -> None:
        self._path, self._points, self._now = path, points, now
        self._logs: dict[int, IslandLog] = {}

    def read(self) -> Run:
        """Return the run, which is valid until the next call. Raises UserError."""
        try:
            self._update()
            stored, now = load_reports(self._path) | load_reports(RunPaths(self._path).hub), self._now()
            for i, log in self._logs.items():
                # The hub's copy may have the history of a log that the island has lost.
                report = log.report(now)
                stored[i] = stored[i].followed_by(now, report) if i in stored else Received(now, report)
            islands = dict(self._awaited(now)) | {i: received.aged(now) for i, received in stored.items()}
        except OSError as error:
            raise UserError(f"{error.filename or self._path} cannot be read: {error.strerror}") from None
        path = self._path.resolve()
        named = path.parent if path.name == RunPaths.hub and not self._logs else path
        run = Run(os.fsencode(named.name).decode(errors="replace"), islands)
        run.hub = load_hub_report(RunPaths(self._path).hub, now) or load_hub_report(self._path, now)
        run.hub_state = load_hub_state(RunPaths(self._path).hub, now) or load_hub_state(self._path, now)
        with suppress(OSError):
            run.lighthouse_alert = RunPaths(self._path).lighthouse_alert.read_text(errors="replace")
        run.expect()
        self._add_configuration(run)
        self._add_corrections(run)
        apply_rollbacks(run, requested_rollbacks(self._path))
        mark_retired(run)
        mark_unmerged(run)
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
        with suppress(OSError, ValueError, LookupError, TypeError):
            config = tomllib.loads(RunPaths(self._path).config.read_text("utf-8-sig"))
            run.expect(int(config["semi_sync"]["num_islands"]))
            sites = {table["id"]: str(table.get("site", "")) for table in config.get("islands", ())}
            for island, report in run.islands.items():
                report.summary.site = report.summary.site or sites.get(island) or None
                report.summary.method = report.summary.method or str(config["semi_sync"]["method"])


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
    run.expect()
    apply_rollbacks(run)
    mark_retired(run)
    mark_unmerged(run)
    return run


def _knowledge(report: IslandReport) -> tuple[float, bool, bool]:
    summary = report.summary
    return summary.totals.t, summary.state != "unknown", bool(summary.package_version)


def _worth_forking(logs: Collection[IslandLog]) -> bool:
    safe = threading.active_count() == 1
    return safe and len(logs) > 1 and sum(log.backlog() for log in logs) > PARALLEL_BYTES
