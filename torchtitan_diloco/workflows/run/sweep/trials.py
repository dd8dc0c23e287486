"""The runs of a sweep: their folders, how they ended, and training one of them."""

import hashlib
import re
import shutil
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Literal

import msgspec

from torchtitan_diloco.config.defaults import can_keep_pace
from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.config.schema.fields import get, keys, options, put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import DEFAULT, DEFAULT_OF_EDITION
from torchtitan_diloco.errors import EXIT_DONE, EXIT_RESUMABLE, UserError, writing_to
from torchtitan_diloco.observe.reading import run_events
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import has_diverged
from torchtitan_diloco.observe.views.losses import lacks_final_validation
from torchtitan_diloco.observe.views.tokens import accounts_of
from torchtitan_diloco.outer.registry import is_option
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.store.migrations.settings import edition_2, settings_before_1_0
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.workflows.run.folder import DataIdentity
from torchtitan_diloco.workflows.run.launch import DEVICE_DEFAULTS, Dependencies, Request, RunHooks, launch
from torchtitan_diloco.workflows.run.server import LocalServer
from torchtitan_diloco.workflows.run.supervisor import Phase, Supervisor
from torchtitan_diloco.workflows.run.sweep.grid import FOLDER_KEYS, Point
from torchtitan_diloco.workflows.run.sweep.inputs import Inputs

OUTCOME = "outcome.json"
State = Literal["done", "diverged", "failed", "unfinished", "pending"]
FINAL = ("done", "diverged")
"""States that another attempt would only repeat."""


class Outcome(msgspec.Struct, frozen=True):
    """How a run ended. It is stored in the run's folder."""

    state: State
    reason: str = ""
    data: DataIdentity | None = None


@dataclass(frozen=True, slots=True)
class Trial:
    """The run of one point with one seed."""

    point: Point
    seed: int
    request: Request
    inputs: Inputs

    @property
    def label(self) -> str:
        return f"{self.point.label}, seed {self.seed}"

    @property
    def folder(self) -> Path:
        return run_folder(self.request.config)

    def outcome(self) -> Outcome:
        """Read how the latest attempt ended. Raises UserError."""
        path = self.folder / OUTCOME
        try:
            return msgspec.json.decode(path.read_bytes(), type=Outcome)
        except FileNotFoundError:
            return Outcome("unfinished" if self.folder.exists() else "pending")
        except (OSError, msgspec.DecodeError) as error:
            raise UserError(
                f"{path} cannot be read ({error}); delete {self.folder} to repeat that run"
            ) from None


class RunNames:
    """Names each run after the digests of its settings and its ``Inputs``, so that it is reused only if both are equal.

    Attributes:
        outdated: The stored runs that ``name`` has passed over, because their inputs were different.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known = {path.name.rpartition("-")[2]: path.name for path in sorted(folder.glob("*-seed*-*"))}
        self.has_runs = bool(self._known)
        self.outdated: set[str] = set()

    def began_before_1_0(self, request: Request) -> bool:
        """Return whether a release before 1.0 has started the run with these settings."""
        return _earlier_digest(request) in self._known

    def name(self, trial: Trial) -> str:
        """Return the name of an equal run, even if another point started it, or else a new one."""
        settings = (_earlier_digest(trial.request), settings_digest(trial.request))
        key = ".".join(filter(None, (settings[-1], trial.inputs.digest)))
        if key not in self._known:
            # Up to release 1.0.0, a name had no digest of the inputs. Their times show whether they have changed since.
            for name in filter(None, map(self._known.get, settings)):
                if not trial.inputs.digest or trial.inputs.changed_at <= _began_at(self._folder / name):
                    return name
            self.outdated |= {
                name for each, name in self._known.items() if each.partition(".")[0] in settings
            }
        stem = re.sub(r"[^A-Za-z0-9_.=+-]+", "_", trial.point.label).lstrip(".-")[:120]
        return self._known.setdefault(key, f"{stem}-seed{trial.seed}-{key}")


def _began_at(folder: Path) -> float:
    """Return the epoch time of the oldest entry in a run's folder."""
    return min(path.lstat().st_mtime for path in (folder, *folder.iterdir()))


def settings_digest(request: Request) -> str:
    """Hash the settings that differ from their defaults, so that a version with more keys finds the same runs."""
    return _digest(_changed_settings(request), request)


def _changed_settings(request: Request) -> dict[str, str]:
    default, ignored = RunConfig(), (*FOLDER_KEYS, "job.description", "job.callbacks")
    explicit = set(DEVICE_DEFAULTS) - request.defaulted
    return {
        key: shown(get(request.config, key))
        for key in (*keys(), *options(request.config))
        if key in explicit
        or is_option(key)
        or (key not in ignored and get(request.config, key) != get(default, key))
    }


def _digest(settings: Mapping[str, str], request: Request) -> str:
    lines = sorted(f"{key} = {text}" for key, text in settings.items())
    return hashlib.sha256(repr((lines, request.ranks)).encode()).hexdigest()[:12]


def _earlier_digest(request: Request) -> str:
    origins = request.resolved.origins
    defaulted = {key for key in origins if origins[key] in (DEFAULT, DEFAULT_OF_EDITION)}
    sources = []
    for source in request.config.data.sources:
        changed = [f.name for f in fields(source) if f.name == "bos" or getattr(source, f.name) != f.default]
        sources.append({name: shown(getattr(source, name)) for name in changed})
    config = request.config
    settings = settings_before_1_0(
        _changed_settings(request), sources, defaulted, config.job.edition, config.semi_sync.sync_every
    )
    return _digest(settings, request)


def as_edition_2(trial: Trial) -> Trial:
    """Return the trial with the defaults that 0.9.0 gave a file with ``job.edition = 2``."""
    config = deepcopy(trial.request.config)
    sync = config.semi_sync
    earlier = edition_2(
        is_adaptive=sync.outer.adaptive, is_gossip=sync.traits.gossip, keeps_pace=can_keep_pace(config)
    )
    for key in earlier.keys() & trial.request.defaulted:
        put(config, key, earlier[key])
    for source in config.data.sources:
        source.weight = 1.0 if source.weight == BY_TOKENS else source.weight
        source.format = source.format or "auto"
    return replace(trial, request=replace(trial.request, config=config))


def shared_state(config: RunConfig, islands: Iterable[int]) -> list[str]:
    """Describe the settings through which one run would find the state of another."""
    found = [key for key in ("transport.urls", "transport.dir", "hub.dir") if get(config, key)]
    folders = [Path(for_island(config, island).checkpoint.folder) for island in islands]
    if any(folder.is_absolute() or ".." in folder.parts or not folder.parts for folder in folders):
        found.append("checkpoint.folder")
    return [f"{key}: all runs of the sweep would share their state there; leave it out" for key in found]


def require_same_data(trials: Iterable[Trial], data: Mapping[str, DataIdentity]) -> None:
    """Raise UserError if a finished run had another corpus or tokenizer than ``data`` gives for its point's label."""
    for trial in trials:
        outcome = trial.outcome()
        if outcome.state in FINAL and outcome.data != data[trial.point.label]:
            raise UserError(
                f"data.sources: the corpus or the tokenizer has changed since {trial.folder} was trained; restore "
                "it, or give another --job.name to start a new sweep"
            )


def require_same_inputs(trial: Trial) -> None:
    """Raise UserError if the trial's code or initial weights have changed since the sweep has named it."""
    if Inputs.of(trial.request.config).digest != trial.inputs.digest:
        raise UserError(
            f"the code or the initial weights have changed during the sweep, so {trial.label} could not be compared with "
            "the earlier runs; undo the change to resume, or repeat the command to train all runs again"
        )


def train(trial: Trial, data: DataIdentity, edges: Dependencies, *, keep_checkpoints: bool) -> Outcome:
    """Run the trial and store its outcome. An interrupted run resumes if it saves checkpoints; any other starts over.

    Raises:
        UserError: The run's folder cannot be changed.
        KeyboardInterrupt: A stop signal arrived before the islands started.
    """
    if trial.outcome().state == "failed" or not trial.request.config.checkpoint.enable:
        _remove(trial.folder)
    watch = _StopAtFirstFailure()
    try:
        code = launch(trial.request, replace(edges, companion=watch))
        reason = "; ".join(filter(None, (watch.reason, f"see the logs in {trial.folder}")))
    except UserError as error:
        code, reason = None, str(error)
    if code == EXIT_DONE and lacks_final_validation(read_folders(trial.folder)):
        outcome = Outcome("failed", "it was stopped before its final validation")
    elif code == EXIT_DONE:
        outcome = Outcome("done", data=data)
    elif code == EXIT_RESUMABLE or edges.stop.count:
        return Outcome("unfinished")
    elif _has_diverged(trial.folder):
        outcome = Outcome("diverged", data=data)
    else:
        outcome = Outcome("failed", reason)
    with writing_to(trial.folder):
        trial.folder.mkdir(parents=True, exist_ok=True)
        write_whole(trial.folder / OUTCOME, [msgspec.json.encode(outcome)])
    if not keep_checkpoints:
        _remove_large_files(trial)
    return outcome


class _StopAtFirstFailure(RunHooks):
    """Ends the run when an island fails. The others would wait for it, or train another experiment."""

    def __init__(self) -> None:
        self.reason = ""

    def begin(self, supervisor: Supervisor, server: LocalServer | None, tell: Callable[[str], None]) -> None:
        self._supervisor = supervisor

    def tick(self) -> None:
        if failed := next((one for one in self._supervisor.islands if one.phase is Phase.FAILED), None):
            self.reason = f"island {failed.number}: {failed.figures.error or failed.reason}"
            self._supervisor.kill()


def _has_diverged(folder: Path) -> bool:
    """Whether a run that ended badly raised the alert, had a loss or weights that were not finite, or was rejected."""
    run = read_folders(folder)
    events = run_events(folder)
    return (
        has_diverged(run)
        or any(
            account.lost.get("non_finite") or account.lost.get("rejected")
            for account in accounts_of(run).values()
        )
        or any(event["event"] == "error" and event.get("kind") == "loss" for event in events)
    )


def _remove_large_files(trial: Trial) -> None:
    """Keep the events, logs and ledgers."""
    _remove(RunPaths(trial.folder).hub)
    for island in trial.request.ranks:
        own = for_island(trial.request.config, island)
        for name in (own.checkpoint.folder, IslandPaths.structured_logs):
            _remove(island_folder(own) / name)


def _remove(folder: Path) -> None:
    with writing_to(folder):
        if folder.exists():
            shutil.rmtree(folder)
