"""Fit a cluster run's budget, optimizer, batches, sync settings, schedule and storage to its model and its sites."""

import math
from copy import deepcopy
from typing import Any

from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.schema.fields import keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.units import duration, size, slurm_seconds
from torchtitan_diloco.workflows.init.cluster.planner import Planner
from torchtitan_diloco.workflows.init.cluster.sources import mark_divided
from torchtitan_diloco.workflows.init.draft import Draft, Inputs
from torchtitan_diloco.workflows.plan.estimate import estimate
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import gpu_capacity, gpu_memory
from torchtitan_diloco.workflows.plan.scenario import Scenario, is_fabric_bound
from torchtitan_diloco.workflows.plan.storage import SHARE_MARGIN, by_island, propose_shares, storage
from torchtitan_diloco.workflows.plan.timing import ample_interval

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

REFERENCE_BATCH_TOKENS = 1.3e6
FACTORS = (2, 3, 4, 6, 8)
"""The multiples of the usual batch that are tried for a slow link."""
CRITICAL_BATCH_TOKENS = 0.0471 * 2048
CRITICAL_POWER = 0.462
"""The critical batch is that many tokens times this power of the budget (Power Lines, arXiv 2505.13738, Figure 1)."""
CRITICAL_SHARE = 1 / 3
"""The share of the critical batch that all islands together may reach. At the whole, a run needs twice the tokens."""
MOST_BATCH_TOKENS = 2**24
"""The largest batch of Llama 3 (arXiv 2407.21783, section 3.4.1)."""
GPU_SHARE = 0.85
"""The share of a GPU's memory to plan for. The rest covers an error of the estimate."""
LOCAL_BATCHES = (8, 4, 2, 1)
LAYOUTS: tuple[dict[str, Any], ...] = (
    {},
    {"parallelism.fsdp_reshard_after_forward": "never"},
    {"activation_checkpoint.mode": "full"},
)
"""Ways to run an island, the simplest first. The second needs less of the fabric, and the third less GPU memory."""

LARGE_FROM = 1e9
"""A model with this many parameters gets the sequence length, z-loss, decay exemption and warm-up of the 14B recipes."""
REFERENCE_PARAMETERS = 8e9
REFERENCE_LR = 3e-4
SCALING = 0.4
"""A rule of thumb: an island's batch grows, and the learning rate falls, with this power of the size."""
PRETRAINED_SHARE = 1 / 3
"""A rule of thumb: a pretrained model gets this share of the rate that suits its size and batch from scratch."""
Z_LOSS = 1e-4
WITHOUT_DECAY = "tok_embeddings|norm"
WARMUP_STEPS = 2000
WARMUP_SHARE = 0.02
LARGE_WARMUP_SHARE = 0.1
"""The warm-up takes at most these shares of a run."""


def choose_budget(draft: Draft, inputs: Inputs, model: RunConfig) -> None:
    """Set the tokens. Raises UserError."""
    tokens = _rounded(TOKENS_PER_PARAMETER * parameter_count(model))
    if inputs.tokens is not None:
        try:
            tokens = parse_text(keys()["training.tokens"], inputs.tokens) or 0
        except WrongValue as error:
            raise UserError(f"--tokens: {error}") from None
    draft.put("training.tokens", int(tokens), "the run ends when this many are merged")


def choose_optimizer(draft: Draft, model: RunConfig) -> None:
    """Set the rate, and the safeguards of a large model. The batch comes later, since z-loss needs GPU memory."""
    parameters = parameter_count(model)
    lr = REFERENCE_LR * (REFERENCE_PARAMETERS / parameters) ** SCALING
    if model.checkpoint.initial_load_path:
        draft.put(
            "optimizer.lr", _rounded(PRETRAINED_SHARE * lr), "a third of the rate from scratch, not tuned"
        )
    else:
        draft.put("optimizer.lr", _rounded(lr), "a rule of thumb for this size, not tuned")
    if parameters >= LARGE_FROM:
        draft.put("loss.z_loss", Z_LOSS, "keeps the output logits from drifting")
        draft.put(
            "optimizer.param_groups",
            [{"pattern": WITHOUT_DECAY, "weight_decay": 0.0}],
            "decay would erase the embeddings of rare tokens",
        )


def fitted_to_sites(draft: Draft, planner: Planner, inputs: Inputs) -> Draft:
    """Return a copy with all that depends on the sites' hardware and links. Raises UserError.

    If the links need a longer interval than the first, the batch grows instead, as far as that shortens the interval.
    """
    best = _with_sync(draft, planner, 1)
    # A step time that the user gives is that of one batch.
    for factor in () if planner.step_s else _larger_factors(planner.scenario(best)):
        if best.get(SYNC_EVERY) <= FIRST_SYNC[SYNC_EVERY]:
            break
        larger = _with_sync(draft, planner, factor)
        if larger.get(SYNC_EVERY) < best.get(SYNC_EVERY):
            best = larger
    _choose_schedule(best, planner.scenario(best))
    if inputs.shares:
        mark_divided(best)
        _add_shares(best, planner, inputs)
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
    _choose_batches(draft, planner.scenario(draft), factor)
    islands = planner.scenario(draft).islands
    draft.put("compile.enable", all(island.job.site.accelerator != "none" for island in islands))
    if draft.get("hub.mirrors"):
        steps = math.ceil(_rounded(SPOOL_INTERVAL_S / islands[0].fastest_s))
        draft.put(SYNC_EVERY, max(steps, draft.get(SYNC_EVERY)))
    _choose_schedule(draft, planner.scenario(draft))
    for key, value in planner.recommendation(draft).changes.items():
        draft.put(key, value)
    return draft


def _choose_batches(draft: Draft, scenario: Scenario, factor: int) -> None:
    """Give the islands ``factor`` times their usual batches, in layouts that fit the GPUs and, if possible, the fabric."""
    chosen = [_layout(scenario, island, factor) for island in range(len(scenario.islands))]
    for key in dict.fromkeys(key for settings in chosen for key in settings):
        draft.put_for_islands(key, [settings.get(key) for settings in chosen])


def _layout(scenario: Scenario, number: int, factor: int) -> dict[str, Any]:
    tokens = REFERENCE_BATCH_TOKENS * (scenario.parameters / REFERENCE_PARAMETERS) ** SCALING
    sequences = 2 ** round(math.log2(tokens / scenario.config.training.seq_len))
    job = scenario.islands[number].job
    ranks = job.nodes * job.ranks
    per_rank = factor * max(1, round(sequences / ranks))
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
        if needed <= GPU_SHARE * (gpu_capacity(job.site) or math.inf):
            if not is_fabric_bound(island.job, scenario.parameters):
                return settings
            fitting.append(settings)
    return fitting[0] if fitting else candidates[-1]


def _larger_factors(scenario: Scenario) -> list[int]:
    """Return the `FACTORS` with which the scenario's batches together stay within the published range."""
    assert scenario.config.training.tokens is not None
    critical = CRITICAL_BATCH_TOKENS * scenario.config.training.tokens**CRITICAL_POWER
    most = min(CRITICAL_SHARE * critical, MOST_BATCH_TOKENS)
    total = sum(island.pace.tokens for island in scenario.islands)
    return [factor for factor in FACTORS if factor * total <= most]


def _choose_schedule(draft: Draft, scenario: Scenario) -> None:
    steps = estimate(scenario).steps
    every = scenario.config.semi_sync.sync_every
    if steps < every:
        raise UserError(
            f"--tokens: the run would end after {steps} steps, before its first sync; give more tokens"
        )
    draft.put("training.steps", steps, "the length of the learning-rate schedule, as `plan` predicts it")
    draft.put("lr_scheduler.warmup_steps", _warmup_steps(steps, scenario.parameters))
    draft.put(
        "lr_scheduler.decay_ratio", DECAY_SHARE, "the rate falls to zero over this last share of the run"
    )
    step_s = min(island.pace.step_s for island in scenario.islands)
    syncs = math.ceil(min(SAVE_PERIOD_S / step_s, steps / FEWEST_SAVES) / every)
    interval = max(syncs * every, ample_interval(scenario))
    draft.put("checkpoint.interval", interval, f"about {duration(interval * step_s)}")


def _warmup_steps(steps: int, parameters: int) -> int:
    share = LARGE_WARMUP_SHARE if parameters >= LARGE_FROM else WARMUP_SHARE
    return min(math.ceil(_rounded(share * steps)), WARMUP_STEPS)


def _add_shares(draft: Draft, planner: Planner, inputs: Inputs) -> None:
    """Write the shares that `plan` proposes into the [[islands]] tables. Raises UserError."""
    scenario = planner.scenario(draft)
    proposals = by_island(propose_shares(scenario, estimate(scenario), inputs.queued)).values()
    draft.remove("data.share")
    for each in proposals:
        draft.put_for_island(each.island, "data.share", each.share)
    listed = ", ".join(
        f"{site} {size(each.bytes)}" for site, each in zip(inputs.sites, proposals, strict=True)
    )
    draft.remarks.append(
        f"Shares: {listed}, with a margin of {SHARE_MARGIN - 1:.0%}, if the run reads the corpus once. For a larger corpus, "
        "`plan` proposes smaller shares where its first part is prepared."
    )


def _fit_quotas(draft: Draft, scenario: Scenario) -> None:
    """Leave the milestones to the hub, and move the corpus to $SCRATCH, if a site's quota is too small."""
    plan = estimate(scenario)
    for island, predicted, extra in zip(scenario.islands, plan.islands, storage(scenario, plan), strict=True):
        quotas_gb = (folder.quota_gb or math.inf for folder in island.job.site.folders)
        quota = min(quotas_gb, default=math.inf) * 1e9
        needed = sum(predicted.disk.values()) + sum(extra.corpora.values()) + extra.rollback
        if needed <= quota:
            continue
        if scenario.config.transport.traits.uses_hub:
            draft.put_for_island(predicted.id, "milestones.interval", 0)
            draft.remarks.append(
                f"Disk: {predicted.site} keeps no milestones, for its quota. Rollbacks use the hub's."
            )
        sources = draft.get("data.sources")
        if not sources[0]["path"].startswith(SCRATCH):
            for source in sources:
                source["path"] = SCRATCH + source["path"]
            draft.remarks.append(
                f"Disk: the corpus is in $SCRATCH, for the quota at {predicted.site}. Check when that is purged."
            )


def _shorten_jobs(draft: Draft, scenario: Scenario) -> None:
    """Give a short run short jobs, except at a site whose limit is lower anyway."""
    if estimate(scenario).wall_s >= SHORT_RUN_S:
        return
    limits = (slurm_seconds(island.job.time) or math.inf for island in scenario.islands)
    times = [SHORT_JOB if limit >= SHORT_RUN_S else None for limit in limits]
    draft.put_for_islands("slurm.time", times, "a short job leaves the queue sooner")
    if scenario.config.transport.traits.uses_hub:
        draft.put("island.found_after_s", 60, "the first job waits this long for the others")


def _rounded(value: float) -> float:
    """Round to two significant digits."""
    return float(f"{value:.1e}")
