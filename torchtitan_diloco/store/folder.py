"""The layout of a run on disk. No other module spells these names, or lists the islands.

    <job.dump_folder>/                      DumpPaths
        <job.name>/                         RunPaths
            island-N/                       IslandPaths
                logs/                       LogPaths
                checkpoint/step-S/          StepPaths
                checkpoint/milestones/      MilestonesPaths
                    step-S/                 StepPaths
            syncer/                         HubPaths, unless ``hub.dir`` names another place
                milestones/                 MilestonesPaths

An attribute of an instance is a path, and the same attribute of the class is the bare name:

    IslandPaths(folder).events == folder / "events.jsonl"
    IslandPaths.events == "events.jsonl"

Runs of earlier releases have the same names. The batch script in ``assets`` and the programs in ``standalone`` cannot import
this module, so they repeat the few names that they need.
"""

import os
import re
from enum import StrEnum
from pathlib import Path
from typing import Self, overload

MILESTONES = "milestones"
"""The subfolder of the hub's folder, and of an island's checkpoint folder, that holds the milestones."""
SCORES = "scores.json"
"""The file in the folder of the hub, or of an island, with the scores that ``milestones.command`` has left there."""
DISCARDED = "discarded"
"""The subfolder beside checkpoints, milestones or the hub's state for those of abandoned histories.

Only a full disk prunes its checkpoints. Of its milestones, only those of an overtaking are deleted.
"""
UNFINISHED = "unfinished-"
"""The prefix of a step's folder while it is being written."""
DELETED = "deleted-"
"""The prefix of a step's folder while it is being deleted."""


class _Folder:
    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)


class Entry:
    """A file or subfolder with a fixed name."""

    def __init__(self, name: str) -> None:
        self._name = name

    @overload
    def __get__(self, folder: None, owner: type) -> str: ...
    @overload
    def __get__(self, folder: _Folder, owner: type) -> Path: ...
    def __get__(self, folder: _Folder | None, owner: type) -> str | Path:
        return self._name if folder is None else folder.path / self._name


class DumpPaths(_Folder):
    """``job.dump_folder``, which several runs may share."""

    bad_nodes = Entry("bad-nodes")
    """One file for each faulty node, which later Slurm jobs avoid."""


class RunPaths(_Folder):
    """A run's folder. Each site has its own, with the islands that train there."""

    config = Entry("config.toml")
    """The resolved configuration. Only `run` writes it."""
    launch_record = Entry("run.json")
    """The run's id, versions and digests, by which `run` recognizes a folder of its own."""
    lock = Entry(".lock")
    """Locked while `run` uses the folder."""
    alerts = Entry("alerts.json")
    """The alerts that `run` has pushed."""
    rollbacks = Entry("rollbacks")
    """The requested rollbacks, each in a subfolder that is named after its generation."""
    hub = Entry("syncer")
    """The default place of the hub's folder."""
    lighthouse_address = Entry("lighthouse.address")
    """Replaces the setting. A queued job has its own copy of the settings, but reads this."""
    lighthouse_alert = Entry("lighthouse.alert")
    """On the Lighthouse's host, the name of a thread that has failed."""
    lighthouse_marks = Entry("lighthouse.marks")
    """On the Lighthouse's host, which islands hold the latest model."""
    chaos_faults = Entry("chaos.jsonl")
    """The faults that `chaos` has injected."""
    chaos_report = Entry("chaos.json")
    """The goodput that `chaos` has measured."""

    @classmethod
    def of_island(cls, island: Path) -> Self:
        """Return the run of an island's folder. One of another name may lie beside other runs, and so is its own run."""
        return cls(island if island_of(island) is None else island.parent)

    def server_log(self, server: str) -> Path:
        """Return ``hub.log`` or ``lighthouse.log``, the output of the server that `run` starts."""
        return self.path / f"{server.lower()}.log"

    def island(self, island: int) -> "IslandPaths":
        return IslandPaths(self.path / island_name(island))

    def island_folders(self) -> dict[int, Path]:
        """Return the islands' folders in the order of their ids, without copies such as ``island-0.old``."""
        return {island: path for island, path in _by_island(self.path).items() if os.path.isdir(path)}

    def island_files(self, name: str) -> dict[int, Path]:
        """Return the file or subfolder ``name`` of each island that has one, by id."""
        files = {island: folder / name for island, folder in self.island_folders().items()}
        return {island: file for island, file in files.items() if os.path.exists(file)}


class IslandPaths(_Folder):
    """An island's folder, which is TorchTitan's dump folder."""

    # Progress
    events = Entry("events.jsonl")
    """The event log, with one JSON object on each line."""
    summary = Entry("events.summary")
    """The stored summary of a long event log."""
    state = Entry("state.json")
    """Whether the island is running, done, to be resumed or failed, with the step and the reason."""
    account = Entry("account.json")
    """The token account."""
    ledger = Entry("ledger.jsonl")
    """The samples that the island has consumed, for `data audit`."""
    reading = Entry("reading.json")
    """The samples that it has read since the ledger's last entry."""
    samples = Entry("samples.jsonl")
    """The samples of each step, for `data show`."""
    tape = Entry("tape.jsonl")
    """The order of a decoupled run's merges, for a replay."""

    # Models and data
    checkpoint = Entry("checkpoint")
    """The default of ``checkpoint.folder``."""
    origins = Entry("origins")
    """Hard links to the files of ``checkpoint.initial_load_path``, from a submission until the first checkpoint."""
    chat = Entry("chat")
    """The island's copies of the files with conversations."""
    forks = Entry("forks")
    """The outer states of histories that have lost against another."""
    sends = Entry("sends")
    """The deltas that the island has sent, with ``dump_sends``."""

    # The island's place in the run
    lease = Entry("lease.json")
    """Names the incarnation that uses the folder."""
    identity = Entry("identity")
    """A random word by which the other islands and the hub recognize the next job in this folder."""
    membership = Entry("membership.json")
    """With a Lighthouse, the islands that this one has last trained with."""
    heard = Entry("heard.json")
    """With a Lighthouse, the rollbacks that the island has missed, and whether the run has ended without it."""
    lost = Entry("lost.json")
    """Exists if the run has ended with another history, which the island has never loaded."""
    overtakings = Entry("overtakings")
    """With a Lighthouse, the overtakings that have not won."""
    restored = Entry("restored.json")
    """The unmerged deltas that the island has sent again."""

    # Requests to the island
    amendments = Entry("amendments.jsonl")
    """The requests of `amend`, and what has become of each."""
    stop = Entry("stop")
    """Ends the chain of Slurm jobs, and holds the reason."""
    leave = Entry("leave")
    """Names the incarnation that its successor has asked to leave."""
    resume_alone = Entry("resume-alone")
    """Created by the user, so that the island resumes without the islands in `membership`."""
    moved_here = Entry("moved-here")
    """Created by the user, to confirm that the island has moved to this folder."""
    dump_stacks = Entry("dump")
    """Each time that it is touched, every rank writes its stacks."""
    inject = Entry("inject")
    """Holds ``nan`` until the trainer has injected that fault."""

    # Slurm
    chain = Entry("chain.json")
    """The jobs after the latest `slurm submit`, `drain` or `cancel`."""
    preparing = Entry("preparing")
    """Exists from `data prepare --submit` until a preparation has succeeded."""
    preparing_later = Entry("preparing-later")
    """Likewise for the optional sources, of which the island's jobs meanwhile leave the new ones to `data prepare`."""
    starts = Entry("starts")
    """The checkpoint at which each job has begun."""
    clusters = Entry("clusters")
    """The values of ``--clusters`` under which the island has jobs, one on each line."""
    rejected_job = Entry("rejected-job")
    """The number of the job that waits for a correction of the run, or "-gap". `slurm submit` removes it."""
    python_failures = Entry("python-failures")
    """The jobs in which the batch script could not start Python. The gap job's file ends in "-gap"."""

    # Logs
    logs = Entry("logs")
    """The output of each incarnation, and the files of each Slurm job."""
    tensorboard = Entry("tb")
    """The default of ``metrics.save_tb_folder``."""
    structured_logs = Entry("structured_logs")
    """TorchTitan's traces."""

    def wandb(self, rank: int | None) -> Path:
        """Return the file that identifies the W&B run of the island, or of one rank."""
        return self.path / ("wandb.json" if rank is None else f"wandb-rank-{rank}.json")


class JobFile(StrEnum):
    """The suffix of a file in ``logs`` that steers one Slurm job, and is deleted once the job has left the queue."""

    SCRIPT = "sbatch"
    """The script of the job's latest start, if that is not the submitted one."""
    NEXT = "next"
    """The script for its next start."""
    DRAINED = "drained"
    """Empty. `slurm drain` has stopped the job, which then spares the pending ones."""
    EXTENDED = "extended"
    """Empty. The pending jobs have another length of the run, so this one spares them."""
    STARTS = "starts"
    """The gap job's own `IslandPaths.starts`, so that its failures do not count against the chain."""


class LogPaths(_Folder):
    """An island's ``logs``. A Slurm job's files begin with its number."""

    preparation = Entry("prepare.log")
    """The output of the job of `data prepare --submit`."""
    later_preparation = Entry("prepare-later.log")
    """The output of its job for the optional sources."""
    publish_options = Entry("publish-options.json")
    """The options with which this cluster accepts a job that publishes milestones."""

    def output(self, incarnation: str) -> Path:
        """Return the output of an incarnation that `run` has started."""
        return self.path / f"{incarnation}.log"

    def stacks(self, rank: int | str) -> Path:
        """Return the file to which a rank writes its stacks."""
        return self.path / f"stacks-rank-{rank}.txt"

    def job_file(self, job: int | str, kind: JobFile) -> Path:
        return self.path / f"{job}.{kind}"


class HubPaths(_Folder):
    """The folder of the hub's durable state."""

    owner = Entry("run.json")
    """The id and name of the run that the state belongs to."""
    state = Entry("state.json")
    """The manifest of the saved state. No hub resumes from the other files without it."""
    parts = Entry("parts")
    """The tensors of that state."""
    journal = Entry("journal.jsonl")
    """One line for each committed slot."""
    results = Entry("results")
    """The results of recent slots, from which an island catches up."""
    amendments = Entry("amendments.json")
    """The requests of `amend`."""
    epoch = Entry("epoch")
    """Names the hub process that may write here."""
    incarnations = Entry("incarnations.json")
    """The incarnations of islands that have ended or been replaced."""
    gossip = Entry("gossip.json")
    """The progress of a gossip run."""
    spools = Entry("spools")
    """The local copies of the spools in ``hub.mirrors``."""
    milestones = Entry(MILESTONES)
    """The hub's milestones."""
    discarded = Entry(DISCARDED)
    """The states that rollbacks have discarded."""
    reports = Entry("reports")
    """What `status` reads while the hub is down: the following files, and each island's report."""
    own_report = Entry("reports/hub.json")
    """The hub's report on its own health."""
    run_report = Entry("reports/run.json")
    """The state of the run as the hub sees it."""
    alerts = Entry("reports/alerts.json")
    """The alerts that the hub has pushed."""

    def island_report(self, island: int) -> Path:
        return self.reports / f"{island_name(island)}.json"

    def island_reports(self) -> dict[int, Path]:
        """Return the files of the islands' reports, by id."""
        return _by_island(self.reports, ".json")

    def earlier_run(self, stamp: str) -> Path:
        """Return the subfolder to which another run's state is moved at the time ``stamp``."""
        return self.path / f"earlier.{stamp}"


class MilestonesPaths(_Folder):
    """A folder of milestones, where ``milestones.command`` keeps its records beside them."""

    log = Entry("command.log")
    """The command's output."""
    scores = Entry("command.scores")
    """The files of scores that the latest command has written."""
    progress = Entry("command.json")
    """How far the command has come."""
    skipped = Entry("command.skipped")
    """The steps of the milestones that were pruned while they waited, and that no alert has named yet."""
    elsewhere = Entry("command.elsewhere.json")
    """At an island that does not run the command, the progress of the island that does."""
    exports = Entry("exports")
    """The folders that ``milestones.export`` writes, each with the name of its milestone."""
    latest_export = Entry("exports/latest")
    """A symbolic link to the newest of those."""


class StepPaths(_Folder):
    """The folder of a checkpoint or milestone, without its tensors. Forks, rollbacks and exports use the same names."""

    commit_marker = Entry("complete.json")
    """Lists a checkpoint's files with their hashes, and is written last."""
    manifest = Entry("milestone.json")
    """Lists a milestone's files with their hashes, and describes its state."""
    description = Entry("outer.json")
    """Describes the outer state."""
    model_record = Entry("model_record.json")
    """Says what model the folder holds."""
    tokenizer = Entry("tokenizer")
    """The files of that model's tokenizer."""
    final = Entry("final")
    """An empty file in the milestone with which the run has finished. The run may have been lengthened since."""
    unscored = Entry("unscored")
    """An empty file in a milestone for which ``milestones.command`` was to leave scores, and has not."""
    milestone_time = Entry("milestone_time.txt")
    """In an export of ``milestones.export``, tells its milestone from another history's of the same step."""


def island_name(island: int | str) -> str:
    """Return the name of an island's folder, which also names its access token. A string is a placeholder or pattern."""
    return f"island-{island}"


def island_of(path: str | Path) -> int | None:
    """Return the id of the island whose folder this is, or None for another name."""
    found = re.fullmatch(island_name("([0-9]+)"), Path(path).name)
    return int(found[1]) if found else None


def step_name(step: int | str) -> str:
    """Return the name of a checkpoint's or milestone's folder. A string is a placeholder or pattern."""
    return f"step-{step}"


def step_of(path: Path) -> int:
    """Return the step of a checkpoint's or milestone's folder, whose name may have a prefix."""
    return int(path.name.rpartition("-")[2])


def step_folders(folder: Path, *, with_unfinished: bool = False) -> list[Path]:
    """List the checkpoints or milestones in a folder by rising step, without reading them. Raises OSError."""
    paths = folder.iterdir() if folder.is_dir() else ()
    prefix = f"({UNFINISHED})?" if with_unfinished else ""
    name = re.compile(prefix + step_name("[0-9]+"))
    return sorted((path for path in paths if name.fullmatch(path.name)), key=step_of)


def _by_island(folder: Path, suffix: str = "") -> dict[int, Path]:
    found = {}
    for path in folder.glob(island_name("*") + suffix):
        if (island := island_of(path.name.removesuffix(suffix))) is not None:
            found[island] = path
    return dict(sorted(found.items()))


ANY_ISLAND = IslandPaths(island_name("N"))
"""Shows an island's paths in messages."""
ANY_STEP = step_name("*")
"""The glob pattern of checkpoints and milestones."""
