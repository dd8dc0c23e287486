"""Roll a run back from a run folder: find the snapshots of its islands, and leave a request for them."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from torchtitan_diloco.config.folders import hub_folder, run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.data.auditing.history import committed_positions, surviving
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.net.hub_commands import CANNOT_SKIP, RollbackHistory, RollbackRequest, RollbackTarget
from torchtitan_diloco.net.mark_status import ask_lighthouse
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.rollback import (
    Rollback,
    rollbacks_of,
    rolled_back,
    since,
    to_json,
    unsupported,
)
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.store.amendment_requests import withdraw_undone
from torchtitan_diloco.store.commit_marker import broken, incomplete
from torchtitan_diloco.store.folder import ANY_STEP, MILESTONES, IslandPaths, RunPaths, StepPaths
from torchtitan_diloco.store.rollbacks import (
    KnownHistory,
    Snapshot,
    milestone_snapshots,
    newest_request,
    newest_state,
    note_adopted,
    requested_rollbacks,
    snapshots,
    write_request,
)
from torchtitan_diloco.util.runtime import time


class LocalRollback:
    """The part of a run that lies in one run folder. Methods raise UserError."""

    def __init__(self, run: Path) -> None:
        """``run`` is the folder or the run's TOML file."""
        file = RunPaths(run).config if run.is_dir() else run
        config = (
            load_config(file, needs_plugins=False).config if file.exists() or run.suffix == ".toml" else None
        )
        self._run, self._hub = run, RunPaths(run).hub
        if config is not None and not run.is_dir():
            require_expanded(config, [DUMP_FOLDER])
            self._run, self._hub = run_folder(config), hub_folder(config)
        self._islands = RunPaths(self._run).island_folders()
        if not self._islands:
            raise UserError(
                f"RUN: {self._run} holds no island of a run; give <job.dump_folder>/<job.name>, the run's TOML file or "
                "the hub's URL"
            )
        method = config.semi_sync.method if config else read_folders(self._run).method
        if method and not method_traits(method).shared_anchor:
            raise UserError(unsupported(method))
        self._found = list(self._snapshots(config))
        self._request = newest_request(self._run)
        if config is not None:
            for number, folder in self._islands.items():
                own = for_island(config, number) if config.islands else config
                ask_lighthouse(own, number, folder, _checkpoint_folder(folder, number, config))
        known = (
            each for one in (*(one for one, _ in self._found), self._request) if one for each in one.rollbacks
        )
        self._rollbacks: tuple[Rollback, ...] = tuple(
            each for _, each in sorted({each.generation: each for each in known}.items())
        )
        # Those of other sites, of which this folder has no state.
        generation = self._rollbacks[-1].generation if self._rollbacks else 0
        self._heard = since(requested_rollbacks(self._run), generation)

    def _snapshots(self, config: RunConfig | None) -> Iterator[tuple[Snapshot, str]]:
        """Yield each snapshot with a description, except those of lost forks.

        Checkpoints come first, because their islands resume from them exactly.
        """
        folders = {number: _checkpoint_folder(path, number, config) for number, path in self._islands.items()}
        owners = {f"island {number}": folder for number, folder in folders.items()}
        known = {
            f"island {number}": KnownHistory.of(self._islands[number], newest_state(folder))
            for number, folder in folders.items()
        }
        found = [(one, "checkpoint", owner) for owner, folder in owners.items() for one in snapshots(folder)]
        for owner, folder in (owners | {"the hub": self._hub}).items():
            found += [(one, "milestone", owner) for one in milestone_snapshots(folder / MILESTONES)]
        for one, kind, owner in found:
            if not known.get(owner, KnownHistory()).has_lost(one.outer):
                yield one, f"{kind} of {owner}"

    def _surviving(self) -> list[tuple[Snapshot, str]]:
        rollbacks = (*self._rollbacks, *self._heard)
        return [(one, kind) for one, kind in self._found if not one.is_discarded_by(rollbacks)]

    def history(self) -> RollbackHistory:
        found = [
            (
                RollbackTarget.of(one.step, one.outer, kind, one.files, one.marks),
                incomplete(one.path, one.files),
            )
            for one, kind in self._surviving()
        ]
        remedy = (
            f"{self._run} holds no usable checkpoint or milestone; give another site's run folder, the hub's URL, or "
            "the run's TOML file if checkpoint.folder lies elsewhere"
        )
        return RollbackHistory.of(found, (*self._rollbacks, *self._heard), remedy)

    def roll_back(self, request: RollbackRequest) -> None:
        """Publish the request, with the first intact snapshot of the step."""
        self.history().require(request.step)
        damage, ends = [], list(self._positions()) if request.skip_data else []
        if request.skip_data and not any(ends):
            raise UserError(CANNOT_SKIP)
        for target in (one for one, _ in self._surviving() if one.step == request.step):
            if why := broken(target.path, target.files, target.files):
                damage.append(f"{target.path} ({why})")
                continue
            now = max([time.time(), *(each.generation + 1 for each in self._heard)])
            description = rolled_back(target.outer, target.step, self._rollbacks, now, ends)
            note_adopted(self._run, (one for one, _ in self._found))
            with writing_to(self._run):
                write_request(self._run, target, description)
            for folder in self._islands.values():  # at once, so that no command shows them as pending
                withdraw_undone(folder, rollbacks_of(description), agreed_in(description))
            return
        raise UserError(f"--step {request.step}: damaged: {', '.join(damage)}; choose another step")

    def _positions(self) -> Iterator[Mapping[str, int]]:
        """Yield the stream positions that the run is known to have committed."""
        yield from (run_positions(one.outer) for one, _ in self._surviving())
        if self._request is not None and self._request.rollbacks == self._rollbacks:
            yield run_positions(self._request.outer)
        for path in RunPaths(self._run).island_files(IslandPaths.ledger).values():
            try:
                entries = read_ledger(path)[0]
            except OSError as error:
                raise UserError(f"--skip-data: cannot read {path}: {error.strerror}") from None
            yield committed_positions(surviving(entries, to_json(self._rollbacks)))


def _checkpoint_folder(island: Path, number: int, config: RunConfig | None) -> Path:
    if config is None:
        markers = island.glob(f"*/{ANY_STEP}/{StepPaths.commit_marker}")
        return next((marker.parents[1] for marker in markers), IslandPaths(island).checkpoint)
    own = for_island(config, number) if config.islands else config
    require_expanded(own, ["checkpoint.folder"])
    return island / own.checkpoint.folder
