"""Send a message when an alert is raised, when it ends and when the run finishes, for the hub and for `run`.

Each receiver has a queue and a thread of its own. The open alerts and the queues are stored before anything is sent, so a
restart neither repeats nor loses a message. Only a kill during a delivery repeats that one message, with the same id.
"""

import logging
import threading
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from torchtitan_diloco.config.schema.alerts import AlertsConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.alert_receivers import Event, Message, Receiver, plain, receivers_of
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.alerts import KINDS, OF_THE_RESULT, Alert, find_alerts
from torchtitan_diloco.observe.views.states import is_finished, state_of
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

FIRST_RETRY_S, LONGEST_RETRY_S = 1.0, 300.0
LONGEST_QUEUE = 200
CLOSE_S = 10.0
"""Time for the last deliveries at exit. The next start sends the rest."""
RELEARN_S = 900.0
"""Time after a restart in which the absence of an alert may only mean that its evidence has yet to arrive."""
OF_RUNNING_ISLANDS = ("diverged", "held_out", "outlier", "optimizer", "no_merge")
"""The kinds whose rules depend on which islands are running."""
AMEND = "amend"
"""The hub's alert of this kind lists lost requests. It is sent again when the list changes, even after the run's end."""
CLEAN_UP = (
    "now back up the hub once more and stop it. At each site, run `slurm cancel`, remove the run's lines with "
    "`crontab -e`, and kill any `forward` or `mirror` (docs/guides/hub.md#after-the-run)"
)


class Stored(msgspec.Struct):
    """The contents of the file.

    Attributes:
        open: The messages that raised the alerts which have not ended.
        finish: Identifies the end of the run that was last announced. An extended or rolled-back run has another.
        queues: The undelivered messages, by the setting of their receiver.
    """

    open: list[Message] = []
    finish: str = ""
    queues: dict[str, list[Message]] = {}


def new_message(
    run: str, event: Event, text: str, kind: str | None = None, island: int | None = None
) -> Message:
    return Message(uuid.uuid4().hex, time.time(), plain(run), event, plain(text), kind, island)


def ignore_warning(config: AlertsConfig) -> str:
    """Return a warning for a probable typo. It is no error, because plug-ins have kinds of their own."""
    unknown = set(config.ignore) - set(KINDS)
    return f"alerts.ignore: {min(unknown)} is none of {', '.join(KINDS)}" if unknown else ""


class AlertPush:
    """Turns successive views of a run into messages. Its methods may wait for the disk, but not for a receiver."""

    def __init__(
        self, config: AlertsConfig, name: str, file: Path | None,
        warn: Callable[[str], None] = logger.warning, now: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        """Load ``file``, if any, and start sending. ``name`` is the run's. Messages wait for an unusable receiver."""
        receivers = receivers_of(config, check=False)
        self._config, self._name, self._warn, self._now = config, name, warn, now
        self._file, self._is_unsaved = file, False
        self._changed, self._closing = threading.Condition(), threading.Event()
        self._stored = stored = self._load()
        stored.open = [each for each in stored.open if each.kind not in config.ignore]
        # A new receiver learns of the open alerts, whose ends it will get.
        stored.queues = {setting: stored.queues.get(setting, list(stored.open)) for setting in receivers}
        self._inherited, self._began = {each.id for each in stored.open}, now()
        if warning := ignore_warning(config):
            warn(warning)
        self._threads = [
            start_thread("alerts", self._deliver, *item, on_failure=report_only) for item in receivers.items()
        ]

    def observe(self, run: Run, others: Sequence[Alert] = ()) -> None:
        """Queue a message for each change since the last call. ``others`` are alerts that ``run`` does not show."""
        active: dict[tuple[str | None, int | None], list[str]] = {}
        found = find_alerts(run)
        if self._stored.finish and run.hub_state and run.hub_state.is_done:
            # A site that leaves its queue only to fetch the final model must not revive old alerts.
            found = [alert for alert in found if alert.kind in (*OF_THE_RESULT, AMEND)]
        for alert in (*found, *others):
            is_due = alert.active or (alert.kind, alert.island) == (AMEND, None)
            if is_due and alert.kind not in self._config.ignore:
                active.setdefault((plain(alert.kind), alert.island), []).append(alert.message)
        with self._changed:
            stored = self._stored
            known = {(each.kind, each.island): each for each in stored.open}
            over = [
                each
                for key, each in known.items()
                if key not in active and not self._is_unsure(each, run, active)
            ]
            listed = known.get((AMEND, None))
            if listed and listed.message != plain("; ".join(active.get((AMEND, None), [listed.message]))):
                stored.open.remove(known.pop((AMEND, None)))
            raised = [
                new_message(self._name, "raised", "; ".join(texts), *key)
                for key, texts in active.items()
                if key not in known
            ]
            stored.open = [each for each in stored.open if each not in over] + raised
            news = [
                replace(each, id=f"{each.id}-cleared", time=time.time(), event="cleared") for each in over
            ] + raised
            if is_finished(run) and (finish := _finish_of(run)) != stored.finish:
                stored.finish = finish
                news.append(new_message(self._name, "finished", _describe_finish(run, stored.open)))
            if news or self._is_unsaved:
                self._queue(news)

    def add(self, kind: str, text: str) -> None:
        """Raise an alert unless it is open, and leave the others as they are. A later ``observe`` ends it."""
        with self._changed:
            if kind not in (*self._config.ignore, *(each.kind for each in self._stored.open)):
                self._stored.open.append(message := new_message(self._name, "raised", text, kind))
                self._queue([message])

    def stopped(self, why: str) -> None:
        """Queue the message that the run has stopped before its end."""
        with self._changed:
            self._queue([new_message(self._name, "stopped", why)])

    def close(self, wait_s: float = CLOSE_S) -> None:
        """Try once more to send the queued messages, for at most ``wait_s``."""
        with self._changed:
            self._closing.set()
            self._changed.notify_all()
        deadline = time.monotonic() + wait_s
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        with self._changed:
            for setting, queue in self._stored.queues.items():
                if queue:
                    self._warn(f"{setting}: the next start sends the {len(queue)} undelivered messages")
            self._file = None  # the next process may own it before a slow delivery ends

    def _is_unsure(
        self, raised: Message, run: Run, active: Collection[tuple[str | None, int | None]]
    ) -> bool:
        """Whether an alert may still hold, although the run does not show it, as after a restart."""
        is_unsaved = (raised.kind, raised.island) == ("checkpoint", None)
        # A hub with a full disk keeps restarting, and each new one has yet to fail at a save.
        if is_unsaved and ("disk", None) in active:
            return True
        if raised.id not in self._inherited or self._now() - self._began > RELEARN_S or is_finished(run):
            return False
        is_unheard = any(state_of(report) == "silent" for report in run.islands.values())
        is_unmeasured = raised.kind in ("hub_behind", "site_behind")
        return is_unsaved or is_unmeasured or (is_unheard and raised.kind in OF_RUNNING_ISLANDS)

    def _queue(self, messages: Sequence[Message]) -> None:
        for setting, queue in self._stored.queues.items():
            queue.extend(messages)
            if len(queue) > LONGEST_QUEUE:
                self._warn(f"{setting}: over {LONGEST_QUEUE} messages are undelivered; dropping the oldest")
                del queue[:-LONGEST_QUEUE]
        self._save()
        self._changed.notify_all()

    def _deliver(self, setting: str, receiver: Receiver) -> None:
        queue, pause_s, problem = self._stored.queues[setting], FIRST_RETRY_S, ""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: queue or self._closing.is_set())
                if not queue:
                    return
                message, is_last_try = queue[0], self._closing.is_set()
            try:
                receiver(message)
            except UserError as error:
                if str(error) != problem:
                    self._warn(f"{error}; the message will be sent again")
                if is_last_try:
                    return
                self._closing.wait(pause_s)
                pause_s, problem = min(2 * pause_s, LONGEST_RETRY_S), str(error)
                continue
            pause_s, problem = FIRST_RETRY_S, ""
            with self._changed:
                if message in queue:
                    queue.remove(message)
                self._save()

    def _load(self) -> Stored:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=Stored) if self._file else Stored()
        except FileNotFoundError:
            return Stored()
        except (OSError, ValueError) as error:
            self._warn(f"ignoring {self._file}, so open alerts are sent again: {error}")
            return Stored()

    def _save(self) -> None:
        """A failure must not hold back the messages, one of which may be about the full disk."""
        try:
            if self._file is not None:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                write_whole(self._file, [msgspec.json.encode(self._stored)])
            self._is_unsaved = False
        except OSError as error:
            if not self._is_unsaved:
                self._warn(f"cannot write {self._file} ({error.strerror}), so a restart may repeat alerts")
            self._is_unsaved = True


def _finish_of(run: Run) -> str:
    """Identify the end that a run has reached. An island that fetches the final model later does not change it."""
    done = _done(run).values()
    generation = max((each for one in done for each in one.rollbacks), default=0)
    slot = max(one.last_slot for one in done)
    return f"generation {generation}, " + (
        f"slot {slot}" if slot >= 0 else f"step {max(one.totals.step for one in done)}"
    )


def _done(run: Run) -> dict[int, Summary]:
    return {island: one for island, one in run.summaries().items() if one.state == "done"}


def _describe_finish(run: Run, alerts: Sequence[Message]) -> str:
    done = _done(run)
    parts = [
        ", ".join(f"island {island} is done at step {one.totals.step:,}" for island, one in done.items())
    ]
    scores = [last for one in done.values() if (last := one.held_out.last()) and last.value is not None]
    if latest := max(scores, key=lambda score: score.step, default=None):
        parts.append(f"the held-out loss is {latest.value:.4f} at step {latest.step:,}")
    if alerts:
        parts.append(f"open alerts: {', '.join(sorted({str(each.kind) for each in alerts}))}")
    if run.hub is not None:
        parts.append(CLEAN_UP)
    return "; ".join(parts)
