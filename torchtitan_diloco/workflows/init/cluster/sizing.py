"""Fit a cluster run's budget, sync settings, schedule and jobs to its model and its sites."""

import math
from copy import deepcopy

from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.times import seconds
from torchtitan_diloco.util.units import duration
from torchtitan_diloco.workflows.init.cluster import batches
from torchtitan_diloco.workflows.init.cluster.corpus_shares import add_shares
from torchtitan_diloco.workflows.init.cluster.optimizer import rounded, warmup_steps
from torchtitan_diloco.workflows.init.cluster.planner import Planner
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.init.inputs import Inputs
from torchtitan_diloco.workflows.plan.estimate import estimate
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.saving import ample_interval
from torchtitan_diloco.workflows.plan.scenario import Scenario
from torchtitan_diloco.workflows.plan.storage import storage

TOKENS_PER_PARAMETER = 20
SYNC_EVERY = "semi_sync.sync_every"
FIRST_SYNC = {SYNC_EVERY: 20, "semi_sync.fragments": 20, "semi_sync.overlap": 2}
"""The settings of the recipe 14b_decoupled, from which `plan` searches."""
PARAMETERS_PER_FRAGMENT = 4e7
"""Smaller fragments would mostly add round trips."""
SPOOL_INTERVAL_S = 120
"""The shortest sync interval with a spool. It outlasts the mirror's passes, so that the site's deltas keep their weight."""
DECAY_SHARE = 0.6
"""With several islands, this gave a small model a lower loss than 0.2 or 1 (benchmarks/figures.md)."""
SAVE_PERIOD_S = 1800
FEWEST_SAVES = 5
SHORT_RUN_S = 7200
SHORT_JOB = "02:00:00"
SCRATCH = "${SCRATCH:-.}/"


def choose_budget(draft: Draft, inputs: Inputs, model: RunConfig) -> None:
    """Set the tokens. Raises UserError."""
    tokens = rounded(TOKENS_PER_PARAMETER * parameter_count(model))
    if inputs.tokens is not None:
        try:
            tokens = parse_text(keys()["training.tokens"], inputs.tokens) or 0
        except WrongValue as error:
            raise UserError(f"--tokens: {error}") from None
    draft.put("training.tokens", int(tokens), "the run ends when this many are merged")


def fitted_to_sites(draft: Draft, planner: Planner, inputs: Inputs) -> Draft:
    """Return a copy with all that depends on the sites' hardware and links. Raises UserError.

    If the links need a longer interval than the first, the batch grows instead, as far as that shortens the interval.
    """
    best = _with_sync(draft, planner, 1)
    # A step time that the user gives is that of one batch.
    for factor in () if planner.step_s else batches.larger_factors(planner.scenario(best)):
        if best.get(SYNC_EVERY) <= FIRST_SYNC[SYNC_EVERY]:
            break
        larger = _with_sync(draft, planner, factor)
        if larger.get(SYNC_EVERY) < best.get(SYNC_EVERY):
            best = larger
    _choose_schedule(best, planner.scenario(best))
    if inputs.shares:
        add_shares(best, planner, inputs)
    _fit_quotas(best, planner.scenario(best))
    _shorten_jobs(best, planner.scenario(best))
    return best


def _with_sync(original: Draft, planner: Planner, factor: int) -> Draft:
    """Return a copy with ``factor`` times the usual batch, and the sync settings that `plan` recommends for it."""
    draft = deepcopy(original)
    for key, value in FIRST_SYNC.items():
        draft.put(key, value)
    most = math.ceil(parameter_count(planner.config(draft)) / PARAMETERS_PER_FRAGMENT)
    draft.put("semi_sync.fragments", min(most, draft.get("semi_sync.fragments")))
    batches.choose(draft, planner.scenario(draft), factor)
    islands = planner.scenario(draft).islands
    draft.put("compile.enable", all(island.job.site.accelerator != "none" for island in islands))
    if draft.get("hub.mirrors"):
        steps = math.ceil(rounded(SPOOL_INTERVAL_S / islands[0].fastest_s))
        draft.put(SYNC_EVERY, max(steps, draft.get(SYNC_EVERY)))
    _choose_schedule(draft, planner.scenario(draft))
    for key, value in planner.recommendation(draft).changes.items():
        draft.put(key, value)
    return draft


def _shorten_jobs(draft: Draft, scenario: Scenario) -> None:
    """Give a short run short jobs, except at a site whose limit is lower anyway."""
    if estimate(scenario).wall_s >= SHORT_RUN_S:
        return
    limits = (seconds(island.job.time) or math.inf for island in scenario.islands)
    times = [SHORT_JOB if limit >= SHORT_RUN_S else None for limit in limits]
    draft.put_for_islands("slurm.time", times, "a short job leaves the queue sooner")
    if scenario.config.transport.traits.uses_hub:
        draft.put("island.found_after_s", 60, "the first job waits this long for the others")


def _choose_schedule(draft: Draft, scenario: Scenario) -> None:
    steps = estimate(scenario).steps
    every = scenario.config.semi_sync.sync_every
    if steps < every:
        raise UserError(
            f"--tokens: the run would end after {steps} steps, before its first sync; give more tokens"
        )
    draft.put("training.steps", steps, "the length of the learning-rate schedule, as `plan` predicts it")
    draft.put("lr_scheduler.warmup_steps", warmup_steps(steps, scenario.parameters))
    draft.put(
        "lr_scheduler.decay_ratio", DECAY_SHARE, "the rate falls to zero over this last share of the run"
    )
    step_s = min(island.pace.step_s for island in scenario.islands)
    syncs = math.ceil(min(SAVE_PERIOD_S / step_s, steps / FEWEST_SAVES) / every)
    interval = max(syncs * every, ample_interval(scenario))
    draft.put("checkpoint.interval", interval, f"about {duration(interval * step_s)}")


def _fit_quotas(draft: Draft, scenario: Scenario) -> None:
    """Leave the milestones to the hub, and move the corpus to $SCRATCH, if a site's quota is too small."""
    plan = estimate(scenario)
    for island, predicted, extra in zip(scenario.islands, plan.islands, storage(scenario, plan), strict=True):
        quota = (
            min((folder.quota_gb or math.inf for folder in island.job.site.folders), default=math.inf) * 1e9
        )
        needed = sum(predicted.disk.values()) + sum(extra.corpora.values()) + extra.rollback
        if needed <= quota:
            continue
        if scenario.config.transport.traits.uses_hub:
            draft.put_for_island(predicted.id, "milestones.interval", 0)
            draft.remarks.append(
                f"Disk: {predicted.site} keeps no milestones, for its quota. Rollbacks use the hub's."
            )
        (source,) = draft.get("data.sources")
        if not source["path"].startswith(SCRATCH):
            own = (one for table in draft.get("islands") for one in table.get("data", {}).get("sources", ()))
            for table in (source, *own):
                table["path"] = SCRATCH + table["path"]
            draft.remarks.append(
                f"Disk: the corpus is in $SCRATCH, for the quota at {predicted.site}. Check when that is purged."
            )
