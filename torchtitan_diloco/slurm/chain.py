"""Make an island's jobs in the queue match its script, after asking Slurm whether such jobs can ever start."""

import re
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.parsing.toml_text import changed_keys
from torchtitan_diloco.errors import UserError, WrongToken, writing_to
from torchtitan_diloco.net.tokens import account_token
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.job import GAP, Job
from torchtitan_diloco.slurm.queue import (
    NEVER_SATISFIED,
    by_island,
    jobs_near,
    note_clusters,
    other_folders,
    preparation_jobs,
)
from torchtitan_diloco.slurm.queued_scripts import (
    COMMAND_LINE,
    DRAIN_REASON,
    can_take,
    changes,
    forget_others,
    has_same_command_line,
    joins_same_run,
    latest_script,
    leave_newer,
    next_script,
    options,
    read_text,
    spares_successors,
    updates,
)
from torchtitan_diloco.store.folder import IslandPaths, JobFile, LogPaths
from torchtitan_diloco.store.migrations.job_files import protect_copies

POLL_S = 5
MOST_POLLS = 360
"""Half an hour, which is more than the save of a large model takes."""
COMPLETING_POLLS = 12
"""A minute. A job on a dead node may be completing for hours."""
SUBMIT_LIMIT = re.compile(r"(Max|Grp)SubmitJob")
"""Slurm's reasons to refuse a job because too many are queued."""
LENGTH = frozenset({"training.steps", "training.tokens", "training.cooldown_tokens", COMMAND_LINE})
"""The changes that may let the run go on after a running job has finished it."""
CHECKED_IN_PLACE = frozenset({"--time", "--exclude"})
"""The options that may change without a trial job, because `scontrol update` refuses a walltime beyond the limit."""
SOON = "StartTime=now+3minutes"
"""A node refuses a requeued job for as long as its earlier credential lives, which is two minutes by default."""

NEVER_STARTS = re.compile(
    r"Partition(Config|TimeLimit|NodeLimit)|BadConstraints|Invalid(Account|QOS)|(Account|QOS)NotAllowed"
    r"|(QOS|Assoc)Max\w+Per(Job|Node)\w*|QOSMin\w+"
)
"""The reasons that no wait will end (squeue(1), "Job reason codes")."""
UNDECIDED = ("PartitionDown", "PartitionInactive")
"""The reasons that Slurm gives before it looks at the limits."""
INVALID_ACCOUNT = "InvalidAccount"
"""Without a database, Slurm 23.11 and 24.05 give healthy jobs this reason until the backfill scheduler sees them."""
TRIAL_POLL_S = 1
ACCOUNT_POLLS = 65
"""Two cycles of the backfill scheduler, by default."""
MOST_TRIAL_POLLS = 15
"""A new job has no reason until the scheduler has considered it, which usually takes three seconds."""
_HIDES_THE_REASON = ("--dependency", "-d", "--hold", "-H", "--begin", "-b")
_OF_THE_CHAIN = ("--job-name", "-J", "--output", "-o", "--error", "-e", "--mail-type")


class Chain:
    """The jobs of one island. The methods raise UserError if Slurm fails, or if the folder cannot be written.

    Args:
        say, warn: Receive each line for the user.

    Attributes:
        after: The dependencies on the jobs that prepare the island's data. `follow_preparation` sets them.
    """

    def __init__(
        self, job: Job, script: str, say: Callable[[str], None], warn: Callable[[str], None]
    ) -> None:
        self.folder = island_folder(job.config)
        self.title = f"island {job.config.island.id} of {job.config.job.name}"
        self.after: list[str] = []
        self._job = job
        self._script = script
        self._say = say
        self._warn = warn
        self._run = run_folder(job.config)
        self._cluster = client.cluster_of(script)
        self._logs = IslandPaths(self.folder).logs
        self._stop = IslandPaths(self.folder).stop

    def jobs(self) -> list[Queued]:
        """Return the island's jobs, except for the drained ones that a new chain can follow."""
        return [job for job in self._all_jobs() if not spares_successors(self._logs, job)]

    def await_ending(self) -> None:
        """Wait for the jobs that may cancel a new chain as they end."""
        for poll in range(MOST_POLLS):
            if not (ending := [job for job in self.jobs() if self._is_ending(job, poll)]):
                return
            if not poll:
                self._say(f"{self.title} is stopping; waiting for the end of {_named(ending)}")
            time.sleep(POLL_S)
        raise self._still_stopping(ending)

    def require_not_stopped(self) -> None:
        if self._stop.exists() and (jobs := self.jobs()):
            raise self._still_stopping(jobs)

    def require_only_chain(self, file: Path) -> None:
        """Refuse a second chain if the island has one that was submitted from another folder. ``file`` is the run's."""
        island = self._job.config.island.id
        for folder in other_folders(self._run, file, island, self._script):
            theirs = folder / self._run
            if not (jobs := by_island(theirs, jobs_near(theirs, island, self._cluster)).get(island)):
                continue
            found = f"{self.title} has jobs ({_numbers(jobs)}) that were submitted in {folder}, and train in {theirs}"
            drain = f"`slurm drain {shlex.quote(str(theirs))} --island {island}`"
            # Earlier releases let one file serve two independent runs, and both must be able to go on.
            their_script = next_script(IslandPaths(theirs / self.folder.name).logs, jobs[-1])
            has_trained = read_state(self.folder) is not None
            if has_trained and not joins_same_run(their_script, self._script):
                continue
            may_be_independent = has_trained and not has_same_command_line(their_script, self._script)
            if not (may_be_independent or self.jobs()):
                raise UserError(
                    f"{found}; submit in that folder, or end them with {drain}, or give a second run another job.name"
                )
            self._warn(
                f"{found}; an island needs one chain, so end either that one, with {drain}, or this one"
            )
        beside = file.absolute().parent / self.folder
        if beside.is_dir() and not self.folder.is_dir():
            self._warn(
                f"{self.title} starts in the empty folder {self.folder.absolute()}, although {beside} exists; to "
                f"continue that one, run `slurm cancel` here, and submit in {file.absolute().parent}"
            )

    def follow_preparation(self) -> list[Queued]:
        """Make the pending and the new jobs wait for the jobs that prepare the data now, and return those."""
        preparing = preparation_jobs(self._run, self._job.config.island.id, self._cluster)
        self.after = [f"afterok:{job.number}" for job in preparing]
        if preparing:
            self._say(f"{self.title} waits for {_named(preparing)}, which prepares its data")
        return preparing

    def _renew_dependencies(self, jobs: Sequence[Queued]) -> None:
        """Replace a dependency on an earlier preparation, which may have failed."""
        for job in jobs:
            is_outdated = job.state == "PENDING" and (self.after or job.why == NEVER_SATISFIED)
            if is_outdated and not client.update(job, f"Dependency={self._awaited()}"):
                self._warn(
                    f"Slurm keeps the dependency of job {job.number}; run `slurm cancel`, and submit again"
                )

    def _dependency(self, *, follows_others: bool = False) -> list[str]:
        """Return the option that replaces the script's own dependency, if that is not enough."""
        return [f"--dependency={self._awaited()}"] if self.after or follows_others else []

    def _awaited(self) -> str:
        return ",".join([*self.after, "singleton"])

    def keep(self, jobs: Sequence[Queued]) -> None:
        """Leave the queue as it is, and warn if the edits of the file will not reach it."""
        self._prepare_folder(jobs, stale=())
        self._renew_dependencies(jobs)
        self._say(f"{self.title} has jobs already ({_numbers(jobs)}); nothing was submitted")
        if (old := next_script(self._logs, jobs[-1])) and (changed := changes(old, self._script)):
            self._warn(
                f"these jobs differ in {', '.join(changed)}; submit without --if-missing to update them"
            )

    def match(self, length: int, *, extend: bool) -> None:
        """Give every pending job the script, and fill the chain up to ``length`` jobs, or ``extend`` it by so many."""
        jobs = [job for job in self.jobs() if job.state != "COMPLETING"]
        wanted = len(jobs) + length if extend else max(len(jobs), length)
        uncertainty = self._try_new_options(jobs)
        jobs = [job for job in self.jobs() if job.state != "COMPLETING"]
        if IslandPaths(self.folder).rejected_job.exists():
            self._end_delays(jobs)
        stale = [IslandPaths.stop, IslandPaths.rejected_job, IslandPaths.python_failures + GAP]
        if not jobs:
            stale += [IslandPaths.starts, IslandPaths.python_failures]
        self._prepare_folder(jobs, stale)
        outdated = self._update(jobs)
        self._renew_dependencies(jobs)
        if outdated and uncertainty:
            raise self._unknown_outcome(uncertainty)
        missing = max(0, wanted - len(jobs))
        if outdated or missing:
            self._submit(len(outdated) + missing, outdated, is_needed=extend or bool(outdated) or not jobs)
        else:
            self._say(f"{self.title} has jobs already ({_numbers(jobs)}); nothing was submitted")

    def _all_jobs(self, *other_names: str) -> list[Queued]:
        near = jobs_near(self._run, self._job.config.island.id, self._cluster)
        return [queued for queued in near if queued.name in (self._job.name, *other_names)]

    def _try_new_options(self, jobs: Sequence[Queued]) -> str:
        """Raise UserError if pending jobs would get options with which none can start. Return why that is unknown, or ""."""
        pending = [job for job in jobs if job.state == "PENDING"]
        scripts = filter(None, (next_script(self._logs, job) for job in pending))
        changed = {name for old in scripts for name in changed_keys(options(old), options(self._script))}
        uncertainty = self._try_out(pending[-1], is_alone=len(jobs) == 1) if changed else ""
        if uncertainty and not changed <= CHECKED_IN_PLACE:
            raise self._unknown_outcome(uncertainty)
        return uncertainty

    def _try_out(self, last: Queued, *, is_alone: bool) -> str:
        """Call `_require_startable`, in the place of the ``last`` job if the queue is full."""
        try:
            return self._require_startable()
        except client.Refused as refused:
            if not SUBMIT_LIMIT.search(str(refused)):
                raise
            if is_alone or not (old := next_script(self._logs, last)):
                return str(refused)
        with self._queue_place_of(last):  # it waits for another job, so it has no place to lose
            uncertainty = self._require_startable()
        if uncertainty:
            self._submit_again(last, old)
        return uncertainty

    def _require_startable(self) -> str:
        why = reason_to_wait(self._script)
        if NEVER_STARTS.fullmatch(why):
            raise UserError(f"{self._never_starts(why)}. The queued jobs keep their settings")
        return why if why in UNDECIDED else ""

    def _unknown_outcome(self, uncertainty: str) -> UserError:
        return UserError(
            f"Slurm cannot tell now whether jobs with the new options would ever start ({uncertainty}), so {self.title} "
            "keeps its jobs; submit again later, or run `slurm drain` first"
        )

    def _never_starts(self, why: str) -> str:
        return f"Slurm accepts the jobs of {self.title}, but will never start them ({why}); {_remedy(why)}"

    @contextmanager
    def _queue_place_of(self, job: Queued) -> Iterator[None]:
        """Cancel a pending job to make room in a full queue, and submit it again if the context fails."""
        old = next_script(self._logs, job)
        client.cancel_pending([job])
        self._say(f"cancelled job {job.number} to make room, because Slurm takes no more jobs")
        try:
            yield
        except BaseException:  # also Ctrl-C
            self._submit_again(job, old)
            raise

    def _submit_again(self, cancelled: Queued, script: str) -> None:
        try:
            self._say(
                f"job {client.submit(script, *self._dependency())} takes the place of job {cancelled.number}"
            )
        except UserError as error:
            self._warn(f"no job takes the place of job {cancelled.number}, so the chain is shorter: {error}")

    def _is_ending(self, job: Queued, poll: int) -> bool:
        # A completing job may have requeued itself. Without slurm.requeue, it could not run beside a new one.
        if job.state == "COMPLETING" and (self._job.wanted.requeue or poll < COMPLETING_POLLS):
            return True
        if job.state == "PENDING" or not self._stop.exists():
            return False
        # A job that has written the stop file ends at once. One that the user has written does not end a job.
        return poll < COMPLETING_POLLS or read_text(self._stop) == DRAIN_REASON

    def _still_stopping(self, jobs: Sequence[Queued]) -> UserError:
        return UserError(
            f"{self.title} is stopping, and has jobs that have not ended yet ({_numbers(jobs)}); submit once they "
            "have, see `slurm status`"
        )

    def _prepare_folder(self, jobs: Sequence[Queued], stale: Sequence[str]) -> None:
        """Create the folder of the logs, without which no job starts, and remove the ``stale`` files."""
        was_deleted = jobs and not self._logs.is_dir()
        if self._job.config.uses_account_token:
            with suppress(WrongToken):  # the job then keeps a token in the dump folder
                account_token()  # a compute node may not be able to write it
        with writing_to(self.folder):
            self._logs.mkdir(parents=True, exist_ok=True)
            queued = self._all_jobs(self._job.name + GAP)
            forget_others(self._logs, queued)
            protect_copies(self._logs)
            note_clusters(self.folder, [self._cluster, *(job.cluster for job in queued)])
            for name in stale:
                (self.folder / name).unlink(missing_ok=True)
        if was_deleted:
            self._say(f"{self._logs} was missing, and is created again for the queued jobs")
            self._end_delays(jobs)

    def _end_delays(self, jobs: Sequence[Queued]) -> None:
        """Start the jobs soon that have put themselves off, for up to five hours, since the cause may be gone."""
        for job in jobs:
            if job.why == "BeginTime" and "--begin" not in options(self._script) and client.update(job, SOON):
                self._say(
                    f"job {job.number} had requeued itself with a delay, and may now start in three minutes"
                )

    def _update(self, jobs: Sequence[Queued]) -> list[Queued]:
        """Leave the script for each job that can take it, and return the pending jobs that cannot."""
        outdated: list[Queued] = []
        updated: list[Queued] = []
        changed: list[str] = []
        for job in jobs:
            old = next_script(self._logs, job)
            if not old:
                self._warn_of_unknown_script(job)
            elif job.state != "PENDING":
                self._update_running(job, old)
            elif old != self._script:
                changed += changes(old, self._script)
                if self._pass_script(job, old):
                    updated.append(job)
                else:
                    outdated.append(job)
        if changed:
            self._say(f"{self.title}: the pending jobs differed in {', '.join(dict.fromkeys(changed))}")
        if updated:
            self._say(f"updated {_named(updated)}, without a change of place in the queue")
            self._end_delays(updated)
        return outdated

    def _warn_of_unknown_script(self, job: Queued) -> None:
        if any(each.number == job.number for each in self._all_jobs()):  # or it has just ended
            self._warn(
                f"Slurm does not show the script of job {job.number}, so it may differ from the file; after an "
                "edit, run `slurm drain` and submit again"
            )

    def _update_running(self, job: Queued, old: str) -> None:
        """Report the settings that a running job still uses. It gets the script too, because it may requeue itself."""
        follows = old == self._script or self._pass_script(job, old)
        kept = changes(latest_script(self._logs, job), self._script)
        if LENGTH.intersection(kept):
            with writing_to(self._logs):
                LogPaths(self._logs).job_file(job.number, JobFile.EXTENDED).touch()
        if kept:
            requeues = self._job.wanted.requeue or "--time-min" in options(old)
            also = ", also when it requeues itself" if requeues and not follows else ""
            self._warn(
                f"job {job.number} is running, and still differs in {', '.join(kept)}{also}; to change that now, run "
                "`slurm drain` and submit again"
            )

    def _pass_script(self, job: Queued, old: str) -> bool:
        """Leave the script for a job's next start, and return whether the job can take it."""
        if not (can_take(old, self._script) or self._update_options(job, old)):
            return False
        with writing_to(self._logs):
            leave_newer(self._logs, job, self._script)
        return True

    def _update_options(self, job: Queued, old: str) -> bool:
        """Give a pending job the script's sbatch options, and return whether Slurm allows that."""
        fields = updates(old, self._script)
        return job.state == "PENDING" and fields is not None and client.update(job, *fields)

    def _submit(self, count: int, outdated: Sequence[Queued], *, is_needed: bool) -> None:
        """Submit jobs in place of the ``outdated`` ones. A refusal of all is an error only if they are needed."""
        numbers: list[int] = []
        try:
            numbers.append(self._replace(outdated))
            while len(numbers) < count:
                numbers.append(client.submit(self._script, *self._dependency()))
        except UserError as refused:
            if is_needed and not numbers:
                is_of_job = isinstance(refused, client.Refused) and not SUBMIT_LIMIT.search(str(refused))
                if is_of_job and self._job.cores_remedy:
                    raise client.Refused(f"{refused}; {self._job.cores_remedy}") from None
                raise
            self._warn(f"only {len(numbers)} of {count} jobs: {refused}; submit again later")
        if not numbers:
            return
        which = f"job {numbers[0]}"
        if len(numbers) > 1:
            which = f"jobs {numbers[0]} to {numbers[-1]}, one after the other"
        self._say(
            f"island {self._job.config.island.id} at {self._job.profile.name}: {which}; logs are in {self._logs}"
        )

    def _replace(self, outdated: Sequence[Queued]) -> int:
        """Submit one job, and only then cancel the ``outdated`` ones, so that a refused edit leaves the chain intact."""
        # A job that requeues itself has no dependency of its own, but must not run beside a drained one.
        after = self._dependency(follows_others=self._job.wanted.requeue and bool(self._all_jobs()))
        try:
            first = client.submit_visible(self._script, *after)
        except client.Refused as refused:
            if not (outdated and SUBMIT_LIMIT.search(str(refused))):
                raise
            with self._queue_place_of(outdated[-1]):
                first = client.submit_visible(self._script, *after)
            outdated = outdated[:-1]
        if first.name != self._job.name:
            self._warn(
                f"job {first.number} is named {first.name} instead of {self._job.name}, so `slurm status`, `drain`, "
                "`cancel` and the next `submit` will not find it; remove --job-name from slurm.directives"
            )
        self._cancel(outdated)
        why = _lasting_reason(first, self._script)
        if NEVER_STARTS.fullmatch(why):
            self._warn(self._never_starts(why))
        return first.number

    def _cancel(self, jobs: Sequence[Queued]) -> None:
        if not jobs:
            return
        client.cancel_pending(jobs)
        running: set[int] = set()
        with suppress(UserError):  # the rest of the chain must still be submitted
            running = {job.number for job in self._all_jobs() if job.is_running}
        if cancelled := [job for job in jobs if job.number not in running]:
            self._say(f"cancelled {_named(cancelled)}, which Slurm cannot update")
        if started := [job for job in jobs if job.number in running]:
            self._warn(
                f"{_named(started)} started meanwhile, with the old settings; to change that now, run `slurm drain` "
                "and submit again"
            )


def _remedy(why: str) -> str:
    """Name the settings to correct for one of the reasons in `NEVER_STARTS`."""
    if why in (INVALID_ACCOUNT, "AccountNotAllowed"):
        return "correct slurm.account, whose values `sacctmgr show associations user=$USER` lists"
    return (
        "correct slurm.time, slurm.nodes, slurm.partition or slurm.qos, whose limits `scontrol show partition` and "
        "`sacctmgr show qos` list"
    )


def _lasting_reason(job: Queued, script: str) -> str:
    """Return the reason of a job that was just submitted with ``script``, unless it is a passing one."""
    if job.why != INVALID_ACCOUNT:
        return job.why
    with suppress(UserError):  # the job is queued, and the queue may now be full
        return reason_to_wait(script)
    return ""


def reason_to_wait(script: str) -> str:
    """Queue an empty job with the script's options, cancel it, and return the reason that Slurm gave it.

    With the default ``EnforcePartLimits=NO``, sbatch accepts a job beyond its partition's limits, also with
    ``--test-only``, and leaves it pending for ever. A QOS may lift those limits, so only a queued job's reason tells.

    Raises UserError, or `client.Refused` if Slurm does not accept the job.
    """
    lines = [
        "#!/bin/bash",
        "#SBATCH --job-name=diloco-trial",
        "#SBATCH --output=/dev/null",
        "#SBATCH --error=/dev/null",
    ]
    for name, values in options(script).items():
        if name not in (*_HIDES_THE_REASON, *_OF_THE_CHAIN):
            lines += [f"#SBATCH {name}{value}" for value in values]
    trial = "\n".join([*lines, "", "exit 0", ""])
    # A job with several partitions shows the reason of any of them, and needs only one that takes it.
    partitions = options(script).get("--partition", [""])[-1]
    *others, last = partitions.removeprefix("=").split(",")
    if not others:
        return _run_trial(trial)
    for partition in others:
        with suppress(client.Refused):  # a later partition may take the job
            why = _run_trial(trial, f"--partition={partition}")
            if not NEVER_STARTS.fullmatch(why):
                return why
    return _run_trial(trial, f"--partition={last}")


def _run_trial(trial: str, *more_options: str) -> str:
    number = client.submit(trial, *more_options)
    job = Queued(number, "", "PENDING", "", "None", "N/A", client.cluster_of(trial))
    try:
        job = client.await_visible(number, job.cluster)
        why = job.why if job.state == "PENDING" else ""
        if why == "None":
            why = _outlast(job, why, MOST_TRIAL_POLLS)
        if why != INVALID_ACCOUNT:
            return why
        return "" if client.lacks_accounts(job.cluster) else _outlast(job, why, ACCOUNT_POLLS)
    finally:
        client.cancel([job])


def _outlast(job: Queued, why: str, polls: int) -> str:
    """Wait for a pending job to get another reason than ``why``, and return its last one; "" if it has started."""
    for _ in range(polls):
        time.sleep(TRIAL_POLL_S)
        later = client.find(job.number, job.cluster)
        if later is None or later.state != "PENDING":
            return ""
        if later.why != why:
            return later.why
    return why


def _numbers(jobs: Sequence[Queued]) -> str:
    return ", ".join(str(job.number) for job in jobs)


def _named(jobs: Sequence[Queued]) -> str:
    return f"job{'s' * (len(jobs) > 1)} {_numbers(jobs)}"
