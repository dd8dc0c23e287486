"""The record of an island's Slurm chain, from which `status` learns of its jobs without asking Slurm."""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.config.schema.monitoring import QUEUE_S, STARTUP_S, AlertsConfig
from torchtitan_diloco.observe.reading import latest_event
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole


class ChainRecord(msgspec.Struct, frozen=True):
    """An island's jobs after the latest `slurm submit`, `drain` or `cancel`. `status` reads this and does not ask Slurm.

    Attributes:
        at: The time of that command, in epoch seconds.
        incarnation: That of the island's latest start. A later start counts the jobs itself.
        log_bytes: The length of the island's event log.
        queue_s, startup_s: The limits in the [alerts] of the submitted file.
        stopped: The jobs that the command has stopped. One that was starting up may log its start afterwards.
    """

    at: float = 0.0
    incarnation: str | None = None
    log_bytes: int = -1
    pending: int = 0
    running: int = 0
    queue_s: float = QUEUE_S
    startup_s: float = STARTUP_S
    stopped: tuple[int, ...] = ()


def record_chain(
    folder: Path,
    *,
    pending: int,
    running: int,
    limits: AlertsConfig | None = None,
    stopped: Sequence[int] = (),
) -> None:
    """Store the numbers of an island's jobs in its ``folder``. Without any, the operator has cancelled them."""
    log = IslandPaths(folder).events
    limits = limits or AlertsConfig()
    with suppress(OSError):  # the record only informs `status`
        log_bytes = log.stat().st_size if log.exists() else 0
        record = ChainRecord(
            time.time(),
            _incarnation(folder),
            log_bytes,
            pending,
            running,
            limits.queue_s,
            limits.startup_s,
            tuple(stopped),
        )
        write_whole(IslandPaths(folder).chain, [msgspec.json.encode(record)])


def read_chain(folder: Path) -> ChainRecord:
    """Return the island's record, or one that applies to no incarnation."""
    try:
        return msgspec.json.decode(IslandPaths(folder).chain.read_bytes(), type=ChainRecord)
    except (OSError, ValueError):
        return ChainRecord()


def is_chain_stopped(folder: Path, incarnation: str | None = None) -> bool:
    """Return whether the island has a stop file, or its jobs were cancelled after the start of ``incarnation``.

    The default is the latest incarnation.
    """
    with suppress(OSError):  # an unreadable folder shows no stop
        record = read_chain(folder)
        if IslandPaths(folder).stop.exists():
            return True
        if record.incarnation is not None and not (record.pending or record.running):
            latest = _incarnation(folder) if incarnation is None else incarnation
            return latest == record.incarnation or any(latest.startswith(f"{job}-") for job in record.stopped)
    return False


def _incarnation(folder: Path) -> str:
    start = latest_event(IslandPaths(folder).events, lambda event: event["event"] == "start")
    return str(start.get("incarnation", "")) if start else ""
