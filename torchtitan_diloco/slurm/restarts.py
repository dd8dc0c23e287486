"""Decide whether a crashed island restarts inside its job, and on how many nodes."""

import math
import os
from dataclasses import dataclass

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.config_timeouts import stuck_limit_s
from torchtitan_diloco.config.validation.rules import WORLD, broken_relations
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.data.reading.checks import unverified_corpora

PAUSES_S = (5, 30, 120)
"""Seconds before consecutive restarts, in which GPUs release their memory and a short outage can pass."""
MIN_LEFT_S = 900
"""Walltime that a restart needs to load, compile and save. A job shorter than an hour needs a quarter of its time."""
START_UP_FACTOR = 6
"""A start-up may take this many times as long as a stalled step. Imports from a parallel file system can take minutes."""


@dataclass(frozen=True, slots=True)
class Restart:
    """Start the island on ``nodes`` nodes after ``pause_s`` seconds."""

    nodes: int
    pause_s: int


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The restarts that one job allows.

    Attributes:
        node_counts: Sizes that the island can have, largest first.
        max_restarts: ``slurm.restarts``.
    """

    node_counts: tuple[int, ...]
    max_restarts: int

    def after_crash(
        self, *, healthy: int, lost_node: bool, restarts: int, left_s: float, walltime_s: float
    ) -> Restart | str:
        """Return the restart, or the reason to end the job instead.

        Args:
            healthy: Number of usable nodes.
            lost_node: Whether a node failed. That explains the crash, so the restart is not limited by ``restarts``.
            restarts: Restarts since the latest new checkpoint.
        """
        nodes = next((count for count in self.node_counts if count <= healthy), 0)
        if not nodes:
            return (
                f"{healthy} of {self.node_counts[0]} nodes are usable, and the island needs {self.node_counts[-1]} "
                "(slurm.min_nodes)"
            )
        if not lost_node and restarts >= self.max_restarts:
            return f"{restarts} restarts have left no new checkpoint (slurm.restarts = {self.max_restarts})"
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
    prepared = (os.path.join(source.path, FILE_NAME) for source in config.data.sources if source.prepare_from)
    if (
        not 0 < stuck_s < math.inf
        or not all(map(os.path.exists, prepared))
        or any(unverified_corpora(config))
    ):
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
