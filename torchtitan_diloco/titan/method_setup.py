"""Connect a constructed trainer to its method: build the setup, report the start to monitoring, and restore the state."""

import json
import logging
import os
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan.components.checkpointer import LR_SCHEDULER

from torchtitan_diloco import __version__
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.semi_sync import merge_weight
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.data.reading.listed import ListedSource
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.exchange import make_transport
from torchtitan_diloco.exchange.gossip.remote import open_mailbox
from torchtitan_diloco.exchange.hub_client.reporter import Reporter
from torchtitan_diloco.exchange.hub_client.state_transfer import EarlyDownload
from torchtitan_diloco.island.frozen import freeze, were_frozen_exchanged
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.lifecycle.walltime import QUEUED
from torchtitan_diloco.island.master_copies import MasterCopies
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.tensors import buffer_names
from torchtitan_diloco.net.reports import has_hub
from torchtitan_diloco.outer import buffers
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import own_steps
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.data.counted import CountedBatches
from torchtitan_diloco.semi_sync.methods.none import NoSync
from torchtitan_diloco.semi_sync.methods.sync.quorum import open_lockstep
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.store.events import JOBS_LEFT, RUN_ID, TOGETHER, Trace
from torchtitan_diloco.store.folder import IslandPaths, StepPaths
from torchtitan_diloco.store.milestones import is_milestone
from torchtitan_diloco.store.tape import has_averaged_buffers
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.lr_schedule import move_schedule
from torchtitan_diloco.titan.model.outputs import probe_logits
from torchtitan_diloco.titan.optimizers import GroupedOptimizers, check_groups, group_numbers
from torchtitan_diloco.titan.own_code.checks import checked_masters, state_renewal
from torchtitan_diloco.titan.trainer_config import IslandTrainerConfig
from torchtitan_diloco.util.process import LAUNCHER_PID
from torchtitan_diloco.util.units import epoch_seconds

logger = logging.getLogger(__name__)

JOB_NODES = "DILOCO_JOB_NODES"


def build_setup(
    trainer: Trainer, group: IslandGroup, trace: Trace, drain: DrainFlag, started: float
) -> Setup:
    """Build the method's setup. Call on all ranks. ``started`` is the incarnation's start time in epoch seconds."""
    config: IslandTrainerConfig = trainer.config
    folder = Path(config.dump_folder)
    network = config.island, config.lighthouse, config.transport
    feed = trainer.dataloader if isinstance(trainer.dataloader, CorpusDataLoader) else None
    one_history = not config.semi_sync.traits.standalone or config.semi_sync.num_islands == 1
    keeps_ledger = feed is not None and group.is_gateway and one_history
    built_in = config.semi_sync.traits.shared_anchor
    transport = config.transport.traits
    if isinstance(trainer.optimizers, GroupedOptimizers) and (groups := trainer.optimizers.groups):
        of_ranks = group.all_gather(group_numbers(groups, trainer.model_parts))
        check_groups(groups, {name: number for numbers in of_ranks for name, number in numbers.items()})
    rewarm_steps = config.island.rewarm_steps
    if rewarm_steps is None:
        # A milestone has no inner optimizer state.
        from_milestone = is_milestone(Path(config.checkpoint.initial_load_path or ""))
        rewarm_steps = DEFAULT_STEPS if built_in and (transport.uses_hub or from_milestone) else 0
    trainer.checkpointer.has_hub = built_in and transport.uses_hub
    masters = checked_masters(trainer, group)
    trainer.checkpointer.island = config.island.id
    return Setup(
        config=config.semi_sync,
        steps=config.training.steps,
        island=config.island.id,
        incarnation=trace.incarnation,
        started=started,
        run_id=os.environ.get(RUN_ID, config.run_name),
        group=group,
        parameters=_exchanged_parameters(trainer, group, masters),
        trace=trace,
        drain=drain,
        make_transport=partial(make_transport, *network),
        sync_every=config.island.own_sync_every,
        settings=config.agreement,
        feed=feed,
        batches=None if feed else CountedBatches(config.island.id),
        ledger=Ledger(folder, config.island.id) if keeps_ledger else None,
        dump_sends=IslandPaths(folder).sends if config.dump_sends else None,
        make_lockstep=partial(open_lockstep, *network),
        make_mailbox=partial(open_mailbox, *network),
        probe=partial(probe_logits, trainer),
        log_metrics=lambda metrics: trainer.metrics_processor.logger.log(metrics, trainer.step),
        gateways=config.island.gateways,
        background=built_in and transport.shards_payloads,
        rewarm_steps=rewarm_steps,
        has_hub=built_in and transport.uses_hub,
        tokens=config.token_budget,
        stages=config.stage_plan,
        sources=_listed_sources(feed, group) if feed else (),
        cooldown_start=config.cooldown_start,
        checkpoints=Path(trainer.checkpointer.folder) if config.checkpoint.enable else None,
        site=site_name(config),
        starts_together=bool(os.environ.get(TOGETHER)),
        request_checkpoint=getattr(trainer.checkpointer, "request_save", lambda: None),
        lost_checkpoints=lambda: getattr(trainer.checkpointer, "lost", ""),
        weights_at=config.weights_at,
        defaults=config.defaults,
        step_tokens=trainer.tokens_per_step,
        rollback_rewarm_steps=DEFAULT_STEPS if config.island.rewarm_steps is None else rewarm_steps,
        replica=Replica(
            trainer.model_parts,
            trainer.optimizers.optimizers,
            trainer.gradient_accumulation_steps,
            masters,
            state_renewal(trainer),
        ),
    )


def _listed_sources(feed: CorpusDataLoader, group: IslandGroup) -> list[ListedSource]:
    """Return the island's sources. Call on all ranks. Raises Absent if only some of them could open one of weight 0."""
    listed = feed.listed()
    if feed.has_spare_sources and group.any(listed != group.broadcast(listed)):
        raise Absent(
            "data.sources: the island's ranks have found different files for a source of weight 0; put it on a file "
            "system that all nodes see, and let its copy finish"
        )
    return listed


def _exchanged_parameters(trainer: Trainer, group: IslandGroup, masters: MasterCopies) -> IslandParameters:
    config = trainer.config
    traits = config.semi_sync.traits
    omit = freeze(trainer.model_parts, config.freeze, group)
    keep = config.island.exchange_frozen or traits.per_step or traits.standalone
    if omit and not keep and config.checkpoint.enable:
        keep = group.broadcast(group.rank == 0 and were_frozen_exchanged(Path(trainer.checkpointer.folder)))
    averaged = _averaged_buffers(trainer, group) if traits.has_slots else []
    config.agreement.update(buffers.as_settings(averaged))
    return IslandParameters(trainer.model_parts, group, () if keep else omit, averaged, masters)


def _averaged_buffers(trainer: Trainer, group: IslandGroup) -> list[str]:
    """List the buffers that the run averages, and warn if it has others. Call on all ranks. Raises UserError."""
    names = sorted({name for own in group.all_gather(buffer_names(trainer.model_parts)) for name in own})
    if not names:
        return []
    config = trainer.config
    if _averages_buffers(config):
        return names
    if group.rank == 0:
        logger.warning(
            "%s: this run applies the outer step to float buffers such as %s, which can take them to values that no "
            "island had (docs/guides/outer-step.md#buffers)",
            buffers.SETTING,
            names[0],
        )
    return []


def _averages_buffers(config: IslandTrainerConfig) -> bool:
    sync = config.semi_sync
    if not sync.traits.averages_buffers:
        return False
    if tape := sync.decoupled.replay:
        return has_averaged_buffers(tape, config.island.id)
    return config.island.buffers != buffers.OUTER_STEP


def early_download(transport: TransportConfig, method: OuterLoop) -> EarlyDownload | None:
    """Return the gateway's download from a hub over HTTP. Other transports deliver a state only to a member."""
    setup = method.setup
    if not (setup.group.is_gateway and transport.kind == "hub" and setup.config.traits.shared_anchor):
        return None
    sizes = [fragment.numel for fragment in method.loop.fragments]
    return EarlyDownload(
        transport, setup.run_id, Member(setup.island, setup.incarnation), sizes, method.loop.storage
    )


def ends_run(method: SemiSync, setup: Setup, step: int, folder: Path) -> bool:
    """Return whether the verified checkpoint in ``folder`` leaves nothing to train or to merge."""
    file = StepPaths(folder).description
    saved = json.loads(file.read_text()) if file.exists() else {}
    if isinstance(method, NoSync) and setup.tokens:
        return bool(saved.get("tokens", 0) >= setup.tokens)
    if isinstance(method, OuterLoop) and (outer := saved.get("outer")):
        clock = method.loop.clock.amended(agreed_in(outer))
        return step >= clock.last_step and outer["slot"] >= clock.slots
    return step >= (method.last_step() or setup.steps)


def restore_method(
    checkpoints: IslandCheckpointManager, method: SemiSync, step: int, last: int, gateway: bool
) -> int:
    """Restore ``method`` to the ``step`` that the trainer loaded. ``last`` is the island's final step.

    Returns the island's step, equal on all ranks. Raises UserError.
    """
    if checkpoints.began_with is not None:
        own = method.begin(step)
        if own >= (method.last_step() or last):
            raise UserError(
                f"training.steps: {checkpoints.began_with} is at step {step} already; raise training.steps, or begin "
                "at step 0 with its weights only (checkpoint.initial_load_model_only = true)"
            )
        # The loaded optimizer state may carry the learning rate of a different schedule.
        move_schedule(checkpoints.states[LR_SCHEDULER], step)
        return own
    if step > 0:
        required = not isinstance(method, NoSync)
        allocate = method.allocate if isinstance(method, OuterLoop) else None
        checkpoints.restore_outer(step, method.restore, gateway, required, allocate)
    return step


def site_name(config: IslandTrainerConfig) -> str:
    return config.site or os.environ.get("SLURM_CLUSTER_NAME") or config.island.name


def start_fields(config: IslandTrainerConfig) -> dict[str, Any]:
    """Return the fields of the `start` event, which `status` and the dashboard show."""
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
