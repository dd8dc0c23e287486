"""The hub's own report: its disk, its certificate, its backlog, its latest merge and its outages."""

import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from torchtitan_diloco import __version__
from torchtitan_diloco.hub.backlog import Backlog
from torchtitan_diloco.hub.core.run import REMEMBERED, HubRun
from torchtitan_diloco.hub.spool_sites import failing_mirrors
from torchtitan_diloco.observe.milestone_command import ALERT
from torchtitan_diloco.observe.summary.model import POINTS, HubReport, Outage
from torchtitan_diloco.observe.summary.stored import load_hub_report, save_hub_report
from torchtitan_diloco.store.command_progress import failure_in
from torchtitan_diloco.store.disk_space import little_space
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.units import duration

logger = logging.getLogger(__name__)

EXPIRY_S = 14 * 86400.0
"""Notice of a certificate's expiry; a third of its lifetime if that is less."""
CRASH_S = 60.0
"""A crash is an alert until the next hub has committed a slot, or has run for this long."""
FROZEN_S = 10.0
"""A hub that answers no request for this long has an outage."""
NOTICE_S = 3600.0
"""A dropped amendment is an alert until the next request, or for this long. So is the loss of the hub's state."""
WHILE_RUNNING = ("mirror", "hub_behind", "site_behind")
"""The kinds that a stopped hub's stored report omits. A stop does not end them for the receivers of alerts."""
PREFIX = "the hub: "


class HubHealth:
    """Keeps ``report`` up to date, and a copy in ``folder`` from which the next hub learns whether this one crashed."""

    def __init__(
        self, run: HubRun, folder: Path | None, cert: str, now: Callable[[], float] = time.time,
        backlog: Backlog | None = None, spools: Callable[[], Iterable[Path]] = tuple,
    ) -> None:  # fmt: skip
        self._backlog, self._spools = backlog, spools
        self._run, self._folder, self._cert, self._now = run, folder, cert, now
        stored = load_hub_report(folder) if folder else None
        before = stored or HubReport(now(), running=False)
        self._crashes = before.crashes
        self._pauses = before.pauses
        outage = Outage(before.at, max(0.0, now() - before.at))
        if before.running:
            self._crashes = [*before.crashes, outage][-POINTS:]
        elif stored:
            self._pauses = [*before.pauses, outage][-POINTS:]
        self._returned_at = now() if before.running else None
        self._merged_at = None if before.merge_age_s is None else before.at - before.merge_age_s
        self._turn = run.state.turn if run.state else 0
        self._alerts: dict[str, str] = {}
        self._is_blank = folder is not None and run.state is None  # until an island has uploaded the state
        self._reset = before.alerts.get("hub_reset", "").removeprefix(PREFIX)
        self._reset_at = before.at
        self._notice, self._noticed_at = before.alerts.get("amend", "").removeprefix(PREFIX), before.at
        if self._notice:
            run.requests.notify(self._notice)
        self._closed, self._saving = False, threading.Lock()
        self.thread_failure = ""

    def report(self, running: bool = True) -> HubReport:
        """Return the outcome of the latest ``check``. Does no I/O."""
        now = self._now()
        age_s = None if self._merged_at is None else max(0.0, now - self._merged_at)
        alerts = {kind: text for kind, text in self._alerts.items() if running or kind not in WHILE_RUNNING}
        if self.thread_failure:  # not in ``check``, whose task may be the one that has failed
            alerts["thread"] = f"{PREFIX}{self.thread_failure}; see its log, and restart it"
        return HubReport(now, running, alerts, age_s, self._crashes, __version__, self._pauses)

    def note_delay(self, seconds: float) -> None:
        """Record an outage if the event loop has just run a timer so late that the hub must have been frozen."""
        if seconds > FROZEN_S:
            self._pauses = [*self._pauses, Outage(self._now() - seconds, seconds)][-POINTS:]

    def check(self, running: bool = True) -> None:
        """Look at the disk and the certificate, and store the report. Blocks. Raises OSError."""
        state, failures = self._run.state, self._run.store.failures()
        if state is not None and state.turn != self._turn:
            self._turn, self._merged_at, self._returned_at = state.turn, self._now(), None
        found = {
            "disk": self._disk(
                sum(tensor.nbytes for tensor in state.copy().tensors().values()) if state else 0
            ),
            "certificate": self._certificate(),
            "hub_crashed": self._crash() if running else "",
            "hub_reset": self._lost_state(),
            "amend": self._dropped_amendment(),
            "mirror": failing_mirrors(self._spools(), self._now()),
            "hub_behind": self._backlog.alert if self._backlog else "",
            "site_behind": self._backlog.slow_sites if self._backlog else "",
            "checkpoint": failures.get("state") and f"its state is not saved: {failures['state']}",
            "milestone": failures.get("milestone"),
            ALERT: self._folder and failure_in(HubPaths(self._folder).milestones),
        }
        alerts = {kind: PREFIX + text for kind, text in found.items() if text}
        for kind in alerts.keys() - self._alerts.keys():
            logger.warning("%s", alerts[kind])
        self._alerts = alerts
        with self._saving:  # a periodic check may still be under way at shutdown
            self._closed |= not running
            if self._folder is not None:
                save_hub_report(self._folder, self.report(not self._closed))

    def _dropped_amendment(self) -> str:
        if (notice := self._run.requests.notice) != self._notice:
            self._notice, self._noticed_at = notice, self._now()
        return notice if self._now() - self._noticed_at < NOTICE_S else ""

    def _lost_state(self) -> str:
        """Notice that a hub without stored state has taken over a run in progress.

        The list of open alerts was lost with the state, so their receivers must be told not to wait for their ends.
        """
        if self._is_blank and (state := self._run.state) is not None:
            self._is_blank = False
            merged = state.turn  # before the records, which a commit updates later
            records = list(self._run.records.values())
            if len(records) < REMEMBERED and merged > len(records) + 1:
                self._reset_at = self._now()
                self._reset = (
                    f"it started without stored state, and took the run over from an island near slot {state.slot:,}; "
                    "earlier milestones exist only in backups; all earlier alerts have ended, and those that still hold "
                    "are raised again"
                )
        return self._reset if self._now() - self._reset_at < NOTICE_S else ""

    def _crash(self) -> str:
        if self._returned_at is None or self._now() - self._returned_at > CRASH_S:
            return ""
        return f"it has crashed or was killed, and is back after {duration(self._crashes[-1].seconds)}; see its log"

    def _disk(self, state_bytes: int) -> str:
        if self._folder is None:
            return ""
        # Workers with disks of their own hold the tensors.
        needed = state_bytes if HubPaths(self._folder).parts.is_dir() else 0
        return little_space(self._folder, shutil.disk_usage(self._folder).free, needed, "hub.dir")

    def _certificate(self) -> str:
        if not self._cert:
            return ""
        with suppress(OSError, ValueError):  # `reload_credentials` reports an unreadable file
            for certificate in x509.load_pem_x509_certificates(Path(self._cert).read_bytes()):
                begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
                left_s = ends.timestamp() - self._now()
                if left_s < min(EXPIRY_S, (ends - begins).total_seconds() / 3):
                    return (
                        f"its certificate {'expires' if left_s > 0 else 'has expired'} on {ends:%Y-%m-%d at %H:%M} UTC, "
                        "after which no island can connect; run `torchtitan-diloco hub renew`, or replace hub.cert"
                    )
        return ""
