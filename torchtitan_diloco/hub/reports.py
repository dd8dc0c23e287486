"""Collect the islands' reports, over HTTP and from spools, and push the alerts that they show.

Reports never affect membership or a merge's result.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from torchtitan_diloco import __version__
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.hub.health import SAMPLE_S, Backlog, HubHealth
from torchtitan_diloco.hub.http.auth import ISLANDS
from torchtitan_diloco.hub.http.dashboard import dashboard_routes
from torchtitan_diloco.hub.http.routes import MESSAGE_LIMIT, Service, member_of, members_of, status_of
from torchtitan_diloco.hub.storage.store import Fenced
from torchtitan_diloco.hub.watches import Watches, waiting_bytes
from torchtitan_diloco.net import spool_files
from torchtitan_diloco.net.alerts import AlertPush
from torchtitan_diloco.net.errors import RequestError, decoded
from torchtitan_diloco.net.http.body import body_of
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.net.protocol import PROTOCOL
from torchtitan_diloco.net.reports import ROUTE, membership_report, report_folder
from torchtitan_diloco.observe.summary.folder import (
    Received,
    load_hub_state,
    load_reports,
    reconcile,
    save_hub_state,
    save_report,
)
from torchtitan_diloco.observe.summary.model import ACTIVE, HubState, IslandReport, Run
from torchtitan_diloco.observe.views.alerts import Alert, different_optimizers
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.observe.views.tokens import accounts_of
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.store.scores import Scored, load_scores
from torchtitan_diloco.util.runtime import ThreadFailure, describe_failure
from torchtitan_diloco.util.units import duration

logger = logging.getLogger(__name__)

SAVE_S = 5.0
SCAN_S = 1.0
CHECK_S = 2.0  # between searches for alerts
MISSED_S = 5.0
"""A member that has sent no heartbeat for this long may have died, although the hub has not dropped it yet."""
REPEAT_S = 600.0
"""Time before the same warning is logged again."""


class Reports:
    """The latest report of each island. Copies in ``folder`` keep queued islands visible after a hub restart.

    The last report of a log that an island has lost stays too, because it is the only copy of that history.
    """

    def __init__(
        self,
        service: Service,
        run_id: str,
        name: str,
        folder: Path | None,
        spools: Sequence[Path],
        relay: Inbox | None,
        cert: str = "",
        limits: AlertsConfig | None = None,
    ) -> None:
        self._service = service
        self._name = name
        self._folder = folder
        self._relay = relay
        self._run_id = run_id
        self._spools: dict[Path, spool_files.Inbox | None] = dict.fromkeys(spools)
        self._latest = load_reports(folder) if folder else {}
        self._saved = dict(self._latest)
        self._loaded = dict(self._latest)
        self._heard: set[Member] = set()  # seen with a heartbeat by this process
        self._warned: dict[str, float] = {}
        self._limits = limits or AlertsConfig()
        stored = load_hub_state(folder, time.time()) if folder else None
        self._watches = Watches(service.hub, stored, self._latest, time.time())
        self._waiting: dict[Member, int] = {}  # bytes that the spools have yet to deliver
        self._backlog = Backlog(service.hub)
        self._health = HubHealth(
            service.hub.run, folder, cert, backlog=self._backlog, spools=lambda: list(self._spools)
        )
        self._for_islands: dict[str, str] = {}  # the alerts that a site cannot find in its own folder
        self._scores: list[Scored] = []

    def serve(self) -> None:
        """Add the monitoring routes and background tasks to the service."""

        async def read() -> Run:
            return self.run()

        self._save()
        service = self._service
        service.add_route("POST", ROUTE, self._post, ISLANDS)
        service.app.routes.extend(dashboard_routes(read, service.access))
        service.status = self.status
        service.beside += [self._keep_saving, self._follow_spools, self._sample_backlog, self._keep_watching]

    def note_thread_failure(self, failure: ThreadFailure) -> None:
        """Raise an alert, until the hub restarts, about a thread or task without which it continues."""
        if not failure.is_essential:
            self._health.thread_failure = describe_failure(failure.error)

    def run(self) -> Run:
        """Combine the reports with the hub's own knowledge of who is alive."""
        members = self._members()
        now = time.time()
        run = Run(self._name, {island: membership_report(member) for island, member in members.items()})
        for island, received in self._latest.items():
            report = run.islands[island] = received.aged(now)
            if island in members:
                _apply_membership(report, members[island])
            elif Member(island, report.summary.incarnation) in self._heard:  # the relay forgets lost islands
                report.alive = False
            elif (
                received is self._loaded.get(island)
                and report.alive is None
                and report.summary.state in ACTIVE
            ):
                reason = (
                    f"no report since the hub restarted; these figures are {duration(report.quiet_s)} old"
                )
                report.summary = replace(report.summary, state="silent", reason=reason)
        run.expect()
        run.hub = self._health.report()
        run.hub_state = self._state()
        run.scores = self._scores
        for island, watch in run.hub_state.watches.items():
            if (known := run.islands.get(island)) and known.unmerged_s is not None:
                known.unmerged_s = watch.unmerged_s
        reconcile(run)
        return run

    def _state(self) -> HubState:
        """Also called from the thread that saves, so it iterates only over copies."""
        hub = self._service.hub
        islands = {*self._latest.copy(), *(entry.member.island for entry in hub.membership.all())}
        found = HubState(
            time.time(),
            retired=sorted(i for i in islands if not self._service.access.admits(i)),
            watches=self._watches.current,
            cycles=self._watches.cycles,
            queue_s=self._limits.queue_s,
            startup_s=self._limits.startup_s,
        )
        if (state := hub.run.state) is None:
            return found
        failed = {record.slot for record in list(hub.run.records.values()) if record.status != "committed"}
        scales = hub.run.requests.latest_scale(state.amendments)
        return replace(
            found,
            pending_scale=next(iter(scales.values()), None),
            last_slot=next((slot for slot in reversed(range(state.slot)) if slot not in failed), None),
            is_done=hub.run.is_done,
            merged_tokens=state.merged_tokens,
            inherited_tokens=state.inherited_tokens,
            budget_tokens=AgreedBudget.of(state.amendments).tokens,
            rollbacks={rollback.generation: rollback.step for rollback in state.rollbacks},
        )

    def status(self) -> dict[str, Any]:
        """Return the hub's status with each member's figures added."""
        figures = {row["id"]: row for row in run_status(self.run())["islands"]}
        islands = [
            figures[island] | member | {"step": member["step"] or figures[island]["step"] or 0}
            for island, member in self._members().items()
        ]
        return status_of(self._service.hub) | {
            "islands": islands,
            "hub_version": __version__,
            "protocol": PROTOCOL,
        }

    def close(self) -> None:
        """Store the last reports. Call after the event loop has ended."""
        self._spools = dict.fromkeys(self._spools)  # shutdown may have discarded the result of a scan
        for message in self._scan():
            self._accept_file(message)
        self._watch()
        self._save(running=False)

    def _save(self, running: bool = True) -> None:
        """Store the hub's own report and state, and the reports of the islands that changed. Read the scores."""
        try:
            self._health.check(running)
            if self._folder:
                save_hub_state(self._folder, self._state())
                self._scores = load_scores(self._folder)
        except OSError as error:
            self._warn(f"cannot store the hub's report in {self._folder}: {error.strerror}")
        for island, received in self._latest.copy().items():
            if self._folder and self._saved.get(island) is not received:
                try:
                    save_report(self._folder, island, received)
                    self._saved[island] = received
                except OSError as error:
                    self._warn(f"cannot store the islands' reports in {self._folder}: {error.strerror}")

    def _members(self) -> dict[int, dict[str, Any]]:
        return {member["island"]: member for member in members_of(self._service.hub, self._relay)}

    def _accept(self, sender: Member, body: bytes, may_be_late: bool = False) -> None:
        """Take a report, which ``may_be_late`` if a mirror has carried it. Raises RequestError."""
        report = decoded(body, IslandReport, "report")
        known = self._latest.get(sender.island)
        if member := self._members().get(sender.island):
            if member["incarnation"] == sender.incarnation:
                self._heard.add(sender)
            elif membership_report(member).summary.state in ACTIVE and not _has_outlived(report, member):
                return  # from a second copy of a live island
        if known is not None and report.alive is False:
            report = _completed(report, known.report)
        if may_be_late and known is not None and _is_older(report, known.report):
            return
        if known is None:
            self._latest[sender.island] = Received(time.time(), report)
        elif known.report != report:  # a restarted hub reads the spool's files again
            if known.report.summary.account and known.report.summary.origin != report.summary.origin:
                known = self._settled(sender.island, known)
            self._latest[sender.island] = known.followed_by(time.time(), report)

    def _settled(self, island: int, known: Received) -> Received:
        """Add the deltas that were merged after a log's last report, which the other islands will soon forget."""
        # Another island may have seen those merges in a log that it has lost too.
        reports = {i: received.aged(received.at) for i, received in self._latest.items()}
        run = Run(self._name, reports | {island: known.report})
        summary = replace(known.report.summary, account=accounts_of(run).get(island))
        return replace(known, report=replace(known.report, summary=summary))

    async def _post(self, request: Request) -> Response:
        self._accept(member_of(request), await body_of(request, MESSAGE_LIMIT))
        return JSONResponse({"alerts": self._for_islands})

    def add_spool(self, spool: Path) -> None:
        self._spools = {spool: None} | self._spools  # a scan may be iterating over the old one

    def _spool_inbox(self, spool: Path) -> spool_files.Inbox:
        refused = spool_files.folders(spool, self._run_id)[2]
        folder = report_folder(spool, self._run_id)
        return spool_files.Inbox(folder, refused, proves=self._service.access.proves)

    def _scan(self) -> list[spool_files.Message]:
        found = []
        for spool, inbox in self._spools.items():
            try:
                if report_folder(spool, self._run_id).exists():
                    inbox = self._spools[spool] = inbox or self._spool_inbox(spool)
                    found += inbox.scan()
            except OSError as error:
                self._warn(f"cannot read the reports in {spool}: {error.strerror}")
        return found

    async def _follow_spools(self) -> None:
        while self._spools:
            for message in await asyncio.to_thread(self._scan):
                self._accept_file(message)
            await asyncio.sleep(SCAN_S)

    def _accept_file(self, message: spool_files.Message) -> None:
        try:
            if not message.proven:
                raise RequestError("forbidden", "it is not signed with this island's token")
            self._accept(message.member, msgspec.json.encode(message.body), may_be_late=True)
        except (RequestError, ValueError, RecursionError) as error:
            self._warn(f"ignoring a report of island {message.member.island}: {error}")

    async def _sample_backlog(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            self._backlog.sample(self._service.is_waiting_for_disk, self._service.downloads > 0)

    async def _keep_watching(self) -> None:
        while True:
            began = time.monotonic()
            await asyncio.sleep(SCAN_S)
            self._health.note_delay(time.monotonic() - began - SCAN_S)
            self._watch()

    def _watch(self) -> None:
        retired = [i for i in self._watches.islands(self._latest) if not self._service.access.admits(i)]
        try:
            self._watches.look(self._latest, retired, self._waiting)
        except Exception as error:  # noqa: BLE001 - one odd report must not end the watch for the rest of the run
            self._warn(f"cannot tell whether the islands are merged: {error!r}")

    async def _keep_saving(self) -> None:
        while True:
            await asyncio.sleep(SAVE_S)
            await asyncio.to_thread(self._save)
            self._waiting = await asyncio.to_thread(waiting_bytes, list(self._spools), self._run_id)
            differences = {a.kind: a.message for a in different_optimizers(self.run()) if a.active}
            self._for_islands = self._health.report().alerts | differences

    def _warn(self, text: str) -> None:
        now = time.monotonic()
        recent = {each: at for each, at in self._warned.items() if now - at < REPEAT_S}
        if text not in recent:
            self._warned = recent | {text: now}
            logger.warning("%s", text)


def _has_outlived(report: IslandReport, member: dict[str, Any]) -> bool:
    """Whether a job has ended after another incarnation fell silent. A killed spool island stays a member for a day."""
    return report.alive is False and (member["heard_s"] or 0.0) > report.quiet_s + MISSED_S


def _completed(report: IslandReport, known: IslandReport) -> IslandReport:
    """Add to a job's last report what the previous report says and its sender could not know."""
    summary = report.summary
    has_crashed = known.alive is False and known.summary.state in (*ACTIVE, "down")
    if summary.origin is None:  # the island's events could not be read
        summary = replace(known.summary, state=summary.state, reason=summary.reason)
    elif has_crashed and summary.state == "down" and summary.incarnation == known.summary.incarnation:
        # The trainer's error says more than the exit code that its job reports.
        summary = replace(summary, reason=known.summary.reason or summary.reason)
    return replace(report, summary=summary)


def _is_older(report: IslandReport, known: IslandReport) -> bool:
    """Whether a report precedes another of the same event log."""
    if report.summary.origin != known.summary.origin:
        return False
    return (report.summary.totals.t, report.alive is False) < (known.summary.totals.t, known.alive is False)


def _apply_membership(report: IslandReport, member: dict[str, Any]) -> None:
    """Correct the state of an island that has departed or restarted since its report."""
    known = membership_report(member).summary
    summary = report.summary
    same = member["incarnation"] == summary.incarnation
    departed = same and summary.state in ACTIVE and known.state not in ACTIVE
    has_exited = report.alive is False
    if departed and not has_exited and (member["heard_s"] or 0.0) > report.quiet_s + report.delay_s:
        report.unmerged_s = 0.0  # it has gone on since the hub dropped it; the caller knows for how long
    elif departed:
        # Only the last report has the error that ended the island. Any other reason is about an earlier event.
        reason = summary.reason if has_exited else ""
        report.summary = replace(summary, state=known.state, reason=reason or known.reason)
    elif not same and known.state in ACTIVE and not _has_outlived(report, member):
        report.summary = replace(summary, state=known.state, reason="")
        report.alive = True
        report.delay_s = report.quiet_s


class HubAlerts:
    """Pushes the alerts of the run that ``read`` returns, without holding up the hub's event loop."""

    def __init__(self, config: AlertsConfig, name: str, folder: Path | None, read: Callable[[], Run]) -> None:
        self._push = AlertPush(config, name, folder and HubPaths(folder).alerts)
        self._read = read
        self._has_failed = False

    async def follow(self) -> None:
        while True:
            try:
                await asyncio.to_thread(self._push.observe, self._read())
                self._has_failed = False
            except Exception:  # one odd report must not end the alerts for the rest of the run
                if not self._has_failed:
                    logger.exception("the run's alerts cannot be determined")
                self._has_failed = True
            await asyncio.sleep(CHECK_S)

    def close(self, fault: BaseException | None) -> None:
        """Send the last messages, after the event loop has ended. ``fault`` is the error that stops the hub, if any."""
        if isinstance(fault, Fenced):  # the folder and its queues belong to the other hub
            self._push.close(0.0)
            return
        # The next hub raises the same kind, so one that fails at every start sends a single message.
        crash = [Alert("hub_crashed", f"the hub has stopped: {fault}")] if fault else []
        self._push.observe(self._read(), crash)
        self._push.close()
