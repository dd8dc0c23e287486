"""Decide whether a crashed island restarts inside its job and on how many nodes, and record failures for later jobs.

Each faulty node has a file, and later jobs exclude it. Delete a node's file to use the node again.

The island's ``starts`` file counts the jobs of a chain that have left no new checkpoint. Each job appends ``STEP JOB``,
with the step of the checkpoint that it began at. A later line ``waited JOB [SECONDS [hub [COUNT]]]`` takes that one back.
COUNT is the number of waits for the hub so far, which a checkpoint of unmerged work must not reset.
"""

import math
import os
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.rules import WORLD, broken_relations
from torchtitan_diloco.config.validation.timeouts import stuck_limit_s
from torchtitan_diloco.data.reading.checks import unverified_corpora
from torchtitan_diloco.data.site.progress import is_unprepared
from torchtitan_diloco.observe.reading import HUB
from torchtitan_diloco.store.folder import DumpPaths, StepPaths, step_folders, step_of

PAUSES_S = (5, 30, 120)
"""Seconds before consecutive restarts, in which GPUs release their memory and a short outage can pass."""
MIN_LEFT_S = 900
"""Walltime that a restart needs to load, compile and save. A job shorter than an hour needs a quarter of its time."""
START_UP_FACTOR = 6
"""A start-up may take this many times as long as a stalled step. Imports from a parallel file system can take minutes."""

EXCLUSION_DAYS = 7
"""Days until an excluded node is tried again, since sites repair nodes."""
MAX_EXCLUDED_NODES = 16
"""Maximum number of excluded nodes, so that a small cluster does not run out."""
_NODE_NAME = re.compile(r"\w[\w.,\[\]-]*", re.ASCII)

WAITED = "waited"


@dataclass(frozen=True, slots=True)
class Restart:
    """Start the island on ``nodes`` nodes after ``pause_s`` seconds."""

    nodes: int
    pause_s: int


def after_crash(
    sizes: Sequence[int],
    *,
    healthy: int,
    lost_node: bool,
    restarts: int,
    max_restarts: int,
    left_s: float,
    walltime_s: float,
) -> Restart | str:
    """Return the restart, or the reason to end the job instead.

    Args:
        sizes: The island's `node_counts`.
        healthy: Number of usable nodes.
        lost_node: Whether a node failed. That explains the crash, so the restart is not limited by ``max_restarts``.
        restarts: Restarts since the latest new checkpoint.
    """
    nodes = next((count for count in sizes if count <= healthy), 0)
    if not nodes:
        return f"{healthy} of {sizes[0]} nodes are usable, and the island needs {sizes[-1]} (slurm.min_nodes)"
    if not lost_node and restarts >= max_restarts:
        return f"{restarts} restarts have left no new checkpoint (slurm.restarts = {max_restarts})"
    if not has_time(left_s, walltime_s):
        return f"only {max(0, left_s):.0f} s of walltime are left"
    return Restart(nodes, PAUSES_S[min(restarts, len(PAUSES_S) - 1)])


def has_time(left_s: float, walltime_s: float) -> bool:
    """Return whether the rest of a job is worth another launch."""
    return left_s >= min(MIN_LEFT_S, walltime_s / 4)


def start_up_limit_s(config: RunConfig) -> int:
    """Return the seconds that a node has for preflight, the imports and building the trainer; 0 means no limit.

    There is none for a job that has to prepare or verify a corpus, which can take hours.
    """
    stuck_s = stuck_limit_s(config.island.stuck_after_s, config.comm.train_timeout_seconds)
    if not 0 < stuck_s < math.inf:
        return 0
    if any(map(is_unprepared, config.data.sources)) or any(unverified_corpora(config)):
        return 0
    return math.ceil(max(START_UP_FACTOR * stuck_s, 2 * config.comm.init_timeout_seconds))


def node_counts(config: RunConfig, nodes: int, ranks: int) -> tuple[int, ...]:
    """Return the sizes, largest first, at which an island of ``nodes`` nodes with ``ranks`` each can continue."""
    least = nodes if _why_fixed(config) else config.slurm.min_nodes or nodes
    return nodes, *(n for n in range(nodes - 1, least - 1, -1) if not _why_unfit(config, n * ranks))


def min_nodes_problem(config: RunConfig, nodes: int, ranks: int) -> str:
    """Explain why ``slurm.min_nodes`` cannot take effect for an island of this size; "" if it can."""
    least = config.slurm.min_nodes or nodes
    if least > nodes:
        return f"slurm.min_nodes ({least}) is more than the island's {nodes} nodes; lower it or leave it out"
    if least == nodes or len(node_counts(config, nodes, ranks)) > 1:
        return ""
    why = _why_fixed(config) or f"on {nodes - 1} node(s), {_why_unfit(config, (nodes - 1) * ranks)}"
    return (
        f"slurm.min_nodes ({least}): the island cannot continue on fewer than its {nodes} nodes: {why}; change that, "
        "or leave slurm.min_nodes out"
    )


def batch_effect(config: RunConfig) -> str:
    """Describe what losing nodes changes for this run. ``{share}`` stands for the lost share of the nodes."""
    if config.training.global_batch_size > 0:
        return "gradient accumulation keeps training.global_batch_size, and steps take longer"
    length = (
        "training.tokens takes longer to reach" if config.training.tokens else "the run sees fewer tokens"
    )
    return f"the island's batch is {{share}} smaller at the same learning rate, so its gradients are noisier and {length}"


def batch_notice(effect: str, nodes: int, full_nodes: int) -> str:
    """Return the message for an island on ``nodes`` of its ``full_nodes`` nodes; "" if it has all of them."""
    share = f"{1 - nodes / full_nodes:.0%}"
    return f"on {nodes} of {full_nodes} nodes, {effect.format(share=share)}" if nodes < full_nodes else ""


def _why_fixed(config: RunConfig) -> str:
    """Return why the island cannot resume with another number of ranks, or ""."""
    if config.semi_sync.traits.per_step:
        return f'semi_sync.method = "{config.semi_sync.method}" needs islands of equal size'
    return ""


def _why_unfit(config: RunConfig, world: int) -> str:
    """Return the first rule that ``world`` ranks break, or ""."""
    broken = (f"{keys[0]} {message}" for keys, message in broken_relations(config, world) if WORLD in keys)
    return next(broken, "")


def faulty_nodes_folder(config: RunConfig) -> Path:
    """Return the folder of faulty nodes, shared by all runs in the dump folder."""
    return DumpPaths(config.job.dump_folder).bad_nodes


def note_faulty_node(folder: Path, node: str, why: str) -> None:
    """Record a faulty node. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / node).write_text(f"{why}\n")


def excluded_nodes(folder: Path, now: float | None = None) -> list[str]:
    """Return the nodes to exclude, most recent first. ``now`` is in epoch seconds."""
    now = time.time() if now is None else now
    files = folder.iterdir() if folder.is_dir() else ()
    # The names go into job scripts, and the folder may hold other files.
    ages = {file.name: now - file.stat().st_mtime for file in files if _NODE_NAME.fullmatch(file.name)}
    recent = [name for name, age in ages.items() if age < EXCLUSION_DAYS * 86400]
    return sorted(recent, key=lambda name: ages[name])[:MAX_EXCLUDED_NODES]


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a chain since its latest new checkpoint.

    Attributes:
        step: Step of that checkpoint, or 0.
        jobs: Consecutive jobs that began at that step and did more than wait.
        waited_s: Seconds that this job has waited for other islands, over all its requeues.
        hub_waits: How often this job has found the hub down.
        waits: How often it has waited, for whatever reason.
    """

    step: int
    jobs: int
    waited_s: int
    hub_waits: int
    waits: int = 0


def read_progress(starts: Path, checkpoints: Path, job: str) -> Progress:
    """Read the progress in the file ``starts`` as Slurm job ``job`` sees it. Raises OSError."""
    complete = (path for path in step_folders(checkpoints) if os.path.exists(StepPaths(path).commit_marker))
    step = max(map(step_of, complete), default=0)
    jobs = waited_s = hub_waits = waits = 0
    for line in starts.read_text(errors="replace").splitlines():
        first, writer, seconds, cause, count, *_ = *line.split(), "", "", "", "", ""
        if first == str(step):
            jobs += 1
        elif first == WAITED:
            jobs = max(0, jobs - 1)
            if writer == job:
                waits += 1
                waited_s += int(seconds) if seconds.isdecimal() else 0
                hub_waits = int(count) if count.isdecimal() else hub_waits + (cause == HUB)
        elif first:
            jobs = waited_s = hub_waits = waits = 0
    return Progress(step, jobs, waited_s, hub_waits, waits)


def append_to_starts(starts: Path, *words: object) -> None:
    """Append a line to the ``starts`` file. Raises OSError."""
    with starts.open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")
