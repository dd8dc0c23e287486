"""Fit a cluster run's budget, batch, sync settings and schedule to its model and its sites."""

import math
from typing import Any

from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.planning.estimate import estimate
from torchtitan_diloco.planning.gpu_memory import capacity, gpu_memory
from torchtitan_diloco.planning.model_size import parameter_count
from torchtitan_diloco.planning.quota import storage
from torchtitan_diloco.planning.saving import ample_interval
from torchtitan_diloco.planning.scenario import Scenario, is_fabric_bound
from torchtitan_diloco.starting.cluster.planner import Planner
from torchtitan_diloco.starting.draft import Draft
from torchtitan_diloco.starting.inputs import Inputs
from torchtitan_diloco.units import duration

TOKENS_PER_PARAMETER = 20
REFERENCE_PARAMETERS = 8e9
REFERENCE_LR = 3e-4
REFERENCE_BATCH_TOKENS = 1.3e6
SCALING = 0.4
"""A rule of thumb: an island's batch grows, and the learning rate falls, with this power of the size."""
GPU_SHARE = 0.85
"""The share of a GPU's memory to plan for. The rest covers an error of the estimate."""
LOCAL_BATCHES = (8, 4, 2, 1)
LAYOUTS: tuple[dict[str, Any], ...] = (
    {},
    {"parallelism.fsdp_reshard_after_forward": "never"},
    {"activation_checkpoint.mode": "full"},
)
"""Ways to run an island, the simplest first. The second needs less of the fabric, and the third less GPU memory."""
FIRST_SYNC = {"semi_sync.sync_every": 20, "semi_sync.fragments": 20, "semi_sync.overlap": 2}
"""The settings of the recipe 14b_decoupled, from which `plan` searches."""
PARAMETERS_PER_FRAGMENT = 4e7
"""Smaller fragments would mostly add round trips."""
SPOOL_INTERVAL_S = 120
"""The shortest sync interval with a spool. It outlasts the mirror's passes, so that the site's deltas keep their weight."""
WARMUP_SHARE = 0.02
DECAY_SHARE = 0.6
"""With several islands, this gave a small model a lower loss than 0.2 or 1 (docs/measurements.md)."""
SAVE_PERIOD_S = 1800
FEWEST_SAVES = 5
SHORT_RUN_S = 7200
SCRATCH = "${SCRATCH:-.}/"


def choose_budget(draft: Draft, inputs: Inputs, model: RunConfig) -> None:
    """Set the tokens and the learning rate. Raises UserError."""
    parameters = parameter_count(model)
    tokens = _rounded(TOKENS_PER_PARAMETER * parameters)
    if inputs.tokens is not None:
        try:
            tokens = parse_text(keys()["training.tokens"], inputs.tokens) or 0
        except WrongValue as error:
            raise UserError(f"--tokens: {error}") from None
    draft.put("training.tokens", int(tokens), "the run ends when this many are merged")
    if draft.get("optimizer.lr") is None:
        lr = REFERENCE_LR * (REFERENCE_PARAMETERS / parameters) ** SCALING
        draft.put("optimizer.lr", _rounded(lr), "a rule of thumb for this size, not tuned")


def fit_to_sites(draft: Draft, planner: Planner) -> None:
    """Set all that depends on the sites' hardware and links, and remark on the prediction. Raises UserError."""
    for key, value in FIRST_SYNC.items():
        draft.put(key, value)
    most = math.ceil(parameter_count(planner.config()) / PARAMETERS_PER_FRAGMENT)
    draft.put("semi_sync.fragments", min(most, draft.get("semi_sync.fragments")))
    _choose_batches(draft, planner.scenario())
    islands = planner.scenario().islands
    draft.put("compile.enable", all(island.job.site.accelerator != "none" for island in islands))
    if draft.get("hub.mirrors"):
        steps = math.ceil(_rounded(SPOOL_INTERVAL_S / islands[0].fastest_s))
        draft.put("semi_sync.sync_every", max(steps, draft.get("semi_sync.sync_every")))
    _choose_schedule(draft, planner.scenario())
    for key, value in planner.recommendation().changes.items():
        draft.put(key, value)
    _choose_schedule(draft, planner.scenario())
    _fit_quotas(draft, planner.scenario())
    scenario = planner.scenario()
    plan = estimate(scenario)
    if plan.wall_s < SHORT_RUN_S:
        draft.put("slurm.time", "02:00:00", "a short job leaves the queue sooner")
        if scenario.config.transport.traits.uses_hub:
            draft.put("island.found_after_s", 60, "the first job waits this long for the others")
    sync = scenario.config.semi_sync
    draft.remarks += [
        f"Model: {plan.parameters:,} parameters, for {plan.tokens:,} tokens.",
        f'Sync: "{sync.method}", every {sync.sync_every} steps, in {sync.fragments} fragment(s).',
        f"Prediction: {plan.utilization:.1%} utilization and {plan.node_hours:,.1f} node-hours, or "
        f"{duration(plan.wall_s)} while all sites train.",
        *(f"warning: {warning}" for warning in planner.warnings()),
    ]


def _choose_batches(draft: Draft, scenario: Scenario) -> None:
    """Give the islands nearly equal batches, each in a layout that fits its GPUs and, if possible, its fabric."""
    tokens = REFERENCE_BATCH_TOKENS * (scenario.parameters / REFERENCE_PARAMETERS) ** SCALING
    sequences = 2 ** round(math.log2(tokens / scenario.config.training.seq_len))
    chosen = [_layout(scenario, island, sequences) for island in range(len(scenario.islands))]
    for key in dict.fromkeys(key for settings in chosen for key in settings):
        values = [settings.get(key) for settings in chosen]
        if len(set(values)) == 1:
            draft.put(key, values[0])
            continue
        for island, value in enumerate(values):
            if value is not None:
                draft.put_for_island(island, key, value)


def _layout(scenario: Scenario, number: int, sequences: int) -> dict[str, Any]:
    job = scenario.islands[number].job
    ranks = job.nodes * job.ranks
    per_rank = max(1, round(sequences / ranks))
    candidates = [
        {"training.local_batch_size": local, "training.global_batch_size": per_rank * ranks} | layout
        for layout in LAYOUTS
        for local in LOCAL_BATCHES
        if per_rank % local == 0
    ]
    fitting = []
    for settings in candidates:
        island = scenario.changed(settings).islands[number]
        needed = sum(gpu_memory(island.config, scenario.parameters, ranks).values())
        if needed <= GPU_SHARE * (capacity(job.site) or math.inf):
            if not is_fabric_bound(island.job, scenario.parameters):
                return settings
            fitting.append(settings)
    return fitting[0] if fitting else candidates[-1]


def _choose_schedule(draft: Draft, scenario: Scenario) -> None:
    steps = estimate(scenario).steps
    every = scenario.config.semi_sync.sync_every
    if steps < every:
        raise UserError(
            f"--tokens: the run would end after {steps} steps, before its first sync; give more tokens"
        )
    draft.put("training.steps", steps, "the length of the learning-rate schedule, as `plan` predicts it")
    draft.put("lr_scheduler.warmup_steps", math.ceil(_rounded(WARMUP_SHARE * steps)))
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
            source["path"] = SCRATCH + source["path"]
            draft.remarks.append(
                f"Disk: the corpus is in $SCRATCH, for the quota at {predicted.site}. Check when that is purged."
            )


def _rounded(value: float) -> float:
    return float(f"{value:.1e}")
