"""The run folder: locking, detection of a previous run, config.toml and run.json."""

import hashlib
import importlib.metadata
import json
import logging
import os
import platform
import shutil
import socket
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.observe.reading import read_island, read_state, run_events
from torchtitan_diloco.store.folder import ANY_STEP, RunPaths
from torchtitan_diloco.util.files import lock_file, write_whole
from torchtitan_diloco.util.torchft_support import torchft_version

logger = logging.getLogger(__name__)


# Minimum disk space for the metadata, logs and events of a run's first minutes.
_PROBE_BYTES = 1 << 20
_TAKING_PART = frozenset({"join", "inner", "round", "drain", "end"})
"""The events of an island that has accepted its settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataIdentity:
    """Digests of the training data and tokenizer."""

    manifests: list[str] = field(default_factory=list)
    """Digest of each source's manifest, in order."""
    tokenizer: str | None = None
    """Its SHA-256 (config.tokenizer.tokenizer_digest)."""


@dataclass(frozen=True, slots=True)
class PreviousRun:
    """State of a previous run in the run folder."""

    run_id: str
    created: str
    config_file: Path
    data: DataIdentity | None
    """None if run.json is missing or unreadable."""
    states: dict[int, str]
    """Island -> the state it wrote last ("" where it wrote none)."""
    begun: bool = True
    """Whether an island has trained, so that there is something to continue."""
    amended: frozenset[str] = frozenset()
    """Settings amended during the run, whose values in the file no longer apply."""
    budget: int | None = None
    """The token budget that the run has reached or last had, which may have been amended."""

    def unfinished(self, num_islands: int) -> list[int]:
        """Islands of `num_islands` that have not written `done`."""
        return [i for i in range(num_islands) if self.states.get(i) != "done"]


class RunFolder:
    """`<job.dump_folder>/<job.name>`, locked by this process from construction to `close` (or its death)."""

    def __init__(self, path: Path, *, now: Callable[[], float] = time.time) -> None:
        """Create the folder if needed and lock it.

        Raises:
            UserError: The folder is not writable, or another `run` holds the lock.
        """
        self.path = path
        self._paths = RunPaths(path)
        self._now = now
        self._made: list[Path] = []
        self._lock = -1
        try:
            self._make(path)
            self._acquire()
            self._probe()
        except OSError as error:
            self.abandon()
            raise unwritable(path, error) from None
        except UserError:
            self.close()
            raise

    def is_empty(self) -> bool:
        """Whether it holds nothing but the lock."""
        return all(entry.name == RunPaths.lock for entry in self.path.iterdir())

    def earlier(self) -> PreviousRun | None:
        """Return the previous run, if any. A run that has trained but lost its run.json resumes under a new id.

        Raises:
            UserError: The folder has neither training progress nor readable run metadata.
        """
        states: dict[int, str] = {}
        amended: set[str] = set()
        begun, budgets = False, []
        for number, island in self._paths.island_folders().items():
            state = read_state(island)
            states[number] = state.state if state else ""
            figures = read_island(island)
            begun |= any(island.rglob(f"*{ANY_STEP}")) or figures.step > 0  # incomplete checkpoints count too
            amended |= figures.amended
            budgets += [figures.budget[::-1]] if figures.budget else []
        config, budget = self._paths.config, max(budgets)[1] if budgets else None
        try:
            run = json.loads(self._paths.launch_record.read_text(encoding="utf-8"))
            data = DataIdentity(manifests=list(run["digests"]["data"]), tokenizer=run["digests"]["tokenizer"])
            run_id, created = str(run["run_id"]), str(run["created"])
            if begun or config.is_file():
                return PreviousRun(run_id, created, config, data, states, begun, frozenset(amended), budget)
        except FileNotFoundError:
            if not states and not config.exists():
                return None
        except (ValueError, KeyError, TypeError):
            pass
        if begun:
            return PreviousRun(
                str(uuid.uuid4()), utc(self._now()), config, None, states, begun, frozenset(amended), budget
            )
        raise UserError(
            f"{self.path} (job.dump_folder/job.name) holds islands but no readable "
            f"{RunPaths.launch_record} and {RunPaths.config}; "
            "give --fresh to move it aside, or another job.name"
        )

    def move_aside(self) -> Path:
        """Rename the folder to `<name>.<YYYYmmdd-HHMMSS>`, returned, and lock a new empty one in its place."""
        stamp = time.strftime("%Y%m%d-%H%M%S", time.localtime(self._now()))
        aside = self.path.with_name(f"{self.path.name}.{stamp}")
        count = 1
        while aside.exists():
            count += 1
            aside = self.path.with_name(f"{self.path.name}.{stamp}-{count}")
        try:
            self.path.rename(aside)
            RunPaths(aside).lock.unlink()
            os.close(self._lock)
            self._make(self.path)
            self._acquire()
        except OSError as error:
            raise unwritable(self.path, error) from None
        return aside

    def clear(self) -> None:
        """Remove the files of a run that never trained. Raise UserError on an I/O error."""
        run = self._paths
        try:
            logs = (run.server_log("hub"), run.server_log("lighthouse"))
            for file in (run.config, run.launch_record, run.alerts, *logs):
                file.unlink(missing_ok=True)
            for folder in (*run.island_folders().values(), run.hub):
                if folder.exists():
                    shutil.rmtree(folder)
        except OSError as error:
            raise unwritable(self.path, error) from None

    def write(self, config_text: str, run: dict[str, Any]) -> None:
        """Write config.toml and run.json, each atomically. Raise UserError on an I/O error."""
        try:
            write_whole(self._paths.config, [config_text.encode()])
            write_whole(self._paths.launch_record, [f"{json.dumps(run, indent=2)}\n".encode()])
        except OSError as error:
            self.abandon()
            raise unwritable(self.path, error) from None

    @contextmanager
    def restored_if_refused(self) -> Iterator[None]:
        """Put config.toml and run.json back if the block raises UserError before any island has taken part in the run.

        Commands such as `export` read these files, so they must not describe settings that the islands have refused.
        """
        began = self._now()
        paths = (self._paths.config, self._paths.launch_record)
        files = {path: path.read_bytes() for path in paths if path.is_file()}
        try:
            yield
        except UserError:
            with suppress(OSError):  # the refusal is what the user needs to see
                if not any(e["event"] in _TAKING_PART and e["t"] >= began for e in run_events(self.path)):
                    for path, content in files.items():
                        write_whole(path, [content])
            raise

    def abandon(self) -> None:
        """Abort before launch: remove the files and folders this object created, then unlock."""
        if self._made:
            for name in (RunPaths.config, RunPaths.launch_record, RunPaths.lock):
                (self.path / name).unlink(missing_ok=True)
            for folder in reversed(self._made):
                try:
                    folder.rmdir()
                except OSError:
                    break  # now in use, for example by a prepared corpus
        self.close()

    def close(self) -> None:
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _make(self, path: Path) -> None:
        missing = [p for p in (path, *path.parents) if not p.exists()]
        for folder in reversed(missing):
            folder.mkdir(exist_ok=True)
            self._made.append(folder)

    def _acquire(self) -> None:
        path = self._paths.lock
        while True:
            lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            try:
                if not lock_file(lock, wait=False):
                    logger.warning(
                        "the file system of %s has no locks: start only one `run` there", self.path
                    )
            except BlockingIOError:
                holder = os.read(lock, 4096).decode(errors="replace").strip() or "unknown process"
                os.close(lock)
                self._made.clear()
                raise UserError(
                    f"{self.path} is in use by another `run` ({holder}); wait for it, "
                    "stop it, or give another --job.name"
                ) from None
            # Between open and flock the holder may have moved its folder aside: then this lock guards another one.
            if path.exists() and os.path.samestat(os.fstat(lock), path.stat()):
                break
            os.close(lock)
        self._lock = lock
        os.ftruncate(lock, 0)
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self._now()))
        os.write(lock, f"pid {os.getpid()} on {socket.gethostname()} since {since}\n".encode())

    def _probe(self) -> None:
        probe = self.path / f".probe.{os.getpid()}"
        try:
            with probe.open("wb") as file:
                file.write(bytes(_PROBE_BYTES))
                file.flush()
                os.fsync(file.fileno())
        finally:
            probe.unlink(missing_ok=True)


def run_record(
    *,
    name: str,
    config_text: str,
    data: DataIdentity,
    ranks: Sequence[int],
    earlier: PreviousRun | None,
    now: float,
) -> dict[str, Any]:
    """The content of run.json; `run_id` and `created` are those of `earlier` where a run is continued."""
    stamp = utc(now)
    return {
        "run_id": earlier.run_id if earlier else str(uuid.uuid4()),
        "name": name,
        "created": earlier.created if earlier else stamp,
        "started": stamp,
        "islands": len(ranks),
        "ranks": list(ranks),
        "versions": {
            "python": platform.python_version(),
            "torchtitan_diloco": __version__,  # an editable installation's metadata may be out of date
            **{package: _version(package) for package in ("torch", "torchtitan")},
            "torchft": torchft_version(),
        },
        "digests": {
            "config": hashlib.sha256(config_text.encode()).hexdigest(),
            "data": data.manifests,
            "tokenizer": data.tokenizer,
        },
    }


def utc(t: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(t))


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
