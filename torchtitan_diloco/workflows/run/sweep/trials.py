"""The runs of a sweep: their folders, how they ended, and training one of them."""

import shutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import msgspec

from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import EXIT_DONE, EXIT_RESUMABLE, UserError, writing_to
from torchtitan_diloco.observe.reading import run_events
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.alerts import has_diverged
from torchtitan_diloco.observe.views.losses import lacks_final_validation
from torchtitan_diloco.observe.views.tokens import accounts_of
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.workflows.run.folder import DataIdentity
from torchtitan_diloco.workflows.run.launch import Dependencies, Request, RunHooks, launch
from torchtitan_diloco.workflows.run.server import LocalServer
from torchtitan_diloco.workflows.run.supervisor import Phase, Supervisor
from torchtitan_diloco.workflows.run.sweep.grid import Point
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
