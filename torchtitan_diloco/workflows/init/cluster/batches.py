"""Choose each island's batch, and a layout in which it fits the GPUs."""

import math
from typing import Any

from torchtitan_diloco.workflows.init.cluster.optimizer import REFERENCE_PARAMETERS, SCALING
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.plan.gpu_memory import capacity, gpu_memory
from torchtitan_diloco.workflows.plan.scenario import Scenario, is_fabric_bound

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


def choose(draft: Draft, scenario: Scenario, factor: int) -> None:
    """Give the islands ``factor`` times their usual batches, in layouts that fit the GPUs and, if possible, the fabric."""
    chosen = [_layout(scenario, island, factor) for island in range(len(scenario.islands))]
    for key in dict.fromkeys(key for settings in chosen for key in settings):
        draft.put_for_islands(key, [settings.get(key) for settings in chosen])


def larger_factors(scenario: Scenario) -> list[int]:
    """Return the `FACTORS` with which the scenario's batches together stay within the published range."""
    assert scenario.config.training.tokens is not None
    critical = CRITICAL_BATCH_TOKENS * scenario.config.training.tokens**CRITICAL_POWER
    most = min(CRITICAL_SHARE * critical, MOST_BATCH_TOKENS)
    total = sum(island.pace.tokens for island in scenario.islands)
    return [factor for factor in FACTORS if factor * total <= most]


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
        if needed <= GPU_SHARE * (capacity(job.site) or math.inf):
            if not is_fabric_bound(island.job, scenario.parameters):
                return settings
            fitting.append(settings)
    return fitting[0] if fitting else candidates[-1]
