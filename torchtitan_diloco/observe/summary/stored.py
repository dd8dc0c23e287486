"""The hub's own report and state, and its copies of the islands' reports with one file per island."""

import logging
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from torchtitan_diloco.observe.summary.earlier_logs import earlier_logs, joined
from torchtitan_diloco.observe.summary.model import HubReport, HubState, IslandReport, Summary
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.store.migrations import records as migrations
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

T = TypeVar("T")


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
        summary = joined([*self.earlier, self.report.summary])
        return replace(self.report, summary=summary, quiet_s=self.report.quiet_s + max(0.0, now - self.at))

    def followed_by(self, at: float, report: IslandReport) -> "Received":
        """Return the island's next report, which keeps this one if it is of another log."""
        return Received(at, report, earlier_logs([*self.earlier, self.report.summary], report.summary.origin))


def save_report(hub_folder: Path, island: int, received: Received) -> None:
    """Raises OSError."""
    HubPaths(hub_folder).reports.mkdir(exist_ok=True)
    write_whole(HubPaths(hub_folder).island_report(island), [msgspec.json.encode(received)])


def load_reports(hub_folder: Path) -> dict[int, Received]:
    """Return the readable reports by island."""
    found = {}
    for island, path in HubPaths(hub_folder).island_reports().items():
        try:
            found[island] = msgspec.json.decode(path.read_bytes(), type=Received)
        except (OSError, ValueError) as error:
            logger.warning("ignoring %s: %s", path, error)
    for summary in (received.report.summary for received in found.values()):
        if summary.absent_publisher is None:
            summary.absent_publisher = migrations.absent_publisher(summary.alerts.values())
    return found


def save_hub_report(hub_folder: Path, report: HubReport) -> None:
    """Raises OSError."""
    HubPaths(hub_folder).reports.mkdir(exist_ok=True)
    write_whole(HubPaths(hub_folder).own_report, [msgspec.json.encode(report)])


def load_hub_report(hub_folder: Path, now: float | None = None) -> HubReport | None:
    """Return the report if there is a readable one. With ``now``, the age of its merge is brought up to date."""
    report = _load(HubPaths(hub_folder).own_report, HubReport)
    if report is not None and now is not None and report.merge_age_s is not None:
        report.merge_age_s += max(0.0, now - report.at)
    return report


def save_hub_state(hub_folder: Path, state: HubState) -> None:
    """Raises OSError."""
    HubPaths(hub_folder).reports.mkdir(exist_ok=True)
    write_whole(HubPaths(hub_folder).run_report, [msgspec.json.encode(state)])


def load_hub_state(hub_folder: Path, now: float) -> HubState | None:
    """Return the state as of ``now`` if there is a readable one."""
    state = _load(HubPaths(hub_folder).run_report, HubState)
    return state and replace(state, age_s=max(0.0, now - state.at))


def _load(path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError) as error:
        logger.warning("ignoring %s: %s", path, error)
        return None
