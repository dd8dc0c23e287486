"""The hub's own report: its disk, its certificate, its backlog, its latest merge and its outages."""

import logging
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from torchtitan_diloco import __version__
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.run import REMEMBERED, HubRun
from torchtitan_diloco.hub.spool_sites import failing_mirrors
from torchtitan_diloco.observe.milestone_publishers import ALERT
from torchtitan_diloco.observe.summary.folder import load_hub_report, save_hub_report
from torchtitan_diloco.observe.summary.model import POINTS, HubReport, Outage
from torchtitan_diloco.store.disk_space import little_space
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.store.milestone_progress import command_failure_in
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

SAMPLE_S = 0.5
WINDOW_S, LONGEST_WINDOW_S = 600.0, 3600.0
"""The hub is judged once per sync interval, but over at least the first of these times and at most the second."""
BACKLOGGED = 0.8
"""Share of the time with a whole sync interval of due slots, from which a decoupled hub skips syncs."""
WAITING, MOST_BUSY = 0.5, 0.9
"""With other methods: share of the time that slots may take beyond the overlap, and in all."""
CAUSE = 0.25
"""Share of the time from which an activity counts as a cause. Below it, the hub mostly waits for islands."""
SATURATED = 0.8
"""Share of all cores' time from which slow transfers are due to the CPU."""

REMEDIES = {
    "CPU": "give the hub more or faster cores, or choose a cheaper merge rule",
    "disk": "raise hub.save_interval_s or hub.write_backlog_mb, or move hub.dir to a faster disk",
    "link": "use a smaller semi_sync.codec.wire, more transport.streams or a faster link at the hub or the slowest site",
}


class Backlog:
    """Notices that the hub is falling behind the run, and whether its CPU, its disk or the link is the cause.

    ``alert`` follows from samples of what the hub is doing, and is "" while the hub keeps up. ``slow_sites`` is the same
    for the islands that do not keep up with the hub. Other threads may read both.
    """

    def __init__(self, hub: Hub, cpu_s: Callable[[], float] = time.process_time) -> None:
        self._hub = hub
        self._cpu_s = cpu_s
        self.alert = ""
        self.slow_sites = ""
        self._start()

    def _start(self) -> None:
        state = self._hub.run.state
        self._began = self._hub.now()
        self._cpu_before = self._cpu_s()
        self._slot = state.slot if state else 0
        self._samples = 0
        self._backlogged = 0
        self._causes = Counter[str]()
        self._held = 0  # samples in which pacing kept a due slot out of the backlog
        self._syncs_before = self._syncs()

    def _syncs(self) -> float:
        """Return the mean number of merges of a fragment."""
        state = self._hub.run.state
        return state.turn / len(state.states) if state else 0.0

    def sample(self, is_waiting_for_disk: bool, is_sending: bool) -> None:
        """Call every ``SAMPLE_S``, from the event loop."""
        hub = self._hub
        state = self._hub.run.state
        self.slow_sites = hub.rounds.pacing.alert() if hub.rounds else ""
        if state is None or not hub.membership.members:
            self.alert = ""
            return self._start()
        if is_waiting_for_disk:
            cause = "disk"
        elif hub.run.is_merging:
            cause = "CPU"
        else:
            cause = self._link(is_sending)
        self._samples += 1
        self._causes[cause] += bool(cause)
        if hub.rounds is None:
            self._backlogged += bool(cause)
        elif len(hub.rounds.announced) + len(hub.run.open) >= len(state.states):
            self._backlogged += 1
        else:
            self._held += hub.now() < hub.rounds.held_until
        elapsed_s = hub.now() - self._began
        if elapsed_s >= (WINDOW_S if state.slot - self._slot >= len(state.states) else LONGEST_WINDOW_S):
            self.alert = self._judge(elapsed_s)
            self._start()

    def _link(self, is_sending: bool) -> str:
        """Return "link" if the next merge lacks bytes of a delta that is under way, or islands wait for a result."""
        if (rounds := self._hub.rounds) is None:
            slots = self._hub.run.open.values()
            is_waiting = is_sending or any(
                slot.participants is not None and slot.uploading() for slot in slots
            )
        else:
            waiting = rounds.submissions(rounds.announced[0].slot).values() if rounds.announced else ()
            is_waiting = not all(each.complete for each in waiting)
        return "link" if is_waiting else ""

    def _judge(self, elapsed_s: float) -> str:
        run = self._hub.run
        limit = BACKLOGGED
        assert run.spec is not None and run.state is not None
        cause, count = self._causes.most_common(1)[0]
        backlogged = self._backlogged
        if self._hub.rounds is None:
            hidden = run.spec.overlap * run.clock.fragments / run.clock.every(run.state.slot)
            limit = min(MOST_BUSY, hidden + WAITING)
            if hidden > 1:  # slots overlap each other, so only the slowest stage can hold them up
                backlogged = count
        else:
            # Held slots count only if the hub's own work would not fit into the sync interval without pacing either.
            own_s = elapsed_s * (self._causes["CPU"] + self._causes["disk"]) / self._samples
            syncs = self._syncs() - self._syncs_before
            if own_s > syncs * self._hub.rounds.pacing.interval_s(run.state.slot):
                backlogged += self._held
        if backlogged < limit * self._samples or count < CAUSE * self._samples:
            return ""
        activity = {"CPU": "merging", "disk": "waiting for writes", "link": "waiting for transfers"}[cause]
        load = (self._cpu_s() - self._cpu_before) / elapsed_s / len(os.sched_getaffinity(0))
        if cause == "link" and load >= SATURATED:
            cause = "CPU"
            activity = f"on transfers, with its cores {load:.0%} busy"
        effect = "islands wait for it" if self._hub.rounds is None else "syncs are late or skipped"
        return (
            f"its {cause} does not keep up with the run, so {effect} ({count / self._samples:.0%} of the time is spent "
            f"{activity}); {REMEDIES[cause]}, or raise semi_sync.sync_every"
        )


class HubHealth:
    """Keeps ``report`` up to date, and a copy in ``folder`` from which the next hub learns whether this one crashed."""

    def __init__(
        self, run: HubRun, folder: Path | None, cert: str, now: Callable[[], float] = time.time,
        backlog: Backlog | None = None, spools: Callable[[], Iterable[Path]] = tuple,
    ) -> None:  # fmt: skip
        self._backlog = backlog
        self._spools = spools
        self._run = run
        self._folder = folder
        self._cert = cert
        self._now = now
        stored = load_hub_report(folder) if folder else None
        before = stored or HubReport(now(), running=False)
        self._crashes = before.crashes
        self._pauses = before.pauses
        outage = Outage(before.at, max(0.0, now() - before.at))
        if before.running:
            self._crashes = [*before.crashes, outage][-POINTS:]
        elif stored and not stored.is_done:
            self._pauses = [*before.pauses, outage][-POINTS:]
        self._returned_at = now() if before.running else None
        self._merged_at = None if before.merge_age_s is None else before.at - before.merge_age_s
        self._turn = run.state.turn if run.state else 0
        self._alerts: dict[str, str] = {}
        self._is_blank = folder is not None and run.state is None  # until an island has uploaded the state
        self._reset = before.alerts.get("hub_reset", "").removeprefix(PREFIX)
        self._reset_at = before.at
        self._notice = before.alerts.get("amend", "").removeprefix(PREFIX)
        self._noticed_at = before.at
        if self._notice:
            run.requests.notify(self._notice)
        self._closed = False
        self._saving = threading.Lock()
        self.thread_failure = ""

    def report(self, running: bool = True) -> HubReport:
        """Return the outcome of the latest ``check``. Does no I/O."""
        now = self._now()
        age_s = None if self._merged_at is None else max(0.0, now - self._merged_at)
        alerts = {kind: text for kind, text in self._alerts.items() if running or kind not in WHILE_RUNNING}
        if self.thread_failure:  # not in ``check``, whose task may be the one that has failed
            alerts["thread"] = f"{PREFIX}{self.thread_failure}; see its log, and restart it"
        return HubReport(
            now, running, alerts, age_s, self._crashes, __version__, self._pauses, self._run.is_done
        )

    def note_delay(self, seconds: float) -> None:
        """Record an outage if the event loop has just run a timer so late that the hub must have been frozen."""
        if seconds > FROZEN_S:
            self._pauses = [*self._pauses, Outage(self._now() - seconds, seconds)][-POINTS:]

    def check(self, running: bool = True) -> None:
        """Look at the disk and the certificate, and store the report. Blocks. Raises OSError."""
        state = self._run.state
        failures = self._run.store.failures()
        if state is not None and state.turn != self._turn:
            self._turn = state.turn
            self._merged_at = self._now()
            self._returned_at = None
        state_bytes = sum(tensor.nbytes for tensor in state.copy().tensors().values()) if state else 0
        found = {
            "disk": self._disk(state_bytes),
            "certificate": self._certificate(),
            "hub_crashed": self._crash() if running else "",
            "hub_reset": self._lost_state(),
            "amend": self._dropped_amendment(),
            "mirror": failing_mirrors(self._spools(), self._now()),
            "hub_behind": self._backlog.alert if self._backlog else "",
            "site_behind": self._backlog.slow_sites if self._backlog else "",
            "checkpoint": failures.get("state") and f"its state is not saved: {failures['state']}",
            "milestone": failures.get("milestone"),
            ALERT: self._folder and command_failure_in(HubPaths(self._folder).milestones),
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
            self._notice = notice
            self._noticed_at = self._now()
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
                begins = certificate.not_valid_before_utc
                ends = certificate.not_valid_after_utc
                left_s = ends.timestamp() - self._now()
                if left_s < min(EXPIRY_S, (ends - begins).total_seconds() / 3):
                    return (
                        f"its certificate {'expires' if left_s > 0 else 'has expired'} on {ends:%Y-%m-%d at %H:%M} UTC, "
                        "after which no island can connect; run `torchtitan-diloco hub renew`, or replace hub.cert"
                    )
        return ""
