"""Send the island's summary to the hub.

A thread follows events.jsonl and has its own connection, so it shares no state with training. Each report is complete:
a lost one needs no retry, and a restarted hub needs no replay. Events that a full disk has refused are taken from memory.
"""

import logging
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import UserError, drop_tracebacks
from torchtitan_diloco.net.reports import ReportSender, as_reason
from torchtitan_diloco.observe.summary.builder import TEXT_LIMIT
from torchtitan_diloco.observe.summary.island_log import IslandLog
from torchtitan_diloco.observe.summary.model import IslandReport, Summary
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

HTTP_S = 5.0  # reporting interval
SPOOL_S = 30.0  # likewise
CLOSE_S = 2.0  # wait for the last report

Send = Callable[[IslandReport], object]


class Reporter:
    """Reports the events in ``folder`` until it is closed, and calls ``on_alert`` when an alert of the hub begins or ends.

    It lives on rank 0. Everything but ``close`` runs in its own thread, including the callbacks, and no error there
    reaches training.
    """

    def __init__(
        self,
        config: TransportConfig,
        run_id: str,
        member: Member,
        folder: Path,
        on_alert: Callable[[str, str], None] = lambda kind, message: None,
        unwritten: Callable[[], tuple[int, bytes]] = lambda: (0, b""),
    ) -> None:
        """Start reporting. ``unwritten`` is ``Trace.unwritten``."""
        self._unwritten = unwritten
        self._on_alert = on_alert
        self._alerts = dict[str, str]()
        self._config = config
        self._run_id = run_id
        self._member = member
        self._log = IslandLog(folder, member.island, is_own=True)
        self._interval_s = SPOOL_S if config.traits.hub_files else HTTP_S
        self._closing = threading.Event()
        self._error = ""
        self._failing = False
        self._is_fatal = False
        self._thread = start_thread("hub-report", self._run, on_failure=report_only)

    def close(self, error: BaseException | None = None) -> None:
        """Send a last report, with the error that ends the island, if any."""
        self._error = as_reason(str(error or ""))
        self._is_fatal = isinstance(error, UserError)  # its `error` event is written after this report
        self._closing.set()
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        with closing(ReportSender(self._config, self._run_id, self._member)) as sender:
            while not self._closing.is_set():
                self._report(sender.send, last=False)
                self._closing.wait(self._interval_s)
            self._report(sender.send, last=True)

    def _report(self, send: Send, last: bool) -> None:
        try:
            summary = replace(self._summary())  # the log's own summary is stored, so it must not change
            summary.reason = self._error or summary.reason
            summary.state = "failed" if self._is_fatal else summary.state
            report = IslandReport(
                summary,
                self._log.quiet_s(time.time()),
                alive=False if last else None,
                delay_s=4 * self._interval_s,
            )
            reply = send(report)
            if isinstance(reply, dict) and isinstance(alerts := reply.get("alerts"), dict):
                self._pass_on({kind: str(text)[:TEXT_LIMIT] for kind, text in alerts.items()})
            self._failing = False
        except (OSError, UserError) as error:
            if not self._failing:
                logger.info(
                    "a status report was not delivered, which does not affect training: %s", str(error)
                )
            self._failing = True
            drop_tracebacks(error)

    def _summary(self) -> Summary:
        """Raises OSError."""
        self._log.update()
        length, lines = self._unwritten()
        if not lines:
            return self._log.summary
        self._log.add_unwritten(length, lines)
        text = (
            f"{self._log.path} cannot be written, so checkpoints will fail too; check the disk and the quota"
        )
        return replace(self._log.summary, alerts={"disk": text} | self._log.summary.alerts)

    def _pass_on(self, alerts: dict[str, str]) -> None:
        """A message that only changes its figures, such as the free space, is not logged again."""
        for kind in sorted(alerts.keys() ^ self._alerts.keys()):
            self._on_alert(kind, alerts.get(kind, ""))
        self._alerts = alerts
