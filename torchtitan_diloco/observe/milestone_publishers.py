"""Who publishes a run's milestones, the hub or an island, and which of its milestones belong to the run's history."""

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from torchtitan_diloco.config.schema.monitoring import MilestonesConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.observe.milestone_scores import ScoreKeeper
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.observe.summary.folder import load_hub_report, save_hub_report
from torchtitan_diloco.outer.history.rollback import is_discarded, rollbacks_of
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.events import MILESTONE_COMMAND, Trace
from torchtitan_diloco.store.folder import MILESTONES, HubPaths, RunPaths
from torchtitan_diloco.store.milestone_progress import MilestoneCommandProgress, progress_in
from torchtitan_diloco.store.milestones import Milestone, list_milestones
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state, read_news, requested_rollbacks

SETTING = "milestones.command"
ALERT = MILESTONE_COMMAND

HANDS_OVER = "TORCHTITAN_DILOCO_HANDS_OVER"
"""Set by a job script that submits a small job for the commands that remain at the run's end."""


def runs_at_island(config: RunConfig) -> bool:
    """Return whether the island of this configuration exports the milestones or runs the command."""
    is_chosen = config.milestones.island == config.island.id
    return bool(config.milestones.actions) and is_chosen and not config.hub_holds_model


def subject_of(config: MilestonesConfig) -> str:
    """Name what is done for each milestone in a message, by the last setting that takes part."""
    return SETTING if config.command else "milestones.export"


class Publisher:
    """The hub or the island whose milestones in ``folder`` get the command.

    Attributes:
        is_stopping: Whether its process was asked to stop. Slurm and systemd signal the command at the same time.
        hides_gpus: Whether the command must not take the memory of a trainer's GPUs.
    """

    hides_gpus = False

    def __init__(self, folder: Path, is_stopping: Callable[[], object] = lambda: False) -> None:
        self.folder = folder.absolute()
        self.is_stopping = is_stopping

    def knows_history(self) -> bool:
        """Return whether ``usable`` can be trusted while the run goes on."""
        return True

    def lacks_final_model(self) -> bool:
        """Return whether the run has ended elsewhere. No milestone here may then be published after its final model."""
        return False

    def usable(self) -> list[Milestone]:
        """List the milestones of the run's history, in the order in which they were written."""
        return sorted(list_milestones(self.folder), key=lambda one: one.time)

    def score_keeper(self, curves: ScoreCurves) -> ScoreKeeper:
        return ScoreKeeper(self.folder.parent, None, curves)

    def report(self, alert: str) -> None:
        """Raise the alert, or end it with ""."""

    def waiting(self, progress: MilestoneCommandProgress) -> list[Milestone]:
        if self.lacks_final_model():
            return []
        return [one for one in self.usable() if one.time > progress.done]


class HubPublisher(Publisher):
    """The hub with the folder ``root``. While it runs, it reads the alert from ``command.json`` itself."""

    def __init__(self, root: Path, is_stopping: Callable[[], object] = lambda: False) -> None:
        super().__init__(HubPaths(root).milestones, is_stopping)
        self._root = root

    def report(self, alert: str) -> None:
        """Correct the last report of a hub that has stopped."""
        if (stored := load_hub_report(self._root)) is None or stored.running:
            return
        stored.alerts.pop(ALERT, None)
        if alert:
            stored.alerts[ALERT] = f"the hub: {alert}"
        with suppress(OSError):  # the report only informs `status`
            save_hub_report(self._root, stored)


class IslandPublisher(Publisher):
    """The island with the folder ``island``. Create it before the trainer saves a checkpoint."""

    def __init__(
        self,
        config: RunConfig,
        island: Path,
        is_stopping: Callable[[], object] = lambda: False,
        *,
        hides_gpus: bool = False,
    ) -> None:
        self._checkpoints = island / config.checkpoint.folder
        super().__init__(self._checkpoints / MILESTONES, is_stopping)
        self.hides_gpus = hides_gpus
        self._island = island
        self._id = config.island.id
        self._subject = subject_of(config.milestones)
        self._resumed = self._latest_save()

    def knows_history(self) -> bool:
        """Wait for this job's first checkpoint, since another site may have rolled back or overtaken the run."""
        return self._latest_save() != self._resumed

    def lacks_final_model(self) -> bool:
        if read_news(self._island).has_missed_end:
            return True
        state = read_state(self._island)
        if state is None or not state.has_found_run_finished:
            return False
        # The island may have finished the run in an earlier job. A checkpoint that cannot be resumed is its final model.
        newest = next((marker for _, marker in complete_checkpoints(self._checkpoints)), None)
        return newest is None or newest.is_resumable

    def usable(self) -> list[Milestone]:
        newest = newest_state(self._checkpoints)
        known = KnownHistory.of(self._island, newest)
        rollbacks = [*requested_rollbacks(RunPaths.of_island(self._island).path), *rollbacks_of(newest or {})]
        return [
            one
            for one in super().usable()
            if not (one.outer and (known.has_lost(one.outer) or is_discarded(one.outer, rollbacks, one.step)))
        ]

    def score_keeper(self, curves: ScoreCurves) -> ScoreKeeper:
        return ScoreKeeper(self._island, self._checkpoints, curves)

    def describe_lack(self) -> str:
        """Say what the user has to do if this island ``lacks_final_model``."""
        text = (
            f"{self._subject} has not run for the final model, which this island lacks; run `torchtitan-diloco publish` at "
            "a site that has it"
        )
        rollbacks = requested_rollbacks(RunPaths.of_island(self._island).path)
        begun = (progress_in(self.folder) or MilestoneCommandProgress()).begun
        steps = [str(step) for step, state in begun.items() if state and is_discarded(state, rollbacks, step)]
        if steps:
            text += f". It has run here for step {', '.join(steps)}, which a rollback has discarded; remove those results"
        return text

    def report(self, alert: str) -> None:
        if (state := read_state(self._island)) is None:
            return
        if self.lacks_final_model():
            alert = "; ".join(filter(None, [self.describe_lack(), alert]))
        # The alert only informs `status`, and the disk may be full.
        with suppress(OSError), closing(Trace(self._island, self._id, state.incarnation)) as trace:
            trace.step = state.step
            trace.alert(ALERT, alert)

    def _latest_save(self) -> tuple[int, int] | None:
        return next(((one.number, one.step) for _, one in complete_checkpoints(self._checkpoints)), None)
