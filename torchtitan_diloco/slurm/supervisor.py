"""Decide what a Slurm job does next: start the island, restart it, requeue, or end the job or its chain.

Python may exist only inside the job's container, and Slurm's commands only outside it. So ``slurm/island.sbatch`` reports
`Facts`, and the supervisor answers with calls of that script's functions. The script keeps the `JobState` between calls.
"""

import json
import math
import signal
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_RESUMABLE, EXIT_USAGE
from torchtitan_diloco.observe.milestone_publishers import Publisher
from torchtitan_diloco.observe.reading import HUB, NEVER_MERGED, SHORT_JOB, UNMERGED, IslandState, read_state
from torchtitan_diloco.slurm.job import GAP
from torchtitan_diloco.slurm.publishing import publish_options, time_option
from torchtitan_diloco.slurm.queued_scripts import DRAIN_REASON
from torchtitan_diloco.slurm.restarts import (
    WAITED,
    Progress,
    Restart,
    after_crash,
    append_to_starts,
    batch_notice,
    excluded_nodes,
    has_time,
    read_progress,
)
from torchtitan_diloco.store.events import (
    ALL_REJECTED,
    AWAITS_CORRECTION,
    FEWER_NODES,
    INCARNATION,
    MISSING_SOURCE,
    NO_DATA,
    RESTARTED,
    Trace,
)
from torchtitan_diloco.store.folder import MILESTONES, DumpPaths, IslandPaths, JobFile, LogPaths, island_of
from torchtitan_diloco.store.milestone_progress import MilestoneCommandProgress as CommandProgress
from torchtitan_diloco.store.milestone_progress import progress_in
from torchtitan_diloco.store.pins import release_pins

Command = tuple[str, ...]
"""A function of the job script, or a shell builtin, and its arguments."""

CRASHED = "crashed"
"""Not for the script: the job ends with a crash, which the hub is to be told of."""
MAX_HUB_WAITS = 50
"""Requeues of one job that cannot join the run. They span five days, and limit the cost of a wrong address."""
MIN_WAIT_S = 600
"""A wait for other islands counts as at least this long, which limits the number of requeues."""
LIMIT_S = 60
"""SIGTERM this close to the end of the walltime means the time limit, and not a cancellation or preemption."""
HUNG_START_UP = 128 + signal.SIGALRM
"""Exit code of a step that the script has ended because it did not start in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The job as its script sees it. Times are in seconds, and points in time since the epoch.

    Attributes:
        nodes: The allocation, without the nodes that Slurm has removed from it.
        responding: The nodes that could run a task after a failed step; empty if they were not tested.
        end: End of the walltime, if known.
        launched: Whether a step has run since the previous call. ``step_code`` is its exit code.
        warned: Whether any signal has asked the job to end. ``terminated`` is SIGTERM, and ``drained`` SIGUSR2.
        tries, requeue: ``slurm.tries`` and ``slurm.requeue``.
        is_gap, displaced: Whether this is the island's gap job, and whether a job of the chain has told it to leave.
        time_s, time_min_s: The gap job's ``--time`` and ``--time-min``; 0 in a job of the chain.
    """

    job: str
    cluster: str = ""
    batch_host: str
    nodes: tuple[str, ...]
    responding: tuple[str, ...] = ()
    now: int
    elapsed_s: int = 0
    end: int | None = None
    launched: bool = False
    step_code: int = 0
    warned: bool = False
    terminated: bool = False
    drained: bool = False
    tries: int = 3
    requeue: bool = False
    is_gap: bool = False
    displaced: bool = False
    time_s: int = 0
    time_min_s: int = 0


@dataclass(slots=True, kw_only=True)
class JobState:
    """The supervisor's memory of one job.

    Attributes:
        batch_effect: See `restarts.batch_effect`.
        healthy: Nodes that have neither failed preflight nor stopped responding.
        start_up_s: See `restarts.start_up_limit_s`.
        command_timeout_s: ``MilestonesConfig.longest_s`` if this island publishes the milestones, and otherwise 0.
        launches, launched_at, launch_step: The number of steps so far, and the time and checkpoint of the latest.
        restarts: Restarts since the latest new checkpoint.
        hub_waits: ``Progress.hub_waits`` at the latest launch.
        seen: Modification time of the lease and of each node's file in ``bad-nodes``, to detect changes without a clock.
    """

    folder: str
    checkpoints: str
    node_counts: list[int]
    max_restarts: int
    batch_effect: str
    healthy: list[str]
    start_up_s: int = 0
    command_timeout_s: float = 0
    publish_directives: list[str] = field(default_factory=list)
    end: int | None = None
    launches: int = 0
    launched_at: int = 0
    launch_step: int = 0
    restarts: int = 0
    hub_waits: int = 0
    has_faulty_node: bool = False
    waits_for_hub: bool = False
    has_tried_to_shrink: bool = False
    seen: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Wait:
    """A launch that has only waited, and so must not use up the chain.

    Attributes:
        awaited: What the island has waited for, for the log.
        minutes: The delay before the requeued job may start.
        exceeds_limit, verdict: Whether this job has waited too often, and what it logs then.
        may_fill_walltime: Whether the job is requeued even if its time is up, because the wait may have taken all of it.
    """

    awaited: str
    minutes: int
    exceeds_limit: bool
    verdict: str
    may_fill_walltime: bool


class Supervisor:
    """One decision. It updates ``state`` and the island's ``starts`` and ``stop`` files."""

    def __init__(self, facts: Facts, state: JobState) -> None:
        self._facts = facts
        self._state = state
        self._folder = Path(state.folder)
        island = IslandPaths(self._folder)
        self._stop = island.stop
        self._logs = island.logs
        gap_starts = LogPaths(island.logs).job_file(facts.job, JobFile.STARTS)
        self._starts = gap_starts if facts.is_gap else island.starts
        self._lease = island.lease
        self._bad_nodes = DumpPaths(self._folder.parent.parent).bad_nodes
        self._commands: list[Command] = []
        if not facts.terminated:  # Slurm moves the end of a job that it cancels or preempts
            state.end = facts.end or state.end
        self._left_s = state.end - facts.now if state.end else 86400
        self._walltime_s = self._left_s + facts.elapsed_s

    def decide(self) -> list[Command]:
        """Return the script's next commands. Unless they end the job, the script asks again after them."""
        if self._state.end:
            self._set(limit_begins=self._state.end - LIMIT_S)
        try:
            self._starts.parent.mkdir(parents=True, exist_ok=True)
            self._starts.touch()
            if self._facts.drained and not self._stop.exists():
                self._stop.write_text(DRAIN_REASON)
            if self._stop.exists() and not self._facts.launched:
                reason = self._stop.read_text(errors="replace").strip()
                self._end_chain(
                    EXIT_RESUMABLE, f"not started because of the stop file {self._stop}: {reason}"
                )
            elif self._state.waits_for_hub:
                self._wait_in_job()
            elif self._state.launches:
                self._after_step()
            else:
                self._begin()
        except OSError as error:
            self._do("wait_for_files", f"cannot write to {error.filename or self._folder}")
        return self._commands

    def _begin(self) -> None:
        progress = self._progress()
        if progress.jobs >= self._facts.tries:
            self._give_up_without_progress(EXIT_FAILED, progress)
            return
        state = self._state
        state.healthy = [node for node in state.healthy if node in self._facts.nodes]
        size = self._fitting_size()
        if size < len(state.healthy) and not state.has_tried_to_shrink:
            state.has_tried_to_shrink = True
            self._do("log", f"the model cannot be sharded over {len(state.healthy)} nodes; keeping {size}")
            self._do("shrink_job", size)
            return
        self._count_start(progress)
        files = [self._lease, *(self._bad_nodes / node for node in self._state.healthy)]
        self._state.seen = {file.name: modified for file in files if (modified := _modified(file))}
        self._launch(size, progress.step, restore_cache=not progress.jobs)

    def _fitting_size(self) -> int:
        return next(count for count in self._state.node_counts if count <= len(self._state.healthy))

    def _after_step(self) -> None:
        if self._progress().step:
            release_pins(self._folder)
        island = read_state(self._folder)
        if island is None or island.incarnation != self._incarnation() or island.state == "running":
            self._after_crash()
        elif island.state == "done":
            self._after_finish()
        elif island.phase == UNMERGED:
            self._after_unmerged(island)
        elif island.phase in (ALL_REJECTED, MISSING_SOURCE):
            self._wait_for_correction(island)
        elif island.phase == NEVER_MERGED:
            self._after_wait(self._record_outage("none of the island's work was merged", island))
        elif island.cause == HUB and island.state == "resume":
            self._after_wait(self._record_outage("the hub is down or unreachable", island))
        # Without a checkpoint, the island's own settings are suspect.
        elif island.cause == HUB and self._progress().step:
            self._after_wait(
                self._record_outage("the island has trained in this run, but now cannot join it", island)
            )
        elif island.cause == SHORT_JOB and self._is_short():
            self._do("log", island.reason)
            self._end_at_limit(EXIT_USAGE, island.reason)
        elif island.state == "fatal" and not self._may_pass(island):
            self._give_up(EXIT_USAGE, island.reason)
        elif island.state == "fatal":
            self._do("log", f"ended at step {self._progress().step}: {island.reason}")
            self._end_job(EXIT_USAGE, island.reason)
        elif island.phase == "membership wait" and self._progress().step == self._state.launch_step:
            self._after_wait(self._record_wait_for_islands(island))
        else:
            self._do("log", f"ended at step {self._progress().step}")
            self._end_at_limit(EXIT_RESUMABLE)

    def _after_finish(self) -> None:
        """End the chain, unless `slurm submit` has given the next job another length of the run."""
        try:
            LogPaths(self._logs).job_file(self._facts.job, JobFile.EXTENDED).unlink()
        except FileNotFoundError:
            self._do("log", "the island has finished")
            self._do("cancel_successors")  # first, because the site may limit the number of queued jobs
            self._hand_over_commands()
            self._do("exit", EXIT_DONE)
        else:
            self._do("log", "the island has finished by this job's settings; the next job has newer ones")
            self._end_job(EXIT_RESUMABLE)

    def _hand_over_commands(self) -> None:
        """Leave the milestones that still wait for ``milestones.command`` to a job without training nodes."""
        state = self._state
        if not state.command_timeout_s:
            return
        folder = Path(state.checkpoints) / MILESTONES
        if waiting := Publisher(folder).waiting(progress_in(folder) or CommandProgress()):
            time = time_option(len(waiting), state.command_timeout_s, self._facts.time_s or self._walltime_s)
            self._do("hand_over", time, *publish_options(self._logs, state.publish_directives))

    def _may_pass(self, island: IslandState) -> bool:
        """Return whether the next job may avoid this error, because a file, a host or a lost node is back."""
        has_shrunk = len(self._state.healthy) < self._state.node_counts[0]
        return island.phase == "access" or (has_shrunk and island.phase not in ("guard", NO_DATA))

    def _after_crash(self) -> None:
        facts = self._facts
        state = self._state
        step = self._progress().step
        holder = self._lease_holder()[1]
        if self._has_changed(self._lease) and holder and not holder.startswith(f"{facts.job}-"):
            append_to_starts(
                self._starts, WAITED, facts.job
            )  # do not count this against the other job's chain
            self._do("log", "refused: another job trains this island")
            self._do("exit", EXIT_USAGE)
            return
        has_hung = facts.step_code == HUNG_START_UP
        if has_hung:
            self._report_hung_start_up(step)
        self._do("log", f"ended at step {step} without having saved anything newer")
        healthy_before = len(state.healthy)
        faulty = self._exclude_failed_nodes()
        if not self._restart(lost_node=len(state.healthy) < healthy_before):
            if facts.launched:
                how = "hung in its start-up" if has_hung else f"exited with {facts.step_code}"
                self._do(CRASHED, f"its trainer {how}; see the job's log")
            if self._must_end() and not faulty:
                self._end_at_limit(EXIT_FAILED)
            else:
                self._end_job(EXIT_FAILED, found_faulty_node=faulty)

    def _report_hung_start_up(self, step: int) -> None:
        """Write the `error` event that the island could not write itself."""
        message = (
            f"the start-up did not finish within {self._state.start_up_s} s, so the job has ended it; check the file "
            f"systems and {LogPaths(self._logs).stacks('*')}, or raise island.stuck_after_s if it is only slow"
        )
        self._do("log", f"error: {message}")
        trace = Trace(self._folder, island_of(self._folder) or 0, self._incarnation())
        trace.step = step
        trace.event("error", kind="stuck", message=message)
        trace.close()

    def _after_unmerged(self, island: IslandState) -> None:
        """Restart an island whose work was merged for a while, since the fault may be in its own processes."""
        self._do("log", f"ended at step {self._progress().step}: {island.reason}")
        if not self._restart(lost_node=False):
            self._after_wait(self._record_outage("the island's work is no longer merged", island))

    def _wait_for_correction(self, island: IslandState) -> None:
        """Wait for a correction without the nodes. It may come at any site, so the job looks again now and then."""
        facts = self._facts
        minutes = _backoff(self._count_outage())
        IslandPaths(self._folder).rejected_job.write_text(GAP if facts.is_gap else facts.job)
        self._do("log", f"ended at step {self._progress().step}: {island.reason}")
        if self._stop.exists():
            self._do("cancel_successors")
        else:
            self._requeue(EXIT_RESUMABLE, minutes)
            # If Slurm refuses that, the chain lasts as long as it would have with training.
            minutes = max(minutes, self._left_s // 60)
            self._delay_successors(minutes)
        self._do("exit", EXIT_RESUMABLE)

    def _awaits_correction(self) -> bool:
        """Return whether this job has requeued itself after a rejection, and `slurm submit` has not been run since.

        The gap job has the settings of the chain, so each of the two goes on with the other's wait.
        """
        file = IslandPaths(self._folder).rejected_job
        awaits = file.exists() and (
            self._facts.is_gap or file.read_text(errors="replace") in (self._facts.job, GAP)
        )
        file.unlink(missing_ok=True)
        return awaits

    def _restart(self, lost_node: bool) -> bool:
        """Launch the island again in this job, and return whether that is allowed."""
        state = self._state
        step = self._progress().step
        if step != state.launch_step:
            state.restarts = 0
        if self._facts.warned or self._stop.exists():
            return False
        restart = after_crash(
            state.node_counts,
            healthy=len(state.healthy),
            lost_node=lost_node,
            restarts=state.restarts,
            max_restarts=state.max_restarts,
            left_s=self._left_s,
            walltime_s=self._walltime_s,
        )
        if not isinstance(restart, Restart):
            self._do("log", f"not restarting in this job: {restart}")
            return False
        state.restarts += not lost_node
        self._do("log", f"restarting in this job from step {step} in {restart.pause_s} s")
        self._do("pause", restart.pause_s)
        self._launch(restart.nodes, step, restore_cache=step != state.launch_step or lost_node)
        return True

    def _exclude_failed_nodes(self) -> bool:
        """Stop using nodes that have died or failed preflight, and return whether any has failed preflight.

        Only those are excluded from later jobs. Slurm withholds a dead node by itself, and only until it is repaired.
        """
        facts = self._facts
        state = self._state
        # If even the node that runs the script failed the test, then the test failed, and not the nodes.
        alive = facts.responding if facts.batch_host in facts.responding else facts.nodes
        dead = [node for node in state.healthy if node not in alive]
        faulty = [node for node in state.healthy if self._has_changed(self._bad_nodes / node)]
        state.healthy = [node for node in state.healthy if node not in dead + faulty]
        for nodes, fault in ((dead, "not responding"), (faulty, "failed preflight")):
            if nodes:
                self._do("log", f"{fault}: {','.join(nodes)}")
        if faulty:
            state.has_faulty_node = True
            excluded = ",".join(excluded_nodes(self._bad_nodes))
            self._do("update_successors", f"excludes {excluded}", f"ExcNodeList={excluded}")
        return bool(faulty)

    def _record_wait_for_islands(self, island: IslandState) -> _Wait:
        """Record that the other islands did not come."""
        waited_s = self._facts.now - self._state.launched_at
        append_to_starts(self._starts, WAITED, self._facts.job, max(waited_s, MIN_WAIT_S))
        progress = self._progress()
        self._do("log", f"ended at step {progress.step}; the island could not join the run: {island.reason}")
        return _Wait(
            awaited="the other islands",
            # After a long wait, a delay would only make it less likely that the sites meet.
            minutes=_backoff(progress.waits) if waited_s < MIN_WAIT_S else 0,
            exceeds_limit=progress.waits > MAX_HUB_WAITS and progress.waited_s >= self._walltime_s,
            verdict=f"this job could not join the run at {progress.waits} starts",
            may_fill_walltime=True,
        )

    def _record_outage(self, why: str, island: IslandState) -> _Wait:
        """Record that the hub or a route needs a repair. Gloo islands come here too."""
        waits = self._count_outage()
        self._do("log", f"ended at step {self._progress().step}; {why}: {island.reason}")
        suspect = "transport.urls" if island.cause == HUB else "its connection to the run"
        return _Wait(
            awaited="the hub" if island.cause == HUB else "a connection to the run",
            minutes=_backoff(waits),
            exceeds_limit=waits > MAX_HUB_WAITS,
            verdict=f"nothing was merged at {waits} starts of this island; check {suspect}",
            may_fill_walltime=False,
        )

    def _count_outage(self) -> int:
        """Take back this launch's entry in ``starts``, and return the number of such waits in a row."""
        waits = self._state.hub_waits + 1
        append_to_starts(self._starts, WAITED, self._facts.job, 0, HUB, waits)
        return waits

    def _after_wait(self, wait: _Wait) -> None:
        """Give up the nodes, but not the job: requeue it, or pause in it if Slurm refuses."""
        must_end = self._must_end()
        if self._stop.exists():
            self._do("cancel_successors")
        elif wait.exceeds_limit:
            self._do("log", wait.verdict)
        elif must_end and not wait.may_fill_walltime:
            self._end_at_limit(EXIT_RESUMABLE)
            return
        else:
            self._requeue(EXIT_RESUMABLE, wait.minutes)
            if not must_end:
                self._pause_in_job(wait.awaited)
                return
        self._do("exit", EXIT_RESUMABLE)

    def _pause_in_job(self, awaited: str) -> None:
        """Keep the allocation if Slurm refuses the requeue, so that the chain outlasts the wait."""
        # A refusal takes only seconds. Without a pause, the attempts would use up one job after the other.
        pause_s = self._walltime_s // MAX_HUB_WAITS - (self._facts.now - self._state.launched_at)
        self._do("log", f"waiting for {awaited} in this job")
        self._do("pause", max(0, min(pause_s, self._left_s // 2)))
        self._set(launched="")
        self._state.waits_for_hub = True

    def _wait_in_job(self) -> None:
        """Try to join again in this allocation, because Slurm has refused the requeue."""
        self._state.waits_for_hub = False
        progress = self._progress()
        if self._must_end():
            self._end_at_limit(EXIT_RESUMABLE)
            return
        self._count_start(progress)
        self._launch(self._fitting_size(), progress.step, restore_cache=True)

    def _must_end(self) -> bool:
        return self._facts.warned or self._stop.exists() or not has_time(self._left_s, self._walltime_s)

    def _is_short(self) -> bool:
        """Return whether the job has started in a gap of the schedule, with less time than it has asked for."""
        facts = self._facts
        return bool(facts.time_s and self._state.end) and self._walltime_s + facts.time_min_s <= facts.time_s

    def _end_at_limit(self, code: int, reason: str = "") -> None:
        """End a job whose time is up. A short one requeues itself, whether or not it has left a checkpoint."""
        facts = self._facts
        is_cancelled = facts.terminated and self._left_s >= LIMIT_S
        if facts.displaced and self._progress().jobs:
            append_to_starts(self._starts, WAITED, facts.job)  # it had no time to fail
        if self._is_short() and not (is_cancelled or facts.displaced or self._stop.exists()):
            self._requeue_short_job(code)
            self._do("exit", code)  # reached only if Slurm refuses the requeue
            return
        self._end_job(code, reason)

    def _requeue_short_job(self, code: int) -> None:
        facts = self._facts
        self._do("log", f"this start had {self._walltime_s} s of the job's {facts.time_s} s (slurm.backfill)")
        progress = self._progress()
        if progress.step != self._state.launch_step:
            self._requeue(code, 0)
            return
        if progress.jobs:
            append_to_starts(
                self._starts, WAITED, facts.job
            )  # the gap was too short, which is no failure of the chain
        minutes = min(math.ceil(2 * self._walltime_s / 60), facts.time_s // 60)
        self._do(
            "log",
            f"it has left no new checkpoint, so the next one needs {minutes} minutes; raise slurm.time_min",
        )
        self._requeue(code, 0, f"TimeMin={minutes}")

    def _end_job(self, code: int, reason: str = "", found_faulty_node: bool = False) -> None:
        """End this job, and arrange for the next one."""
        facts = self._facts
        progress = self._progress()
        if self._stop.exists():
            self._do("cancel_successors")
        elif progress.jobs >= facts.tries:
            self._give_up_without_progress(code, progress, reason)
            return
        elif not facts.terminated or self._left_s < LIMIT_S:
            # The failure may be transient. The nodes may have caused a first crash, so other nodes try without delay.
            delays = 0 if code == EXIT_RESUMABLE or found_faulty_node else progress.jobs - (not reason)
            minutes = 10 * max(0, delays)
            if facts.requeue:
                self._requeue(code, minutes)
            if minutes:
                self._delay_successors(minutes)
        self._do("exit", code)

    def _delay_successors(self, minutes: int) -> None:
        if not self._facts.is_gap:  # a delay would erase the age of the chain's next job
            self._do("update_successors", f"begins in {minutes} minutes", _start_time(minutes))

    def _requeue(self, code: int, minutes: int, *changes: str) -> None:
        """Requeue this job. The commands after this one run only if Slurm refuses."""
        updates = [_start_time(minutes)] if minutes else []
        if self._state.has_faulty_node:
            updates.append(f"ExcNodeList={','.join(excluded_nodes(self._bad_nodes))}")
        self._do("requeue_job", code, *updates, *changes)

    def _launch(self, size: int, step: int, restore_cache: bool) -> None:
        """Start a step. Without ``restore_cache`` it compiles again, in case a bad kernel prevented a checkpoint."""
        facts = self._facts
        state = self._state
        state.launched_at = max(facts.now, state.launched_at + 1)  # incarnations must differ
        state.launch_step = step
        state.hub_waits = self._progress().hub_waits
        notice = batch_notice(state.batch_effect, size, state.node_counts[0])
        if notice:
            self._do("log", notice)
        self._do("export", f"{INCARNATION}={self._incarnation()}", f"{FEWER_NODES}={notice}")
        self._do("export", f"{RESTARTED}={state.launches or ''}")
        self._do("export", f"{AWAITS_CORRECTION}={'yes' if self._awaits_correction() else ''}")
        if state.end:  # Slurm before 23.02 does not set it, and no version updates it
            self._do("export", f"SLURM_JOB_END_TIME={state.end}")
        job, holder = self._lease_holder()
        number, _, cluster = job.partition(" of ")
        self._do("check_lease_holder", *((number, holder) if cluster and cluster == facts.cluster else ()))
        others = [node for node in state.healthy if node != facts.batch_host]
        if len(state.node_counts) > 1 and others:
            self._do("watch_batch_host", others[-1])
        self._set(
            folder=self._folder,
            bad_nodes=self._bad_nodes,
            restore_cache="yes" if restore_cache else "",
            launches=state.launches,
            start_up_s=state.start_up_s,
            starts_again="yes" if self._is_short() else "",
        )
        state.launches += 1
        self._do("launch", *state.healthy[:size])

    def _count_start(self, before: Progress) -> None:
        append_to_starts(self._starts, before.step, self._facts.job)
        if self._progress().jobs <= before.jobs:  # a full disk may drop the write silently
            raise OSError(0, "", str(self._starts))

    def _give_up_without_progress(self, code: int, progress: Progress, reason: str = "") -> None:
        detail = f": {reason}" if reason else "; check their logs and their walltime"
        jobs = f"{self._facts.tries} jobs in a row"
        self._give_up(code, f"{jobs} have left no new checkpoint after step {progress.step}{detail}")

    def _give_up(self, code: int, reason: str) -> None:
        with suppress(OSError):  # the chain ends even if the disk is full
            self._starts.unlink()
        self._set(folder=self._folder)
        self._do("give_up", code, reason)

    def _end_chain(self, code: int, message: str) -> None:
        self._do("log", message)
        self._do("cancel_successors")
        self._do("exit", code)

    def _incarnation(self) -> str:
        return f"{self._facts.job}-{self._state.launched_at}"

    def _progress(self) -> Progress:
        return read_progress(self._starts, Path(self._state.checkpoints), self._facts.job)

    def _lease_holder(self) -> tuple[str, str]:
        """Return the job, as "ID of CLUSTER", and the incarnation that hold the island's lease; "" if there is none."""
        try:
            lease = json.loads(self._lease.read_bytes())
            return str(lease.get("job", "")), str(lease.get("incarnation", ""))
        except (OSError, ValueError, AttributeError):
            return "", ""

    def _has_changed(self, file: Path) -> bool:
        """Return whether the file was written since the job began."""
        return _modified(file) not in (0, self._state.seen.get(file.name))

    def _set(self, **variables: object) -> None:
        self._do("declare", "-g", *(f"{name}={value}" for name, value in variables.items()))

    def _do(self, *words: object) -> None:
        self._commands.append(tuple(map(str, words)))


def _modified(file: Path) -> int:
    """Return the modification time, or 0. Opening the file makes NFS refresh its cached attributes."""
    try:
        with file.open("rb"):
            return file.stat().st_mtime_ns
    except OSError:
        return 0


def _backoff(waits: int) -> int:
    """Return the minutes by which a job puts itself off after its ``waits``-th wait."""
    return 10 << min(max(waits - 1, 0), 4)


def _start_time(minutes: int) -> str:
    return f"StartTime=now+{minutes}minutes"
