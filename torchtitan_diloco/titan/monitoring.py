"""Connect a trainer to `status` and the dashboard."""

import os
from functools import partial
from typing import Any

from torchtitan_diloco import __version__
from torchtitan_diloco.config.schema.semi_sync import merge_weight
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.exchange.hub_client.reporter import Reporter
from torchtitan_diloco.island.lifecycle.walltime import QUEUED
from torchtitan_diloco.net.report_sender import has_hub
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import own_steps
from torchtitan_diloco.store.events import JOBS_LEFT, Trace
from torchtitan_diloco.titan.trainer_config import IslandTrainerConfig
from torchtitan_diloco.util.process import LAUNCHER_PID
from torchtitan_diloco.util.times import epoch_seconds

JOB_NODES = "DILOCO_JOB_NODES"


def site_name(config: IslandTrainerConfig) -> str:
    return config.site or os.environ.get("SLURM_CLUSTER_NAME") or config.island.name


def start_fields(config: IslandTrainerConfig) -> dict[str, Any]:
    """Return the fields of the `start` event."""
    steps = None if config.token_budget else config.training.steps
    has_slots = method_traits(config.semi_sync.method).has_slots
    own_sync_every = config.island.own_sync_every if has_slots else None
    return {
        "method": config.semi_sync.method,
        "num_islands": config.semi_sync.num_islands,
        "site": site_name(config) or None,
        "async_checkpoint": config.checkpoint.async_mode != "disabled",
        "transport": config.transport.kind,
        "sync_every": config.island.own_sync_every or config.semi_sync.sync_every,
        "fragments": config.semi_sync.fragment_count,
        "overlap": config.semi_sync.overlap,
        "optimizer": config.inner_settings,
        "package_version": __version__,
        "weighting": merge_weight(config.semi_sync.merge, config.semi_sync.outer),
        "deadline": epoch_seconds(os.environ.get("SLURM_JOB_END_TIME", "")),
        "jobs_left": int(jobs) if (jobs := os.environ.get(JOBS_LEFT, "")).isdecimal() else None,
        "run_steps": steps,
        "last_step": steps and own_steps(steps, config.semi_sync.sync_every, own_sync_every),
        **_allocation(),
    }


def _allocation() -> dict[str, Any]:
    """Describe the island's Slurm job. The islands of `run` share theirs, so none of them is billed for it."""
    # Our batch script sets SLURM_JOB_NUM_NODES to the nodes that train, which may be fewer than it holds.
    nodes = os.environ.get(JOB_NODES) or os.environ.get("SLURM_JOB_NUM_NODES", "")
    if LAUNCHER_PID in os.environ or not nodes.isdecimal():
        return {}
    began = os.environ.get(QUEUED, "").partition(" ")[2] or os.environ.get("SLURM_JOB_START_TIME", "")
    return {"nodes": int(nodes), "job_start": epoch_seconds(began)}


def start_reporter(config: IslandTrainerConfig, run_id: str, trace: Trace) -> Reporter | None:
    """Start reporting, if this rank writes the events and the run has a hub."""
    transport = config.transport
    if trace.folder is None or not has_hub(transport):
        return None
    member = Member(trace.island, trace.incarnation)
    return Reporter(
        transport, run_id, member, trace.folder, partial(trace.alert, source="hub"), trace.unwritten
    )
