"""The shortest job that is worth its start, which Slurm gets as ``--time-min``."""

from torchtitan_diloco.workflows.plan.saving import load_s, saves
from torchtitan_diloco.workflows.plan.scenario import Island, Scenario
from torchtitan_diloco.workflows.plan.timing import Timing, rejoin_s

START_UP_S = 300.0
"""Assumed time of the prolog, preflight, the imports and compiling."""
LEAST_INTERVALS = 2
"""A job joins in the middle of a sync interval, so only the second one is merged for certain."""


def shortest_job_s(scenario: Scenario, island: Island, timing: Timing) -> float:
    """Return the walltime of a job that trains for half of its time, and for at least two sync intervals.

    The rest goes to the start-up, loading the checkpoint, the rejoin, and the margin for saving.
    """
    walltime = island.config.walltime
    save_s = saves(scenario, island).nbytes / scenario.save_rate
    margin_s = 2 * save_s + walltime.slack_s if walltime.margin_s is None else walltime.margin_s
    overhead_s = START_UP_S + load_s(scenario, island) + max(margin_s, island.job.site.signal_margin_s)
    if scenario.config.semi_sync.traits.standalone:
        return 2 * overhead_s
    overhead_s += rejoin_s(scenario, island, timing)
    interval_s = max(timing.interval_s, timing.sync_period_s)
    return overhead_s + max(overhead_s, LEAST_INTERVALS * interval_s)
