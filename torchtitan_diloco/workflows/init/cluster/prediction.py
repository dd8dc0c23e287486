"""Tell the user what `plan` predicts for a finished draft, and what to doubt."""

from collections.abc import Iterator

from torchtitan_diloco.config.validation.tuning import LONG_INTERVAL
from torchtitan_diloco.util.units import duration
from torchtitan_diloco.workflows.init.cluster.planner import Planner
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.plan.estimate import estimate

MEASURED_ROUNDS = 100
"""The fewest rounds with which the speed-up was measured (docs/measurements.md)."""


def remarks(draft: Draft, planner: Planner) -> Iterator[str]:
    """Yield the lines. Raises UserError."""
    scenario = planner.scenario(draft)
    plan = estimate(scenario)
    sync = scenario.config.semi_sync
    batch = sum(island.pace.tokens for island in scenario.islands)
    yield f"Model: {plan.parameters:,} parameters, for {plan.tokens:,} tokens."
    yield f"Batch: {batch:,} tokens on all islands together."
    yield f'Sync: "{sync.method}", every {sync.sync_every} steps, in {sync.fragments} fragment(s).'
    yield (
        f"Prediction: {plan.utilization:.1%} utilization and {plan.node_hours:,.1f} node-hours, or "
        f"{duration(plan.wall_s)} while all sites train."
    )
    jobs = [island.job for island in scenario.islands]
    unknown = dict.fromkeys(job.profile.name for job in jobs if job.nodes > 1 and not job.site.fabric_gbit)
    if unknown and not planner.step_s:
        yield (
            f"Network: that leaves out FSDP's traffic between the nodes at {', '.join(unknown)}, for lack of fabric_gbit "
            "in the profile. Steps may take longer, so give `plan` the --step-s of a short job."
        )
    remedy = "sites without a spool" if draft.get("hub.mirrors") else "fewer nodes"
    for warning in (*_interval_warnings(sync.sync_every, plan.steps, remedy), *planner.warnings(draft)):
        yield f"warning: {warning}"


def _interval_warnings(every: int, steps: int, remedy: str) -> Iterator[str]:
    rounds = steps // every
    if rounds < MEASURED_ROUNDS:
        yield (
            f"with a sync every {every} steps, the run has only {rounds} round(s), so added islands may not lower the "
            f"loss (our measurements have {MEASURED_ROUNDS} or more); give more --tokens"
        )
    if every >= LONG_INTERVAL:
        yield (
            f"with a sync every {every} steps, added sites may not speed up the run (a small model gained nothing at "
            f"{LONG_INTERVAL}); use faster links or {remedy}"
        )
