"""Lower the memory that a draft's islands need, and compare it with that of this machine."""

import math
import os
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from torchtitan_diloco.config.parsing.islands import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.plan.gpu_memory import gpu_memory, tensor_memory
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import hub_memory, node_memory
from torchtitan_diloco.workflows.run.devices import visible_gpus

PARAMETERS_PER_FRAGMENT = 2e7


def _load(draft: Draft) -> RunConfig:
    with TemporaryDirectory() as folder:
        return draft.load(Path(folder, "draft.toml")).config


def choose_fragments(draft: Draft) -> None:
    """Sync a large model in fragments, because a sync has three buffers of its fragment's size. Raises UserError."""
    configs = island_configs(_load(draft))
    sync = configs[0].semi_sync
    shortest_interval = min(config.island.own_sync_every or sync.sync_every for config in configs)
    fragments = min(shortest_interval, math.ceil(parameter_count(configs[0]) / PARAMETERS_PER_FRAGMENT))
    if sync.traits.shared_anchor and fragments > sync.fragments:
        draft.put("semi_sync.fragments", fragments, "syncing the model in parts takes less memory")


def remark_on_memory(draft: Draft) -> None:
    """Give the estimate of `plan` for islands of one rank, and warn if the host has less. Raises UserError."""
    run = _load(draft)
    config = island_configs(run)[0]
    islands = run.semi_sync.num_islands
    parameters = parameter_count(config)
    has_gpus = bool(visible_gpus(os.environ).names)
    island = sum(node_memory(config, parameters, nodes=1, ranks=1, gpus=has_gpus).values())
    if has_gpus:
        on_gpu = sum(gpu_memory(config, parameters, world=1).values())
        draft.remarks.append(f"GPUs: each of the {islands} islands needs about {size(on_gpu)} of GPU memory.")
    else:
        island += sum(tensor_memory(config, parameters, world=1).values())
    needed = islands * island + sum(hub_memory(config, parameters).values())
    total = psutil.virtual_memory().total
    if needed > total:
        draft.remarks.append(
            f"warning: the {islands} islands need about {size(needed)} of memory, but this machine has {size(total)}; "
            "choose a smaller --model, try its first layers with model.n_layers, or train on clusters with --sites"
        )
