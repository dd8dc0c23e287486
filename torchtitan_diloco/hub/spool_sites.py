"""The spools by which sites reach the hub: the mirrors of [[hub.mirrors]], and the folders that a pattern matches.

Each mirror runs as a child process of the hub, which starts it again when it ends.
"""

import asyncio
import hashlib
import logging
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.diloco import HubConfig, MirrorConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.standalone import mirror
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.process import Child
from torchtitan_diloco.util.runtime import report_only, start_thread
from torchtitan_diloco.util.units import duration

logger = logging.getLogger(__name__)

RESTART_S = 2.0  # before a mirror is started again
STOP_S = 5.0
POLL_S = 0.1
SCAN_S = 2.0  # between searches for folders that match a pattern


def is_pattern(spool: Path) -> bool:
    """Return whether an entry stands for all subfolders of its parent."""
    return spool.name == "*"


def spool_of(entry: MirrorConfig, hub_folder: Path) -> Path:
    """Return the hub's copy of a mirrored spool. The default depends only on the remote, so entries can be reordered."""
    if entry.dir:
        return Path(entry.dir)
    remote = entry.remote.rstrip("/")
    label = re.sub(r"[^A-Za-z0-9]+", "-", remote)[-60:].strip("-")
    return HubPaths(hub_folder).spools / f"{label}-{hashlib.sha256(remote.encode()).hexdigest()[:8]}"


def uses_rclone(hub: HubConfig) -> bool:
    return any(entry.remote.startswith(mirror.RCLONE) for entry in hub.mirrors)


def failing_mirrors(spools: Iterable[Path], now: float) -> str:
    """Describe the long outages of the spools' mirrors, whoever has started them, or return "". Blocks."""
    outages = filter(None, map(mirror.read_outage, spools))
    return "; ".join(
        f"a mirror has been failing for {duration(now - began)}: {reason}"
        for began, reason in outages
        if now - began >= mirror.ALERT_S
    )


class Mirrors:
    """The hub's mirrors.

    Attributes:
        spools: All folders that the hub serves: ``hub.spools``, and those of the mirrors.
    """

    def __init__(self, hub: HubConfig, hub_folder: Path) -> None:
        """Raises UserError if a mirror cannot work on this machine."""
        self._mirrors = [(entry, spool_of(entry, hub_folder)) for entry in hub.mirrors]
        for i, entry in enumerate(hub.mirrors):
            try:
                mirror.check_program(entry.remote, entry.bwlimit)
            except mirror.UsageError as error:
                raise UserError(f"hub.mirrors[{i}]: {error}") from None
        self.spools = [Path(folder) for folder in hub.spools]
        listed = {spool.resolve() for spool in self.spools}
        self.spools += [spool for _, spool in self._mirrors if spool.resolve() not in listed]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keep the mirrors running within this context. They also end if this process is killed."""
        stop = threading.Event()
        threads = [
            start_thread("mirror", _supervise, entry, spool, stop, on_failure=report_only)
            for entry, spool in self._mirrors
        ]
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()


def _supervise(entry: MirrorConfig, spool: Path, stop: threading.Event) -> None:
    options = [
        "--at=hub",
        "--until-eof",
        f"--every={entry.every_s:f}",
        f"--bwlimit={entry.bwlimit}",
        f"--rsh={entry.rsh}",
    ]
    command = [sys.executable, mirror.__file__, *options, "--", entry.remote, str(spool)]
    logger.info("mirroring %s in %s", entry.remote, spool)
    last = ""
    while not stop.is_set():
        is_failure = True
        try:
            # Wait for a mirror that was started by hand, or by a hub that has just been killed.
            mirror.lock(spool).close()
            problem = f"ended with exit code {_run(command, stop)}; starting it again"
            last = ""
        except BlockingIOError:
            is_failure = False
            problem = f"waits until the other mirror of {spool} ends"
        except Exception as error:  # noqa: BLE001 - a site waits for this mirror, so try again
            problem = f"cannot start: {error}"
        if problem != last and not stop.is_set():
            logger.warning("the mirror of %s %s", entry.remote, problem)
            if is_failure:
                mirror.record_outage(spool, f"{entry.remote}: its process {problem}")
        last = problem
        stop.wait(RESTART_S)


def _run(command: Sequence[str], stop: threading.Event) -> int | None:
    """Run a mirror until it ends or ``stop`` is set, and return its exit code. Raises OSError."""
    child = Child(command, stdin=subprocess.PIPE, own_session=True)
    while child.poll() is None and not stop.wait(POLL_S):
        pass
    return child.stop(STOP_S)  # the transfer of a killed mirror would race with the next one's


class SpoolFolders:
    """Serves the folders that a pattern among ``spools`` matches, so that a running hub can gain a site.

    ``serve`` opens a spool and returns its task, or raises UserError.
    """

    def __init__(self, spools: Sequence[Path], serve: Callable[[Path], Coroutine[Any, Any, None]]) -> None:
        """Raises UserError if a pattern's parent cannot be created."""
        self._parents = [spool.parent for spool in spools if is_pattern(spool)]
        self._serve = serve
        self._served = {spool.resolve() for spool in spools}
        self._problems: set[str] = set()
        for parent in self._parents:
            try:
                parent.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise UserError(f"hub.spools: {parent} cannot be created: {error.strerror}") from None

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while self._parents:
                for folder in await asyncio.to_thread(self._new_folders):
                    try:
                        tasks.create_task(self._serve(folder))
                    except UserError as error:
                        self._warn(str(error))
                    else:
                        self._served.add(folder)
                        logger.info("serving the spool %s", folder)
                await asyncio.sleep(SCAN_S)

    def _new_folders(self) -> list[Path]:
        found: set[Path] = set()
        for parent in self._parents:
            try:
                found |= {p.resolve() for p in parent.iterdir() if p.is_dir() and not p.name.startswith(".")}
            except OSError as error:
                self._warn(f"hub.spools: {parent} cannot be read: {error.strerror}")
        return sorted(found - self._served)

    def _warn(self, problem: str) -> None:
        if problem not in self._problems:
            self._problems.add(problem)
            logger.warning("%s", problem)
