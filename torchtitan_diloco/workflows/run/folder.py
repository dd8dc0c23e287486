"""The run folder: its lock, config.toml and run.json, and whether to resume, move aside or reject a previous run in it."""

import hashlib
import json
import logging
import os
import platform
import shutil
import socket
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

from torchtitan_diloco import __version__
from torchtitan_diloco.config.defaults import KEPT_KEYS, KEYS
from torchtitan_diloco.config.load import agreement, load_config
from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stages import written_plan
from torchtitan_diloco.errors import UserError, unwritable, writing_to
from torchtitan_diloco.observe.reading import read_island, read_state, run_events
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.history.amendments import differences
from torchtitan_diloco.outer.history.stages import describe_plan
from torchtitan_diloco.store.folder import ANY_STEP, RunPaths, island_name
from torchtitan_diloco.util.files import lock_file, mode_of_copy, write_whole
from torchtitan_diloco.util.versions import installed, torchft_version

logger = logging.getLogger(__name__)

_PROBE_BYTES = 1 << 20
"""Minimum disk space for the metadata, logs and events of a run's first minutes."""
_TAKING_PART = frozenset({"join", "inner", "round", "drain", "end"})
"""The events of an island that has accepted its settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataIdentity:
    """Digests of the training data and tokenizer."""

    manifests: list[str] = field(default_factory=list)
    """Digest of each source's manifest, in order."""
    tokenizer: str | None = None
    """Its SHA-256 (config.tokenizer.tokenizer_digest)."""
    optional: list[str] = field(default_factory=list)
    """Those of ``manifests`` that may come and go, since the file has never given their sources weight."""

    def compared_with(self, other: "DataIdentity") -> list[str]:
        """Return the manifests without the optional ones that ``other`` lacks."""
        return [each for each in self.manifests if each in other.manifests or each not in self.optional]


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
        begun = False
        budgets = []
        for number, island in self._paths.island_folders().items():
            state = read_state(island)
            states[number] = state.state if state else ""
            figures = read_island(island)
            begun |= any(island.rglob(f"*{ANY_STEP}")) or figures.step > 0  # incomplete checkpoints count too
            amended |= figures.amended
            budgets += [figures.budget[::-1]] if figures.budget else []
        config = self._paths.config
        budget = max(budgets)[1] if budgets else None
        try:
            run = json.loads(self._paths.launch_record.read_text(encoding="utf-8"))
            digests = run["digests"]
            data = DataIdentity(
                manifests=list(digests["data"]),
                tokenizer=digests["tokenizer"],
                optional=list(digests.get("optional_data", ())),
            )
            run_id, created = str(run["run_id"]), str(run["created"])
            if begun or config.is_file():
                return PreviousRun(run_id, created, config, data, states, begun, frozenset(amended), budget)
        except FileNotFoundError:
            if not states and not config.exists():
                return None
        except (ValueError, KeyError, TypeError):
            pass  # a damaged record counts as a lost one
        if begun:
            return PreviousRun(
                str(uuid.uuid4()), _utc(self._now()), config, None, states, begun, frozenset(amended), budget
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
        with writing_to(self.path):
            self.path.rename(aside)
            RunPaths(aside).lock.unlink()
            os.close(self._lock)
            self._make(self.path)
            self._acquire()
        return aside

    def clear(self) -> None:
        """Remove the files of a run that never trained. Raise UserError on an I/O error."""
        run = self._paths
        with writing_to(self.path):
            logs = (run.server_log("hub"), run.server_log("lighthouse"))
            for file in (run.config, run.launch_record, run.alerts, *logs):
                file.unlink(missing_ok=True)
            for folder in (*run.island_folders().values(), run.hub):
                if folder.exists():
                    shutil.rmtree(folder)

    def write(self, config_text: str, run: dict[str, Any], mode: int = 0o666) -> None:
        """Write config.toml with this ``mode``, and run.json, each atomically. Raise UserError on an I/O error."""
        try:
            write_whole(self._paths.config, [config_text.encode()], mode=mode)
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
        files = {path: (path.read_bytes(), mode_of_copy(path, self.path)) for path in paths if path.is_file()}
        try:
            yield
        except UserError:
            with suppress(OSError):  # the islands' error is what the user needs to see
                if not any(e["event"] in _TAKING_PART and e["t"] >= began for e in run_events(self.path)):
                    for path, (content, mode) in files.items():
                        write_whole(path, [content], mode=mode)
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
    stamp = _utc(now)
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
            **{package: installed(package) or None for package in ("torch", "torchtitan")},
            "torchft": torchft_version(),
        },
        "digests": {
            "config": hashlib.sha256(config_text.encode()).hexdigest(),
            "data": data.manifests,
            "optional_data": data.optional,
            "tokenizer": data.tokenizer,
        },
    }


def _utc(t: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(t))


class Plan(Enum):
    NEW = auto()
    CONTINUE = auto()
    ASIDE = auto()
    REPLACE = auto()
    """Overwrite a run that never trained, so that failed attempts do not accumulate folders."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The chosen action and a reason to show the user."""

    plan: Plan
    why: str = ""
    earlier: PreviousRun | None = None


def decide(folder: RunFolder, config: RunConfig, *, fresh: bool, unstored: Collection[str] = ()) -> Decision:
    """Compare the folder's contents with the requested run, without modifying anything.

    Args:
        unstored: The keys that have this release's defaults, because no checkpoint or hub has the run's.

    Raises:
        UserError: The previous run is unfinished or is being extended, and its settings are incompatible. Or it would be
            moved aside, but holds the initial checkpoint.
    """
    if folder.is_empty():
        return Decision(Plan.NEW)
    if fresh:
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{folder.path} holds an earlier run and --fresh is given")
    earlier = folder.earlier()
    if earlier is None:
        raise UserError(
            f"{folder.path} (job.dump_folder/job.name) is not empty and holds no run; "
            "give another job.name, or --fresh to move it aside"
        )
    if not earlier.begun:
        return Decision(
            Plan.REPLACE, f"{folder.path} holds a run that ended before its first inner step", earlier
        )
    unverified = f"; {RunPaths.launch_record} cannot be read, so its training data cannot be verified"
    lost = "" if earlier.data else unverified
    try:
        before = load_config(earlier.config_file, needs_plugins=False).config
    except UserError:  # corrupt file; the islands still compare their shared settings
        before = config
        lost += f"; {RunPaths.config} cannot be read, so the current settings apply"
    # Judge completion by the previous island count.
    islands, now = before.semi_sync.num_islands, config.semi_sync.num_islands
    unfinished = earlier.unfinished(islands)
    requested = any(has_pending_request(folder.path / island_name(i)) for i in range(islands))
    goes_back = config.checkpoint.load_step >= 0 or requested
    spent = earlier.budget or before.training.tokens
    tokens = config.training.tokens
    if spent and (cooldown := config.training.cooldown_tokens) and before.training.cooldown_tokens:
        tokens = Count(spent + cooldown - before.training.cooldown_tokens)
    goes_on = (
        (tokens or 0) > (spent or 0) if tokens or spent else config.training.steps > before.training.steps
    )
    end = f"{spent:,} tokens" if spent else f"step {before.training.steps}"
    if not (unfinished or goes_on or goes_back):
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{folder.path} holds a run that is done at {end}", earlier)
    holds = f"{folder.path} holds {'an unfinished' if unfinished else 'a finished'} run"
    if any(get(before, key) != get(config, key) for key in KEYS.intersection(KEPT_KEYS, unstored)):
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{holds} with other defaults, which has saved nothing", earlier)
    _require_agreement(
        before, config, holds, earlier.amended | {"transport.streams", "semi_sync.num_islands"}
    )
    _require_sent_stages(before, config, holds)
    if unfinished:
        which = ", ".join(map(str, unfinished))
        why = f"continuing the unfinished run in {folder.path} (not done: island {which})"
    elif goes_back:
        why = f"continuing the finished run in {folder.path}, as {'a rollback' if requested else 'checkpoint.load_step'} asks"
    else:
        target = f"{tokens:,} tokens" if tokens else config.training.steps
        why = f"continuing the run in {folder.path} from {end} to {target}"
    if now != islands:
        why += f" with {now} islands instead of {islands}"
    return Decision(Plan.CONTINUE, why + lost, earlier)


def require_same_data(earlier: PreviousRun, data: DataIdentity) -> None:
    """Raise UserError where a run would continue on another corpus than it began with."""
    if earlier.data is not None and earlier.data.compared_with(data) != data.compared_with(earlier.data):
        raise UserError(
            f"data.sources: the run in {earlier.config_file.parent} was trained on other sequences (manifest digests "
            f"{_short(earlier.data.manifests)}, now {_short(data.manifests)}); restore that corpus, give --fresh to "
            "move the run aside, or another --job.name (docs/guides/data.md#change-the-data-of-a-run)"
        )


def _require_outside(folder: RunFolder, config: RunConfig) -> None:
    """Raise UserError if moving the folder aside would take the initial checkpoint with it."""
    path = config.checkpoint.initial_load_path
    if config.checkpoint.enable and path and Path(path).resolve().is_relative_to(folder.path.resolve()):
        raise UserError(
            f"checkpoint.initial_load_path: {path} is in this run's own folder, which would be moved aside; give the "
            "branch another job.name"
        )


def _short(digests: list[str]) -> str:
    return ", ".join(digest[:10] for digest in digests) or "none"


def _require_sent_stages(before: RunConfig, now: RunConfig, holds: str) -> None:
    """Raise UserError if the file's stages have been edited, and the run would keep its own."""
    wanted = written_plan(now)
    # A hub elsewhere may hold the request.
    if wanted == written_plan(before) or now.transport.urls:
        return
    from torchtitan_diloco.workflows.check.stored_run import config_in_effect  # slow: imports Arrow

    kept = written_plan(replace(now, stages=config_in_effect(now).stages))
    if wanted != kept:
        raise UserError(
            f"{holds} with other stages ({describe_plan(kept)}); send those of the file with "
            "`torchtitan-diloco amend FILE --stages`, or set them back"
        )


def _require_agreement(before: RunConfig, now: RunConfig, holds: str, but: Collection[str]) -> None:
    """Raise UserError if shared settings have changed, except those in ``but``."""
    old, new = agreement(before), agreement(now)
    differing = differences(old, new, but)
    # The step count may grow, because all islands restart with the new value.
    if now.training.steps > before.training.steps:
        differing.remove("training.steps")
    if now.training.tokens and not before.training.tokens:
        differing.remove("training.tokens")
    if now.data.assignment == "elastic" and "data.assignment" in differing:
        differing.remove("data.assignment")
    if differing:
        changes = "; ".join(f"{key} was {shown(old.get(key))}, is {shown(new.get(key))}" for key in differing)
        raise UserError(
            f"{holds} with other settings ({changes}); set them back, "
            "give --fresh to move it aside, or another --job.name. To continue its model with the new settings, "
            "make a branch (docs/guides/long-runs.md#anneal-in-a-branch)"
        )
